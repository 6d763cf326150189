//! Starts a cluster in this process, and runs the program `conclave` on it.

use std::process::Command;

use conclave_node::Config;
use conclave_node::config::url::Url;
pub(crate) use conclave_tests::processes::{messages, start};
use testbed::free_port;

pub(crate) use crate::harness::Cluster;

/// The outcome of a command.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) code: i32,
    pub(crate) output: String,
    pub(crate) errors: String,
}

/// Runs `conclave` with these arguments, separated by spaces.
pub(crate) async fn conclave(line: &str) -> Outcome {
    if !conclave_platform::is_system() {
        let process = start(line);
        let code = process.wait().await.unwrap().into();
        return Outcome { code, output: process.output(), errors: process.errors() };
    }
    let mut command = Command::new(crate::binary());
    // Clear the environment variables, because the outcome must not depend on them.
    command.args(line.split_whitespace()).env_clear();
    outcome_of(command).await
}

pub(crate) async fn outcome_of(mut command: Command) -> Outcome {
    let running = tokio::task::spawn_blocking(move || command.output().unwrap());
    let output = running.await.unwrap();
    Outcome {
        code: output.status.code().unwrap(),
        output: String::from_utf8(output.stdout).unwrap(),
        // On a busy machine, each command can wait for two seconds.
        errors: messages(&String::from_utf8(output.stderr).unwrap()),
    }
}

impl Cluster {
    /// Applies `change` to the configuration of each member, starts the members, and waits until
    /// they are ready.
    pub(crate) async fn advertised(count: usize, change: impl Fn(&mut Config)) -> Self {
        Self::running(count, |config| {
            // The commands find the other members by their advertised addresses.
            config.listen_client_urls = vec![Url::new("127.0.0.1", free_port())];
            config.advertise_client_urls = config.listen_client_urls.clone();
            change(config);
        })
        .await
    }

    /// The URL of a member with TLS.
    pub(crate) fn url(&self, member: usize) -> String {
        format!("https://{}", self.endpoint(member))
    }

    /// The address of a member for `--endpoints`.
    pub(crate) fn endpoint(&self, member: usize) -> String {
        self.configs[member].listen_client_urls[0].authority()
    }
}

//! Starts a cluster in this process, and runs the program `conclave` on it.

use std::process::Command;
use std::time::Duration;

use conclave_node::config::url::{Members, Url};
use conclave_node::{Config, Node};
use futures::future::join_all;
use tempfile::TempDir;

use conclave_runtime::ports::free_port;

/// Maximum time for each wait in these tests.
pub(crate) const LIMIT: Duration = Duration::from_secs(30);

/// The outcome of a command.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) code: i32,
    pub(crate) output: String,
    pub(crate) errors: String,
}

/// Runs `conclave` with these arguments, separated by spaces.
pub(crate) async fn conclave(line: &str) -> Outcome {
    let mut command = Command::new(env!("CARGO_BIN_EXE_conclave"));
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
        errors: String::from_utf8(output.stderr).unwrap(),
    }
}

/// A cluster whose members listen on the loopback address. The members are named `n0`, `n1` and so
/// on.
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Option<Node>>,
    client_ports: Vec<u16>,
    _directory: TempDir,
}

impl Cluster {
    /// Applies `change` to the configuration of each member, starts the members, and waits until
    /// they are ready.
    pub(crate) async fn start(count: usize, change: impl Fn(&mut Config)) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let ports: Vec<u16> = (0..2 * count).map(|_| free_port()).collect();
        let (client_ports, peer_ports) = ports.split_at(count);
        let url = |port: u16| vec![Url::new("127.0.0.1", port)];
        let founders: Members = peer_ports
            .iter()
            .enumerate()
            .map(|(at, port)| (format!("n{at}"), url(*port)))
            .collect();
        let starting = (0..count).map(|at| {
            let name = format!("n{at}");
            let mut config = Config {
                data_dir: directory.path().join(&name),
                name,
                listen_client_urls: url(client_ports[at]),
                advertise_client_urls: url(client_ports[at]),
                listen_peer_urls: url(peer_ports[at]),
                initial_advertise_peer_urls: url(peer_ports[at]),
                initial_cluster: founders.clone(),
                heartbeat_interval: Duration::from_millis(50),
                election_timeout: Duration::from_millis(500),
                ..Config::default()
            };
            change(&mut config);
            Node::start(config)
        });
        let nodes: Vec<_> = join_all(starting).await.into_iter().map(Result::unwrap).collect();
        let ready = join_all(nodes.iter().map(Node::ready));
        tokio::time::timeout(LIMIT, ready).await.expect("the members find each other");
        Self {
            nodes: nodes.into_iter().map(Some).collect(),
            client_ports: client_ports.to_vec(),
            _directory: directory,
        }
    }

    /// The address of a member for `--endpoints`.
    pub(crate) fn endpoint(&self, member: usize) -> String {
        format!("127.0.0.1:{}", self.client_ports[member])
    }

    pub(crate) async fn stop_member(&mut self, member: usize) {
        self.nodes[member].take().unwrap().shutdown().await;
    }

    pub(crate) async fn stop(self) {
        for node in self.nodes.into_iter().flatten() {
            node.shutdown().await;
        }
    }
}

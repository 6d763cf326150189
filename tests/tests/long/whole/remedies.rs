//! Runs the commands that messages recommend, as they are printed.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use conclave_tests::{access::PASSWORD, processes::OPERATOR};
use testbed::Process;

use crate::whole::{cluster::Said, operator::Operator, recoveries::SCRATCH};

/// Starts the last command in `text` that begins with the words `start`. It adds no flag. `choices`
/// replace the words in capitals that only the operator can know.
pub(crate) fn begin(text: &str, start: &str, choices: &[(&str, &str)]) -> Result<Process> {
    let mut commands = text.rsplit('`').filter_map(|part| part.strip_prefix("conclave "));
    let mut words = commands
        .find(|words| words.starts_with(start))
        .with_context(|| format!("check commands: no `{start}` is recommended in: {text}"))?
        .to_owned();
    for (placeholder, choice) in choices {
        words = words.replace(placeholder, choice);
    }
    tracing::info!("remedy$ conclave {words}");
    let mut command = Command::new("conclave");
    // A remedy names the user, but never has the password.
    if words.contains("--user=") {
        command.env("ETCDCTL_PASSWORD", PASSWORD);
    }
    Ok(Process::of_command(OPERATOR, conclave_node::program, command.args(words.split(' '))))
}

/// Like [`begin`], for a command that must end well.
async fn follow(advice: &Said, start: &str, choices: &[(&str, &str)]) -> Result<()> {
    let said = Said::by(&begin(&advice.text, start, choices)?).await;
    ensure!(said.is_ok(), "check commands: the remedy in\n{}fails: {}", advice.text, said.text);
    Ok(())
}

impl Operator {
    /// Makes one mistake after the other, and does what each message says.
    pub(crate) async fn follow_advice(&mut self, at: usize) -> Result<()> {
        let file = self.new_path().display().to_string();
        let cluster = &self.clusters[at];
        let url = cluster.archive();
        let rewind = |name| format!("archive rewind {url} --store={name} --at=latest");

        // A new cluster needs some time for its first upload.
        cluster
            .repeat(&format!("archive export {url} {file}.db --store=default --at=latest"))
            .await;
        let said = cluster.run(&rewind("default")).await;
        follow(&said, "archive copy", &[("NEW-NAME", SCRATCH)]).await?;
        let copy = |name| format!("archive copy {url} {name} --store=default --at=latest");
        for flag in ["--replicas=1", "--client-cert-name=zed", "--bump-revision=90000000000000"] {
            let said = self.run_as_predicted(at, &format!("{} {flag}", copy(SCRATCH))).await?;
            ensure!(!said.is_ok(), "check commands: {flag} has no effect: {}", said.text);
        }
        let second = format!("{SCRATCH}-second");
        self.run_as_predicted(at, &format!("{} --replicas=2", copy(&second))).await?;
        cluster.repeat(&format!("snapshot save {file} --store={SCRATCH}")).await;
        self.remove_scratch_stores(at).await?;

        let replace = format!("store replace {SCRATCH} {file}");
        follow(&self.run_as_predicted(at, &replace).await?, "store create", &[]).await?;
        let said = self.run_as_predicted(at, &replace).await?;
        follow(&said, "store undelete", &[("NAME", &format!("{SCRATCH}-replaced"))]).await?;

        cluster.repeat("node stop-moves").await;
        self.run_as_predicted(at, &replace).await?;
        self.run_as_predicted(at, &copy(&second)).await?;
        let said = self.run_as_predicted(at, &rewind(SCRATCH)).await?;
        follow(&said, "node resume-moves", &[]).await?;
        let said = self.run_as_predicted(at, &rewind(SCRATCH)).await?;
        follow(&said, "store undelete", &[("NAME", &format!("{SCRATCH}-rewound"))]).await
    }
}

//! Checks that `--dry-run` changes nothing, and predicts the real run.

use std::time::Duration;

use anyhow::{Result, ensure};
use testbed::elapsed;

use crate::whole::{
    cluster::{Said, items},
    operator::Operator,
    restores::is_done_already,
};

/// The result of a dry run.
pub(crate) struct Prediction {
    began: Duration,
    said: Said,
}

/// The result for each store, in the words of a dry run.
fn results(said: &Said) -> Vec<(Option<&str>, Option<&str>)> {
    let rows = items(&said.json).iter().map(|row| match row["result"].as_str() {
        Some("restored" | "rewound" | "copied") => (row["name"].as_str(), Some("planned")),
        result => (row["name"].as_str(), result),
    });
    rows.collect()
}

impl Operator {
    async fn dry_run(&self, at: usize, words: &str) -> Result<Said> {
        let cluster = &self.clusters[at];
        let before = cluster.outline().await?;
        let said = cluster.run(&format!("{words} --dry-run")).await;
        ensure!(said.code != Some(2), "the command line is wrong: {}", said.text);
        ensure!(
            cluster.outline().await? == before,
            "check commands: a dry run changes the cluster: {words}"
        );
        Ok(said)
    }

    /// Runs a command after its dry run. The cluster must have no fault.
    pub(crate) async fn run_as_predicted(&self, at: usize, words: &str) -> Result<Said> {
        let dry = self.dry_run(at, words).await?;
        let real = self.clusters[at].run(words).await;
        ensure!(
            dry.code == real.code && results(&dry) == results(&real),
            "check commands: the dry run of `{words}` says\n{}but the real run says\n{}",
            dry.text,
            real.text
        );
        Ok(real)
    }

    /// Sometimes makes the dry run of a command on which the operator will then insist.
    pub(crate) async fn predict(&mut self, at: usize, words: &str) -> Result<Option<Prediction>> {
        let began = elapsed();
        if !self.clusters[at].was_calm_at(began) || self.one_in(2) {
            return Ok(None);
        }
        Ok(Some(Prediction { began, said: self.dry_run(at, words).await? }))
    }

    /// Only a success is binding here, because a later upload can remove the cause of a refusal.
    pub(crate) fn check_prediction(
        &self,
        at: usize,
        prediction: Option<Prediction>,
        real: &Said,
    ) -> Result<()> {
        let Some(Prediction { began, said }) = prediction else { return Ok(()) };
        ensure!(
            real.is_ok()
                || is_done_already(real)
                || !said.is_ok()
                || !self.clusters[at].was_calm_at(began),
            "check commands: the dry run says\n{}but the real run says\n{}",
            said.text,
            real.text
        );
        Ok(())
    }
}

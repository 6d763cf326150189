//! Runs commands that can do harm. The product must make each of them safe, or refuse it.

use std::{collections::BTreeMap, fs, path::PathBuf};

use anyhow::{Result, ensure};
use conclave_client::Client;
use testbed::{Process, retry};
use tokio::time::sleep;

use crate::whole::{
    cluster::{Cluster, SECOND, Said, items},
    faults::files,
    model::State,
    operator::Operator,
    secrets::users_of,
};

/// Checks that a process has failed with one line, and returns this line.
pub(crate) fn reason_of(said: &Said) -> Result<&str> {
    let last = said.text.lines().rfind(|line| !line.starts_with(r#"{"level":"#));
    let last = last.unwrap_or_default();
    ensure!(
        said.code == Some(1) && last.starts_with("conclave: "),
        "check commands: this is no refusal in one line: {said:?}"
    );
    Ok(last)
}

impl Cluster {
    /// The stores, rules and users of a cluster without a fault.
    pub(crate) async fn outline(&self) -> Result<Vec<String>> {
        let listed = self.must("store list").await?.json;
        let stores = items(&listed["stores"]).iter();
        let states = stores.map(|shown| format!("{} {}", shown["id"], shown["state"]));
        let rules = ["domain", "default_closed"].map(|field| listed[field].to_string());
        let users = users_of(&self.client(None)?).await?;
        Ok(Vec::from_iter(states.chain(rules).chain(users)))
    }

    fn folder_contents(&self) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
        files(&self.folder()).into_iter().map(|file| Ok((file.clone(), fs::read(file)?))).collect()
    }
}

impl Operator {
    /// Runs a command once. A refusal must be one line, and change nothing.
    pub(crate) async fn dare(&mut self, at: usize, words: &str) -> Result<Said> {
        let cluster = &self.clusters[at];
        let is_calm = self.fault.is_none();
        let folder = cluster.folder_contents()?;
        let outline = if is_calm { cluster.outline().await? } else { Vec::new() };
        let said = cluster.run(words).await;
        if !said.is_ok() {
            // Beside a fault, a command can also fail halfway. A removal stops if a sickness shows
            // while the replicas move.
            let is_halfway = said.text.contains("replicas that must still leave");
            let is_refusal = reason_of(&said)?.contains("--give-up") && !is_halfway || is_calm;
            let has_changed = cluster.folder_contents()? != folder
                || is_calm && cluster.outline().await? != outline;
            ensure!(!is_refusal || !has_changed, "check commands: a refusal has effects: {said:?}");
        }
        self.count(words, &said);
        Ok(said)
    }

    /// Gives the members the time that they need to notice the present fault.
    pub(crate) async fn let_fault_show(&mut self) {
        if self.fault.is_some() {
            self.doomed.take().inspect(Process::kill);
            sleep(10 * SECOND).await;
        }
    }

    /// A client for each store that accepts a write now, including `default`.
    pub(crate) async fn served_clients(&self, at: usize) -> Result<Vec<Client>> {
        let mut clients = vec![self.clusters[at].client(None)?];
        for index in self.stores_in(at, State::Active) {
            clients.push(self.client(index)?);
        }
        let mut served = Vec::new();
        for client in clients.into_iter().map(|client| client.with_timeout(3 * SECOND)) {
            if client.put("probe", "").await.is_ok() {
                served.push(client);
            }
        }
        Ok(served)
    }
}

/// Checks that a command has cost no store its quorum.
pub(crate) async fn check_still_served(clients: &[Client], words: &str) {
    let what = format!("check safety: each store keeps its quorum after `{words}`");
    for client in clients {
        retry(&what, async || client.put("probe", "").await).await;
    }
}

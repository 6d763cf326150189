//! Carries the files of a cluster's folder to the machines of its nodes and its operators.

use std::{collections::BTreeMap, fs, path::PathBuf};

use anyhow::Result;
use conclave_tests::secured::{self, Folder};
use testbed::{elapsed, until};

use crate::whole::cluster::Cluster;

impl Cluster {
    pub(crate) fn folder(&self) -> PathBuf {
        self.directory.join(format!("folder-{}", self.name))
    }

    pub(crate) fn machine_dir(&self, node: usize) -> PathBuf {
        self.bucket().with_file_name(&self.names[node])
    }

    /// A node, as `conclave init` takes it.
    pub(crate) fn operand(&self, node: usize) -> String {
        secured::operand(&self.names[node], self.ports[node])
    }

    pub(crate) fn settings(&self, node: usize) -> BTreeMap<String, String> {
        secured::settings(&self.machine_dir(node))
    }

    pub(crate) fn deliver(&self, node: usize) -> Result<()> {
        Folder::at(self.folder()).deliver(&self.names[node], &self.machine_dir(node))
    }

    pub(crate) fn deliver_all(&self) -> Result<()> {
        (0..self.names.len()).try_for_each(|node| self.deliver(node))?;
        self.take_credentials()
    }

    /// Gives the test's clients the present credentials of the folder.
    pub(crate) fn take_credentials(&self) -> Result<()> {
        self.certificates.take(&Folder::at(self.folder()))
    }

    pub(crate) async fn restart(&mut self, node: usize) {
        self.nodes[node].terminate();
        self.nodes[node].wait().await;
        self.nodes[node] = self.start_node(node, "");
        until("check health: a node gets ready", async || self.passes_readyz(node).await).await;
    }

    pub(crate) async fn kill_all(&self) {
        self.nodes.iter().for_each(testbed::Process::kill);
        for node in &self.nodes {
            node.wait().await;
        }
    }

    /// Leaves only the folder, and prepares it for new machines.
    pub(crate) async fn lose_machines(&mut self) -> Result<()> {
        self.kill_all().await;
        self.generation += 1;
        self.damaged = None;
        self.wishes.clear();
        if self.backups_since.is_some() {
            self.backups_since = Some(elapsed());
            // The file is the operator's own, so no command can know that a copy of it is old.
            for folder in self.old_folders.iter().chain([&self.folder()]) {
                fs::write(folder.join("settings.env"), self.backup_settings())?;
            }
        }
        self.must("init rebuild").await.map(drop)
    }

    pub(crate) async fn start_all(&mut self) -> Result<()> {
        fs::create_dir_all(self.bucket())?;
        self.deliver_all()?;
        self.nodes = (0..self.names.len()).map(|node| self.start_node(node, "")).collect();
        self.wait_ready().await
    }
}

//! Keeps old copies of a cluster's folder, as colleagues do, and runs commands in them.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};
use tokio::time::sleep;

use crate::whole::{
    cluster::{SECOND, items},
    faults::files,
    operator::Operator,
};

fn swap(one: &Path, other: &Path) -> Result<()> {
    let aside = other.with_extension("aside");
    fs::rename(one, &aside)?;
    fs::rename(other, one)?;
    Ok(fs::rename(aside, other)?)
}

impl Operator {
    /// Runs a command of `conclave init` until it succeeds. Often the first attempt uses an old
    /// copy of the folder.
    pub(crate) async fn init(&mut self, at: usize, words: &str) -> Result<()> {
        if self.one_in(2) && self.try_old_folder(at, words).await? {
            return Ok(());
        }
        self.copy_folder(at)?;
        self.achieve(at, words).await.map(drop)
    }

    pub(crate) fn copy_folder(&mut self, at: usize) -> Result<()> {
        let copy = self.new_path();
        let folder = self.clusters[at].folder();
        for file in files(&folder) {
            let target = copy.join(file.strip_prefix(&folder)?);
            fs::create_dir_all(target.parent().context("no directory")?)?;
            fs::copy(file, target)?;
        }
        self.clusters[at].old_folders.push(copy);
        Ok(())
    }

    /// If the command succeeds, this copy is the cluster's folder from then on.
    async fn try_old_folder(&mut self, at: usize, words: &str) -> Result<bool> {
        let cluster = &self.clusters[at];
        let knows_a_member = |copy: &&PathBuf| {
            let plan = fs::read_to_string(copy.join("cluster.json")).unwrap_or_default();
            let plan: serde_json::Value = plan.parse().unwrap_or_default();
            let is_member = |port| cluster.ports.iter().any(|ports| port == ports.peer);
            items(&plan["nodes"]).iter().any(|node| is_member(node["peer_port"].clone()))
        };
        let copies = Vec::from_iter(cluster.old_folders.iter().filter(knows_a_member).cloned());
        // If no member answers, no command can know that a copy is old.
        let (Some(copy), None) = (self.any(&copies), self.fault) else { return Ok(false) };
        tracing::info!("a colleague uses the old folder {}", copy.display());
        let folder = self.clusters[at].folder();
        swap(&folder, &copy)?;
        let is_accepted = self.dare(at, words).await?.is_ok();
        if !is_accepted {
            swap(&folder, &copy)?;
        }
        Ok(is_accepted)
    }

    /// A colleague renews the certificates, and carries them to all machines.
    pub(crate) async fn renew_in_old_folder(&mut self, at: usize) -> Result<()> {
        if self.try_old_folder(at, "init renew").await? {
            self.clusters[at].deliver_all()?;
            sleep(2 * SECOND).await;
        }
        Ok(())
    }
}

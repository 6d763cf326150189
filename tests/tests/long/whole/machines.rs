//! Carries the files of a cluster's folder to the machines of its nodes and its operators.

use std::{collections::BTreeMap, fs, path::PathBuf};

use anyhow::{Context as _, Result};
use conclave_catalog::VIEWER;
use conclave_tests::access::{NAMELESS, ROOT};
use conclave_tls::{Authority, Certificate, Subject};
use testbed::{elapsed, until};

use crate::whole::{cluster::Cluster, faults::files};

impl Cluster {
    pub(crate) fn folder(&self) -> PathBuf {
        self.directory.join(format!("folder-{}", self.name))
    }

    pub(crate) fn machine_dir(&self, node: usize) -> PathBuf {
        self.bucket().with_file_name(&self.names[node])
    }

    /// A node, as `conclave init` takes it.
    pub(crate) fn operand(&self, node: usize) -> String {
        let ports = self.ports[node];
        format!("{}=127.0.0.1:{}:{}", self.names[node], ports.client, ports.peer)
    }

    /// The variables of a node. The file `own.env` stands for changes by hand on its machine.
    pub(crate) fn settings(&self, node: usize) -> BTreeMap<String, String> {
        let dir = self.machine_dir(node);
        let read = |file| fs::read_to_string(dir.join(file)).unwrap_or_default();
        let text = read("conclave.env") + &read("own.env");
        let text = text.replace("=./", &format!("={}/", dir.display()));
        let lines = text.lines().filter(|line| !line.starts_with('#'));
        let pairs = lines.filter_map(|line| line.split_once('='));
        pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    pub(crate) fn deliver(&self, node: usize) -> Result<()> {
        let dir = self.machine_dir(node);
        fs::create_dir_all(&dir)?;
        for file in files(&self.folder().join("nodes").join(&self.names[node])) {
            fs::copy(&file, dir.join(file.file_name().context("no name")?))?;
        }
        Ok(())
    }

    pub(crate) fn deliver_all(&self) -> Result<()> {
        (0..self.names.len()).try_for_each(|node| self.deliver(node))?;
        self.take_credentials()
    }

    /// Gives the test's clients the present credentials of the folder.
    pub(crate) fn take_credentials(&self) -> Result<()> {
        let admin = self.folder().join("admin");
        fs::copy(admin.join("ca.crt"), self.certificates.path("ca.pem"))?;
        self.certificates.adopt(ROOT, &admin)?;
        let viewer = self.folder().join("viewers").join(VIEWER);
        if viewer.exists() {
            self.certificates.adopt(VIEWER, &viewer)?;
        }
        let own = Certificate::read(&admin.join("tls.crt"))?;
        for file in files(&self.folder().join("authorities")) {
            let authority = Authority::with_key("Conclave clients", &fs::read_to_string(file)?)?;
            if own.is_issued_by(&Certificate::parse(&authority.der())?) {
                let made = authority.issue(&Subject::new("", ["127.0.0.1"]))?;
                fs::write(self.certificates.path(&format!("{NAMELESS}.pem")), made.certificate)?;
                fs::write(self.certificates.path(&format!("{NAMELESS}.key")), made.key)?;
            }
        }
        Ok(())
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

//! Runs `conclave init`, carries its files to the machines, and starts the nodes there.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result, ensure};
use testbed::{Process, until};
use xtask::server::Ports;

use crate::processes;

/// The folder that `conclave init` writes for a cluster.
#[derive(Clone, Debug)]
pub struct Folder {
    /// The path.
    pub dir: PathBuf,
    /// The program of the commands. Virtual time ignores it.
    pub program: PathBuf,
}

impl Folder {
    /// A folder in virtual time.
    #[must_use]
    pub fn at(dir: PathBuf) -> Self {
        Self { dir, program: "conclave".into() }
    }

    /// Writes the folder for the nodes `n1`, `n2` and so on. Fails if the command does.
    pub fn create(&self, ports: &[Ports], flags: &str) -> Result<()> {
        let nodes = (1..).zip(ports).map(|(number, ports)| operand(&format!("n{number}"), *ports));
        self.init(&format!("{} {flags}", Vec::from_iter(nodes).join(" ")))
    }

    /// Runs `conclave init` with further words. Fails if the command does.
    pub fn init(&self, words: &str) -> Result<()> {
        let mut command = Command::new(&self.program);
        command.arg("init").args(words.split_whitespace()).arg("--dir").arg(&self.dir);
        let output = processes::output(&mut command)?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "conclave init {words}: {errors}");
        Ok(())
    }

    /// Copies the files of a node to its machine. A retired node gets none, and keeps what it has.
    pub fn deliver(&self, node: &str, machine: &Path) -> Result<()> {
        fs::create_dir_all(machine)?;
        for file in self.files(&format!("nodes/{node}")) {
            fs::copy(&file, machine.join(file.file_name().context("no name")?))?;
        }
        Ok(())
    }

    pub(super) fn files(&self, below: &str) -> impl Iterator<Item = PathBuf> + use<> {
        fs::read_dir(self.dir.join(below)).into_iter().flatten().flatten().map(|file| file.path())
    }
}

/// A node, as `conclave init` takes it.
#[must_use]
pub fn operand(name: &str, ports: Ports) -> String {
    format!("{name}=127.0.0.1:{}:{}", ports.client, ports.peer)
}

/// The variables of the node whose files are in `machine`. The file `own.env` stands for changes by
/// hand.
#[must_use]
pub fn settings(machine: &Path) -> BTreeMap<String, String> {
    let read = |file| fs::read_to_string(machine.join(file)).unwrap_or_default();
    let text = read("conclave.env") + &read("own.env");
    // Simulated processes share their working directory.
    let text = text.replace("=./", &format!("={}/", machine.display()));
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let pairs = lines.filter_map(|line| line.split_once('='));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Starts the node whose files are in `machine`, in virtual time. Its logins are fast.
pub fn start_node(name: &str, machine: &Path, data_dir: &Path, flags: &str) -> Process {
    let variables = settings(machine);
    assert!(!variables.is_empty(), "{name} has no settings");
    let mut command = Command::new("conclave");
    command.envs(variables).arg("--data-dir").arg(data_dir);
    command.arg("--bcrypt-cost=4").args(flags.split_whitespace());
    Process::of_command(name, conclave_node::program, &command)
}

/// Waits until a node serves. Fails if it ends first.
pub async fn wait_ready(node: &Process) -> Result<()> {
    let is_ready = async || node.has_ended() || node.errors().contains("ready to serve");
    until("check health: a node becomes ready", is_ready).await;
    ensure!(!node.has_ended(), "check health: {node:?} ends: {:?}", node.errors().lines().last());
    Ok(())
}

//! Runs the nodes of a cluster's folder, and the commands of its operator.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use conclave_tests::{
    access::ROOT,
    processes::start,
    secured::{self, Certificates, Folder},
};
use serde_json::Value;
use tempfile::TempDir;
use testbed::{Process, retry, until};
use xtask::server::Ports;

pub(crate) const SECOND: Duration = Duration::from_secs(1);

pub(crate) struct Site {
    root: TempDir,
    pub(crate) folder: Folder,
    ports: BTreeMap<String, Ports>,
    pub(crate) nodes: BTreeMap<String, Process>,
}

/// The output of a command, or its errors.
pub(crate) type Said = Result<String, String>;

pub(crate) async fn run(words: &str) -> Said {
    let process = start(words);
    if process.wait().await == Some(0) {
        Ok(process.output())
    } else {
        Err(process.output() + &process.errors())
    }
}

impl Site {
    /// Starts the nodes `n1`, `n2` and so on.
    pub(crate) async fn start(size: usize, engine: &str) -> Self {
        Self::start_named((1..=size).map(|number| format!("n{number}")).collect(), engine).await
    }

    pub(crate) async fn start_named(names: Vec<String>, engine: &str) -> Self {
        let root = tempfile::tempdir().unwrap();
        let folder = Folder::at(root.path().join("cluster"));
        let ports = BTreeMap::from_iter(names.iter().cloned().zip(Ports::free(names.len())));
        let operands = Vec::from_iter(names.iter().map(|name| secured::operand(name, ports[name])));
        folder.init(&format!("{} --engine={engine}", operands.join(" "))).unwrap();
        let mut site = Self { root, folder, ports, nodes: BTreeMap::new() };
        names.iter().for_each(|name| site.start_node(name, ""));
        for name in &names {
            site.ready(name).await;
        }
        site.folder.init("finish").unwrap();
        site
    }

    pub(crate) fn path(&self, name: &str) -> String {
        self.root.path().join(name).display().to_string()
    }

    pub(crate) fn data(&self, node: &str) -> PathBuf {
        self.root.path().join(format!("data-{node}"))
    }

    /// A new node, as `conclave init` takes it.
    pub(crate) fn operand(&mut self, name: &str) -> String {
        let ports = self.ports.entry(name.to_owned()).or_insert_with(|| Ports::free(1)[0]);
        secured::operand(name, *ports)
    }

    /// A new node at the address of another one.
    pub(crate) fn operand_at(&mut self, name: &str, other: &str) -> String {
        self.ports.insert(name.to_owned(), self.ports[other]);
        self.operand(name)
    }

    pub(crate) fn start_node(&mut self, name: &str, flags: &str) {
        let machine = self.root.path().join(format!("machine-{name}"));
        self.folder.deliver(name, &machine).unwrap();
        let flags = format!("--snapshot-count=8 {flags}");
        let process = secured::start_node(name, &machine, &self.data(name), &flags);
        self.nodes.insert(name.to_owned(), process);
    }

    pub(crate) async fn ready(&self, name: &str) {
        secured::wait_ready(&self.nodes[name]).await.unwrap();
    }

    /// Waits until a node ends by itself, and returns its exit code and its last line.
    pub(crate) async fn end_of(&mut self, name: &str) -> (Option<u8>, String) {
        let node = self.nodes.remove(name).unwrap();
        until("a node ends", async || node.has_ended()).await;
        (node.wait().await, node.errors().lines().last().unwrap_or_default().to_owned())
    }

    pub(crate) async fn kill(&mut self, name: &str) {
        let node = self.nodes.remove(name).unwrap();
        node.kill();
        node.wait().await;
    }

    pub(crate) async fn kill_all(&mut self) {
        self.nodes.values().for_each(Process::kill);
        for name in Vec::from_iter(self.nodes.keys().cloned()) {
            self.kill(&name).await;
        }
    }

    /// A page that a node shows to the administrator, with its head.
    pub(crate) async fn page(&self, node: &str, path: &str) -> anyhow::Result<String> {
        let certificates = Certificates::empty()?;
        let admin = self.root.path().join("cluster/admin");
        certificates.adopt(ROOT, &admin)?;
        std::fs::copy(admin.join("ca.crt"), certificates.path("ca.pem"))?;
        certificates.page(self.ports[node].client, path).await
    }

    /// The flags for the credentials in a directory, and for these nodes.
    pub(crate) fn access(&self, dir: &str, nodes: &[&str]) -> String {
        let url = |name: &&str| format!("https://127.0.0.1:{}", self.ports[*name].client);
        let urls = Vec::from_iter(nodes.iter().map(url)).join(",");
        let dir = self.path(dir);
        format!("--cacert={dir}/ca.crt --cert={dir}/tls.crt --key={dir}/tls.key --endpoints={urls}")
    }

    /// Runs a command with the credentials in a directory, at the running nodes.
    pub(crate) async fn run_as(&self, dir: &str, words: &str) -> Said {
        let nodes = Vec::from_iter(self.nodes.keys().map(String::as_str));
        run(&format!("{words} {}", self.access(dir, &nodes))).await
    }

    /// Repeats a command of the administrator until it succeeds.
    pub(crate) async fn admin(&self, words: &str) -> String {
        retry(words, async || self.run_as("cluster/admin", words).await).await
    }

    /// Creates a store with credentials, whose key `k` has its name as the value.
    pub(crate) async fn create(&self, store: &str, flags: &str) {
        self.admin(&format!("store create {store} --credentials={} {flags}", self.path(store)))
            .await;
        self.put(store, store).await;
    }

    pub(crate) async fn put(&self, store: &str, value: &str) {
        retry("a put", async || self.run_as(store, &format!("put k {value}")).await).await;
    }

    pub(crate) async fn value(&self, store: &str) -> String {
        let said = retry("a get", async || self.run_as(store, "get k").await).await;
        said.lines().last().unwrap_or_default().to_owned()
    }

    pub(crate) async fn json(&self, words: &str) -> Value {
        serde_json::from_str(&self.admin(&format!("{words} --json")).await).unwrap()
    }

    /// The row of `node list`, as soon as the node has its name.
    pub(crate) async fn node(&self, name: &str) -> Value {
        until("a node is listed", async || {
            let list = self.json("node list").await;
            list["nodes"].as_array().unwrap().iter().find(|node| node["name"] == name).cloned()
        })
        .await
    }
}

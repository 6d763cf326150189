//! Runs a *trial*, which is a test scenario with a cluster: the setup, operations on the nodes, and
//! the final checks.
//!
//! By default, a trial has the *production set-up*. Clients and peers need TLS with certificates.
//! The stores `default` and [`STORE`] require users. The first three nodes have the replicas of
//! [`STORE`]. All further nodes are drained, so they forward the calls to this store.

mod administration;

use std::{
    collections::{BTreeMap, btree_map::Entry},
    ops::Range,
    path::PathBuf,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use conclave_api::etcdserverpb::{
    HashKvRequest, MoveLeaderRequest, StatusRequest, StatusResponse,
    maintenance_client::MaintenanceClient,
};
use conclave_platform::thread::block_on;
use conclave_sim::check::{agree, check_dense_revisions, check_linearizability};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::transport::Channel;
use xtask::engine::Engine;
use xtask::server::{Cluster, Launch, Ports};
pub use xtask::workspace::tested_node as program;

use crate::{
    access::{DEFAULT, DOMAIN, STORE, Target},
    load::Load,
    processes,
    proxy::Proxies,
    secured::{Certificates, Folder},
    solo::Solo,
};

/// Maximum time for a cluster to become ready on a busy machine.
const READY: Duration = Duration::from_secs(30);
/// Time limit of the linearizability check for one key.
const PATIENCE: Duration = Duration::from_secs(60);
/// Minimum number of acknowledged writes in a trial.
const WRITES_MIN: u64 = 100;
/// Maximum time to wait for the answer of one node.
const ANSWER: Duration = Duration::from_secs(3);
/// Number of replicas of a named store.
const REPLICAS: usize = 3;
/// A trial's default election timeout.
pub const ELECTION: Duration = Duration::from_secs(1);

/// The settings of a trial's cluster.
#[derive(Clone, Debug, Default)]
pub struct Setup {
    /// Whether the cluster has no TLS, no users and no named store. See [`Setup::plain`].
    pub plain: bool,
    /// Whether the node keeps unsynced writes in its own memory. If true, `kill -9` loses these
    /// writes, as a power failure would.
    pub volatile: bool,
    /// A new path. If it is set, the nodes' program writes their certificates and settings there
    /// with `conclave init`. The store `default` then is closed, and has no user but `root`.
    pub folder: Option<PathBuf>,
    /// Whether there is a proxy in front of each peer port.
    pub proxied: bool,
    /// The name of a known bug to switch on.
    pub mutant: Option<&'static str>,
    /// The consensus engine, for a trial that needs a specific one. If `None`, the function
    /// [`engine`] selects it.
    pub engine: Option<Engine>,
    /// Additional flags.
    pub flags: Vec<String>,
    /// Additional environment variables.
    pub variables: Vec<(&'static str, String)>,
    /// The program that the nodes run. `None` means [`program`].
    pub program: Option<PathBuf>,
    /// The number of nodes. `None` means four, or three in a plain cluster.
    pub nodes: Option<usize>,
}

impl Setup {
    /// Three nodes without the production set-up. A scenario that uses this says why.
    #[must_use]
    pub fn plain() -> Self {
        Self { plain: true, ..Self::default() }
    }
}

/// The consensus engine of a trial. The variable `CONCLAVE_TEST_ENGINE` selects the engine. The
/// default is Raft.
///
/// # Errors
/// Fails if the variable does not contain the name of an engine.
pub fn engine() -> Result<Engine> {
    match std::env::var("CONCLAVE_TEST_ENGINE") {
        Ok(name) => Engine::named(&name)
            .with_context(|| format!("CONCLAVE_TEST_ENGINE names no engine: {name}")),
        Err(_) => Ok(Engine::Raft),
    }
}

/// A running cluster.
#[derive(Debug)]
pub struct Trial {
    /// The node processes.
    pub cluster: Cluster,
    /// The network links, if the cluster has proxies.
    pub proxies: Option<Proxies>,
    /// The consensus engine.
    pub engine: Engine,
    /// Additional time for nodes to become ready and for replicas to move, for many stores.
    pub grace: Duration,
    certificates: Option<Certificates>,
    flags: Vec<String>,
    /// The connections for the status of a store at a node. They save many TLS handshakes.
    channels: Mutex<BTreeMap<(usize, String), Channel>>,
}

impl Trial {
    /// Starts the nodes and waits until they are ready.
    ///
    /// # Errors
    /// Fails if the nodes do not become ready.
    pub async fn start(setup: &Setup) -> Result<Self> {
        processes::prepare();
        let ports = Ports::free(setup.nodes.unwrap_or(REPLICAS + usize::from(!setup.plain)));
        let program = setup.program.clone().map_or_else(program, Ok)?;
        let engine = setup.engine.map_or_else(engine, Ok)?;
        println!("on {}", engine.name());
        let folder = setup.folder.clone().map(|dir| Folder { dir, program: program.clone() });
        let certificates = match &folder {
            Some(folder) => {
                folder.create(&ports, &format!("--hosts=*.{DOMAIN} --engine={}", engine.name()))?;
                let certificates = Certificates::empty()?;
                certificates.take(folder)?;
                Some(certificates)
            }
            None => (!setup.plain).then(Certificates::create).transpose()?,
        };
        let peers: Vec<u16> = ports.iter().map(|ports| ports.peer).collect();
        let proxies = if setup.proxied {
            Some(Proxies::start(&peers, certificates.as_ref().context("proxies need TLS")?).await?)
        } else {
            None
        };
        let mut launch = launch_at(&ports, certificates.as_ref())
            .program(&program)
            .proxies(proxies.as_ref().map_or(&[], Proxies::ports))
            .folder(setup.folder.as_deref());
        for (name, value) in &setup.variables {
            launch = launch.env(name, value);
        }
        if setup.volatile {
            launch = launch.env("CONCLAVE_TEST_DISK", "volatile");
        }
        if let Some(mutant) = setup.mutant {
            launch = launch.env("CONCLAVE_MUTANT", mutant);
        }
        let mut flags = vec![engine.flag()];
        flags.extend_from_slice(&setup.flags);
        // Make the members compare their data every second. With a mutant, the comparison could
        // stop a member before this test's own checks find the wrong data.
        if setup.mutant.is_none() {
            flags.push("--corrupt-check-time=1s".to_owned());
        }
        let mut cluster = launch.flags(&flags).spawn()?;
        wait_ready(&mut cluster, certificates.as_ref(), READY).await?;
        let channels = Mutex::default();
        let trial =
            Self { cluster, proxies, engine, grace: Duration::ZERO, certificates, flags, channels };
        // Check that the program was built with the test features that the setup needs: the
        // test-only disk, or the deliberate bugs. A build without these features ignores the
        // settings, so the test would prove nothing.
        if setup.volatile && conclave_platform::is_system() {
            ensure!(
                trial.log_text(0).contains("test-only disk"),
                "the program has no test-only disk; run `cargo xtask cluster`"
            );
        }
        if setup.mutant.is_some() {
            ensure!(
                trial.log_text(0).contains("mutant"),
                "the program has no mutants; run `cargo xtask cluster`"
            );
        }
        if !setup.plain {
            trial.prepare_production(folder.as_ref()).await.context("the production set-up")?;
        }
        Ok(trial)
    }

    /// The certificates of the nodes and their clients.
    ///
    /// # Errors
    /// Fails in a plain cluster.
    pub fn certificates(&self) -> Result<&Certificates> {
        self.certificates.as_ref().context("a plain cluster has no certificates")
    }

    /// The stores with which the trial has started. The first one is the *main store*.
    #[must_use]
    pub fn stores(&self) -> &'static [&'static str] {
        if self.certificates.is_some() { &[STORE, DEFAULT] } else { &[DEFAULT] }
    }

    /// The indexes of the nodes.
    #[must_use]
    pub fn nodes(&self) -> Range<usize> {
        0..self.ports().len()
    }

    /// A store at one node.
    #[must_use]
    pub fn target(&self, node: usize, store: &str) -> Target {
        self.target_at(self.ports()[node], store)
    }

    /// A store at the node with these ports, which can be a node that [joins](Self::join).
    #[must_use]
    pub fn target_at(&self, ports: Ports, store: &str) -> Target {
        let certificates = self.certificates.clone();
        Target { port: ports.client, store: store.to_owned(), certificates }
    }

    /// A store at each node.
    #[must_use]
    pub fn targets(&self, store: &str) -> Vec<Target> {
        self.nodes().map(|node| self.target(node, store)).collect()
    }

    /// Starts `clients` clients, spread over all nodes and stores.
    ///
    /// # Errors
    /// Fails if a certificate cannot be read.
    pub fn load(&self, clients: u32, seed: u64) -> Result<Load> {
        let stores: Vec<_> = self.stores().iter().map(|store| self.targets(store)).collect();
        Load::start(&stores, clients, seed)
    }

    /// Starts a node that was added as a member, and waits until it is ready. `members` contains
    /// all members, including this node. The node is not one of the trial's [nodes](Self::nodes).
    ///
    /// # Errors
    /// Fails if the node does not become ready.
    pub async fn join(&self, name: &str, ports: Ports, members: &str) -> Result<Solo> {
        let dir = self.cluster.dir().join(format!("joined-{name}"));
        let launch = launch_at(&[ports], self.certificates.as_ref()).dir(&dir);
        let mut node = launch.flags(&self.flags).joining(name, members).spawn()?;
        wait_ready(&mut node, self.certificates.as_ref(), READY).await?;
        Ok(Solo(node))
    }

    /// The client URLs.
    #[must_use]
    pub fn endpoints(&self) -> Vec<String> {
        self.cluster.endpoints()
    }

    /// The ports of the nodes.
    #[must_use]
    pub fn ports(&self) -> &[Ports] {
        self.cluster.ports()
    }

    /// The state directory of a node.
    #[must_use]
    pub fn state_dir(&self, node: usize) -> PathBuf {
        self.data_dir(node).join("state")
    }

    /// The complete text of a node's log file.
    #[must_use]
    pub fn log_text(&self, node: usize) -> String {
        self.cluster.servers()[node].log_text()
    }

    /// Waits for a leader of the main store, and returns the index of its node. Makes this node the
    /// leader of `default` too, so that a failure of the node causes an election in both stores.
    ///
    /// # Errors
    /// Fails if no node becomes the leader in time.
    pub async fn leader(&mut self) -> Result<usize> {
        let leader = self.leader_of(self.stores()[0]).await?;
        let other = self.leader_of(DEFAULT).await?;
        if other != leader {
            let request = MoveLeaderRequest { target_id: self.member_id(leader).await? };
            let moved = self.maintenance(other, DEFAULT)?.move_leader(request).await;
            moved.context("moving the leader of default")?;
        }
        Ok(leader)
    }

    /// Waits for a leader of a store, and returns the index of its node.
    ///
    /// # Errors
    /// Fails if no node becomes the leader in time.
    pub async fn leader_of(&mut self, store: &str) -> Result<usize> {
        let began = Instant::now();
        while began.elapsed() < READY {
            for node in self.nodes() {
                if self.cluster.servers_mut()[node].ended().is_some() {
                    continue;
                }
                // A node without a replica returns the status of another member.
                if let Ok(status) = self.status_of(node, store).await
                    && status
                        .header
                        .as_ref()
                        .is_some_and(|header| header.member_id == status.leader)
                    && self.member_id(node).await.is_ok_and(|id| id == status.leader)
                {
                    return Ok(node);
                }
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        bail!("no node leads {store}")
    }

    /// The status of a node in the store `default`.
    ///
    /// # Errors
    /// Fails if the node does not answer.
    pub async fn status(&self, node: usize) -> Result<StatusResponse> {
        self.status_of(node, DEFAULT).await
    }

    /// The status of a store at a node.
    ///
    /// # Errors
    /// Fails if the node does not answer.
    pub async fn status_of(&self, node: usize, store: &str) -> Result<StatusResponse> {
        Ok(self.maintenance(node, store)?.status(StatusRequest::default()).await?.into_inner())
    }

    /// The term of each store's leader.
    ///
    /// # Errors
    /// Fails if no node becomes the leader in time.
    pub async fn terms(&mut self) -> Result<Vec<u64>> {
        let mut terms = Vec::new();
        for store in self.stores() {
            let leader = self.leader_of(store).await?;
            terms.push(self.status_of(leader, store).await?.raft_term);
        }
        Ok(terms)
    }

    /// For each store, the number of elections that had no winner. `terms` are the terms of the
    /// previous leaders. Under Raft, an election has no winner if two candidates start at the same
    /// moment and split the votes. Under Multi-Paxos, the higher ballot always wins.
    ///
    /// # Errors
    /// Fails if no node becomes the leader in time.
    pub async fn split_votes_since(&mut self, terms: &[u64]) -> Result<Vec<u32>> {
        let now = self.terms().await?;
        let split = |(now, before): (u64, &u64)| match self.engine {
            Engine::Raft => Ok(now.saturating_sub(before + 1).try_into()?),
            Engine::Paxos => Ok(0),
        };
        now.into_iter().zip(terms).map(split).collect()
    }

    fn maintenance(&self, node: usize, store: &str) -> Result<MaintenanceClient<Channel>> {
        Ok(MaintenanceClient::new(match self.channels.lock().entry((node, store.to_owned())) {
            Entry::Occupied(known) => known.get().clone(),
            Entry::Vacant(new) => new.insert(self.target(node, store).channel(ANSWER)?).clone(),
        }))
    }

    /// Connects to the main store at one node, as `root`. `limit` is the maximum duration of each
    /// request.
    ///
    /// # Errors
    /// Fails if the certificate cannot be read.
    pub fn channel(&self, node: usize, limit: Duration) -> Result<Channel> {
        self.target(node, self.stores()[0]).channel(limit)
    }

    /// The node's member id.
    ///
    /// # Errors
    /// Fails if the node does not answer.
    pub async fn member_id(&self, node: usize) -> Result<u64> {
        Ok(self.status(node).await?.header.context("a header")?.member_id)
    }

    /// Restarts every node that has ended, and waits until all are ready.
    ///
    /// # Errors
    /// Fails if a node does not become ready.
    pub fn restart_ended(&mut self) -> Result<()> {
        for server in self.cluster.servers_mut() {
            if server.ended().is_some() {
                server.restart()?;
            }
        }
        let ready = wait_ready(&mut self.cluster, self.certificates.as_ref(), READY + self.grace);
        processes::blocking(|| block_on(ready))
    }

    /// The peer URL of the node with these ports.
    #[must_use]
    pub fn peer_url(&self, ports: Ports) -> String {
        self.cluster.url(ports.peer)
    }

    /// The members, in the format of the flag `--initial-cluster`.
    #[must_use]
    pub fn members(&self) -> String {
        self.cluster.members()
    }

    /// A node's data directory.
    #[must_use]
    pub fn data_dir(&self, node: usize) -> PathBuf {
        self.cluster.servers()[node].data_dir()
    }

    /// Stops the load and checks the clients' results. The history must be linearizable, all
    /// acknowledged writes must still exist, and all members must have the same hash of their data.
    ///
    /// # Errors
    /// Fails at the first violation.
    pub async fn check(&mut self, load: Load) -> Result<()> {
        self.cluster.check_alive()?;
        // Wait for a minimum number of writes, because a trial with very few writes proves little.
        // A slow machine needs more time for these writes.
        let enough = async {
            while load.acknowledged() <= WRITES_MIN {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let enough = tokio::time::timeout(READY, enough).await;
        let writes = load.acknowledged();
        ensure!(enough.is_ok(), "only {writes} writes were acknowledged, and no more arrive");
        for (store, recorder) in load.stop().await? {
            let (history, revision) = recorder.finish(&self.targets(&store)).await?;
            let violated = |violation| anyhow::anyhow!("in the store {store}: {violation}");
            check_linearizability(&history, PATIENCE).map_err(violated)?;
            check_dense_revisions(&history, revision).map_err(violated)?;
            agree(&self.hashes(&store, revision).await?).map_err(violated)?;
            let operations = history.operations().len();
            println!("{store}: {operations} operations up to revision {revision} are correct");
        }
        // The members also compare their data themselves. Check that they have found no difference.
        let is_alarmed = |node| self.log_text(node).contains("members have different data");
        ensure!(!self.nodes().any(is_alarmed), "a comparison has found different data");
        Ok(())
    }

    /// Returns the hash of each replica of a store at this revision. Waits until all replicas have
    /// applied the revision.
    ///
    /// # Errors
    /// Fails if a replica is missing or does not answer.
    pub async fn hashes(&self, store: &str, revision: i64) -> Result<Vec<(u64, u64)>> {
        let mut hashes = Vec::new();
        for node in self.replicas(store).await? {
            let (began, id) = (Instant::now(), self.member_id(node).await?);
            let mut client = self.maintenance(node, store)?;
            // A lagging replica may not have this revision yet. If the replica does not run, its
            // node returns the answer of another member.
            let hash = loop {
                let answer = client.hash_kv(HashKvRequest { revision }).await;
                match answer.map(tonic::Response::into_inner) {
                    Ok(own) if own.header.is_some_and(|header| header.member_id == id) => {
                        break own.hash;
                    }
                    other => ensure!(began.elapsed() < READY, "{store} at node {node}: {other:?}"),
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            };
            hashes.push((node as u64, u64::from(hash)));
        }
        let is_complete = hashes.len() >= REPLICAS.min(self.ports().len());
        ensure!(is_complete, "{store} lacks a replica: the nodes and their hashes are {hashes:?}");
        Ok(hashes)
    }
}

fn launch_at(ports: &[Ports], certificates: Option<&Certificates>) -> Launch {
    certificates.map_or_else(|| Launch::at(ports), |all| all.launch(Launch::at(ports)))
}

/// Waits until `/readyz` succeeds at every node.
async fn wait_ready(
    cluster: &mut Cluster,
    certificates: Option<&Certificates>,
    limit: Duration,
) -> Result<()> {
    let Some(certificates) = certificates else {
        return processes::blocking(|| cluster.wait_ready(limit));
    };
    let began = Instant::now();
    for node in 0..cluster.servers().len() {
        loop {
            cluster.check_alive()?;
            let server = &cluster.servers()[node];
            let ready =
                tokio::time::timeout(ANSWER, check_ready(certificates, server.ports().client));
            let Err(why) = ready.await.unwrap_or_else(|late| Err(late.into())) else { break };
            ensure!(
                began.elapsed() < limit,
                "node {node} is not ready: {why}\n{}",
                server.last_log_lines()
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
    Ok(())
}

async fn check_ready(certificates: &Certificates, port: u16) -> Result<()> {
    let answer = certificates.page(port, "/readyz").await?;
    ensure!(answer.split(' ').nth(1) == Some("200"), "{answer}");
    Ok(())
}

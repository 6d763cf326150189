//! Runs a *trial*, which is a test scenario with a cluster: the setup, operations on the nodes, and
//! the final checks.

use std::{
    fs,
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use conclave_api::etcdserverpb::{
    HashKvRequest, StatusRequest, StatusResponse, maintenance_client::MaintenanceClient,
};
use conclave_sim::check::{agree, check_dense_revisions, check_linearizability};
use tempfile::TempDir;
use tonic::transport::{Channel, Endpoint};
use xtask::engine::Engine;
use xtask::server::{Cluster, Launch, Ports};
pub use xtask::workspace::tested_node as program;

use crate::{load::Load, proxy::Proxies};

/// Maximum time for a cluster to become ready on a busy machine.
const READY: Duration = Duration::from_secs(30);
/// Time limit of the linearizability check for one key.
const PATIENCE: Duration = Duration::from_secs(60);
/// Minimum number of acknowledged writes in a trial.
const WRITES_MIN: u64 = 100;
/// A trial's default election timeout.
pub const ELECTION: Duration = Duration::from_secs(1);

/// The settings of a trial's cluster.
#[derive(Clone, Debug, Default)]
pub struct Setup {
    /// Whether the node keeps unsynced writes in its own memory. If true, `kill -9` loses these
    /// writes, as a power failure would.
    pub volatile: bool,
    /// Whether there is a proxy in front of each peer port.
    pub proxied: bool,
    /// The name of a known bug to switch on.
    pub mutant: Option<&'static str>,
    /// The consensus engine, for a trial that needs a specific one. If `None`, the function
    /// [`engine`] selects it.
    pub engine: Option<Engine>,
    /// Additional flags.
    pub flags: Vec<String>,
    /// The program that the nodes run. `None` means [`program`].
    pub program: Option<PathBuf>,
    /// The number of nodes. `None` means three.
    pub nodes: Option<usize>,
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
    dir: TempDir,
    ports: Vec<Ports>,
}

impl Trial {
    /// Starts the nodes and waits until they are ready.
    ///
    /// # Errors
    /// Fails if the nodes do not become ready.
    pub async fn start(setup: &Setup) -> Result<Self> {
        let mut dir = tempfile::tempdir()?;
        if std::env::var_os("CONCLAVE_KEEP").is_some() {
            dir.disable_cleanup(true);
            println!("data and logs stay under {}", dir.path().display());
        }
        let ports = Ports::free(setup.nodes.unwrap_or(3))?;
        let peers: Vec<u16> = ports.iter().map(|ports| ports.peer).collect();
        let proxies = if setup.proxied { Some(Proxies::start(&peers).await?) } else { None };
        let mut environment = Vec::new();
        if setup.volatile {
            environment.push(("CONCLAVE_TEST_DISK".to_owned(), "volatile".to_owned()));
        }
        if let Some(mutant) = setup.mutant {
            environment.push(("CONCLAVE_MUTANT".to_owned(), mutant.to_owned()));
        }
        let program = setup.program.clone().map_or_else(program, Ok)?;
        let engine = setup.engine.map_or_else(engine, Ok)?;
        println!("on {}", engine.name());
        let mut flags = setup.flags.clone();
        flags.push(engine.flag());
        // Make the members compare their data every second, except in two cases:
        //
        // - The setup names another program. That program may be an old version without
        //   `--corrupt-check-time`.
        // - The setup switches on a mutant. The comparison could stop a member before this test's
        //   own checks find the wrong data.
        if setup.program.is_none() && setup.mutant.is_none() {
            flags.push("--corrupt-check-time=1s".to_owned());
        }
        let launch = Launch {
            advertised_peers: proxies.as_ref().map(Proxies::ports),
            flags: &flags,
            environment: &environment,
            ..Launch::new(&program, dir.path(), &ports)
        };
        let mut cluster = launch.start()?;
        tokio::task::block_in_place(|| cluster.wait_ready(READY))?;
        let trial = Self { cluster, proxies, engine, dir, ports };
        // Check that the program was built with the test features that the setup needs: the
        // test-only disk, or the deliberate bugs. A build without these features ignores the
        // settings, so the test would prove nothing.
        if setup.volatile {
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
        Ok(trial)
    }

    /// The client URLs.
    #[must_use]
    pub fn endpoints(&self) -> Vec<String> {
        self.cluster.endpoints()
    }

    /// The ports of the nodes.
    #[must_use]
    pub fn ports(&self) -> &[Ports] {
        &self.ports
    }

    /// The state directory of a node.
    #[must_use]
    pub fn state_dir(&self, node: usize) -> PathBuf {
        self.dir.path().join(format!("n{}", node + 1)).join("state")
    }

    /// The complete text of a node's log file.
    #[must_use]
    pub fn log_text(&self, node: usize) -> String {
        let path = self.dir.path().join(format!("n{}.log", node + 1));
        fs::read(path).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default()
    }

    /// Waits for a leader and returns the index of its node.
    ///
    /// # Errors
    /// Fails if no node becomes the leader in time.
    pub async fn leader(&mut self) -> Result<usize> {
        let began = Instant::now();
        while began.elapsed() < READY {
            for node in 0..self.ports.len() {
                if self.cluster.servers_mut()[node].ended().is_some() {
                    continue;
                }
                if let Ok(status) = self.status(node).await
                    && status
                        .header
                        .as_ref()
                        .is_some_and(|header| header.member_id == status.leader)
                {
                    return Ok(node);
                }
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        bail!("no node leads")
    }

    /// The status of a node.
    ///
    /// # Errors
    /// Fails if the node does not answer.
    pub async fn status(&self, node: usize) -> Result<StatusResponse> {
        Ok(self.maintenance(node)?.status(StatusRequest::default()).await?.into_inner())
    }

    /// The number of elections after `term` that had no winner. `term` is the term of the previous
    /// leader. Under Raft, an election has no winner if two candidates start at the same moment and
    /// split the votes. Under Multi-Paxos, the higher ballot always wins.
    ///
    /// # Errors
    /// Fails if no node becomes the leader in time.
    pub async fn split_votes_since(&mut self, term: u64) -> Result<u32> {
        let leader = self.leader().await?;
        let elections = self.status(leader).await?.raft_term.saturating_sub(term);
        Ok(match self.engine {
            Engine::Raft => elections.saturating_sub(1).try_into()?,
            Engine::Paxos => 0,
        })
    }

    fn maintenance(&self, node: usize) -> Result<MaintenanceClient<Channel>> {
        Ok(MaintenanceClient::new(self.channel(node, Duration::from_secs(3))?))
    }

    /// Connects to one node. `limit` is the maximum duration of each request.
    ///
    /// # Errors
    /// Fails if the node's address is not a valid URL.
    pub fn channel(&self, node: usize, limit: Duration) -> Result<Channel> {
        let endpoint = Endpoint::from_shared(self.cluster.servers()[node].endpoint())?;
        Ok(endpoint.timeout(limit).connect_lazy())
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
        tokio::task::block_in_place(|| self.cluster.wait_ready(READY))
    }

    /// The peer URL of the node with these ports.
    #[must_use]
    pub fn peer_url(ports: Ports) -> String {
        format!("http://127.0.0.1:{}", ports.peer)
    }

    /// The members, in the format of the flag `--initial-cluster`.
    #[must_use]
    pub fn members(&self) -> String {
        let member =
            |(at, ports): (usize, &Ports)| format!("n{}={}", at + 1, Self::peer_url(*ports));
        self.ports.iter().enumerate().map(member).collect::<Vec<_>>().join(",")
    }

    /// A node's data directory.
    #[must_use]
    pub fn data_dir(&self, node: usize) -> PathBuf {
        self.dir.path().join(format!("n{}", node + 1))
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
        let (history, revision) = load.finish(&self.endpoints()).await?;
        check_linearizability(&history, PATIENCE)
            .map_err(|violation| anyhow::anyhow!("{violation}"))?;
        check_dense_revisions(&history, revision)
            .map_err(|violation| anyhow::anyhow!("{violation}"))?;
        let hashes = self.hashes(revision).await?;
        agree(&hashes).map_err(|violation| anyhow::anyhow!("{violation}"))?;
        // The members also compare their data themselves. Check that they have found no difference.
        let is_alarmed = |node| self.log_text(node).contains("members have different data");
        ensure!(!(0..self.ports.len()).any(is_alarmed), "a comparison has found different data");
        println!(
            "{} operations, {writes} writes acknowledged, revision {revision}: all checks passed",
            history.operations().len()
        );
        Ok(())
    }

    /// Returns the hash of each member's data at this revision. Waits until all members have
    /// applied the revision.
    ///
    /// # Errors
    /// Fails if a member does not answer.
    pub async fn hashes(&self, revision: i64) -> Result<Vec<(u64, u64)>> {
        let mut hashes = Vec::new();
        for node in 0..self.ports.len() {
            let began = Instant::now();
            let response = loop {
                match self.maintenance(node)?.hash_kv(HashKvRequest { revision }).await {
                    Ok(response) => break response.into_inner(),
                    // Try again, because a lagging member may not have this revision yet.
                    Err(status) if began.elapsed() > READY => return Err(status.into()),
                    Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
                }
            };
            hashes.push((node as u64, u64::from(response.hash)));
        }
        Ok(hashes)
    }
}

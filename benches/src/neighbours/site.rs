//! Runs a cluster with TLS and a memory limit, whose stores require users.

use std::fs;
use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use conclave_api::conclave::v1::CreateRequest;
use conclave_api::etcdserverpb::StatusResponse;
use futures::future::try_join_all;
use tokio::time::sleep;

use crate::connection::{Call, Connection, Framed};
use crate::process::status_number;
use crate::subject::{Dialer, Running, Subject};
use crate::users;

/// The store of the neighbour.
pub(super) const NEIGHBOUR: &str = "neighbour";
pub(super) const NODES: usize = 3;
/// The first leader of a store hands over to the preferred leader after five election timeouts.
const SETTLING: Duration = Duration::from_secs(8);
/// Maximum time until the status shows a refusal.
const PATIENCE: Duration = Duration::from_secs(30);

/// Three nodes with the store of the neighbour.
#[derive(Clone, Debug)]
pub struct Site {
    running: Arc<Mutex<Running>>,
    dialer: Arc<Dialer>,
    subject: Subject,
    pub(super) memory_bytes: u64,
}

impl Site {
    /// Starts the nodes with this memory limit.
    ///
    /// # Errors
    /// Fails if a node does not start, or refuses a request.
    pub async fn start(subject: &Subject, memory_bytes: u64) -> Result<Self> {
        let mut subject = Subject { tls: true, ..subject.clone() };
        subject
            .flags
            .extend(["--client-cert-auth".into(), format!("--memory-limit={memory_bytes}")]);
        let running = subject.start()?;
        let site = Self {
            dialer: Arc::new(running.dialer()),
            running: Arc::new(running.into()),
            subject,
            memory_bytes,
        };
        site.create_store(NEIGHBOUR, 0).await?;
        site.settle().await?;
        Ok(site)
    }

    fn running(&self) -> MutexGuard<'_, Running> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Kills the last node. With `damages`, also damages its states of `default` and of the
    /// catalog.
    pub(super) fn kill_last(&self, damages: bool) -> Result<()> {
        let mut running = self.running();
        let node = &mut running.cluster.servers_mut()[NODES - 1];
        node.kill()?;
        for group in ["state/group-1", "state/group-2"].into_iter().filter(|_| damages) {
            // A group without a checkpoint has no files yet.
            let group = node.data_dir().join(group);
            fs::create_dir_all(group.join("generation-0"))?;
            for generation in fs::read_dir(group)? {
                fs::write(generation?.path().join("current"), [0x55; 16])?;
            }
        }
        Ok(())
    }

    /// Starts the last node again, and waits until it is ready.
    pub(super) async fn restart_last(&self) -> Result<()> {
        self.running().cluster.servers_mut()[NODES - 1].restart()?;
        let began = Instant::now();
        while let Err(error) =
            async { self.connect(NEIGHBOUR, NODES - 1).await?.check_ready().await }.await
        {
            ensure!(began.elapsed() < 2 * PATIENCE, "the last node does not return: {error:#}");
            sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }

    /// Waits until the neighbour keeps its leader.
    pub(super) async fn settle(&self) -> Result<()> {
        let (mut neighbour, mut term) = (self.connect(NEIGHBOUR, 0).await?, None);
        for _ in 0..5 {
            let now = neighbour.ask::<StatusResponse>(Call::Status, &()).await?.raft_term;
            if term.replace(now) == Some(now) {
                return Ok(());
            }
            sleep(SETTLING).await;
        }
        bail!("the neighbour keeps no leader on idle nodes")
    }

    pub(super) async fn create_store(&self, name: &str, quota_bytes: u64) -> Result<()> {
        let mut cluster = self.dialer.connect_to(0).await?;
        let create = CreateRequest { name: name.into(), quota_bytes, ..Default::default() };
        cluster.call(Call::StoreCreate, &Framed::new(&create)).await?;
        let mut store = cluster.in_store(name)?;
        // The certificate of all clients has the common name `server`.
        users::require(&mut store, &["root", "server"]).await
    }

    pub(super) async fn connect(&self, store: &str, node: usize) -> Result<Connection> {
        self.dialer.connect_to(node).await?.in_store(store)
    }

    /// A handle for each client. All clients use the first node, which is the worst case for this
    /// node. Up to 16 clients share a connection.
    pub(super) async fn clients(&self, store: &str, count: usize) -> Result<Vec<Connection>> {
        let connections = try_join_all((0..count.div_ceil(16)).map(|_| self.connect(store, 0)));
        Ok(connections.await?.into_iter().cycle().take(count).collect())
    }

    /// The highest number that a node has after this label in `/proc/PID/status`.
    pub(super) fn highest(&self, label: &str) -> Result<u64> {
        let mut pids = self.running().pids().into_iter();
        pids.try_fold(0, |highest, pid| Ok(status_number(pid, label)?.max(highest)))
    }

    /// The size of the first node's log.
    pub(super) fn log_bytes(&self) -> Result<u64> {
        let files = fs::read_dir(self.running().cluster.servers()[0].data_dir().join("log"))?;
        // The node may delete a file meanwhile.
        Ok(files.filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).sum())
    }

    /// The warnings and errors that the nodes have logged, except those about slow requests.
    pub fn warnings(&self) -> String {
        let logs: String =
            self.running().cluster.servers().iter().map(|node| node.log_text()).collect();
        let is_warning =
            |line: &&str| ["warn", "error"].iter().any(|level| line.to_lowercase().contains(level));
        logs.split_inclusive('\n')
            .filter(is_warning)
            .filter(|line| !line.contains("request stats"))
            .collect()
    }

    /// Checks that the log and `conclave status` name a limit.
    pub(super) async fn check_reported(&self, limit: &str) -> Result<()> {
        ensure!(self.warnings().contains(limit), "no log names the limit {limit}");
        let mut status = Command::new(std::path::absolute(&self.subject.program)?);
        status.current_dir(self.running().dir().join("certificates"));
        status.args(["status", "--cacert=ca.pem", "--cert=server.pem", "--key=server.key"]);
        status.args(["--endpoints", &self.running().cluster.endpoints().join(",")]);
        let began = Instant::now();
        loop {
            let text = String::from_utf8(status.output()?.stdout)?;
            if text.contains(limit) {
                return Ok(());
            }
            ensure!(began.elapsed() < PATIENCE, "the status lacks the limit {limit}:\n{text}");
            sleep(Duration::from_millis(500)).await;
        }
    }
}

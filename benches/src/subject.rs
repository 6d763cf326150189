//! Describes the servers to measure, and starts their nodes.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use conclave_api::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, MemberAddRequest, MemberAddResponse, RangeRequest,
    TxnRequest,
};
use conclave_tls::Client;
use http_body_util::Full;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use tempfile::TempDir;
use xtask::engine::Engine;
use xtask::server::{Cluster, Launch, Ports, Server};
use xtask::workspace;

use crate::certificates;
use crate::connection::{Call, Connection, Framed, dial};
use crate::workload::{put_op, random_of};

pub(crate) const NODES: usize = 3;
/// Maximum wait for restarted nodes to become ready. The limit is high, because the nodes can have
/// a lot of data.
const RESTART_LIMIT: Duration = Duration::from_secs(300);
/// Number of puts in each transaction that fills the store before a measurement. etcd allows at
/// most 128 operations in a transaction.
const FILL_OPS: u64 = 100;
/// Number of concurrent transactions that fill the store.
const FILL_CLIENTS: u64 = 8;
/// Number of lease grants in progress at the same time.
const GRANT_CLIENTS: u64 = 256;
const PEER_MESSAGES: &str = "conclave_network_peer_sent_messages_total";

/// A program that supports etcd's API and flags.
#[derive(Clone, Debug)]
pub struct Subject {
    /// Name of the subject in reports.
    pub name: &'static str,
    /// The program.
    pub program: PathBuf,
    /// Flags for the program. [`start`](Self::start) adds the flags with which the nodes form a
    /// cluster.
    pub flags: Vec<String>,
    /// Whether clients and nodes use TLS. Both ends of each connection then present certificates.
    pub tls: bool,
}

impl Subject {
    /// Conclave with one of its consensus engines.
    pub fn conclave(program: PathBuf, engine: Engine) -> Self {
        let name = match engine {
            Engine::Raft => "conclave",
            Engine::Paxos => "conclave-paxos",
        };
        Self { name, program, flags: vec![engine.flag()], tls: false }
    }

    pub(crate) fn is_etcd(&self) -> bool {
        self.name.starts_with("etcd")
    }

    /// Returns a copy of this subject that uses TLS.
    fn secured(&self) -> Self {
        let name = match self.name {
            "conclave" => "conclave-tls",
            "conclave-paxos" => "conclave-paxos-tls",
            _ => "etcd-tls",
        };
        Self { name, tls: true, ..self.clone() }
    }

    /// Starts three empty nodes with default settings and waits until they are ready. The data of
    /// the nodes is in Cargo's `target` folder, on a real file system with synced writes.
    ///
    /// # Errors
    /// A node does not start. The message contains the end of its log.
    pub fn start(&self) -> Result<Running> {
        self.start_nodes(NODES)
    }

    /// Like [`start`](Self::start), but starts `nodes` nodes.
    ///
    /// # Errors
    /// See [`start`](Self::start).
    pub fn start_nodes(&self, nodes: usize) -> Result<Running> {
        let parent = workspace::target().join("bench");
        std::fs::create_dir_all(&parent)?;
        let dir = tempfile::Builder::new().prefix(self.name).tempdir_in(parent)?;
        let certificates = dir.path().join("certificates");
        let tls = self.tls.then(|| certificates::make(&certificates)).transpose()?.map(Arc::new);
        let launch = Launch::nodes(nodes).program(&self.program).dir(dir.path()).flags(&self.flags);
        let cluster = launch.certificates(self.tls.then_some(&certificates)).start();
        Ok(Running {
            cluster: cluster.with_context(|| format!("starting {}", self.name))?,
            tls,
            dir,
        })
    }
}

/// Opens connections to the nodes of a cluster.
#[derive(Debug)]
pub(crate) struct Dialer {
    endpoints: Vec<String>,
    tls: Option<Arc<Client>>,
}

impl Dialer {
    /// See [`Running::connect_to`].
    pub(crate) async fn connect_to(&self, node: usize) -> Result<Connection> {
        let endpoint = &self.endpoints[node % self.endpoints.len()];
        match &self.tls {
            Some(tls) => Connection::open_secure(endpoint, tls).await,
            None => Connection::open(endpoint).await,
        }
    }

    /// Opens a connection for the JSON gateway.
    pub(crate) async fn connect_http1(&self, node: usize) -> Result<SendRequest<Full<Bytes>>> {
        let socket = dial(&self.endpoints[node], self.tls.as_deref()).await?;
        let (sender, connection) = handshake(TokioIo::new(socket)).await?;
        tokio::spawn(connection);
        Ok(sender)
    }
}

/// Running nodes. Dropping this value ends the nodes and deletes their data.
#[derive(Debug)]
pub struct Running {
    /// The processes.
    pub cluster: Cluster,
    /// The TLS settings of connections to the nodes, if the nodes use TLS.
    tls: Option<Arc<Client>>,
    dir: TempDir,
}

impl Running {
    /// Adds a node to the cluster, and returns its member id.
    ///
    /// # Errors
    /// The cluster refuses the node, or the node does not start.
    pub async fn join(&mut self) -> Result<u64> {
        let ports = Ports::free(1)[0];
        let peer_ur_ls = vec![self.cluster.url(ports.peer)];
        let request = MemberAddRequest { peer_ur_ls, is_learner: false };
        let added: MemberAddResponse =
            self.connect_to(0).await?.ask(Call::MemberAdd, &request).await?;
        self.cluster.join(ports).context("the new node starts")?;
        Ok(added.member.context("an answer without a member")?.id)
    }

    /// The process ids.
    pub fn pids(&self) -> Vec<u32> {
        self.cluster.servers().iter().map(Server::pid).collect()
    }

    /// The directory with the data and the logs of all nodes.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Opens connections to all nodes. `each` is the number of connections per node. In the result,
    /// consecutive connections lead to different nodes.
    ///
    /// # Errors
    /// A node does not answer.
    pub async fn connect(&self, each: usize) -> Result<Vec<Connection>> {
        let mut connections = Vec::new();
        for node in 0..each * self.cluster.servers().len() {
            connections.push(self.connect_to(node).await?);
        }
        Ok(connections)
    }

    /// Opens a connection to one node. The index of this node is `node` modulo the number of nodes.
    ///
    /// # Errors
    /// The node does not answer.
    pub async fn connect_to(&self, node: usize) -> Result<Connection> {
        self.dialer().connect_to(node).await
    }

    /// The number of messages that all nodes have sent to each other. `None` for a single node.
    pub(crate) async fn peer_messages(&self) -> Result<Option<u64>> {
        let mut total = None;
        for mut connection in self.connect(1).await? {
            let metrics = connection.fetch("/metrics").await?;
            let samples = metrics.lines().filter(|line| line.starts_with(PEER_MESSAGES));
            for (_, value) in samples.filter_map(|line| line.rsplit_once(' ')) {
                *total.get_or_insert(0) += value.parse::<u64>()?;
            }
        }
        Ok(total)
    }

    pub(crate) fn dialer(&self) -> Dialer {
        Dialer { endpoints: self.cluster.endpoints(), tls: self.tls.clone() }
    }

    /// Writes keys to the store `default`. See [`fill`].
    ///
    /// # Errors
    /// A transaction fails.
    pub async fn fill(&self, keys: u64, leases: &Arc<[i64]>) -> Result<()> {
        fill(&self.connect(1).await?, keys, leases).await
    }

    /// Grants the given number of leases. `ttl` is called for each grant and returns the lease's
    /// time to live in seconds.
    ///
    /// # Errors
    /// A grant fails.
    pub async fn grant(
        &self,
        leases: u64,
        ttl: impl Fn() -> i64 + Clone + Send + 'static,
    ) -> Result<Arc<[i64]>> {
        let connections = if leases == 0 { Vec::new() } else { self.connect(2).await? };
        let tasks: Vec<_> = (0..GRANT_CLIENTS.min(leases))
            .map(|client| {
                let mut connection = connections[client as usize % connections.len()].clone();
                let ttl = ttl.clone();
                tokio::spawn(async move {
                    let mut granted = Vec::new();
                    for _ in (client..leases).step_by(GRANT_CLIENTS as usize) {
                        let request = Framed::new(&LeaseGrantRequest { ttl: ttl(), id: 0 });
                        let answer = connection.call(Call::LeaseGrant, &request).await?;
                        granted.push(answer.decode::<LeaseGrantResponse>()?.id);
                    }
                    anyhow::Ok(granted)
                })
            })
            .collect();
        let mut all = Vec::new();
        for task in tasks {
            all.extend(task.await?.context("granting leases")?);
        }
        Ok(all.into())
    }

    /// Kills all nodes and starts them again. Returns the time until all nodes are ready.
    ///
    /// # Errors
    /// Fails if a node does not restart.
    pub fn restart(&mut self) -> Result<Duration> {
        self.crash()?;
        let started = Instant::now();
        self.cluster.wait_ready(RESTART_LIMIT)?;
        Ok(started.elapsed())
    }

    /// Kills all nodes and starts them again, without waiting for them.
    pub(crate) fn crash(&mut self) -> Result<()> {
        self.cluster.servers_mut().iter_mut().try_for_each(Server::kill)?;
        self.cluster.servers_mut().iter_mut().try_for_each(Server::restart)
    }

    /// Stops the nodes with SIGTERM, as an operator does.
    ///
    /// Some servers exit only after all their connections are closed. So this function waits for
    /// the nodes on a separate thread, which leaves the async runtime free to close the
    /// connections.
    ///
    /// # Errors
    /// Fails if a node has already exited, or does not stop.
    pub async fn stop(mut self) -> Result<()> {
        self.cluster.check_alive()?;
        tokio::task::spawn_blocking(move || self.cluster.stop()).await?
    }
}

/// Writes the keys with the indices `0..keys` to the store that the connections use. Each
/// transaction writes up to a hundred keys. The key with index `i` gets the lease `leases[i]`, if
/// `leases` has this element. When the function returns, the nodes of all connections have applied
/// the writes.
///
/// # Errors
/// A request fails.
pub async fn fill(connections: &[Connection], keys: u64, leases: &Arc<[i64]>) -> Result<()> {
    let tasks: Vec<_> = (0..FILL_CLIENTS)
        .map(|client| {
            let mut connection = connections[client as usize % connections.len()].clone();
            let leases = Arc::clone(leases);
            tokio::spawn(async move {
                let mut random = random_of(client);
                for first in (client * FILL_OPS..keys).step_by((FILL_CLIENTS * FILL_OPS) as usize) {
                    let past = (first + FILL_OPS).min(keys);
                    let lease =
                        |index: u64| leases.get(index as usize).copied().unwrap_or_default();
                    let success = (first..past)
                        .map(|index| put_op(index, lease(index), &mut random))
                        .collect();
                    let txn = TxnRequest { success, ..TxnRequest::default() };
                    connection.call(Call::Txn, &Framed::new(&txn)).await?;
                }
                anyhow::Ok(())
            })
        })
        .collect();
    for task in tasks {
        task.await?.context("filling")?;
    }
    // A linearizable read waits until its node has applied all writes. Without this wait, the first
    // serializable reads at a follower could miss their keys.
    let read = Framed::new(&RangeRequest { key: "any".into(), ..RangeRequest::default() });
    for connection in connections {
        connection.clone().call(Call::Range, &read).await.context("waiting for a follower")?;
    }
    Ok(())
}

/// The programs to compare, from the command line.
#[derive(Clone, Debug, clap::Args)]
pub struct Programs {
    /// The program `conclave`.
    #[arg(long, value_name = "PATH")]
    conclave: Option<PathBuf>,
    /// One more flag for the nodes of Conclave, such as `--node-flag=--log-level=debug`.
    #[arg(long, value_name = "FLAG", allow_hyphen_values = true)]
    node_flag: Vec<String>,
    /// The program `etcd`.
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
    /// The engines on which Conclave is measured, one after the other.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = [Engine::Raft])]
    engine: Vec<Engine>,
    /// Measure only this subject: `conclave` or `etcd`. With `conclave-tls` or `etcd-tls`, it runs
    /// only with TLS.
    #[arg(long, value_name = "NAME")]
    subject: Option<String>,
    /// Measure each subject a second time, with TLS for clients and between the nodes.
    #[arg(long)]
    tls: bool,
    /// Measure each subject only with TLS, so that the ratios compare TLS with TLS.
    #[arg(long, conflicts_with = "tls")]
    tls_only: bool,
}

impl Programs {
    /// The subjects, with Conclave first.
    ///
    /// # Errors
    /// Fails if there is no subject, or if a program does not exist.
    pub fn subjects(&self) -> Result<Vec<Subject>> {
        let secured = self.subject.as_deref().and_then(|name| name.strip_suffix("-tls"));
        let only = secured.or(self.subject.as_deref());
        let given = |name: &str, program: &Option<PathBuf>| match program {
            Some(_) if only.is_some_and(|only| only != name) => Ok(None),
            Some(program) if !program.is_file() => bail!("no program at {}", program.display()),
            other => Ok(other.clone()),
        };
        let mut subjects = Vec::new();
        if let Some(program) = given("conclave", &self.conclave)? {
            subjects.extend(
                self.engine.iter().map(|engine| Subject::conclave(program.clone(), *engine)),
            );
        }
        subjects
            .iter_mut()
            .for_each(|it: &mut Subject| it.flags.extend_from_slice(&self.node_flag));
        if let Some(program) = given("etcd", &self.etcd)? {
            subjects.push(Subject { name: "etcd", program, flags: Vec::new(), tls: false });
        }
        // Turn off the quota, because a long run writes more than the default quota of 2 GiB.
        let unlimited = "--quota-backend-bytes=-1".to_owned();
        subjects.iter_mut().for_each(|subject| subject.flags.push(unlimited.clone()));
        if self.tls_only || secured.is_some() {
            subjects = subjects.iter().map(Subject::secured).collect();
        } else if self.tls {
            subjects = subjects.iter().flat_map(|it| [it.clone(), it.secured()]).collect();
        }
        if subjects.is_empty() {
            bail!("nothing to measure: give --conclave PATH, --etcd PATH or both");
        }
        Ok(subjects)
    }
}

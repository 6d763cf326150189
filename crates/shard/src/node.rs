//! Starts the replicas that lie on this node, and connects it with the groups on other nodes.

use std::{
    fmt,
    future::ready,
    hash::{BuildHasher as _, RandomState},
    io,
    path::Path,
    sync::Arc,
    time::Duration,
};

use conclave_consensus::{Boot, Consensus, GroupId, Membership, NodeId, ReplicaId};
use conclave_platform::task::{spawn_blocking, spawn_in};
use conclave_replica::{
    AddError, BootError, Fatal, GroupClient, GroupEnd, GroupSetup, Handle, Prepared, Shell,
    ShellConfig, begin_epoch, boot_group, boot_time,
};
use conclave_storage::{
    LogError, LogStore, LsmEngine, LsmOptions, RealDisk, StateEngine, StateError, StateStore, Wal,
    WalOptions, open_state,
};
use conclave_transport::{BindError, TcpOptions, TcpTransport};
use parking_lot::Mutex;
use tokio::{sync::SetOnce, task::JoinSet};

use crate::{BoxError, GroupLog, Machine, Resource, Shard, founders::Founders};

/// After this time, a call to a group fails, and the coordinator repeats it.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// A function that creates a consensus engine. [`Node`] also takes a closure with this signature.
pub type Engine = fn(Boot) -> Result<Box<dyn Consensus>, BoxError>;

/// Why a node or a replica does not start, or why it has stopped.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NodeError {
    /// The list of a group's nodes is empty.
    #[error("group {0} needs at least one node")]
    NoNodes(GroupId),
    /// The list of a group's nodes differs from the list that this node has recorded.
    #[error(
        "group {group} began on the nodes {first:?}, but the list is now {given:?}, which would \
         found a second, empty copy; give the first list, and change members only with \
         `Handle::reconfigure`"
    )]
    OtherNodes {
        /// The id of the group.
        group: GroupId,
        /// The ids of the nodes in the recorded list.
        first: Vec<u64>,
        /// The ids of the nodes in the refused list.
        given: Vec<u64>,
    },
    /// The port cannot be opened.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The directory cannot be opened, or a thread cannot start.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The log of the node cannot be opened.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The state of the replica cannot be opened.
    #[error(transparent)]
    State(#[from] StateError),
    /// The log of the replica cannot be read, or does not match its state.
    #[error(transparent)]
    Boot(#[from] BootError),
    /// The program's function has created no engine.
    #[error("cannot create the consensus engine: {0}")]
    Engine(BoxError),
    /// The shell has refused the replica.
    #[error(transparent)]
    Add(#[from] AddError),
    /// The replica of a group has stopped.
    #[error("the replica of group {0} has stopped: {1}")]
    Ended(GroupId, GroupEnd),
    /// The shell has stopped all replicas.
    #[error(transparent)]
    Shell(#[from] Fatal),
}

/// One node of a sharded program. Each node calls [`shard`](Self::shard) and
/// [`decision_log`](Self::decision_log) for each group that it uses, with the same arguments on all
/// nodes and at each start.
pub struct Node {
    id: NodeId,
    shell: Shell,
    log: Arc<dyn LogStore>,
    states: Arc<dyn StateEngine>,
    founders: Arc<tokio::sync::Mutex<Founders>>,
    first_end: Arc<SetOnce<(GroupId, GroupEnd)>>,
    /// One task for each replica waits for its end.
    watchers: Mutex<JoinSet<()>>,
}

impl Node {
    /// Starts a node that keeps its data in `directory`, and reaches its `peers` over TCP. The list
    /// may contain the node itself. All groups share one log and one port. The call blocks its
    /// thread while it opens the files.
    ///
    /// # Errors
    /// If the directory is in use or belongs to another node, or if the port cannot be opened.
    pub async fn open(
        directory: impl AsRef<Path>,
        options: TcpOptions,
        peers: impl IntoIterator<Item = (NodeId, impl AsRef<str>)>,
    ) -> Result<Self, NodeError> {
        let id = options.node;
        let disk = Arc::new(RealDisk::open(directory.as_ref().join("log"))?);
        let log_id = RandomState::new().hash_one(id);
        let log = Arc::new(Wal::open(disk, WalOptions { log_id, ..WalOptions::default() })?);
        let epoch = begin_epoch(&*log, options.cluster.0, id)?;
        let states = LsmEngine::open(directory.as_ref().join("state"), &LsmOptions::default())?;

        let prepared = Prepared::new(ShellConfig::of(id, epoch), Vec::new(), None);
        let transport = Arc::new(TcpTransport::bind(options).await?);
        peers.into_iter().for_each(|(peer, address)| transport.set_peer(peer, &[address]));
        transport.start(prepared.inbound());
        let shell = prepared.start(log.clone(), transport, &tokio::runtime::Handle::current())?;
        Ok(Self::new(id, shell, log, Arc::new(states)))
    }

    /// Takes over the running shell of the node `id`, with any transport and any storage. `log`
    /// must be the log of this shell. `states` stores the checkpoints of all replicas, and the
    /// list of nodes of each group.
    pub fn new(
        id: NodeId,
        shell: Shell,
        log: Arc<dyn LogStore>,
        states: Arc<dyn StateEngine>,
    ) -> Self {
        Self {
            id,
            shell,
            log,
            states,
            founders: Arc::default(),
            first_end: Arc::default(),
            watchers: Mutex::default(),
        }
    }

    /// Returns the shard that `nodes` replicate. If this node is one of them, first starts its
    /// replica with `engine` and `resource`. The call waits for no other node.
    ///
    /// # Errors
    /// If `nodes` is empty, or differs from the first list that this node has got for the group.
    /// Also if the replica does not start, for example because it already runs.
    pub async fn shard(
        &self,
        group: GroupId,
        nodes: &[NodeId],
        engine: impl FnOnce(Boot) -> Result<Box<dyn Consensus>, BoxError>,
        resource: impl Resource,
    ) -> Result<Arc<Shard>, NodeError> {
        let open = |store| Machine::shard(store, resource);
        Ok(Arc::new(Shard::new(self.connect(group, nodes, engine, open).await?)))
    }

    /// Like [`shard`](Self::shard), for the group that records the outcomes of transactions.
    ///
    /// # Errors
    /// The errors of [`shard`](Self::shard).
    pub async fn decision_log(
        &self,
        group: GroupId,
        nodes: &[NodeId],
        engine: impl FnOnce(Boot) -> Result<Box<dyn Consensus>, BoxError>,
    ) -> Result<Arc<GroupLog>, NodeError> {
        let client = self.connect(group, nodes, engine, Machine::decision_log).await?;
        Ok(Arc::new(GroupLog::new(client)))
    }

    /// The handle of the shell, for example to find the leader of a group.
    #[must_use]
    pub fn handle(&self) -> Handle {
        self.shell.handle()
    }

    /// Waits until the shell or one of the replicas stops, for example because the disk has failed.
    /// Then end the process.
    pub async fn failed(&self) -> NodeError {
        let handle = self.handle();
        tokio::select! {
            biased;
            why = handle.failed() => why.into(),
            (group, end) = self.first_end.wait() => NodeError::Ended(*group, end.clone()),
        }
    }

    /// Stops all replicas, and blocks until their threads have ended.
    pub fn stop(self) {
        self.shell.stop();
    }

    async fn connect(
        &self,
        group: GroupId,
        nodes: &[NodeId],
        engine: impl FnOnce(Boot) -> Result<Box<dyn Consensus>, BoxError>,
        open: impl FnOnce(Arc<dyn StateStore>) -> Result<Machine, StateError> + Send + 'static,
    ) -> Result<Arc<dyn GroupClient>, NodeError> {
        if nodes.is_empty() {
            return Err(NodeError::NoNodes(group));
        }
        // A second opening of the state would disturb the running replica.
        if self.handle().role(group).is_some() {
            return Err(AddError::Exists(group).into());
        }
        self.check_founders(group, nodes).await?;
        if nodes.contains(&self.id) {
            let (boot, machine) = self.load(group, nodes, open).await?;
            let state = boot.state.clone();
            let core = engine(boot).map_err(NodeError::Engine)?;
            let queries = machine.queries();
            let handle = self.handle();
            let setup = GroupSetup { group, core, machine: Box::new(machine), state };
            if let Err(why) = handle.add_group(setup).await {
                return Err(self.failure_or(why.into()).await);
            }
            if handle.serve(group, queries).is_err() {
                let end = handle.ended(group).await;
                return Err(self.failure_or(NodeError::Ended(group, end)).await);
            }
            let first_end = Arc::clone(&self.first_end);
            spawn_in(&mut self.watchers.lock(), async move {
                let _ = first_end.set((group, handle.ended(group).await));
            });
        }
        Ok(self.handle().client(group, nodes.iter().copied(), CALL_TIMEOUT))
    }

    /// Prefers the failure of the shell, because `error` is then only its consequence.
    async fn failure_or(&self, error: NodeError) -> NodeError {
        let handle = self.handle();
        tokio::select! {
            biased;
            why = handle.failed() => why.into(),
            error = ready(error) => error,
        }
    }

    async fn check_founders(&self, group: GroupId, nodes: &[NodeId]) -> Result<(), NodeError> {
        let mut founders = Arc::clone(&self.founders).lock_owned().await;
        let states = Arc::clone(&self.states);
        let given = nodes.iter().map(|node| node.0).collect();
        on_disk(move || founders.check(&*states, group, given)).await
    }

    async fn load(
        &self,
        group: GroupId,
        nodes: &[NodeId],
        open: impl FnOnce(Arc<dyn StateStore>) -> Result<Machine, StateError> + Send + 'static,
    ) -> Result<(Boot, Machine), NodeError> {
        let log = Arc::clone(&self.log);
        let states = Arc::clone(&self.states);
        let replica = ReplicaId(self.id.0);
        let founders = Membership::of_voters(nodes.iter().map(|node| (ReplicaId(node.0), *node)));
        let seed = RandomState::new().hash_one((group, replica));
        on_disk(move || {
            let store = open_state(&*states, &*log, group)?;
            let saved = store.checkpoint().map(|last| last.meta);
            let boot = boot_group(&*log, group, replica, saved, &founders, boot_time(), seed)?;
            Ok((boot, open(store)?))
        })
        .await
    }
}

/// Uses the disk on another thread, because the other groups of this node are running.
async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, NodeError> + Send + 'static,
) -> Result<T, NodeError> {
    match spawn_blocking(work).await.map_err(tokio::task::JoinError::try_into_panic) {
        Ok(done) => done,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        Err(Err(_)) => Err(AddError::Stopped.into()),
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("id", &self.id).finish_non_exhaustive()
    }
}

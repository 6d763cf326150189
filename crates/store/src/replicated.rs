//! Implements the backend of the services for one store. The backend consists of the store's
//! replicated group, and the parts of the node that all stores share.

use std::{
    fmt,
    future::ready,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use conclave_api::{errors::EtcdError, etcdserverpb::Member};
use conclave_auth::SimpleTokens;
use conclave_backend::{
    Backend, BarrierError, BoxFuture, Capacity, Change, Coordination, FeatureError, Hosting,
    ProposeError, RaftStatus, ReplicaProgress, Room, Standing, StorageStatus, awaited::AwaitedKeys,
};
use conclave_config::Config;
use conclave_consensus::{GroupId, NodeId};
use conclave_datadir::identity::Identity;
use conclave_fair::Budget;
use conclave_kv::{Reader, command::is_ordinary_write};
use conclave_membership::{Members, features::Features, leadership};
use conclave_metrics::{BackendMetrics, Counter, Histogram, PeerMetrics, SnapshotMetrics};
use conclave_platform::clock;
use conclave_replica::ShellObserver;
use conclave_storage::WalObserver;
use conclave_transport::{PeerStats, TcpTransport};
use tokio::sync::{RwLock, RwLockReadGuard, watch};

use crate::{
    Store,
    shared_tokens::SharedTokens,
    storage::{DATA, NodeStorage},
};

/// Minimum size that the node reports for its state. The real size can be zero before the first
/// checkpoint, but `etcdctl endpoint status` divides by the reported size.
const EMPTY_STATE_BYTES: u64 = 16 << 10;
/// The duration above which applying counts as slow, as in etcd.
const SLOW_APPLY: Duration = Duration::from_millis(100);

/// Receives the events of the log and of all groups.
#[derive(Debug, Default)]
pub struct Observer {
    log_sync: Histogram,
    checkpoint: Histogram,
    slow_applies: Counter,
}

impl WalObserver for Observer {
    fn synced(&self, took: Duration) {
        self.log_sync.observe(took);
    }
}

impl ShellObserver for Observer {
    fn checkpointed(&self, _: GroupId, took: Duration) {
        self.checkpoint.observe(took);
    }

    fn entries_applied(&self, took: Duration) {
        if took > SLOW_APPLY {
            self.slow_applies.increment();
        }
    }
}

/// The parts of a node that all its stores share.
pub struct NodeParts {
    /// The settings of the node.
    pub config: Config,
    /// The members of the cluster.
    pub members: Arc<Members>,
    /// The features that all members support.
    pub features: Arc<Features>,
    /// The log and the state engine.
    pub storage: NodeStorage,
    /// The connections to the other members.
    pub transport: Arc<TcpTransport>,
    /// Measures syncs and checkpoints.
    pub observer: Arc<Observer>,
    /// The simple tokens of all stores.
    pub tokens: Arc<SharedTokens>,
    /// The memory budget, with the account of each store.
    pub budget: Budget,
}

/// The backend of a store on this node.
pub struct ReplicatedBackend {
    node: Arc<NodeParts>,
    identity: Identity,
    /// The timeline that the catalog gives the store, or 0.
    timeline: AtomicU64,
    /// The running store.
    pub store: Store,
    barriers_failed: Counter,
    /// The store's own quota in bytes. 0 means that the quota in the node's flags applies.
    quota_bytes: watch::Sender<u64>,
    /// Whether this node has stopped serving the store.
    stopped: watch::Sender<bool>,
    /// See [`Hosting::has_left`].
    has_left: AtomicBool,
    /// Whether [`catch_up`](Self::catch_up) has succeeded.
    has_caught_up: AtomicBool,
    /// Each proposal holds this lock for reading until it has its reply.
    proposing: RwLock<()>,
}

impl fmt::Debug for ReplicatedBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReplicatedBackend")
            .field("identity", &self.identity)
            .field("group", &self.store.group.id())
            .finish_non_exhaustive()
    }
}

impl ReplicatedBackend {
    /// Creates the backend of a running store.
    pub(crate) fn new(node: Arc<NodeParts>, store: Store, quota_bytes: watch::Sender<u64>) -> Self {
        Self {
            identity: node.members.identity(),
            timeline: AtomicU64::new(0),
            node,
            store,
            barriers_failed: Counter::default(),
            quota_bytes,
            stopped: watch::Sender::new(false),
            has_left: AtomicBool::new(false),
            has_caught_up: AtomicBool::new(false),
            proposing: RwLock::new(()),
        }
    }

    /// The parts that all stores of this node share.
    pub fn node(&self) -> &NodeParts {
        &self.node
    }

    /// Sets the store's own quota. With 0, the quota in the node's flags applies.
    pub fn set_quota(&self, bytes: u64) {
        self.quota_bytes.send_if_modified(|old| std::mem::replace(old, bytes) != bytes);
    }

    /// Gives the store a `cluster_id` of its own. Call this before the store serves a client.
    pub fn set_timeline(&self, timeline: u64) {
        self.timeline.store(timeline, Ordering::Relaxed);
    }

    /// Tells the client-facing server that this node no longer serves the store.
    pub fn stop(&self) {
        self.stopped.send_replace(true);
    }

    /// Ends all streams, and refuses all further commands. The server sends them to other replicas.
    pub fn leave(&self) {
        self.has_left.store(true, Ordering::SeqCst);
        self.stop();
    }

    /// Counts a proposal until the result is dropped. Returns `None` if the backend has left.
    pub fn begin_proposal(&self) -> Option<RwLockReadGuard<'_, ()>> {
        self.proposing.try_read().ok().filter(|_| !self.has_left())
    }

    /// Waits until all commands that were proposed before [`leave`](Self::leave) have replies.
    pub async fn proposals_answered(&self) {
        drop(self.proposing.write().await);
    }

    /// Waits until the replica has passed a read barrier since its start, or no longer serves.
    /// Before that, the replica may need a snapshot, or the group may have removed it. In both
    /// cases, the replica would not learn the outcome of a proposal.
    async fn catch_up(&self) -> Result<(), ProposeError> {
        let barrier = tokio::select! {
            biased;
            barrier = self.store.group.read_barrier_within(Duration::MAX) => barrier,
            () = self.stopped() => return Err(ProposeError::Stopped),
        };
        barrier.map_err(|error| match error {
            conclave_replica::BarrierError::Busy => ProposeError::Overloaded,
            _ => ProposeError::Stopped,
        })?;
        self.has_caught_up.store(true, Ordering::Relaxed);
        Ok(())
    }

    async fn replicate(&self, command: Bytes) -> Result<Bytes, ProposeError> {
        use conclave_replica::ProposeError as Failure;
        let group = &self.store.group;
        if !self.has_caught_up.load(Ordering::Relaxed) {
            // Few proposals wait here, so the futures of the others should not contain this one.
            Box::pin(self.catch_up()).await?;
        }
        let _proposal = self.begin_proposal().ok_or(ProposeError::Stopped)?;
        if !group.load().await {
            return Err(ProposeError::Stopped);
        }
        // An overload must not hold back a compaction, or the step that ends a transaction.
        let outcome = if is_ordinary_write(&command) {
            group.handle.propose_paced(group.id(), command).await
        } else {
            Box::pin(group.propose(command)).await
        };
        outcome.map_err(|error| match error {
            Failure::Busy => ProposeError::Overloaded,
            Failure::NoLeader => ProposeError::NoLeader,
            Failure::LeaderChanged => ProposeError::Dropped,
            Failure::TooLarge => ProposeError::TooLarge,
            Failure::Unknown => ProposeError::Unknown,
            Failure::Stopped | Failure::NoGroup if self.is_default() => ProposeError::Stopped,
            // The command may still take effect, so the server must not send it to another replica.
            Failure::Stopped | Failure::NoGroup => ProposeError::Unknown,
        })
    }

    /// Whether this is the store `default`. Only `default` handles requests that concern the whole
    /// cluster.
    fn is_default(&self) -> bool {
        self.store.group.id() == DATA
    }

    /// Whether the given member of the cluster has a replica of the store. Returns true if the
    /// store's membership is not known yet.
    fn is_member(&self, member: &Member) -> bool {
        let membership = self.store.group.membership.borrow();
        membership.nodes.is_empty() || membership.nodes.values().any(|node| node.0 == member.id)
    }

    /// Whether this member has been connected to the leader for at least `span`. If this member is
    /// the leader itself, it must have been connected to a majority for that time.
    fn is_connected_for(&self, leader: NodeId, span: Duration) -> bool {
        let since = |peer: &PeerStats| peer.consensus.connected_since;
        // If the clock was set back, `since` can be in the future. Treat the connection as old
        // enough in this case.
        let lasts = |since: SystemTime| {
            clock::since(since).is_none_or(|connected_for| connected_for >= span)
        };
        let peers = self.node.transport.stats().peers;
        let mut connected =
            peers.iter().filter(|peer| since(peer).is_some_and(lasts)).map(|peer| peer.node);
        if leader.0 == self.identity.member_id {
            1 + connected.count() > self.node.members.list().len() / 2
        } else {
            connected.any(|node| node == leader)
        }
    }
}

impl Backend for ReplicatedBackend {
    fn propose(&self, command: Bytes) -> BoxFuture<'_, Result<Bytes, ProposeError>> {
        Box::pin(self.replicate(command))
    }

    fn read_barrier(&self, age: Duration) -> BoxFuture<'_, Result<(), BarrierError>> {
        Box::pin(async move {
            if self.has_left() || !self.store.group.load().await {
                return Err(BarrierError::Stopped);
            }
            self.store.group.read_barrier_within(age).await.map_err(|error| {
                self.barriers_failed.increment();
                match error {
                    conclave_replica::BarrierError::Busy => BarrierError::Overloaded,
                    conclave_replica::BarrierError::Stopped
                    | conclave_replica::BarrierError::NoGroup => BarrierError::Stopped,
                }
            })?;
            // Refuse reads of a sealed store. Only a deleted store gets a seal. So a sealed store
            // is deleted, even if this node's catalog does not show the deletion yet.
            if self.store.group.reader.is_sealed() { Err(BarrierError::Stopped) } else { Ok(()) }
        })
    }

    fn reader(&self) -> &Reader {
        &self.store.group.reader
    }

    fn identity(&self) -> Identity {
        self.identity
    }

    fn raft(&self) -> RaftStatus {
        let group = &self.store.group;
        let role = group.role();
        RaftStatus {
            term: role.ballot.round,
            leader: role.leader.map(|node| node.0),
            committed_index: group.committed().0,
            applied_index: group.applied().0,
            is_learner: self.is_learner(),
        }
    }

    fn members(&self) -> Vec<Member> {
        let mut members = self.node.members.list();
        if !self.is_default() {
            members.retain(|member| self.is_member(member));
        }
        members
    }

    fn change_members(&self, change: Change) -> BoxFuture<'_, Result<u64, EtcdError>> {
        if !self.is_default() {
            return Box::pin(ready(Err(EtcdError::NotCapable)));
        }
        Box::pin(self.node.members.change(change))
    }

    fn move_leader(&self, to: u64) -> BoxFuture<'_, Result<(), EtcdError>> {
        let own = NodeId(self.identity.member_id);
        let patience = self.node.config.request_timeout();
        Box::pin(leadership::move_to(&self.store.group, own, NodeId(to), patience))
    }

    fn renew_lease(&self, id: i64) -> BoxFuture<'_, Result<Option<i64>, EtcdError>> {
        Box::pin(self.store.leases.renew(id))
    }

    fn lease_left(&self, id: i64) -> BoxFuture<'_, Result<Option<i64>, EtcdError>> {
        Box::pin(self.store.leases.left(id))
    }

    fn awaited_keys(&self) -> &AwaitedKeys {
        &self.store.awaited
    }

    fn storage(&self) -> StorageStatus {
        let size_bytes = self.store.state.size_bytes().max(EMPTY_STATE_BYTES);
        StorageStatus { size_bytes, in_use_bytes: size_bytes }
    }

    fn metrics(&self) -> BackendMetrics {
        let stats = self.node.transport.stats();
        let is_connected = |peer: &PeerStats| peer.consensus.connected_since.is_some();
        let peers = stats.peers.iter().map(|peer| PeerMetrics {
            id: peer.node.0,
            sent_bytes: peer.consensus.sent_bytes + peer.bulk.sent_bytes,
            received_bytes: peer.consensus.received_bytes + peer.bulk.received_bytes,
            sent_failures: peer.consensus.dropped() + peer.bulk.dropped(),
            connected: is_connected(peer),
            disconnects: peer.consensus.connects.saturating_sub(is_connected(peer).into()),
            sent_messages: peer.consensus.sent_packets + peer.bulk.sent_packets,
            round_trips: self.node.members.round_trips(peer.node),
        });
        let group = &self.store.group;
        let counters = group.handle.counters();
        BackendMetrics {
            leader_changes: counters.leader_changes,
            proposals_pending: group.handle.proposals_pending() as u64,
            proposals_failed: counters.proposals_failed,
            read_barriers_failed: self.barriers_failed.value(),
            wal_fsync: self.node.observer.log_sync.snapshot(),
            wal_written_bytes: self.node.storage.wal.written_bytes(),
            backend_commit: self.node.observer.checkpoint.snapshot(),
            peers: peers.collect(),
            snapshots: SnapshotMetrics {
                begun: counters.fetches,
                resumed: counters.fetches_resumed,
                failed: counters.fetches_failed,
                bytes: counters.fetched_bytes,
            },
            keys: group.reader.stats().keys,
            leases: self.store.leases.metrics(),
            backups: self.store.backups.as_ref().map(|backups| backups.metrics()),
            slow_applies: self.node.observer.slow_applies.value(),
        }
    }
}

impl ReplicaProgress for ReplicatedBackend {
    fn state_age(&self) -> Option<Duration> {
        self.store.group.state_age()
    }

    fn term(&self) -> u64 {
        self.store.group.role().ballot.round
    }

    /// Only the store `default` reports this member as a learner. In that store, a learner refuses
    /// most requests, as in etcd. In other stores, a replica serves all requests even before it has
    /// a vote.
    fn is_learner(&self) -> bool {
        self.is_default() && self.node.members.is_learner()
    }

    fn is_joining(&self) -> bool {
        self.is_default() && self.node.members.is_joining()
    }

    fn awaits_first_leader(&self) -> bool {
        !self.store.contact.has_begun() && !self.has_left()
    }

    fn awaits_first_barrier(&self) -> bool {
        self.state_age().is_none()
    }

    fn standing(&self) -> Standing {
        let Store { catch_up, group, .. } = &self.store;
        let own = catch_up.as_ref().map_or(Standing::CURRENT, |catch_up| catch_up.standing(group));
        // The store may be deleted by now, or have other users. So each call needs a barrier.
        if self.node.members.may_be_removed() {
            return Standing { stage: conclave_backend::Stage::UsersUndecided, ..own };
        }
        own
    }

    /// One election is no reason to fail, because the error "no leader" ends a watch for good.
    /// Planned work causes such elections.
    fn is_leaderless(&self) -> bool {
        let contact = &self.store.contact;
        // An election needs two writes in turn.
        let limit =
            2 * self.node.config.election_timeout + self.store.group.handle.time_for_writes(2);
        self.store.group.role().leader.is_none()
            && !self.has_left()
            && (!contact.has_begun() || contact.is_lost_for(limit))
    }

    fn limit_writes(&self, room: u64) {
        self.store.group.handle.limit_writes(self.store.group.id(), room);
    }

    /// Returns the error for a command that has timed out. As in etcd, the error names the cause:
    /// the leader has failed, the connection was lost, or the cluster is slow.
    fn late(&self, waited: Duration) -> EtcdError {
        let group = &self.store.group;
        let led_for = group.led_since().map(|since| group.handle.now().since(since));
        let election_timeout = self.node.config.election_timeout;
        if led_for
            .is_some_and(|led_for| led_for < waited && waited < led_for + 2 * election_timeout)
        {
            return EtcdError::TimeoutDueToLeaderFail;
        }
        if group.role().leader.is_some_and(|leader| self.is_connected_for(leader, waited)) {
            EtcdError::Timeout
        } else {
            EtcdError::TimeoutDueToConnectionLost
        }
    }
}

impl Hosting for ReplicatedBackend {
    fn store_id(&self) -> u64 {
        self.store.group.id().0
    }

    fn shown_cluster_id(&self) -> u64 {
        self.identity.cluster_id ^ self.timeline.load(Ordering::Relaxed) ^ self.reader().timeline()
    }

    fn has_left(&self) -> bool {
        self.has_left.load(Ordering::SeqCst)
    }

    fn stopped(&self) -> BoxFuture<'_, ()> {
        let mut stopped = self.stopped.subscribe();
        Box::pin(async move {
            // `wait_for` cannot fail, because the sender lives as long as `self`.
            let _ = stopped.wait_for(|stopped| *stopped).await;
        })
    }

    fn writes_checkpoints(&self) -> bool {
        true
    }

    fn task_panicked(&self, name: &'static str) {
        self.store.group.handle.task_panicked(name);
    }
}

impl Capacity for ReplicatedBackend {
    fn budget(&self) -> Option<Budget> {
        Some(self.node.budget.clone())
    }

    fn quota_bytes(&self) -> Option<u64> {
        Some(*self.quota_bytes.borrow()).filter(|bytes| *bytes > 0)
    }

    fn room(&self) -> Room {
        self.store.group.handle.room()
    }

    fn others_are_full(&self) -> bool {
        self.node.members.have_full_disks(&self.store.group.membership)
    }

    fn outgrown_member(&self) -> Option<u64> {
        self.node.members.stopper(self.store_id(), &self.store.group.membership)
    }

    fn others_keys_bytes_max(&self) -> Option<u64> {
        self.node.members.keys_bytes_max(&self.store.group.membership)
    }
}

impl Coordination for ReplicatedBackend {
    fn require_base_level(&self) -> BoxFuture<'_, Result<(), FeatureError>> {
        Box::pin(self.node.features.require_base_level_in(&self.store.group))
    }

    fn tokens(&self) -> Option<Arc<SimpleTokens>> {
        Some(Arc::clone(&self.store.tokens))
    }

    fn search_token(&self, digest: Bytes) -> BoxFuture<'_, ()> {
        let (peers, group) = (self.node.transport.stats().peers, &self.store.group);
        let connected = peers.iter().filter(|peer| peer.consensus.connected_since.is_some());
        let members = connected.map(|peer| peer.node).collect();
        Box::pin(self.node.tokens.search(&group.handle, members, group.id(), digest))
    }

    fn leases_left(&self, ids: &[i64]) -> BoxFuture<'_, Vec<Option<i64>>> {
        let ids = ids.to_vec();
        Box::pin(async move { self.store.leases.all_left(&ids).await })
    }
}

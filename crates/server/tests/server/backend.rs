//! Provides a backend without consensus. The backend applies commands immediately, and a test can
//! make the next calls fail.

use std::{
    collections::VecDeque,
    fmt::Display,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use conclave_api::{
    errors::EtcdError,
    etcdserverpb::{
        LeaseGrantRequest, LeaseRevokeRequest, Member, PutRequest, kv_client::KvClient,
        lease_client::LeaseClient,
    },
};
use conclave_backend::{
    Backend, BarrierError, BoxFuture, Capacity, Change, Coordination, FeatureError, Hosting,
    OnlyDefault, ProposeError, RaftStatus, ReplicaProgress, Room, SimpleTokens, Standing,
    StorageStatus, Stores, awaited::AwaitedKeys,
};
use conclave_client::plain_channel;
use conclave_config::{Config, url::Url};
use conclave_consensus::{
    Ballot, Entry, GroupId, Kind, NodeId, ProposalId, Slot, SnapshotMeta, Time,
};
use conclave_datadir::identity::Identity;
use conclave_fair::Budget;
use conclave_kv::{
    LeaseChange, LeaseObserver, Lessor, Machine, Options, Reader, Renewal,
    command::{self, Revision},
    feature::LEVEL_BASE,
};
use conclave_metrics::{BackendMetrics, SnapshotMetrics};
use conclave_server::{Listeners, Server};
use conclave_storage::{MemoryEngine, StateEngine, StateMachine};
use tokio::sync::watch;
use tonic::{
    Status,
    transport::{Channel, Endpoint},
};

use crate::scans::{Scans, Store};

/// A failure that a test queues. The next proposal, read barrier or lease renewal takes the oldest
/// failure from the queue.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Fault {
    Propose(ProposeError),
    Barrier(BarrierError),
    /// The call never returns.
    Hang,
    /// Renewals fail with this error.
    Renew(EtcdError),
    /// Another client writes a key just before the lease is renewed.
    WriteBeforeRenewal,
}

/// The deadlines of leases. The clock of the leases moves only when a test advances it.
#[derive(Debug, Default)]
pub(crate) struct Deadlines(Mutex<(Time, Lessor)>);

impl LeaseObserver for Deadlines {
    fn leases_changed(&self, changes: &[LeaseChange]) {
        let (now, lessor) = &mut *self.0.lock().unwrap();
        changes.iter().for_each(|change| lessor.changed(*now, change));
    }
}

pub(crate) struct Fake {
    store_id: u64,
    stopped: watch::Sender<bool>,
    machine: Mutex<(Machine, Slot)>,
    reader: Reader,
    pub(crate) scans: Arc<Scans>,
    pub(crate) raft: Mutex<RaftStatus>,
    pub(crate) room: Mutex<Room>,
    pub(crate) others_are_full: AtomicBool,
    faults: Mutex<VecDeque<Fault>>,
    deadlines: Arc<Deadlines>,
    awaited: Arc<AwaitedKeys>,
    /// The commands that were proposed.
    pub(crate) proposed: Mutex<Vec<Bytes>>,
    /// Commands that only the other members have applied.
    missed: Mutex<Vec<Bytes>>,
    /// One entry for each read barrier. The entry says how old the caller allowed the data to be.
    pub(crate) barriers: Mutex<Vec<Duration>>,
    pub(crate) state_age: Mutex<Option<Duration>>,
    /// If this is set before the server starts, the server uses it.
    pub(crate) budget: OnceLock<Budget>,
}

impl Fake {
    /// The backend of the store with this id. `default` has the id 1.
    pub(crate) fn new(store_id: u64) -> Self {
        let scans = Arc::new(Scans::default());
        let store = MemoryEngine::new().store(GroupId(1), 0).unwrap();
        let store = Arc::new(Store { store, scans: Arc::clone(&scans) });
        let (deadlines, awaited) =
            (Arc::new(Deadlines::default()), Arc::new(AwaitedKeys::default()));
        let options = Options {
            lease_observer: Some(deadlines.clone()),
            key_observer: Some(awaited.clone()),
            ..Options::default()
        };
        let (machine, reader) = Machine::open(store, options).unwrap();
        let raft = RaftStatus {
            term: 3,
            leader: Some(0xa),
            committed_index: 9,
            applied_index: 8,
            is_learner: false,
        };
        Self {
            store_id,
            budget: OnceLock::new(),
            stopped: watch::Sender::new(false),
            machine: Mutex::new((machine, Slot(0))),
            reader,
            scans,
            raft: Mutex::new(raft),
            room: Mutex::default(),
            others_are_full: AtomicBool::default(),
            faults: Mutex::default(),
            deadlines,
            awaited,
            proposed: Mutex::default(),
            missed: Mutex::default(),
            barriers: Mutex::default(),
            state_age: Mutex::default(),
        }
    }

    /// Stops the store. The server must drop this backend.
    pub(crate) fn stop(&self) {
        self.stopped.send_replace(true);
    }

    /// Advances the clock of the leases, and ends the leases that expire.
    pub(crate) fn pass(&self, seconds: u64) {
        let due = {
            let (now, lessor) = &mut *self.deadlines.0.lock().unwrap();
            *now = now.after(Duration::from_secs(seconds));
            lessor.due(*now, usize::MAX)
        };
        if !due.is_empty() {
            self.apply(command::expire_leases(Revision::Next, &due));
        }
    }

    pub(crate) fn fail(&self, fault: Fault) {
        self.faults.lock().unwrap().push_back(fault);
    }

    pub(crate) fn has_faults(&self) -> bool {
        self.faults_left() > 0
    }

    pub(crate) fn faults_left(&self) -> usize {
        self.faults.lock().unwrap().len()
    }

    /// Ends a lease immediately. This call takes no failure from the queue of failures.
    pub(crate) fn end_lease(&self, id: i64) {
        self.apply(command::lease_revoke(Revision::Next, &LeaseRevokeRequest { id }));
    }

    /// Writes a checkpoint of the state. After that, compacted data is no longer in memory.
    pub(crate) fn checkpoint(&self) {
        let (machine, slot) = &mut *self.machine.lock().unwrap();
        let meta = SnapshotMeta { slot: *slot, ..SnapshotMeta::default() };
        machine.checkpoint(meta).unwrap().run().unwrap();
        machine.checkpointed();
    }

    fn fault(&self) -> Option<Fault> {
        self.faults.lock().unwrap().pop_front()
    }

    /// Simulates a command that only the other members have applied. This member lags behind until
    /// its next read barrier or proposal.
    pub(crate) fn miss(&self, command: Bytes) {
        self.missed.lock().unwrap().push(command);
    }

    /// Applies the commands that this member has missed.
    pub(crate) fn catch_up(&self) {
        let missed = std::mem::take(&mut *self.missed.lock().unwrap());
        missed.into_iter().for_each(|command| drop(self.apply(command)));
    }

    fn apply(&self, payload: Bytes) -> Bytes {
        self.proposed.lock().unwrap().push(payload.clone());
        let (machine, slot) = &mut *self.machine.lock().unwrap();
        *slot = slot.next();
        let id = ProposalId { node: NodeId(0xa), sequence: slot.0 };
        let entry =
            Entry { slot: *slot, ballot: Ballot::default(), kind: Kind::Command, id, payload };
        let mut replies = Vec::new();
        machine.apply(&[entry], &|_| true, &mut replies);
        replies.pop().unwrap().1
    }
}

impl Backend for Fake {
    fn propose(&self, command: Bytes) -> BoxFuture<'_, Result<Bytes, ProposeError>> {
        Box::pin(async move {
            match self.fault() {
                Some(Fault::Propose(error)) => Err(error),
                Some(Fault::Hang) => std::future::pending().await,
                Some(fault) => panic!("{fault:?} met a proposal"),
                None => {
                    self.catch_up();
                    Ok(self.apply(command))
                }
            }
        })
    }

    fn read_barrier(&self, age: Duration) -> BoxFuture<'_, Result<(), BarrierError>> {
        Box::pin(async move {
            self.barriers.lock().unwrap().push(age);
            match self.fault() {
                Some(Fault::Barrier(error)) => Err(error),
                Some(Fault::Hang) => std::future::pending().await,
                Some(fault) => panic!("{fault:?} met a barrier"),
                None => {
                    self.catch_up();
                    Ok(())
                }
            }
        })
    }

    fn reader(&self) -> &Reader {
        &self.reader
    }

    fn identity(&self) -> Identity {
        Identity { cluster_id: 0xc, member_id: 0xa }
    }

    fn raft(&self) -> RaftStatus {
        *self.raft.lock().unwrap()
    }

    fn members(&self) -> Vec<Member> {
        let client_ur_ls = vec!["http://127.0.0.1:2379".to_owned()];
        vec![Member { id: 0xa, name: "m1".to_owned(), client_ur_ls, ..Member::default() }]
    }

    fn change_members(&self, _: Change) -> BoxFuture<'_, Result<u64, EtcdError>> {
        Box::pin(async { Err(EtcdError::MemberNotFound) })
    }

    fn move_leader(&self, _: u64) -> BoxFuture<'_, Result<(), EtcdError>> {
        Box::pin(async { Err(EtcdError::NotLeader) })
    }

    fn renew_lease(&self, id: i64) -> BoxFuture<'_, Result<Option<i64>, EtcdError>> {
        Box::pin(async move {
            match self.fault() {
                Some(Fault::Renew(error)) => return Err(error),
                Some(Fault::Hang) => std::future::pending().await,
                Some(Fault::WriteBeforeRenewal) => {
                    let put = PutRequest { key: "another".into(), ..PutRequest::default() };
                    self.apply(command::put(Revision::Next, &put));
                }
                _ => {}
            }
            let (now, lessor) = &mut *self.deadlines.0.lock().unwrap();
            match lessor.renew(*now, id) {
                Renewal::Renewed { ttl_seconds } => Ok(Some(ttl_seconds)),
                Renewal::Unknown => Ok(None),
                Renewal::Later => panic!("no renewal is pending"),
            }
        })
    }

    fn lease_left(&self, id: i64) -> BoxFuture<'_, Result<Option<i64>, EtcdError>> {
        Box::pin(async move {
            let (now, lessor) = &*self.deadlines.0.lock().unwrap();
            Ok(lessor.left_seconds(*now, id))
        })
    }

    fn awaited_keys(&self) -> &AwaitedKeys {
        &self.awaited
    }

    fn storage(&self) -> StorageStatus {
        StorageStatus { size_bytes: 4096, in_use_bytes: 1024 }
    }

    fn metrics(&self) -> BackendMetrics {
        let snapshots = SnapshotMetrics { begun: 3, resumed: 1, failed: 2, bytes: 4096 };
        BackendMetrics { leader_changes: 2, snapshots, ..BackendMetrics::default() }
    }
}

impl ReplicaProgress for Fake {
    fn state_age(&self) -> Option<Duration> {
        *self.state_age.lock().unwrap()
    }

    fn term(&self) -> u64 {
        self.raft().term
    }

    fn is_learner(&self) -> bool {
        self.raft().is_learner
    }

    fn is_joining(&self) -> bool {
        false
    }

    fn awaits_first_leader(&self) -> bool {
        false
    }

    fn awaits_first_barrier(&self) -> bool {
        false
    }

    fn standing(&self) -> Standing {
        Standing::CURRENT
    }

    fn is_leaderless(&self) -> bool {
        self.raft().leader.is_none()
    }

    fn limit_writes(&self, _: u64) {}

    fn late(&self, _: Duration) -> EtcdError {
        match self.raft().leader {
            Some(_) => EtcdError::Timeout,
            None => EtcdError::TimeoutDueToConnectionLost,
        }
    }
}

impl Hosting for Fake {
    fn store_id(&self) -> u64 {
        self.store_id
    }

    fn shown_cluster_id(&self) -> u64 {
        self.identity().cluster_id ^ self.reader().timeline()
    }

    fn has_left(&self) -> bool {
        false
    }

    fn stopped(&self) -> BoxFuture<'_, ()> {
        let mut stopped = self.stopped.subscribe();
        Box::pin(async move {
            stopped.wait_for(|stopped| *stopped).await.unwrap();
        })
    }

    fn writes_checkpoints(&self) -> bool {
        false
    }

    fn task_panicked(&self, _: &'static str) {}
}

impl Capacity for Fake {
    fn budget(&self) -> Option<Budget> {
        self.budget.get().cloned()
    }

    fn quota_bytes(&self) -> Option<u64> {
        None
    }

    fn room(&self) -> Room {
        *self.room.lock().unwrap()
    }

    fn others_are_full(&self) -> bool {
        self.others_are_full.load(Ordering::SeqCst)
    }

    fn outgrown_member(&self) -> Option<u64> {
        None
    }

    fn others_keys_bytes_max(&self) -> Option<u64> {
        None
    }
}

impl Coordination for Fake {
    /// Raises the cluster's feature level immediately, because this backend has no other members
    /// that must agree.
    fn require_base_level(&self) -> BoxFuture<'_, Result<(), FeatureError>> {
        if self.reader.feature_level() < LEVEL_BASE {
            self.apply(command::raise_feature_level(LEVEL_BASE));
        }
        Box::pin(async { Ok(()) })
    }

    fn tokens(&self) -> Option<Arc<SimpleTokens>> {
        None
    }

    fn search_token(&self, _: Bytes) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }

    fn leases_left(&self, ids: &[i64]) -> BoxFuture<'_, Vec<Option<i64>>> {
        let ids = ids.to_vec();
        Box::pin(async move {
            let mut left = Vec::with_capacity(ids.len());
            for id in ids {
                let Ok(seconds) = self.lease_left(id).await else { break };
                left.push(seconds);
            }
            left
        })
    }
}

/// A running client-facing server ([`Server`]) on a free port, and its backend.
pub(crate) struct Running {
    pub(crate) server: Server,
    pub(crate) fake: Arc<Fake>,
}

/// Starts the client-facing server with the shortest possible request timeout. The request timeout
/// is always five seconds plus two election timeouts, so this function sets the election timeout to
/// 50 ms.
pub(crate) fn start(change: impl FnOnce(&mut Config)) -> Running {
    start_stores(change, Arc::new(OnlyDefault))
}

/// Like [`start`], but the server also serves these stores.
pub(crate) fn start_stores(change: impl FnOnce(&mut Config), stores: Arc<dyn Stores>) -> Running {
    serve(change, |listeners, config, fake| Server::serve_stores(listeners, config, fake, stores))
}

pub(crate) fn serve(
    change: impl FnOnce(&mut Config),
    serve: impl FnOnce(Listeners, &Config, Arc<Fake>) -> Server,
) -> Running {
    let mut config = Config {
        listen_client_urls: vec![Url::new("127.0.0.1", 0)],
        heartbeat_interval: Duration::from_millis(10),
        election_timeout: Duration::from_millis(50),
        ..Config::default()
    };
    change(&mut config);
    let listeners = Listeners::bind(&config).unwrap();
    let fake = Arc::new(Fake::new(1));
    Running { server: serve(listeners, &config, fake.clone()), fake }
}

impl Running {
    pub(crate) fn channel(&self) -> Channel {
        let uri = format!("http://{}", self.server.client_addr());
        plain_channel(Endpoint::from_shared(uri).unwrap())
    }

    pub(crate) fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel())
    }

    pub(crate) fn leases(&self) -> LeaseClient<Channel> {
        LeaseClient::new(self.channel())
    }

    /// Grants a lease of 60 seconds.
    pub(crate) async fn grant(&self, id: i64) {
        self.leases().lease_grant(LeaseGrantRequest { id, ttl: 60 }).await.unwrap();
    }

    pub(crate) async fn revoke(&self, id: i64) {
        self.leases().lease_revoke(LeaseRevokeRequest { id }).await.unwrap();
    }
}

/// Formats an error as `Code: text`, and success as `ok`.
pub(crate) fn told<T>(outcome: Result<T, Status>) -> String {
    match outcome {
        Ok(_) => "ok".to_owned(),
        Err(status) => format!("{:?}: {}", status.code(), status.message()),
    }
}

pub(crate) fn lines(all: impl IntoIterator<Item = impl Display>) -> String {
    all.into_iter().map(|line| format!("{line}\n")).collect()
}

//! Three members with one store, whose log and leader the test controls.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use conclave_api::etcdserverpb::PutRequest;
use conclave_catalog::{CATALOG, Encryption};
use conclave_consensus::{
    Ballot, Entry, GroupId, Kind, Membership, NodeId, ProposalId, ReplicaId, Slot, SlotRange,
    SnapshotMeta,
};
use conclave_encryption::Identities;
use conclave_fair::Budget;
use conclave_kv::{
    Machine, Options,
    command::{self, Revision},
};
use conclave_storage::{MemoryEngine, StateEngine as _, StateMachine as _, StateStore};
use futures::future::{BoxFuture, pending, ready};
use parking_lot::Mutex;
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep},
};

use crate::{
    About, Archive, At, BaseWriter, Bucket, BucketError, Error, HistoryId, Listed, MemoryBucket,
    Object, Stream, Time, Tolerance,
    upload::{Answer, Archiver, Limits, Node, Notice, Policy, Tap},
};

pub(super) const GROUP: GroupId = GroupId(16);
pub(super) const INTERVAL: Duration = Duration::from_secs(10);
pub(super) const KEEP: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
pub(super) struct Facts {
    pub(super) log: Vec<Entry>,
    /// The logs no longer have this slot.
    pub(super) cut: u64,
    pub(super) leader: u64,
    /// These members reach no others, and believe that they lead.
    pub(super) isolated: BTreeSet<u64>,
    pub(super) history: u64,
    pub(super) is_off: bool,
    /// Replaces [`KEEP`].
    pub(super) keep: Option<Duration>,
    pub(super) created_parts: usize,
    pub(super) refuses: bool,
    pub(super) refuses_deletions: bool,
    /// The number of segments in all listings so far.
    pub(super) listed_segments: usize,
    /// The creation of an object never ends if its name contains this text.
    pub(super) hangs: Option<&'static str>,
    /// The listings of this member wait.
    pub(super) stalled: Option<u64>,
    /// The recipients in the catalog of each member.
    pub(super) keys: [Encryption; 3],
    pub(super) identities: Arc<Identities>,
    pub(super) is_catalog_away: bool,
    /// No member applies entries.
    pub(super) is_apply_stalled: bool,
    archivers: BTreeMap<u64, Arc<Archiver>>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Member {
    id: u64,
    pub(super) facts: Arc<Mutex<Facts>>,
    pub(super) bucket: Arc<MemoryBucket>,
}

fn membership() -> Membership {
    Membership::of_voters((0..3).map(|id| (ReplicaId(id + 1), NodeId(id + 1))))
}

impl Node for Member {
    fn id(&self) -> NodeId {
        NodeId(self.id + 1)
    }

    fn members(&self) -> Vec<NodeId> {
        membership().nodes.into_values().collect()
    }

    fn history(&self) -> Option<HistoryId> {
        Some(HistoryId(self.facts.lock().history))
    }

    fn replace_history(&self, old: HistoryId) -> BoxFuture<'_, ()> {
        Box::pin(async move { self.facts.lock().history = old.0 + 1 })
    }

    fn policy(&self, _: GroupId) -> Option<Policy> {
        let facts = self.facts.lock();
        let policy = Policy::new("a", INTERVAL, facts.keep.unwrap_or(KEEP));
        (!facts.is_off)
            .then_some(Policy { keys_version: facts.keys[self.id as usize].version, ..policy })
    }

    fn encryption(&self, _: GroupId) -> Option<Encryption> {
        Some(self.facts.lock().keys[self.id as usize].clone())
    }

    fn leader(&self, _: GroupId) -> Option<NodeId> {
        let facts = self.facts.lock();
        Some(if facts.isolated.contains(&self.id) { self.id() } else { NodeId(facts.leader + 1) })
    }

    fn membership(&self, _: GroupId) -> Option<Membership> {
        Some(membership())
    }

    fn barrier(&self, group: GroupId) -> BoxFuture<'_, bool> {
        let facts = self.facts.lock();
        let fails = if group == CATALOG { facts.is_catalog_away } else { facts.is_apply_stalled };
        Box::pin(ready(!fails && !facts.isolated.contains(&self.id)))
    }

    fn ask(&self, member: NodeId, notice: Notice) -> BoxFuture<'_, Option<Answer>> {
        let (facts, other) = (self.facts.lock(), Self { id: member.0 - 1, ..self.clone() });
        if facts.isolated.contains(&self.id) || facts.isolated.contains(&other.id) {
            return Box::pin(pending());
        }
        let archiver = Arc::clone(&facts.archivers[&other.id]);
        Box::pin(async move { Some(archiver.answer(&other, self.id(), notice).await) })
    }

    fn logged(&self, _: GroupId, range: SlotRange, _: usize) -> BoxFuture<'_, Vec<Entry>> {
        let facts = self.facts.lock();
        let entries = &facts.log[range.from.0 as usize - 1..range.to.0 as usize - 1];
        Box::pin(ready(if range.from.0 > facts.cut { entries.to_vec() } else { Vec::new() }))
    }

    fn work(&self, _: GroupId, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'_, ()> {
        Box::pin(async move { work() })
    }
}

#[async_trait]
impl Bucket for Member {
    async fn create(&self, name: &str, bytes: Bytes) -> Result<(), BucketError> {
        while self.facts.lock().hangs.is_some_and(|text| name.contains(text)) {
            sleep(Duration::from_secs(1)).await;
        }
        if self.facts.lock().refuses {
            return Err(BucketError::new("access denied"));
        }
        self.facts.lock().created_parts += usize::from(name.contains("/parts/"));
        self.bucket.create(name, bytes).await
    }

    async fn read(&self, name: &str) -> Result<Option<Bytes>, BucketError> {
        self.bucket.read(name).await
    }

    async fn list(&self, prefix: &str) -> Result<Vec<Listed>, BucketError> {
        self.list_after(prefix, "").await
    }

    async fn list_after(&self, prefix: &str, start: &str) -> Result<Vec<Listed>, BucketError> {
        while self.facts.lock().stalled == Some(self.id) {
            sleep(Duration::from_secs(1)).await;
        }
        let found = self.bucket.list_after(prefix, start).await?;
        let segments = found.iter().filter(|listed| listed.name.contains("/segments/"));
        self.facts.lock().listed_segments += segments.count();
        Ok(found)
    }

    async fn folders(&self, prefix: &str) -> Result<Vec<String>, BucketError> {
        self.bucket.folders(prefix).await
    }

    async fn delete(&self, name: &str) -> Result<(), BucketError> {
        if self.facts.lock().refuses_deletions {
            return Err(BucketError::new("the object is locked"));
        }
        self.bucket.delete(name).await
    }
}

pub(super) struct Cluster {
    /// The first member.
    pub(super) world: Member,
    pub(super) budget: Budget,
    pub(super) taps: BTreeMap<u64, Tap<Machine>>,
    states: Vec<Arc<dyn StateStore>>,
    tasks: BTreeMap<u64, JoinHandle<()>>,
    limits: Limits,
    clock: Arc<dyn Fn() -> Duration + Send + Sync>,
    /// The seconds by which the clock of each member is ahead.
    pub(super) skews: Arc<Mutex<[i64; 3]>>,
}

impl Cluster {
    /// Returns half a second after the first upload.
    pub(super) async fn start(limits: Limits) -> Self {
        Self::with_skews(limits, [0; 3]).await
    }

    pub(super) async fn with_skews(limits: Limits, skews: [i64; 3]) -> Self {
        let skews = Arc::new(Mutex::new(skews));
        let began = Instant::now();
        let clock = Arc::new(move || Duration::from_secs(1_800_000_000) + began.elapsed());
        let states = (0..3).map(|_| MemoryEngine::default().store(GROUP, 0).unwrap()).collect();
        let (world, budget, taps, tasks) = Default::default();
        let mut cluster = Self { world, budget, taps, states, tasks, limits, clock, skews };
        (0..3).for_each(|id| cluster.restart(id));
        sleep(Duration::from_millis(500)).await;
        cluster
    }

    pub(super) fn facts(&self) -> parking_lot::MutexGuard<'_, Facts> {
        self.world.facts.lock()
    }

    pub(super) fn archiver(&self, id: u64) -> Arc<Archiver> {
        Arc::clone(&self.facts().archivers[&id])
    }

    pub(super) fn now(&self) -> Time {
        Time(0) + (self.clock)()
    }

    pub(super) fn kill(&mut self, id: u64) {
        self.tasks[&id].abort();
        self.facts().isolated.insert(id);
    }

    /// Kills a member, and starts it from its checkpoint and its log.
    pub(super) fn restart(&mut self, id: u64) {
        let (exact, skews) = (Arc::clone(&self.clock), Arc::clone(&self.skews));
        let clock = move || {
            let seconds = exact().as_secs().saturating_add_signed(skews.lock()[id as usize]);
            Duration::new(seconds, exact().subsec_nanos())
        };
        let archiver = Archiver::new(self.budget.clone(), Arc::new(clock), self.limits);
        self.facts().archivers.insert(id, Arc::clone(&archiver));
        let member = Member { id, ..self.world.clone() };
        let task = tokio::spawn(async move {
            archiver.compare_clocks(&member).await;
            tokio::join!(archiver.run(&member, &member), archiver.watch_clocks(&member));
        });
        self.tasks.insert(id, task).inspect(JoinHandle::abort);
        self.replace_replica(id);
    }

    /// Stops the replica of a running member, and starts a new one.
    pub(super) fn replace_replica(&mut self, id: u64) {
        self.taps.remove(&id);
        let state = &self.states[id as usize];
        let (machine, _) = Machine::open(Arc::clone(state), Options::default()).unwrap();
        let logged = Slot(self.facts().log.len() as u64);
        self.taps.insert(id, self.archiver(id).tap(GROUP, machine, state).replaying(logged));
        self.apply();
    }

    /// Starts a replica of another store on the first member.
    pub(super) fn add_store(&mut self, group: GroupId) -> Tap<Machine> {
        let state = MemoryEngine::default().store(group, 0).unwrap();
        let (machine, _) = Machine::open(Arc::clone(&state), Options::default()).unwrap();
        let tap = self.archiver(0).tap(group, machine, &state);
        self.states.push(state);
        tap
    }

    pub(super) fn apply(&mut self) {
        let facts = self.world.facts.lock();
        let applies = |id| !facts.is_apply_stalled && !facts.isolated.contains(&id);
        for (_, tap) in self.taps.iter_mut().filter(|(id, _)| applies(**id)) {
            tap.apply(
                &facts.log[tap.last_applied().unwrap().0 as usize..],
                &|_| false,
                &mut Vec::new(),
            );
        }
    }

    pub(super) fn commit(&mut self, kind: Kind, payload: Bytes) {
        let slot = Slot(self.facts().log.len() as u64 + 1);
        self.facts().log.push(Entry {
            slot,
            ballot: Ballot::default(),
            kind,
            id: ProposalId::NONE,
            payload,
        });
        self.apply();
    }

    pub(super) fn elect(&mut self, id: u64) {
        self.facts().leader = id;
        self.commit(Kind::Noop, Bytes::new());
    }

    pub(super) fn put(&mut self) {
        let put = PutRequest {
            key: self.now().to_string().into(),
            value: vec![7; 500].into(),
            ..PutRequest::default()
        };
        self.commit(Kind::Command, command::put(Revision::Next, &put));
    }

    /// Writes twice in each second. Returns a moment of each second, with its revision.
    pub(super) async fn write_for(&mut self, seconds: usize) -> Vec<(Time, i64)> {
        let mut moments = Vec::new();
        for _ in 0..seconds {
            (0..2).for_each(|_| self.put());
            let puts = self.facts().log.iter().filter(|entry| entry.kind == Kind::Command).count();
            moments.push((self.now() + Duration::from_millis(300), puts as i64 + 1));
            sleep(Duration::from_secs(1)).await;
        }
        moments
    }

    /// Takes a checkpoint on each current member. With `cuts`, the logs lose all entries.
    pub(super) fn checkpoint(&mut self, cuts: bool) {
        let slot = Slot(self.facts().log.len() as u64);
        for tap in self.taps.values_mut().filter(|tap| tap.last_applied() == Some(slot)) {
            let meta = SnapshotMeta { slot, config: membership(), ..SnapshotMeta::default() };
            tap.checkpoint(meta).unwrap().run().unwrap();
            tap.checkpointed();
        }
        if cuts {
            self.facts().cut = slot.0;
        }
    }

    /// Puts a base into the bucket, although the segments do not outweigh the last one.
    pub(super) fn add_base(&mut self) {
        self.checkpoint(true);
        let mut pieces = self.taps[&0].snapshot().unwrap();
        let (stream, slot) = (Stream::new(HistoryId(0), GROUP), pieces.meta().slot);
        let mut writer = BaseWriter::new(stream, slot, self.now());
        let create = |object: Object| self.world.bucket.set(&object.name, Some(object.bytes));
        while let Some(piece) = pieces.next(1 << 20).unwrap() {
            create(writer.part(&piece));
        }
        create(writer.finish(About::default(), 0, slot));
    }

    pub(super) fn count(&self, folder: &str) -> usize {
        self.world.bucket.names().iter().filter(|name| name.contains(folder)).count()
    }

    /// Removes the objects whose names contain a text from the bucket, and returns them.
    pub(super) fn lose(&self, text: &str) -> Vec<(String, Option<Bytes>)> {
        let bucket = &self.world.bucket;
        let take = |name: String| {
            let bytes = bucket.object(&name);
            bucket.set(&name, None);
            (name, bytes)
        };
        bucket.names().into_iter().filter(|name| name.contains(text)).map(take).collect()
    }

    pub(super) async fn archive(&self) -> Archive {
        let (bucket, history) = (Arc::clone(&self.world.bucket), self.world.history().unwrap());
        let mut archive =
            Archive::open(bucket, history, Arc::new(MemoryEngine::default())).await.unwrap();
        archive.decrypt_with(Arc::clone(&self.facts().identities));
        archive
    }

    /// The moment and the revision that a restore reaches.
    pub(super) async fn restore(&self, at: At) -> Result<(Time, i64), Error> {
        let archive = self.archive().await;
        let cut = archive.plan(&[GROUP], at, &Tolerance::default()).await.remove(0).1?;
        Ok((cut.reached, archive.restore(&cut).await?.revision()))
    }

    /// Waits for the next uploads, and checks that the archive is sound and has these moments.
    pub(super) async fn check(&self, moments: &[(Time, i64)]) {
        sleep(2 * INTERVAL).await;
        for moment in moments {
            assert_eq!(self.restore(At::Time(moment.0)).await.unwrap(), *moment);
        }
        let problems = self.archive().await.verify(GROUP).await.unwrap().problems;
        assert!(problems.is_empty(), "{problems:?}");
    }
}

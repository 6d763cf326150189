//! Copies the entries that a state machine applies into the replica's tail.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use conclave_consensus::{Entry, GroupId, ProposalId, Slot, SnapshotMeta, node_mutant};
use conclave_storage::{
    Job, LateReplies, PartLimits, Replies, SnapshotSink, SnapshotSource, StateError, StateMachine,
    StateStore, StateView,
};

use super::{
    Archiver,
    schedule::Duty,
    tail::{Replica, Tail, has_commands},
};
use crate::{About, Check, Mark};

/// A state machine that the archive can replay.
pub trait Archived: StateMachine {
    /// Begins to record the effects of entries.
    fn begin(&mut self) {}

    /// Describes the state, and the effects of the entries since the last call.
    fn take_effects(&mut self) -> (About, Check);

    /// A number that changes whenever this group may have changed who has access.
    fn access_version(&self, _group: GroupId) -> u64 {
        0
    }

    /// The snapshot of a checkpoint.
    fn snapshot_of(view: Arc<dyn StateView>) -> Option<Box<dyn SnapshotSource>>;
}

impl Archived for conclave_kv::Machine {
    fn begin(&mut self) {
        self.begin_trace();
    }

    fn access_version(&self, _: GroupId) -> u64 {
        let users = self.reader().auth_status();
        users.revision << 1 | u64::from(users.enabled)
    }

    fn take_effects(&mut self) -> (About, Check) {
        let trace = self.take_trace();
        (About::of_store("", &self.reader()), Check { revision: trace.revision, hash: trace.hash })
    }

    fn snapshot_of(view: Arc<dyn StateView>) -> Option<Box<dyn SnapshotSource>> {
        Self::snapshot_of(view)
    }
}

impl Archived for conclave_catalog::Machine {
    fn access_version(&self, _: GroupId) -> u64 {
        self.reader().version()
    }

    fn take_effects(&mut self) -> (About, Check) {
        let (reader, mut about) = (self.reader(), About::of_catalog());
        if reader.has_timelines() {
            about.feature_level = conclave_kv::feature::Feature::Timelines.level();
        }
        (about, Check { revision: reader.version() as i64, hash: 0 })
    }

    fn snapshot_of(view: Arc<dyn StateView>) -> Option<Box<dyn SnapshotSource>> {
        Self::snapshot_of(view)
    }
}

/// A state machine whose entries go to the archive.
pub struct Tap<M> {
    machine: M,
    /// `None` if the node has no archive.
    to: Option<(Arc<Archiver>, Arc<Replica>)>,
    replayed: Slot,
    /// Tells whether the replica has reached its leader. `None` once it has.
    has_caught_up: Option<Box<dyn Fn() -> bool + Send + Sync>>,
    access_version: u64,
}

impl<M: fmt::Debug> fmt::Debug for Tap<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tap").field("machine", &self.machine).finish_non_exhaustive()
    }
}

impl Archiver {
    /// Begins to archive a replica. The caller must have just opened `machine` on `state`.
    pub fn tap<M: Archived>(
        self: &Arc<Self>,
        group: GroupId,
        mut machine: M,
        state: &Arc<dyn StateStore>,
    ) -> Tap<M> {
        machine.begin();
        let ((about, _), account) = (machine.take_effects(), self.budget.account(group.0));
        let start = (machine.last_applied().unwrap_or_default(), self.now());
        let replica = Arc::new(Replica {
            group,
            state: Arc::downgrade(state),
            snapshot_of: M::snapshot_of,
            first_level: about.feature_level,
            refused_floors: 0.into(),
            duty: Duty::new(start.1).into(),
            tail: Tail::new(start, about, &account, Arc::clone(&self.total_bytes)).into(),
            account,
        });
        if let Some(former) = self.replica(group) {
            former.end();
        }
        let mut replicas = self.replicas.lock();
        replicas.insert(group, Arc::clone(&replica));
        self.replica_count.store(replicas.len(), Relaxed);
        let access_version = machine.access_version(group);
        let to = Some((Arc::clone(self), replica));
        Tap { machine, to, replayed: Slot(0), has_caught_up: None, access_version }
    }
}

impl<M: Archived> Tap<M> {
    /// A tap that copies nothing, for a node without an archive.
    pub fn closed(machine: M) -> Self {
        Self { machine, to: None, replayed: Slot(0), has_caught_up: None, access_version: 0 }
    }

    /// Says that the entries up to `last` come from an earlier run, so their times are unknown.
    #[must_use]
    pub fn replaying(mut self, last: Slot) -> Self {
        self.replayed = last;
        self
    }

    /// Says that the times of all entries are unknown until `has_caught_up` returns true. Before
    /// that, the replica fetches entries that were chosen while it was away.
    #[must_use]
    pub fn catching_up(mut self, has_caught_up: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        self.has_caught_up = Some(Box::new(has_caught_up));
        self
    }

    fn copy(&mut self, entries: &[Entry]) {
        self.has_caught_up.take_if(|has_caught_up| has_caught_up());
        let (Some((archiver, replica)), Some(last)) = (&self.to, entries.last()) else { return };
        let (about, check) = self.machine.take_effects();
        let version = self.machine.access_version(replica.group);
        let is_urgent = std::mem::replace(&mut self.access_version, version) != version;
        let is_urgent = is_urgent && !node_mutant!(RevocationWaits);
        // A payload can be a part of a much larger buffer.
        let own =
            |entry: &Entry| Entry { payload: Bytes::copy_from_slice(&entry.payload), ..*entry };
        // The uploads need the lock too, so the copying runs without it.
        let is_on = !replica.tail.lock().is_off;
        let copies = is_on.then(|| entries.iter().map(own).collect::<Vec<_>>());
        let mut tail = replica.tail.lock();
        // Read the clock under the lock. Then no entry is older than a claim that excludes it.
        let (time, doubt) = archiver.now_with_doubt();
        tail.about = about;
        let Some(copies) = copies.filter(|_| !tail.is_off) else {
            return tail.restart((last.slot, time));
        };
        let has_no_times = doubt.is_some() || self.has_caught_up.is_some();
        let old = self.replayed.max(tail.overdue);
        let undated = entries.partition_point(|entry| has_no_times || entry.slot <= old);
        let is_late = has_commands(&entries[..undated]);
        let was_pressing = archiver.is_pressing(tail.bytes());
        tail.push(copies, Mark { slot: last.slot, time, is_late, check: Some(check) });
        let becomes_urgent = is_urgent && tail.urgent.replace(last.slot) <= Some(tail.start.0);
        if becomes_urgent || !was_pressing && archiver.is_pressing(tail.bytes()) {
            archiver.wake.notify_one();
        }
        archiver.enforce_limits(&mut tail);
    }
}

impl<M> Drop for Tap<M> {
    fn drop(&mut self) {
        if let Some((archiver, replica)) = &self.to {
            replica.end();
            archiver.wake.notify_one();
        }
    }
}

#[warn(clippy::missing_trait_methods, reason = "a default would hide the machine's own method")]
impl<M: Archived> StateMachine for Tap<M> {
    fn apply(
        &mut self,
        entries: &[Entry],
        waits: &dyn Fn(ProposalId) -> bool,
        replies: &mut Replies,
    ) {
        self.machine.apply(entries, waits, replies);
        self.copy(entries);
    }

    fn apply_part(
        &mut self,
        entries: &[Entry],
        limits: PartLimits,
        waits: &dyn Fn(ProposalId) -> bool,
        replies: &mut Replies,
    ) -> usize {
        let applied = self.machine.apply_part(entries, limits, waits, replies);
        if applied > 0 {
            self.copy(&entries[..applied]);
        }
        applied
    }

    fn checkpoint(&mut self, meta: SnapshotMeta) -> Option<Box<dyn Job>> {
        let job = self.machine.checkpoint(meta)?;
        if let Some((_, replica)) = &self.to {
            let mut tail = replica.tail.lock();
            tail.frozen = Some(tail.close());
        }
        Some(job)
    }

    fn checkpointed(&mut self) {
        if let Some((_, replica)) = &self.to {
            let mut tail = replica.tail.lock();
            tail.checkpoint = tail.frozen.take().unwrap_or(tail.checkpoint);
        }
        self.machine.checkpointed();
    }

    fn install(&mut self, meta: &SnapshotMeta) -> Result<(), StateError> {
        self.machine.install(meta)?;
        if let Some((archiver, replica)) = &self.to {
            let ((about, _), start) = (self.machine.take_effects(), (meta.slot, archiver.now()));
            let mut tail = replica.tail.lock();
            tail.restart(start);
            (tail.about, tail.checkpoint, tail.frozen) = (about, start, None);
        }
        Ok(())
    }

    fn cost(&self, entry: &Entry) -> Duration {
        self.machine.cost(entry)
    }

    fn take_late_replies(&mut self) -> LateReplies {
        self.machine.take_late_replies()
    }

    fn begins_equal(&self) -> bool {
        self.machine.begins_equal()
    }

    fn last_applied(&self) -> Option<Slot> {
        self.machine.last_applied()
    }

    fn pending_bytes(&self) -> usize {
        self.machine.pending_bytes()
    }

    fn cached_bytes(&self) -> usize {
        self.machine.cached_bytes()
    }

    fn loaded_flag(&self) -> Option<Arc<AtomicBool>> {
        self.machine.loaded_flag()
    }

    fn index_bytes(&self) -> usize {
        self.machine.index_bytes()
    }

    fn shrink_cache(&mut self) {
        self.machine.shrink_cache();
    }

    fn checkpoint_bytes_min(&self) -> usize {
        self.machine.checkpoint_bytes_min()
    }

    fn needs_checkpoint(&self) -> bool {
        self.machine.needs_checkpoint()
            || self.to.as_ref().is_some_and(|(_, replica)| replica.tail.lock().needs_checkpoint())
    }

    fn is_checkpoint_awaited(&self) -> bool {
        self.machine.is_checkpoint_awaited()
    }

    fn unload(&mut self) {
        self.machine.unload();
    }

    fn load(&self) -> Option<Box<dyn Job>> {
        self.machine.load()
    }

    fn snapshot(&self) -> Option<Box<dyn SnapshotSource>> {
        self.machine.snapshot()
    }

    fn receive(&self, generation: u64) -> Result<Box<dyn SnapshotSink>, StateError> {
        self.machine.receive(generation)
    }
}

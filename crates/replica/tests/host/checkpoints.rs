//! Tests that a state machine can request a checkpoint after a compaction. The replica must take
//! the checkpoint soon, even if no limit of the `CheckpointPolicy` is reached.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::SeqCst},
};

use conclave_consensus::{
    Ballot, Entry, Kind, Membership, NodeId, ProposalId, ReplicaId, Slot, SnapshotMeta, Time,
};
use conclave_replica::{
    Applier, CheckpointPolicy, Job, Replies, SnapshotSink, SnapshotSource, StateMachine,
};
use conclave_storage::StateError;

/// A state machine without data. It requests checkpoints as long as the flag is set.
#[derive(Debug)]
struct Compacted(Arc<AtomicBool>);

#[derive(Debug)]
struct Nothing;

impl Job for Nothing {
    fn run(self: Box<Self>) -> Result<(), StateError> {
        Ok(())
    }
}

impl StateMachine for Compacted {
    fn apply(&mut self, _: &[Entry], _: &dyn Fn(ProposalId) -> bool, _: &mut Replies) {}

    fn pending_bytes(&self) -> usize {
        0
    }

    fn needs_checkpoint(&self) -> bool {
        self.0.load(SeqCst)
    }

    fn checkpoint(&mut self, _: SnapshotMeta) -> Option<Box<dyn Job>> {
        Some(Box::new(Nothing))
    }

    fn checkpointed(&mut self) {
        self.0.store(false, SeqCst);
    }

    fn snapshot(&self) -> Option<Box<dyn SnapshotSource>> {
        None
    }

    fn receive(&self, generation: u64) -> Result<Box<dyn SnapshotSink>, StateError> {
        Err(StateError::NoGeneration(generation))
    }

    fn install(&mut self, _: &SnapshotMeta) -> Result<(), StateError> {
        Ok(())
    }
}

/// Simulates a compaction on a replica, and returns two numbers:
///
/// - The milliseconds until the first checkpoint begins.
/// - The number of entries applied between the first and the second checkpoint.
fn after_a_compaction(first_percent: u8) -> Option<(u64, u64)> {
    let is_compacted = Arc::<AtomicBool>::default();
    let policy = CheckpointPolicy { entries: 100, first_percent, ..CheckpointPolicy::default() };
    let config = Membership::of_voters([(ReplicaId(1), NodeId(1))]);
    let at = SnapshotMeta { config, ..SnapshotMeta::default() };
    let mut applier = Applier::new(Box::new(Compacted(Arc::clone(&is_compacted))), at, policy);
    let is_due = |applier: &mut Applier, millis: u64| {
        let is_due = applier.due_checkpoint(Time(millis * 1_000_000)).is_some();
        if is_due {
            applier.checkpointed();
        }
        is_due
    };
    assert!(!is_due(&mut applier, 0));
    is_compacted.store(true, SeqCst);
    let millis = (0..10_000).find(|millis| is_due(&mut applier, *millis))?;
    let entries = (1..=100).find(|slot| {
        let (ballot, id) = (Ballot::term(1), ProposalId::NONE);
        let (slot, kind, payload) = (Slot(*slot), Kind::Command, Default::default());
        let entry = Entry { slot, ballot, kind, id, payload };
        applier.apply(&[entry], &|_| false, &mut Replies::new());
        is_due(&mut applier, millis)
    })?;
    Some((millis, entries))
}

#[test]
fn replicas_take_their_checkpoints_at_different_times_after_a_compaction() {
    let three = [33, 66, 100].map(after_a_compaction);
    assert_eq!(three, [Some((660, 33)), Some((1_320, 66)), Some((0, 100))]);
}

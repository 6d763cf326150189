//! Tests that an idle group gets the checkpoints that its state machine needs.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use conclave_consensus::{Entry, Membership, NodeId, ProposalId, ReplicaId, SnapshotMeta};
use conclave_replica::{Job, Replies, SnapshotSink, SnapshotSource, StateMachine};
use conclave_storage::StateError;
use conclave_transport::MemoryNetwork;

use crate::fixture::{Sum, add, start_with, until};

/// A [`Sum`] that keeps asking for checkpoints. The counter says how many more checkpoints it
/// needs.
#[derive(Debug)]
struct Unfinished(Sum, Arc<AtomicU64>);

#[derive(Debug)]
struct Part(Arc<AtomicU64>);

impl Job for Part {
    fn run(self: Box<Self>) -> Result<(), StateError> {
        self.0.fetch_sub(1, Ordering::SeqCst);
        Ok(())
    }
}

impl StateMachine for Unfinished {
    fn apply(
        &mut self,
        entries: &[Entry],
        waits: &dyn Fn(ProposalId) -> bool,
        replies: &mut Replies,
    ) {
        self.0.apply(entries, waits, replies);
    }

    fn pending_bytes(&self) -> usize {
        0
    }

    fn needs_checkpoint(&self) -> bool {
        self.1.load(Ordering::SeqCst) > 0
    }

    fn checkpoint(&mut self, _: SnapshotMeta) -> Option<Box<dyn Job>> {
        Some(Box::new(Part(Arc::clone(&self.1))))
    }

    fn checkpointed(&mut self) {}

    fn snapshot(&self) -> Option<Box<dyn SnapshotSource>> {
        None
    }

    fn receive(&self, generation: u64) -> Result<Box<dyn SnapshotSink>, StateError> {
        self.0.receive(generation)
    }

    fn install(&mut self, meta: &SnapshotMeta) -> Result<(), StateError> {
        self.0.install(meta)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_group_gets_the_checkpoints_that_its_machine_needs() {
    let needed = Arc::new(AtomicU64::new(0));
    let machine = Unfinished(Sum::default(), Arc::clone(&needed));
    let members = Membership::of_voters([(ReplicaId(1), NodeId(1))]);
    let network = MemoryNetwork::new();
    let node = start_with(&network, 1, ReplicaId(1), &members, &|_| {}, None, Box::new(machine));
    assert_eq!(add(&node.handle, 1).await, Ok(1));
    needed.store(3, Ordering::SeqCst);
    until(|| needed.load(Ordering::SeqCst) == 0).await;
    assert_eq!(add(&node.handle, 1).await, Ok(2));
}

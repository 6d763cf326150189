//! Tests full disks: a node waits for free space, and then continues without a restart.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use conclave_consensus::{Entry, Membership, NodeId, ProposalId, ReplicaId, Slot, SnapshotMeta};
use conclave_replica::{Job, Replies, Room, SnapshotSink, SnapshotSource, StateMachine};
use conclave_storage::{LogStore as _, StateError};
use conclave_transport::MemoryNetwork;

use crate::fixture::{GROUP, Node, Sum, add, start, start_with, until, within};

fn give(node: &Node, room: Room) {
    *node.log.room.lock() = room;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_log_delays_commands_and_loses_none() {
    let nodes = start(1, |_| {});
    let node = &nodes[0];
    assert_eq!(add(&node.handle, 1).await, Ok(1));
    assert_eq!(node.handle.room(), Room::Enough);
    give(node, Room::None);
    let waiting: Vec<_> = (0..10)
        .map(|_| {
            let handle = node.handle.clone();
            tokio::spawn(async move { add(&handle, 1).await })
        })
        .collect();
    until(|| node.handle.room() == Room::None).await;
    within(node.handle.read_barrier(GROUP)).await.unwrap();
    give(node, Room::Reserve);
    for task in waiting {
        assert!(within(task).await.unwrap().is_ok());
    }
    until(|| node.handle.room() == Room::Reserve).await;
    give(node, Room::Enough);
    until(|| node.handle.room() == Room::Enough).await;
    assert_eq!(add(&node.handle, 1).await, Ok(12));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_reserve_hands_its_leadership_over() {
    let nodes = start(3, |_| {});
    assert_eq!(add(&nodes[0].handle, 1).await, Ok(1));
    for _ in 0..2 {
        let leader = nodes[0].handle.role(GROUP).unwrap().borrow().leader.unwrap();
        let former = &nodes[usize::try_from(leader.0).unwrap() - 1];
        give(former, Room::Reserve);
        let mut role = nodes[0].handle.role(GROUP).unwrap();
        let is_next = |now: &conclave_replica::Role| now.leader.is_some_and(|now| now != leader);
        within(role.wait_for(is_next)).await.unwrap();
        give(former, Room::Enough);
        until(|| former.handle.room() == Room::Enough).await;
    }
    assert_eq!(add(&nodes[0].handle, 1).await, Ok(2));
}

/// A [`Sum`] whose checkpoints fail while `is_full` is set.
#[derive(Debug)]
struct Large {
    sum: Sum,
    entries: usize,
    is_full: Arc<AtomicBool>,
}

#[derive(Clone, Debug)]
struct Write(Arc<AtomicBool>);

impl Job for Write {
    fn run(self: Box<Self>) -> Result<(), StateError> {
        if self.0.load(Ordering::SeqCst) { Err(StateError::Full) } else { Ok(()) }
    }

    fn again(&self) -> Option<Box<dyn Job>> {
        Some(Box::new(self.clone()))
    }
}

impl StateMachine for Large {
    fn apply(
        &mut self,
        entries: &[Entry],
        waits: &dyn Fn(ProposalId) -> bool,
        replies: &mut Replies,
    ) {
        self.entries += entries.len();
        self.sum.apply(entries, waits, replies);
    }

    fn pending_bytes(&self) -> usize {
        self.entries
    }

    fn checkpoint(&mut self, _: SnapshotMeta) -> Option<Box<dyn Job>> {
        Some(Box::new(Write(Arc::clone(&self.is_full))))
    }

    fn checkpointed(&mut self) {
        self.entries = 0;
    }

    fn snapshot(&self) -> Option<Box<dyn SnapshotSource>> {
        None
    }

    fn receive(&self, generation: u64) -> Result<Box<dyn SnapshotSink>, StateError> {
        self.sum.receive(generation)
    }

    fn install(&mut self, meta: &SnapshotMeta) -> Result<(), StateError> {
        self.sum.install(meta)
    }
}

/// Starts a node that takes a checkpoint after every two entries.
fn start_large(is_full: &Arc<AtomicBool>) -> Node {
    let machine = Large { sum: Sum::default(), entries: 0, is_full: Arc::clone(is_full) };
    let members = Membership::of_voters([(ReplicaId(1), NodeId(1))]);
    let policy = |config: &mut conclave_replica::ShellConfig| config.checkpoint.pending_bytes = 2;
    let network = MemoryNetwork::new();
    start_with(&network, 1, ReplicaId(1), &members, &policy, None, Box::new(machine))
}

#[tokio::test(flavor = "multi_thread")]
async fn old_entries_leave_a_log_that_takes_too_much_space() {
    let node = start_large(&Arc::new(AtomicBool::new(false)));
    *node.log.wanted_cut.lock() = Some(Slot(2));
    for sum in 1..=4 {
        assert_eq!(add(&node.handle, 1).await, Ok(sum));
    }
    until(|| node.log.state(GROUP).first == Slot(2)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_checkpoint_waits_for_space_and_the_node_continues() {
    let is_full = Arc::new(AtomicBool::new(true));
    let node = start_large(&is_full);
    for sum in 1..=3 {
        assert_eq!(add(&node.handle, 1).await, Ok(sum));
    }
    until(|| node.handle.room() == Room::Reserve).await;
    assert_eq!(add(&node.handle, 1).await, Ok(4), "the reserve of the log is still there");
    is_full.store(false, Ordering::SeqCst);
    until(|| node.handle.room() == Room::Enough).await;
    assert_eq!(add(&node.handle, 1).await, Ok(5));
}

//! Tests groups that were added to a running shell: a panic or a broken invariant ends only the
//! affected group.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    time::Duration,
};

use bytes::Bytes;
use conclave_consensus::{
    Consensus, Effect, Entry, GroupId, Input, Membership, NodeId, ProposalId, ReplicaId,
    SnapshotMeta, Status, StepError, Time,
};
use conclave_replica::{
    GroupEnd, GroupSetup, Job, ProposeError, Replies, SnapshotSink, SnapshotSource, StateMachine,
};
use conclave_storage::StateError;
use parking_lot::Mutex;

use crate::fixture::{GROUP, Node, Sum, add, add_to, setup, start, until, within};

const ADDED: GroupId = GroupId(16);

fn added(machine: Option<Box<dyn StateMachine>>) -> GroupSetup {
    let members = Membership::of_voters([(ReplicaId(1), NodeId(1))]);
    let setup = setup(ADDED, 1, ReplicaId(1), &members);
    GroupSetup { machine: machine.unwrap_or_else(|| Box::new(Sum::default())), ..setup }
}

/// Checks that [`GROUP`] still serves after [`ADDED`] has ended, and that [`ADDED`] can be added
/// again.
async fn check_others(nodes: &[Node]) {
    let handle = &nodes[0].handle;
    assert_eq!(add(handle, 1).await, Ok(2));
    assert_eq!(add_to(handle, ADDED, 1).await, Err(ProposeError::NoGroup));
    within(handle.stop_group(ADDED)).await;
    within(handle.destroy_log(ADDED)).await.unwrap();
    within(handle.forget_log(ADDED)).await.unwrap();
    within(handle.add_group(added(None))).await.unwrap();
    assert_eq!(add_to(handle, ADDED, 5).await, Ok(5));
}

/// Starts a node, and adds a group with this setup.
async fn with(setup: GroupSetup) -> Vec<Node> {
    let nodes = start(1, |_| {});
    assert_eq!(add(&nodes[0].handle, 1).await, Ok(1));
    within(nodes[0].handle.add_group(setup)).await.unwrap();
    nodes
}

#[tokio::test(flavor = "multi_thread")]
async fn a_panic_of_a_state_machine_ends_one_group() {
    let nodes = with(added(None)).await;
    let handle = &nodes[0].handle;
    assert_eq!(add_to(handle, ADDED, 3).await, Ok(3));
    let command = within(handle.propose(ADDED, Bytes::from_static(b"no number"))).await;
    assert_eq!(command, Err(ProposeError::Stopped));
    let why = within(handle.ended(ADDED)).await;
    assert!(matches!(why, GroupEnd::Panicked("state machine")), "{why}");
    check_others(&nodes).await;
}

/// A [`Sum`] that needs checkpoints.
#[derive(Debug)]
struct Saved<J> {
    sum: Sum,
    job: Arc<Mutex<Option<J>>>,
    is_dropped: Arc<AtomicBool>,
}

impl<J: Job + 'static> StateMachine for Saved<J> {
    fn apply(
        &mut self,
        entries: &[Entry],
        waits: &dyn Fn(ProposalId) -> bool,
        replies: &mut Replies,
    ) {
        self.sum.apply(entries, waits, replies);
    }

    fn pending_bytes(&self) -> usize {
        0
    }

    fn needs_checkpoint(&self) -> bool {
        self.job.lock().is_some()
    }

    fn checkpoint(&mut self, _: SnapshotMeta) -> Option<Box<dyn Job>> {
        self.job.lock().take().map(|job| Box::new(job) as _)
    }

    fn checkpointed(&mut self) {}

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

impl<J> Drop for Saved<J> {
    fn drop(&mut self) {
        self.is_dropped.store(true, Ordering::SeqCst);
    }
}

fn saved<J: Job + 'static>(job: J) -> (GroupSetup, Arc<AtomicBool>) {
    let is_dropped = Arc::new(AtomicBool::new(false));
    let job = Arc::new(Mutex::new(Some(job)));
    let machine = Saved { sum: Sum::default(), job, is_dropped: Arc::clone(&is_dropped) };
    (added(Some(Box::new(machine))), is_dropped)
}

#[derive(Debug)]
struct Failing(Option<StateError>);

impl Job for Failing {
    fn run(self: Box<Self>) -> Result<(), StateError> {
        Err(self.0.expect("this job panics"))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_panic_of_a_checkpoint_ends_one_group() {
    let (setup, is_dropped) = saved(Failing(None));
    let nodes = with(setup).await;
    let why = within(nodes[0].handle.ended(ADDED)).await;
    assert!(matches!(why, GroupEnd::Panicked("checkpoint")), "{why}");
    assert!(is_dropped.load(Ordering::SeqCst));
    check_others(&nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_state_ends_one_group() {
    let (setup, _) = saved(Failing(Some(StateError::Damaged("a test".to_owned()))));
    let nodes = with(setup).await;
    let why = within(nodes[0].handle.ended(ADDED)).await;
    assert!(matches!(why, GroupEnd::State(StateError::Damaged(_))), "{why}");
    check_others(&nodes).await;
}

#[derive(Debug)]
struct Blocked(mpsc::Receiver<()>);

impl Job for Blocked {
    fn run(self: Box<Self>) -> Result<(), StateError> {
        // The first message shows that the job runs, and the second one ends it.
        self.0.recv().and_then(|()| self.0.recv()).map_err(|_| StateError::Closed)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_group_keeps_its_state_until_the_running_checkpoint_has_ended() {
    let (release, blocked) = mpsc::sync_channel(0);
    let (setup, is_dropped) = saved(Blocked(blocked));
    let nodes = with(setup).await;
    let handle = &nodes[0].handle;
    until(|| release.try_send(()).is_ok()).await;
    let mut stopping = Box::pin(handle.stop_group(ADDED));
    let waits = tokio::time::timeout(Duration::from_millis(300), &mut stopping).await;
    assert!(waits.is_err() && !is_dropped.load(Ordering::SeqCst));
    assert_eq!(add(handle, 1).await, Ok(2), "the other group does not wait");
    release.send(()).unwrap();
    within(stopping).await;
    assert!(is_dropped.load(Ordering::SeqCst));
}

/// A core that panics or reports a broken invariant when it gets a certain command.
#[derive(Debug)]
struct Fragile(Box<dyn Consensus>);

impl Consensus for Fragile {
    fn step(&mut self, now: Time, input: Input) -> Result<(), StepError> {
        if let Input::Propose { batch, .. } = &input {
            match batch.first().map(|proposal| &proposal.payload[..]) {
                Some(b"panic") => panic!("the core got this command"),
                Some(b"break") => return Err(StepError::Broken("a test")),
                _ => {}
            }
        }
        self.0.step(now, input)
    }

    fn next_deadline(&self) -> Option<Time> {
        self.0.next_deadline()
    }

    fn drain(&mut self, out: &mut Vec<Effect>) {
        self.0.drain(out);
    }

    fn awaits_applied(&self) -> bool {
        self.0.awaits_applied()
    }

    fn status(&self) -> Status {
        self.0.status()
    }

    fn replica(&self) -> ReplicaId {
        self.0.replica()
    }

    fn leader(&self) -> Option<ReplicaId> {
        self.0.leader()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failure_of_a_core_ends_one_group() {
    for (command, reason) in [
        (&b"panic"[..], "the core of the group panicked"),
        (b"break", "the group broke an invariant: a test"),
    ] {
        let GroupSetup { group, core, machine, state } = added(None);
        let core = Box::new(Fragile(core));
        let nodes = with(GroupSetup { group, core, machine, state }).await;
        let handle = &nodes[0].handle;
        assert_eq!(add_to(handle, ADDED, 3).await, Ok(3));
        let answer = within(handle.propose(ADDED, Bytes::from_static(command))).await;
        assert!(matches!(answer, Err(ProposeError::Stopped | ProposeError::Busy)), "{answer:?}");
        assert_eq!(within(handle.ended(ADDED)).await.to_string(), reason);
        check_others(&nodes).await;
    }
}

/// A panic in one of the shell's initial groups stops the whole shell. A panic in a group that was
/// added later ends only that group.
#[tokio::test(flavor = "multi_thread")]
async fn a_panic_of_a_founding_group_still_stops_the_shell() {
    let nodes = start(1, |_| {});
    assert_eq!(add(&nodes[0].handle, 1).await, Ok(1));
    within(nodes[0].handle.add_group(added(None))).await.unwrap();
    let command = within(nodes[0].handle.propose(GROUP, Bytes::from_static(b"no number"))).await;
    assert_eq!(command, Err(ProposeError::Stopped));
    assert_eq!(within(nodes[0].handle.failed()).await.to_string(), "the thread apply panicked");
    assert!(matches!(within(nodes[0].handle.ended(ADDED)).await, GroupEnd::Stopped));
    within(nodes[0].handle.stop_group(ADDED)).await;
}

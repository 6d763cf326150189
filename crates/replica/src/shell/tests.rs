//! Tests that the groups of a shell are not blocked by one busy group.

use std::{
    sync::{Arc, mpsc},
    time::{Duration, Instant},
};

use bytes::Bytes;
use conclave_consensus::{
    Ballot, Boot, Entry, Epoch, GroupId, Kind, Membership, NodeId, ProposalId, ReplicaId, Settings,
    Slot, SnapshotMeta, Time,
};
use conclave_raft::Raft;
use conclave_storage::{
    Job, Replies, SnapshotSink, SnapshotSource, StateError, StateMachine, scheduling,
};
use futures::poll;
use parking_lot::Mutex;

use super::{
    GroupEnd, GroupSetup, Handle, ShellConfig,
    apply::{self, ApplyJob},
    checkpoint, clock,
    mailbox::Alarm,
    shared::{Shared, ShellInput},
    upkeep,
};
use crate::{Applier, ApplyWork, CheckpointPolicy, Length, ProposeError};

/// A group with which the shell starts.
const FIRST: GroupId = GroupId(1);
/// Groups that are added later.
const ADDED: [GroupId; 3] = [GroupId(16), GroupId(17), GroupId(18)];

/// A trace of a thread's work: one group id for each piece of work, in order.
pub(super) type Work = Arc<Mutex<Vec<GroupId>>>;

#[derive(Debug)]
struct Recorder {
    group: GroupId,
    pending_bytes: usize,
    /// The duration of each call of `apply`.
    takes: Duration,
    work: Work,
}

impl Recorder {
    fn new(group: GroupId, work: &Work) -> Self {
        Self { group, pending_bytes: 0, takes: Duration::ZERO, work: Arc::clone(work) }
    }
}

impl StateMachine for Recorder {
    fn apply(&mut self, _: &[Entry], _: &dyn Fn(ProposalId) -> bool, _: &mut Replies) {
        self.work.lock().push(self.group);
        std::thread::sleep(self.takes);
    }

    fn pending_bytes(&self) -> usize {
        self.pending_bytes
    }

    fn checkpoint(&mut self, _: SnapshotMeta) -> Option<Box<dyn Job>> {
        Some(Box::new(Recorded(self.group, Arc::clone(&self.work))))
    }

    fn checkpointed(&mut self) {}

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

#[derive(Debug)]
struct Recorded(GroupId, Work);

impl Job for Recorded {
    fn run(self: Box<Self>) -> Result<(), StateError> {
        self.1.lock().push(self.0);
        Ok(())
    }
}

fn state() -> SnapshotMeta {
    let config = Membership::of_voters([(ReplicaId(1), NodeId(1))]);
    SnapshotMeta { config, ..SnapshotMeta::default() }
}

pub(super) fn setup(group: GroupId, work: &Work) -> GroupSetup {
    let boot = Boot {
        replica: ReplicaId(1),
        meta: Bytes::new(),
        state: state(),
        entries: Vec::new(),
        first: Slot(1),
        now: Time(0),
        seed: 1,
    };
    let core = Box::new(Raft::new(boot, Settings::default()).unwrap());
    let machine = Box::new(Recorder::new(group, work));
    GroupSetup { group, core, machine, state: state() }
}

/// The shared data of a shell whose threads do not run.
fn shell(proposals_max: usize, work: &Work) -> Arc<Shared> {
    let config = ShellConfig {
        proposals_max,
        urgent_groups: vec![ADDED[2]],
        ..ShellConfig::of(NodeId(1), Epoch(1))
    };
    let shared = Shared::new(&config, &[], None);
    for group in ADDED.into_iter().chain([FIRST]) {
        shared.groups.add(&shared.create_group(&setup(group, work), group != FIRST));
    }
    Arc::new(shared)
}

/// Waits until `work` has at least `times` elements.
fn wait_for(work: &Work, times: usize) {
    let began = Instant::now();
    while work.lock().len() < times && began.elapsed() < Duration::from_secs(20) {
        std::thread::sleep(Duration::from_millis(1));
    }
}

fn push_checkpoints(shared: &Shared, work: &Work) {
    for id in [ADDED[0], ADDED[1], FIRST, ADDED[2]] {
        let group = shared.groups.read(id, Arc::clone).unwrap();
        let job = Box::new(Recorded(id, Arc::clone(work)));
        checkpoint::add(shared, group, job, Length::Short, 0);
    }
}

#[test]
fn the_checkpoint_of_an_urgent_group_goes_first() {
    let work = Work::default();
    let shared = shell(1, &work);
    push_checkpoints(&shared, &work);
    std::thread::scope(|scope| {
        scope.spawn(|| checkpoint::run(&shared, 0));
        wait_for(&work, 4);
        shared.checkpoints.close();
    });
    assert_eq!(*work.lock(), [ADDED[2], ADDED[0], ADDED[1], FIRST]);
}

#[test]
fn a_shutdown_does_not_wait_for_the_checkpoints_of_added_groups() {
    let work = Work::default();
    let shared = shell(1, &work);
    push_checkpoints(&shared, &work);
    shared.checkpoints.close();
    std::thread::scope(|scope| scope.spawn(|| checkpoint::run(&shared, 0)).join().unwrap());
    assert_eq!(*work.lock(), [FIRST]);
}

/// Works a little for each message, until the channel closes.
#[derive(Debug)]
struct Stepwise(mpsc::Receiver<()>, Work);

impl Job for Stepwise {
    fn run(self: Box<Self>) -> Result<(), StateError> {
        for () in self.0 {
            (0..100).for_each(|_| scheduling::yield_periodically());
            self.1.lock().push(FIRST);
        }
        Ok(())
    }
}

#[test]
fn a_long_checkpoint_stalls_only_while_it_makes_no_progress() {
    let work = Work::default();
    let shared = shell(1, &work);
    let (step, steps) = mpsc::channel();
    let group = shared.groups.read(FIRST, Arc::clone).unwrap();
    let job = Box::new(Stepwise(steps, Arc::clone(&work)));
    checkpoint::add(&shared, group, job, Length::Short, 0);
    let began = clock::now();
    let stall_at = |seconds| {
        shared.vitals.checkpoint_stall(began.after(Duration::from_secs(seconds))).as_secs()
    };
    let stalls = std::thread::scope(|scope| {
        scope.spawn(|| checkpoint::run(&shared, 0));
        let stalls = [(1, [100, 120]), (2, [121, 123])].map(|(round, looks)| {
            step.send(()).unwrap();
            wait_for(&work, round);
            looks.map(stall_at)
        });
        drop(step);
        shared.checkpoints.close();
        stalls
    });
    assert_eq!(stalls, [[0, 20], [0, 2]]);
    assert_eq!(stall_at(200), 0, "the checkpoint has ended");
}

fn add(shared: &Shared, group: GroupId, applier: Applier) {
    apply::add(shared, shared.groups.read(group, Arc::clone).unwrap(), Box::new(applier));
}

/// A batch of a hundred entries.
fn entries(first: u64) -> ApplyWork {
    let entry = |slot| Entry {
        slot: Slot(slot),
        ballot: Ballot::term(1),
        kind: Kind::Command,
        id: ProposalId::NONE,
        payload: Bytes::new(),
    };
    ApplyWork::Entries((first..first + 100).map(entry).collect::<Vec<_>>().into())
}

#[test]
fn a_group_whose_checkpoint_does_not_keep_up_does_not_delay_the_others() {
    let work = Work::default();
    let (shared, policy, busy) = (shell(1, &work), CheckpointPolicy::default(), ADDED[0]);
    // The busy group is one byte below the limit for pending bytes. At the limit, a group applies
    // nothing until its checkpoint ends.
    for (group, pending_bytes) in [(busy, 4 * policy.pending_bytes - 1), (FIRST, 0)] {
        let machine = Recorder { pending_bytes, ..Recorder::new(group, &work) };
        add(&shared, group, Applier::new(Box::new(machine), state(), policy));
    }
    for (group, first) in [(busy, 1), (busy, 101), (busy, 201), (FIRST, 1)] {
        shared.applies.push(group, ApplyJob::Work(entries(first)));
    }
    std::thread::scope(|scope| {
        // The first batch starts a checkpoint. This checkpoint never ends, because the test runs no
        // checkpoint thread.
        scope.spawn(|| apply::run(&shared, 0));
        scope.spawn(|| upkeep::run(&shared, None));
        // There are four batches, and the thread applies each of them in four parts.
        wait_for(&work, 16);
        shared.close();
    });
    let mut turns = work.lock().clone();
    turns.dedup();
    assert_eq!(turns, [busy, FIRST, busy]);
}

#[test]
fn a_group_with_slow_entries_does_not_delay_the_others_until_its_batch_ends() {
    let work = Work::default();
    let (shared, busy) = (shell(1, &work), ADDED[0]);
    for (group, millis) in [(busy, 1), (FIRST, 0)] {
        let machine =
            Recorder { takes: Duration::from_millis(millis), ..Recorder::new(group, &work) };
        add(&shared, group, Applier::new(Box::new(machine), state(), CheckpointPolicy::default()));
        shared.applies.push(group, ApplyJob::Work(entries(1)));
    }
    std::thread::scope(|scope| {
        scope.spawn(|| apply::run(&shared, 0));
        // The thread applies each batch in four parts.
        wait_for(&work, 8);
        shared.applies.close();
    });
    assert_eq!(work.lock()[..2], [busy, FIRST]);
}

/// Under Multi-Paxos, the new voters may need a removed replica for some time. That replica may be
/// the only one that knows that the removal is chosen.
#[tokio::test]
async fn a_removed_replica_runs_until_the_others_no_longer_need_it() {
    let config =
        Membership { number: 1, ..Membership::of_voters([(ReplicaId(2), NodeId(2))]) }.encode();
    for is_released in [false, true] {
        let (work, group) = (Work::default(), ADDED[0]);
        let shared = shell(1, &work);
        let machine = Box::new(Recorder::new(group, &work));
        let applier = Applier::new(machine, state(), CheckpointPolicy::default());
        let removal = Entry {
            slot: Slot(1),
            ballot: Ballot::term(1),
            kind: Kind::Config,
            id: ProposalId::NONE,
            payload: config.clone(),
        };
        let work = ApplyWork::Entries(vec![removal].into());
        add(&shared, group, applier);
        shared.applies.push(group, ApplyJob::Work(work));
        if is_released {
            shared.applies.push(group, ApplyJob::Released);
        }
        shared.applies.close();
        apply::run(&shared, 0);
        let mut inputs = Vec::new();
        shared.inbox.take(&mut Alarm::new(), None, &mut inputs).await;
        let ends =
            |input: &ShellInput| matches!(input, ShellInput::End { why: GroupEnd::Removed, .. });
        assert_eq!(inputs.iter().any(ends), is_released);
    }
}

#[tokio::test]
async fn an_added_group_leaves_places_for_the_proposals_of_others() {
    let handle = Handle { shared: shell(16, &Work::default()) };
    let mut waiting = Vec::new();
    for (group, accepted) in [(ADDED[0], 8), (ADDED[1], 4), (FIRST, 4)] {
        let before = waiting.len();
        for _ in 0..16 {
            let mut proposal = Box::pin(handle.propose(group, Bytes::new()));
            match poll!(&mut proposal) {
                std::task::Poll::Pending => waiting.push(proposal),
                std::task::Poll::Ready(answer) => assert_eq!(answer, Err(ProposeError::Busy)),
            }
        }
        assert_eq!(waiting.len() - before, accepted, "group {group}");
    }
    drop(waiting);
    assert!(poll!(Box::pin(handle.propose(ADDED[0], Bytes::new()))).is_pending());
}

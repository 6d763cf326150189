//! Tests that a new member gets the state of its group, with both engines.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_consensus::{
    Consensus, Entry, Epoch, Kind, Membership, MembershipChange, NodeId, ProposalId, ReplicaId,
    Settings, SnapshotMeta,
};
use conclave_paxos::Paxos;
use conclave_raft::Raft;
use conclave_replica::{
    GroupSetup, Job, Prepared, Replies, Shell, ShellConfig, SnapshotSink, SnapshotSource,
    StateMachine, boot_group, boot_time,
};
use conclave_storage::{MemoryLog, StateError};
use conclave_transport::MemoryNetwork;
use parking_lot::Mutex;

use crate::fixture::{GROUP, add, within};

const SLOW: Duration = Duration::from_secs(45);

/// A step of a transfer.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    Open,
    Read(usize),
    Store(usize),
}

/// A sum. Its snapshot has one piece for each byte of the sum, and a last one for the position.
#[derive(Clone, Debug, Default)]
struct Total {
    sum: u64,
    saved: Option<(SnapshotMeta, u64)>,
    received: Arc<Mutex<u64>>,
    /// This step takes [`SLOW`] each time.
    slow: Option<Step>,
    /// The error of the next call of `receive`.
    failure: Arc<Mutex<Option<StateError>>>,
}

impl Total {
    fn spend(&self, step: Step) {
        if self.slow == Some(step) {
            conclave_platform::thread::sleep(SLOW);
        }
    }
}

impl StateMachine for Total {
    fn apply(&mut self, entries: &[Entry], _: &dyn Fn(ProposalId) -> bool, replies: &mut Replies) {
        for entry in entries.iter().filter(|entry| entry.kind == Kind::Command) {
            self.sum += str::from_utf8(&entry.payload).unwrap().parse::<u64>().unwrap();
            replies.push((entry.id, self.sum.to_string().into()));
        }
    }

    fn pending_bytes(&self) -> usize {
        0
    }

    fn checkpoint(&mut self, meta: SnapshotMeta) -> Option<Box<dyn Job>> {
        self.saved = Some((meta, self.sum));
        Some(Box::new(Transfer::of(self, 0)))
    }

    fn checkpointed(&mut self) {}

    fn snapshot(&self) -> Option<Box<dyn SnapshotSource>> {
        self.saved.as_ref()?;
        self.spend(Step::Open);
        Some(Box::new(Transfer::of(self, 0)))
    }

    fn receive(&self, generation: u64) -> Result<Box<dyn SnapshotSink>, StateError> {
        if let Some(error) = self.failure.lock().take() {
            return Err(error);
        }
        Ok(Box::new(Transfer::of(self, generation)))
    }

    fn install(&mut self, meta: &SnapshotMeta) -> Result<(), StateError> {
        self.sum = *self.received.lock();
        self.saved = Some((meta.clone(), self.sum));
        Ok(())
    }
}

#[derive(Debug)]
struct Transfer {
    machine: Total,
    generation: u64,
    pieces: Vec<Bytes>,
}

impl Transfer {
    fn of(machine: &Total, generation: u64) -> Self {
        Self { machine: machine.clone(), generation, pieces: Vec::new() }
    }
}

impl Job for Transfer {
    fn run(self: Box<Self>) -> Result<(), StateError> {
        Ok(())
    }
}

impl SnapshotSource for Transfer {
    fn meta(&self) -> SnapshotMeta {
        self.machine.saved.clone().unwrap().0
    }

    fn next(&mut self, _: usize) -> Result<Option<Bytes>, StateError> {
        let (meta, sum) = self.machine.saved.as_ref().unwrap();
        self.machine.spend(Step::Read(self.pieces.len()));
        let bytes = sum.to_le_bytes().map(|byte| Bytes::from(vec![byte]));
        let piece = bytes.into_iter().chain([meta.encode()]).nth(self.pieces.len());
        self.pieces.extend(piece.clone());
        Ok(piece)
    }
}

impl SnapshotSink for Transfer {
    fn piece(&mut self, bytes: Bytes) -> Result<(), StateError> {
        self.machine.spend(Step::Store(self.pieces.len()));
        self.pieces.push(bytes);
        Ok(())
    }

    fn finish(self: Box<Self>) -> Result<SnapshotMeta, StateError> {
        let sum = self.pieces[..8].concat().try_into().unwrap();
        *self.machine.received.lock() = u64::from_le_bytes(sum);
        let meta = SnapshotMeta::decode(&self.pieces[8]).unwrap();
        Ok(SnapshotMeta { generation: self.generation, ..meta })
    }
}

#[derive(Clone, Copy, Debug)]
enum Engine {
    Raft,
    Paxos,
}

struct Group {
    network: MemoryNetwork,
    engine: Engine,
    /// Whether the log keeps only the entries after the last checkpoint.
    has_short_log: bool,
    shells: Vec<Shell>,
}

impl Group {
    async fn found(engine: Engine, has_short_log: bool, machine: Total) -> Self {
        let mut group =
            Self { network: MemoryNetwork::new(), engine, has_short_log, shells: Vec::new() };
        group
            .start(ReplicaId(1), &Membership::of_voters([(ReplicaId(1), NodeId(1))]), machine)
            .await;
        for _ in 0..10 {
            add(&group.shells[0].handle(), 1).await.unwrap();
        }
        group
    }

    /// The second node adds the group to its running shell. The others start with the group.
    async fn start(&mut self, replica: ReplicaId, members: &Membership, machine: Total) {
        let node = NodeId(self.shells.len() as u64 + 1);
        let log = Arc::new(MemoryLog::new());
        let boot = boot_group(&*log, GROUP, replica, None, members, boot_time(), node.0).unwrap();
        let mut settings = Settings::default();
        let mut config = ShellConfig::of(node, Epoch(1));
        if self.has_short_log {
            settings.compaction_margin_entries = 1;
            config.checkpoint.entries = 8;
        }
        let state = boot.state.clone();
        let core: Box<dyn Consensus> = match self.engine {
            Engine::Raft => Box::new(Raft::new(boot, settings).unwrap()),
            Engine::Paxos => Box::new(Paxos::new(boot, settings).unwrap()),
        };
        let mut initial =
            vec![GroupSetup { group: GROUP, core, machine: Box::new(machine), state }];
        let added = initial.pop_if(|_| node == NodeId(2));
        let prepared = Prepared::new(config, initial, None);
        let transport = Arc::new(self.network.join(node, prepared.inbound()));
        let shell = prepared.start(log, transport, &tokio::runtime::Handle::current()).unwrap();
        if let Some(setup) = added {
            shell.handle().add_group(setup).await.unwrap();
        }
        self.shells.push(shell);
    }

    /// Adds a member, and returns its sum once it has caught up.
    async fn join(&mut self, machine: Total) -> u64 {
        let member = self.add_member(machine).await;
        self.sum_of(member, SLOW).await
    }

    async fn add_member(&mut self, machine: Total) -> (ReplicaId, NodeId) {
        let leader = self.shells[0].handle();
        let node = NodeId(self.shells.len() as u64 + 1);
        within(leader.reconfigure(GROUP, vec![MembershipChange::AddLearner(node)])).await.unwrap();
        let replica = *leader.membership(GROUP).unwrap().borrow().learners.last().unwrap();
        self.start(replica, &Membership::default(), machine).await;
        (replica, node)
    }

    /// Waits until a member has caught up. Its transfer may need `slow` more than usual.
    async fn sum_of(&self, (replica, node): (ReplicaId, NodeId), slow: Duration) -> u64 {
        let new = self.shells[node.0 as usize - 1].handle();
        let mut members = new.membership(GROUP).unwrap();
        let has_joined = members.wait_for(|members| members.learners.contains(&replica));
        let patience = slow + Duration::from_secs(15);
        drop(tokio::time::timeout(patience, has_joined).await.expect("the node joins").unwrap());
        add(&new, 0).await.unwrap()
    }
}

#[testbed::test]
async fn later_members_get_the_data_with_which_the_first_replica_began() {
    for engine in [Engine::Raft, Engine::Paxos] {
        let mut group = Group::found(engine, false, Total { sum: 500, ..Total::default() }).await;
        assert_eq!(group.join(Total::default()).await, 510, "{engine:?}");
        let stale = Total { sum: 7, ..Total::default() };
        assert_eq!(group.join(stale).await, 510, "{engine:?}: the member's own data is replaced");
    }
}

#[testbed::test]
async fn a_full_disk_at_the_start_does_not_let_a_member_skip_the_first_data() {
    let mut group = Group::found(Engine::Raft, false, Total { sum: 500, ..Total::default() }).await;
    let failure = Arc::new(Mutex::new(Some(StateError::Full)));
    assert_eq!(group.join(Total { failure, ..Total::default() }).await, 510);
}

#[testbed::test]
async fn three_nodes_join_at_once_although_the_first_piece_takes_long() {
    let machine = || Total { slow: Some(Step::Read(0)), ..Total::default() };
    let mut group = Group::found(Engine::Raft, true, machine()).await;
    let first = group.add_member(machine()).await;
    let second = group.add_member(machine()).await;
    let third = group.add_member(machine()).await;
    let sum_of = |member| group.sum_of(member, 3 * SLOW);
    assert_eq!(tokio::join!(sum_of(first), sum_of(second), sum_of(third)), (10, 10, 10));
}

async fn join_with_slow(step: Step) {
    for engine in [Engine::Raft, Engine::Paxos] {
        let machine = || Total { slow: Some(step), ..Total::default() };
        let mut group = Group::found(engine, true, machine()).await;
        assert_eq!(group.join(machine()).await, 10, "{engine:?}, {step:?}");
    }
}

#[testbed::test]
async fn a_node_joins_although_the_first_piece_takes_long() {
    join_with_slow(Step::Read(0)).await;
    assert!(testbed::has_logged(&["warn", "cannot fetch a snapshot"]));
    assert!(testbed::has_logged(&["warn", "a piece of a snapshot took long"]));
}

#[testbed::test]
async fn a_node_joins_whichever_other_step_of_the_transfer_takes_long() {
    for step in [Step::Open, Step::Read(1), Step::Read(5), Step::Store(0), Step::Store(8)] {
        join_with_slow(step).await;
    }
}

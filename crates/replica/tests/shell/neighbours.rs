//! Tests that a group is served while twenty other groups occupy a shared resource.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use bytes::Bytes;
use conclave_consensus::{
    Entry, Epoch, GroupId, Kind, Membership, NodeId, ProposalId, ReplicaId, SnapshotMeta,
};
use conclave_fair::{Budget, Memory};
use conclave_replica::{
    GroupSetup, Handle, Job, Prepared, ProposeError, Replies, ShellConfig, StateMachine,
};
use conclave_storage::{LogStore as _, RealDisk, StateError, Wal, WalOptions};
use conclave_transport::MemoryNetwork;
use futures::{future::join_all, poll};
use tokio::sync::RwLock;

use crate::fixture::{add, setup, start, until, within};

const NEIGHBOUR: GroupId = GroupId(9);
const MIB: usize = 1 << 20;
static ZEROS: [u8; MIB] = [0; MIB];

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Blocks {
    #[default]
    Nothing,
    Apply,
    Load,
}

/// A state machine whose checkpoints wait while the test holds the gate. `blocks` adds other work.
#[derive(Clone, Debug, Default)]
struct Tenant {
    blocks: Blocks,
    gate: Arc<RwLock<()>>,
    /// How often work has reached the gate.
    arrived: Arc<AtomicUsize>,
    /// The number of applied commands for which no client waited.
    unwanted: Arc<AtomicUsize>,
    changes_nothing: bool,
    pending_bytes: usize,
    frozen_bytes: usize,
    cached_bytes: usize,
}

impl Tenant {
    fn pass_gate(&self) {
        self.arrived.fetch_add(1, SeqCst);
        drop(self.gate.blocking_read());
    }
}

impl Job for Tenant {
    fn run(self: Box<Self>) -> Result<(), StateError> {
        self.pass_gate();
        Ok(())
    }
}

impl StateMachine for Tenant {
    fn apply(&mut self, entries: &[Entry], waits: &dyn Fn(ProposalId) -> bool, _: &mut Replies) {
        for entry in entries.iter().filter(|entry| entry.kind == Kind::Command) {
            if self.blocks == Blocks::Apply {
                self.pass_gate();
            }
            self.pending_bytes += if self.changes_nothing { 0 } else { entry.payload.len() };
            self.unwanted.fetch_add(usize::from(!waits(entry.id)), SeqCst);
        }
    }

    fn cost(&self, _: &Entry) -> Duration {
        Duration::from_secs(u64::from(self.blocks == Blocks::Apply))
    }

    fn load(&self) -> Option<Box<dyn Job>> {
        (self.blocks == Blocks::Load && self.gate.try_read().is_err())
            .then(|| Box::new(self.clone()) as _)
    }

    fn pending_bytes(&self) -> usize {
        self.pending_bytes
    }

    fn cached_bytes(&self) -> usize {
        self.cached_bytes
    }

    fn shrink_cache(&mut self) {
        self.cached_bytes = 0;
    }

    fn checkpoint(&mut self, _: SnapshotMeta) -> Option<Box<dyn Job>> {
        self.frozen_bytes = self.pending_bytes;
        Some(Box::new(self.clone()))
    }

    fn checkpointed(&mut self) {
        self.pending_bytes -= self.frozen_bytes;
    }

    no_snapshots!();
}

fn heavy() -> impl Iterator<Item = GroupId> {
    (10..30).map(GroupId)
}

async fn add_groups(handle: &Handle, groups: impl IntoIterator<Item = GroupId>, tenant: &Tenant) {
    let members = Membership::of_voters([(ReplicaId(1), NodeId(1))]);
    let add = async |group| {
        let machine = Box::new(tenant.clone());
        handle
            .add_group(GroupSetup { machine, ..setup(group, 1, ReplicaId(1), &members) })
            .await
            .unwrap();
        until(|| handle.applied(group).0 == 1).await;
    };
    within(join_all(groups.into_iter().map(add))).await;
}

/// Starts `count` proposals in each heavy group. The returned future waits for their answers.
fn flood(handle: &Handle, count: usize, bytes: usize) -> impl Future<Output = ()> + use<> {
    let propose = |group| {
        let handle = handle.clone();
        tokio::spawn(
            async move { handle.propose(group, Bytes::from_static(&ZEROS[..bytes])).await },
        )
    };
    let answers = join_all((0..count).flat_map(|_| heavy()).map(propose));
    async { within(answers).await.into_iter().for_each(|answer| drop(answer.unwrap().unwrap())) }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_is_served_while_twenty_others_begin_long_entries_or_loads() {
    for blocks in [Blocks::Apply, Blocks::Load] {
        let nodes = start(1, |_| {});
        let (handle, tenant) = (&nodes[0].handle, Tenant { blocks, ..Tenant::default() });
        add_groups(handle, heavy(), &tenant).await;
        let closed = tenant.gate.write().await;
        let answers = flood(handle, 1, 1);
        until(|| heavy().all(|group| handle.committed(group).0 == 2)).await;
        until(|| tenant.arrived.load(SeqCst) >= 2).await;
        assert_eq!(add(handle, 1).await, Ok(1), "{blocks:?}");
        drop(closed);
        answers.await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn groups_with_stuck_checkpoints_stay_in_the_budget_and_a_neighbour_saves_its_state() {
    let budget = Budget::new(512 * MIB);
    let nodes = start(1, |config| {
        config.budget = budget.clone();
        config.checkpoint.entries = 2;
    });
    let (handle, neighbour) = (&nodes[0].handle, Tenant::default());
    let tenant = Tenant::default();
    add_groups(handle, heavy(), &tenant).await;
    add_groups(handle, [NEIGHBOUR], &neighbour).await;
    let closed = tenant.gate.write().await;
    let answers = flood(handle, 40, MIB);
    until(|| heavy().all(|of| budget.account(of.0).bytes_of(Memory::Unsaved) >= 4 * MIB)).await;
    while neighbour.arrived.load(SeqCst) < 100 {
        within(handle.propose(NEIGHBOUR, Bytes::new())).await.unwrap();
        assert!(handle.applied(NEIGHBOUR).0 < 100_000, "the neighbour gets no checkpoints");
    }
    // The clients offer 800 MiB.
    let logged_mib: u64 = heavy().map(|group| handle.committed(group).0).sum();
    assert!(logged_mib < 240 && budget.used_bytes() < 240 * MIB, "{logged_mib} MiB");
    assert!(heavy().any(|group| budget.account(group.0).bytes_of(Memory::Entries) >= MIB));
    for group in heavy() {
        let last = handle.status(group).await.unwrap().last;
        assert!(last.0 <= handle.applied(group).0 + 6, "proposals wait before the log");
    }
    drop(closed);
    answers.await;
}

#[tokio::test(flavor = "multi_thread")]
async fn other_groups_cannot_take_all_places_and_apply_learns_that_clients_have_left() {
    let nodes = start(1, |config| config.proposals_max = 64);
    let (handle, tenant) =
        (&nodes[0].handle, Tenant { blocks: Blocks::Apply, ..Tenant::default() });
    add_groups(handle, heavy(), &tenant).await;
    let closed = tenant.gate.write().await;
    let mut waiting = Vec::new();
    for group in heavy().flat_map(|group| [group; 64]) {
        let mut proposal = Box::pin(handle.propose(group, Bytes::new()));
        match poll!(&mut proposal) {
            std::task::Poll::Pending => waiting.push(proposal),
            std::task::Poll::Ready(answer) => assert_eq!(answer, Err(ProposeError::Busy)),
        }
    }
    let accepted = waiting.len();
    assert!((64..=104).contains(&accepted), "{accepted}");
    assert_eq!(add(handle, 1).await, Ok(1));
    drop((waiting, closed));
    until(|| tenant.unwanted.load(SeqCst) == accepted).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_frees_its_cache_and_its_changes_near_the_budget() {
    let budget = Budget::new(1024 * MIB);
    let nodes = start(1, |config| config.budget = budget.clone());
    let (handle, account) = (&nodes[0].handle, budget.account(NEIGHBOUR.0));
    add_groups(handle, [NEIGHBOUR], &Tenant { cached_bytes: MIB, ..Tenant::default() }).await;
    within(handle.propose(NEIGHBOUR, Bytes::from_static(&ZEROS))).await.unwrap();
    let held = || [Memory::Cache, Memory::Unsaved].map(|memory| account.bytes_of(memory));
    until(|| held() == [MIB, MIB]).await;
    let _answers = budget.account(99).count(Memory::Answers, 1000 * MIB);
    until(|| held() == [0, 0]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hanging_sync_is_visible_until_it_ends() {
    let nodes = start(1, |_| {});
    let (handle, log) = (&nodes[0].handle, &nodes[0].log);
    assert_eq!(add(handle, 1).await, Ok(1));
    log.hold(true);
    assert!(poll!(Box::pin(add(handle, 1))).is_pending());
    until(|| handle.log_stalled_for() >= Duration::from_millis(20)).await;
    log.hold(false);
    until(|| handle.log_stalled_for().is_zero()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_keeps_few_large_entries_even_if_they_change_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let disk = Arc::new(RealDisk::open(directory.path()).unwrap());
    let log = Arc::new(Wal::open(disk, WalOptions::default()).unwrap());
    let prepared = Prepared::new(ShellConfig::of(NodeId(1), Epoch(1)), Vec::new(), None);
    let transport = Arc::new(MemoryNetwork::new().join(NodeId(1), prepared.inbound()));
    let shell = prepared
        .start(Arc::clone(&log) as _, transport, &tokio::runtime::Handle::current())
        .unwrap();
    let handle = shell.handle();
    add_groups(&handle, [NEIGHBOUR], &Tenant { changes_nothing: true, ..Tenant::default() }).await;
    // A slow disk can make the leader step down, so a proposal can fail.
    while handle.applied(NEIGHBOUR).0 < 110 {
        let _ = within(handle.propose(NEIGHBOUR, Bytes::from_static(&ZEROS))).await;
    }
    until(|| log.state(NEIGHBOUR).first.0 > 1).await;
    let (bytes, _) = log.newest_within(NEIGHBOUR, usize::MAX);
    assert!((60..80).contains(&(bytes / MIB)), "{bytes}");
    shell.stop();
}

//! Tests groups that were added to a running shell: a group unloads its unused data from memory,
//! and reloading the data does not block other groups. An idle group shortens its log.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
        mpsc,
    },
    time::Duration,
};

use conclave_consensus::{
    Entry, GroupId, Membership, NodeId, ProposalId, ReplicaId, Slot, SnapshotMeta,
};
use conclave_replica::{GroupEnd, GroupSetup, Job, ProposeError, Replies, StateMachine};
use conclave_storage::{LogStore as _, StateError};
use parking_lot::Mutex;

use crate::fixture::{Node, Sum, add, add_to, setup, start, until, within};

const ADDED: GroupId = GroupId(16);

/// The result that the test chooses for an attempt to load the data.
type Loaded = Result<(), StateError>;

/// A [`Sum`] that loads its data only when the test allows this.
#[derive(Debug)]
struct Lazy {
    sum: Sum,
    /// The number of calls of `unload`.
    unloaded: Arc<AtomicUsize>,
    is_loaded: Arc<AtomicBool>,
    may_load: Arc<Mutex<mpsc::Receiver<Loaded>>>,
}

#[derive(Debug)]
struct Load {
    is_loaded: Arc<AtomicBool>,
    may_load: Arc<Mutex<mpsc::Receiver<Loaded>>>,
}

impl Job for Load {
    fn run(self: Box<Self>) -> Loaded {
        self.may_load.lock().recv().unwrap()?;
        self.is_loaded.store(true, SeqCst);
        Ok(())
    }
}

#[derive(Debug)]
struct Checkpoint;

impl Job for Checkpoint {
    fn run(self: Box<Self>) -> Result<(), StateError> {
        Ok(())
    }
}

impl StateMachine for Lazy {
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

    fn unload(&mut self) {
        self.unloaded.fetch_add(1, SeqCst);
    }

    fn load(&self) -> Option<Box<dyn Job>> {
        let (is_loaded, may_load) = (Arc::clone(&self.is_loaded), Arc::clone(&self.may_load));
        (!is_loaded.load(SeqCst)).then(|| Box::new(Load { is_loaded, may_load }) as _)
    }

    fn checkpoint(&mut self, _: SnapshotMeta) -> Option<Box<dyn Job>> {
        Some(Box::new(Checkpoint))
    }

    fn checkpointed(&mut self) {}

    no_snapshots!();
}

/// Starts a node with an unloaded group. Also returns a counter of the `unload` calls, and a
/// channel through which the test lets the group load its data.
async fn unloaded() -> (Vec<Node>, Arc<AtomicUsize>, mpsc::Sender<Loaded>) {
    let nodes = start(1, |config| config.unload_after = Some(Duration::from_millis(1)));
    let (allow, may_load) = mpsc::channel();
    let unloaded = Arc::<AtomicUsize>::default();
    let machine = Lazy {
        sum: Sum::default(),
        unloaded: Arc::clone(&unloaded),
        is_loaded: Arc::default(),
        may_load: Arc::new(Mutex::new(may_load)),
    };
    let members = Membership::of_voters([(ReplicaId(1), NodeId(1))]);
    let setup = setup(ADDED, 1, ReplicaId(1), &members);
    let setup = GroupSetup { machine: Box::new(machine), ..setup };
    within(nodes[0].handle.add_group(setup)).await.unwrap();
    (nodes, unloaded, allow)
}

#[tokio::test(flavor = "multi_thread")]
async fn other_groups_serve_while_a_group_loads_its_data() {
    let (nodes, unloaded, allow) = unloaded().await;
    let handle = &nodes[0].handle;
    until(|| unloaded.load(SeqCst) >= 2).await;
    let mut role = handle.role(ADDED).unwrap();
    within(role.wait_for(|role| role.serving)).await.unwrap();
    within(handle.read_barrier(ADDED)).await.unwrap();
    let waiting = {
        let handle = handle.clone();
        tokio::spawn(async move { add_to(&handle, ADDED, 3).await })
    };
    for sum in 1..=5 {
        assert_eq!(add(handle, 1).await, Ok(sum));
    }
    assert!(!waiting.is_finished());
    allow.send(Ok(())).unwrap();
    assert_eq!(within(waiting).await.unwrap(), Ok(3));
    assert_eq!(add_to(handle, ADDED, 4).await, Ok(7));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_whose_data_cannot_be_loaded_ends_alone() {
    let (nodes, _, allow) = unloaded().await;
    let handle = &nodes[0].handle;
    allow.send(Err(StateError::Damaged("a test".to_owned()))).unwrap();
    assert_eq!(add_to(handle, ADDED, 3).await, Err(ProposeError::Stopped));
    let why = within(handle.ended(ADDED)).await;
    assert!(matches!(why, GroupEnd::State(StateError::Damaged(_))), "{why}");
    assert_eq!(add(handle, 1).await, Ok(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_can_stop_while_it_loads_its_data() {
    let (nodes, _, allow) = unloaded().await;
    let handle = nodes[0].handle.clone();
    let waiting = {
        let handle = handle.clone();
        tokio::spawn(async move { add_to(&handle, ADDED, 3).await })
    };
    until(|| handle.committed(ADDED).0 >= 2).await;
    let stopping = {
        let handle = handle.clone();
        tokio::spawn(async move { handle.stop_group(ADDED).await })
    };
    assert_eq!(within(waiting).await.unwrap(), Err(ProposeError::Stopped));
    assert!(!stopping.is_finished(), "a thread still uses the state machine");
    allow.send(Ok(())).unwrap();
    within(stopping).await.unwrap();
    assert_eq!(add(&handle, 1).await, Ok(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_group_shortens_its_log_unless_a_member_is_missing() {
    const INCOMPLETE: GroupId = GroupId(17);
    let nodes = start(2, |config| {
        config.unload_after = Some(Duration::from_millis(1));
        config.checkpoint.entries = 1;
        config.host.alive_every = Some(Duration::from_millis(10));
        config.host.alive_for = Duration::from_secs(3_600);
    });
    for (group, replicas) in [(INCOMPLETE, 3), (ADDED, 2)] {
        let members = Membership::of_voters((1..=replicas).map(|n| (ReplicaId(n), NodeId(n))));
        for (node, id) in nodes.iter().zip(1..) {
            let machine = Box::new(Lazy {
                sum: Sum::default(),
                unloaded: Arc::default(),
                is_loaded: Arc::new(AtomicBool::new(true)),
                may_load: Arc::new(Mutex::new(mpsc::channel().1)),
            });
            let setup = GroupSetup { machine, ..setup(group, id, ReplicaId(id), &members) };
            within(node.handle.add_group(setup)).await.unwrap();
        }
        // A write can fail during an election. Ignore such failures, because the test only needs
        // the log to become long.
        within(async {
            while nodes[0].handle.applied(group) < Slot(200) {
                if add_to(&nodes[0].handle, group, 1).await.is_err() {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            }
        })
        .await;
    }
    for Node { log, handle, .. } in &nodes {
        until(|| log.state(ADDED).first.0 + 127 == handle.applied(ADDED).0.max(200)).await;
        assert_eq!(log.state(INCOMPLETE).first, Slot(1), "this group became idle earlier");
    }
}

//! Tests that a running shell can add and stop groups while another group serves requests.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use conclave_consensus::{
    Epoch, GroupId, Membership, MembershipChange, NodeId, ReplicaId, Settings, Timing,
};
use conclave_raft::Raft;
use conclave_replica::{
    AddError, BarrierError, BootError, DestroyError, GroupEnd, GroupSetup, Handle, Prepared,
    ProposeError, ReconfigureError, Room, ShellConfig, boot_group, boot_time,
};
use conclave_storage::{HOST_GROUP, LogStore, is_destroyed};
use conclave_transport::MemoryNetwork;

use crate::fixture::{GROUP, Node, Sum, add, add_to, setup, start, until, within};

const ADDED: GroupId = GroupId(16);

fn members(nodes: u64) -> Membership {
    Membership::of_voters((1..=nodes).map(|n| (ReplicaId(n), NodeId(n))))
}

/// Boots a node's replica of [`ADDED`] from the node's log. `life` counts the boots of this
/// replica.
fn boot(nodes: &[Node], place: usize, life: u64) -> Result<GroupSetup, BootError> {
    let (log, n) = (nodes[place].log.as_ref(), place as u64 + 1);
    let members = members(nodes.len() as u64);
    let boot = boot_group(log, ADDED, ReplicaId(n), None, &members, boot_time(), life << 8 | n)?;
    let timing =
        Timing { heartbeat: Duration::from_millis(40), election: Duration::from_millis(400) };
    let state = boot.state.clone();
    let core = Raft::new(boot, Settings { timing, ..Settings::default() }).unwrap();
    Ok(GroupSetup { group: ADDED, core: Box::new(core), machine: Box::new(Sum::default()), state })
}

async fn add_everywhere(nodes: &[Node], life: u64) {
    for (place, node) in nodes.iter().enumerate() {
        within(node.handle.add_group(boot(nodes, place, life).unwrap())).await.unwrap();
    }
}

async fn leader(nodes: &[Node], group: GroupId) -> usize {
    let mut role = nodes[0].handle.role(group).unwrap();
    let found = within(role.wait_for(|role| role.leader.is_some())).await.unwrap().leader;
    found.unwrap().0 as usize - 1
}

/// Writes to [`GROUP`] until the test ends, and checks that each write succeeds.
fn serve(handle: &Handle) -> (Arc<AtomicBool>, tokio::task::JoinHandle<u64>) {
    let (is_over, handle) = (Arc::new(AtomicBool::new(false)), handle.clone());
    let ends = Arc::clone(&is_over);
    let serving = tokio::spawn(async move {
        let mut sum = 0;
        while !ends.load(Ordering::Relaxed) {
            sum = add(&handle, 1).await.unwrap();
        }
        sum
    });
    (is_over, serving)
}

async fn end(is_over: &AtomicBool, serving: tokio::task::JoinHandle<u64>) {
    is_over.store(true, Ordering::Relaxed);
    assert!(within(serving).await.unwrap() > 0, "the other group served all the time");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_is_added_stopped_and_destroyed_while_another_one_serves() {
    let nodes = start(3, |_| {});
    let (is_over, serving) = serve(&nodes[0].handle);
    assert_eq!(add_to(&nodes[0].handle, ADDED, 1).await, Err(ProposeError::NoGroup));
    let mut sum = 0;
    for life in 1..=3 {
        add_everywhere(&nodes, life).await;
        let again = within(nodes[0].handle.add_group(boot(&nodes, 0, life).unwrap())).await;
        assert_eq!(again, Err(AddError::Exists(ADDED)));
        for node in &nodes {
            // A follower gives each forwarded command a sequence number. The leader ignores a
            // command whose number it has already seen. So a restarted replica must continue with
            // higher numbers.
            for _ in 0..8 {
                sum += 1;
                let added =
                    tokio::time::timeout(Duration::from_secs(3), add_to(&node.handle, ADDED, 1));
                assert_eq!(added.await.expect("the leader accepts the command"), Ok(sum));
            }
            within(node.handle.read_barrier(ADDED)).await.unwrap();
        }
        // The replica of one follower restarts while the other replicas continue.
        let place = (leader(&nodes, ADDED).await + 1) % 3;
        let restarted = &nodes[place].handle;
        within(restarted.stop_group(ADDED)).await;
        within(restarted.add_group(boot(&nodes, place, life + 10).unwrap())).await.unwrap();
        for _ in 0..8 {
            sum += 1;
            let added =
                tokio::time::timeout(Duration::from_secs(3), add_to(restarted, ADDED, 1)).await;
            assert_eq!(added.expect("the leader accepts the command"), Ok(sum));
        }
        for node in &nodes {
            within(node.handle.stop_group(ADDED)).await;
            within(node.handle.stop_group(ADDED)).await;
            assert_eq!(add_to(&node.handle, ADDED, 1).await, Err(ProposeError::NoGroup));
            let read = within(node.handle.read_barrier(ADDED)).await;
            assert_eq!(read, Err(BarrierError::NoGroup));
            assert!(node.handle.role(ADDED).is_none());
            assert!(matches!(within(node.handle.ended(ADDED)).await, GroupEnd::Stopped));
        }
    }
    for (place, node) in nodes.iter().enumerate() {
        let setup = boot(&nodes, place, 9).unwrap();
        let forgotten = within(node.handle.forget_log(ADDED)).await;
        assert_eq!(forgotten, Err(DestroyError::NotDestroyed(ADDED)));
        for in_use in [GROUP, HOST_GROUP] {
            let destroyed = within(node.handle.destroy_log(in_use)).await;
            assert_eq!(destroyed, Err(DestroyError::Exists(in_use)));
        }
        for _ in 0..2 {
            within(node.handle.destroy_log(ADDED)).await.unwrap();
        }
        assert!(matches!(boot(&nodes, place, 10), Err(BootError::Destroyed(ADDED))));
        let added = within(node.handle.add_group(setup)).await;
        assert_eq!(added, Err(AddError::Destroyed(ADDED)), "booted before the destruction");
    }
    end(&is_over, serving).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_destroyed_group_cannot_start_after_a_restart() {
    let mut nodes = start(1, |_| {});
    add_everywhere(&nodes, 1).await;
    assert_eq!(add_to(&nodes[0].handle, ADDED, 7).await, Ok(7));
    within(nodes[0].handle.stop_group(ADDED)).await;
    within(nodes[0].handle.destroy_log(ADDED)).await.unwrap();
    let log = Arc::clone(&nodes[0].log);
    nodes.pop().unwrap().shell.unwrap().stop();

    let prepared = Prepared::new(ShellConfig::of(NodeId(1), Epoch(2)), Vec::new(), None);
    let transport = Arc::new(MemoryNetwork::new().join(NodeId(1), prepared.inbound()));
    let runtime = tokio::runtime::Handle::current();
    let shell = prepared.start(Arc::clone(&log) as _, transport, &runtime).unwrap();
    let handle = shell.handle();
    let added = within(handle.add_group(setup(ADDED, 1, ReplicaId(1), &members(1)))).await;
    assert_eq!(added, Err(AddError::Destroyed(ADDED)));
    for _ in 0..2 {
        within(handle.forget_log(ADDED)).await.unwrap();
    }
    assert_eq!(log.groups(), [GROUP]);
    shell.stop();
    let added = within(handle.add_group(setup(ADDED, 1, ReplicaId(1), &members(1)))).await;
    assert_eq!(added, Err(AddError::Stopped));
    assert_eq!(within(handle.destroy_log(ADDED)).await, Err(DestroyError::Stopped));
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_callers_get_an_error_when_their_group_is_stopped() {
    let nodes = start(3, |_| {});
    add_everywhere(&nodes, 1).await;
    let place = leader(&nodes, ADDED).await;
    let handle = &nodes[place].handle;
    assert_eq!(add_to(handle, ADDED, 1).await, Ok(1));
    // Stop the other replicas, so that the group has no quorum and chooses nothing.
    for (other, node) in nodes.iter().enumerate() {
        if other != place {
            within(node.handle.stop_group(ADDED)).await;
        }
    }
    let (first, second, third) = (handle.clone(), handle.clone(), handle.clone());
    let command = tokio::spawn(async move { add_to(&first, ADDED, 1).await });
    let read = tokio::spawn(async move { within(second.read_barrier(ADDED)).await });
    let change = vec![MembershipChange::AddLearner(NodeId(9))];
    let change = tokio::spawn(async move { within(third.reconfigure(ADDED, change)).await });
    let other = add(handle, 1).await;
    until(|| handle.proposals_pending() >= 2).await;
    within(handle.stop_group(ADDED)).await;
    assert_eq!(command.await.unwrap(), Err(ProposeError::Stopped));
    assert!(matches!(read.await.unwrap(), Err(BarrierError::Stopped | BarrierError::NoGroup)));
    // Several errors are valid here: without a quorum, the leader can refuse the change before the
    // group stops.
    let change = change.await.unwrap();
    assert!(matches!(change, Err(why) if why != ReconfigureError::Busy), "{change:?}");
    assert_eq!((other, handle.proposals_pending()), (Ok(1), 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_does_not_delay_the_end_of_a_group() {
    let nodes = start(1, |_| {});
    add_everywhere(&nodes, 1).await;
    assert_eq!(add_to(&nodes[0].handle, ADDED, 1).await, Ok(1));
    *nodes[0].log.room.lock() = Room::None;
    let handle = nodes[0].handle.clone();
    let last = nodes[0].log.state(ADDED).last;
    let refused = tokio::spawn(async move { add_to(&handle, ADDED, 1).await });
    while within(nodes[0].handle.status(ADDED)).await.unwrap().last == last {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    within(nodes[0].handle.stop_group(ADDED)).await;
    assert_eq!(refused.await.unwrap(), Err(ProposeError::Stopped));
    *nodes[0].log.room.lock() = Room::Enough;
    within(nodes[0].handle.destroy_log(ADDED)).await.unwrap();
    assert_eq!(add(&nodes[0].handle, 1).await, Ok(1));
    assert!(is_destroyed(&nodes[0].log.state(ADDED)));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_shell_survives_the_removal_of_an_added_replica() {
    let nodes = start(3, |_| {});
    let (is_over, serving) = serve(&nodes[0].handle);
    add_everywhere(&nodes, 1).await;
    assert_eq!(add_to(&nodes[0].handle, ADDED, 1).await, Ok(1));
    let place = leader(&nodes, ADDED).await;
    let gone = (place + 1) % 3;
    let change = vec![MembershipChange::Remove(ReplicaId(gone as u64 + 1))];
    within(nodes[place].handle.reconfigure(ADDED, change)).await.unwrap();
    let removed = &nodes[gone].handle;
    assert!(matches!(within(removed.ended(ADDED)).await, GroupEnd::Removed));
    assert!(!removed.role(ADDED).unwrap().borrow().serving);
    // `ended` keeps returning the reason for the group's end until `stop_group` is called.
    assert!(matches!(within(removed.ended(ADDED)).await, GroupEnd::Removed));
    within(removed.stop_group(ADDED)).await;
    within(removed.destroy_log(ADDED)).await.unwrap();
    assert_eq!(add_to(&nodes[place].handle, ADDED, 1).await, Ok(2));
    end(&is_over, serving).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_thousand_groups_leave_nothing_behind() {
    const GROUPS: u64 = 1_000;
    let nodes = start(1, |_| {});
    let node = &nodes[0];
    assert_eq!(add(&node.handle, 1).await, Ok(1));
    let before = format!("{:?}", node.handle);
    let ids = || (0..GROUPS).map(|nth| GroupId(ADDED.0 + nth));
    let mut roles = Vec::new();
    for group in ids() {
        let setup = setup(group, 1, ReplicaId(1), &members(1));
        within(node.handle.add_group(setup)).await.unwrap();
        roles.push(node.handle.role(group).unwrap());
    }
    for group in ids().step_by(37) {
        assert_eq!(add_to(&node.handle, group, 1).await, Ok(1));
    }
    assert_ne!(format!("{:?}", node.handle), before);
    for group in ids() {
        within(node.handle.stop_group(group)).await;
        within(node.handle.destroy_log(group)).await.unwrap();
        within(node.handle.forget_log(group)).await.unwrap();
    }
    assert_eq!(format!("{:?}", node.handle), before);
    assert_eq!(node.log.groups(), [GROUP]);
    for mut role in roles {
        // When all threads have released the group, the sender of the channel `role` is dropped.
        // This ends the `while` loop.
        while within(role.changed()).await.is_ok() {}
    }
    let all: BTreeSet<GroupId> = [GROUP].into();
    assert_eq!(node.log.groups().into_iter().collect::<BTreeSet<_>>(), all);
    assert_eq!(add(&node.handle, 1).await, Ok(2));
    assert_eq!(node.handle.propose(ADDED, Bytes::new()).await, Err(ProposeError::NoGroup));
}

//! Tests proposals and reads, and the reasons why a shell stops.

use std::{sync::atomic::Ordering, time::Duration};

use bytes::Bytes;
use conclave_replica::{Fatal, HostConfig, ProposeError};
use conclave_storage::LogError;

use crate::fixture::{GROUP, add, start, until, within};

#[tokio::test(flavor = "multi_thread")]
async fn every_node_proposes_and_reads() {
    let nodes = start(3, |_| {});
    let mut sum = 0;
    for round in 1..=5 {
        for node in &nodes {
            sum += round;
            // Every node accepts proposals. If there is no leader yet, the proposal waits in the
            // host.
            assert_eq!(add(&node.handle, round).await, Ok(sum));
            within(node.handle.read_barrier(GROUP)).await.unwrap();
        }
    }
    let applied = nodes[0].handle.applied(GROUP);
    for node in &nodes {
        within(node.handle.read_barrier(GROUP)).await.unwrap();
        assert!(
            node.handle.applied(GROUP) >= applied,
            "a barrier waits for what was acknowledged anywhere"
        );
    }
    for node in nodes {
        node.shell.unwrap().stop();
    }
}

/// With a single replica, the host has no timer. Only the apply thread can wake the host, by
/// reporting applied entries.
#[tokio::test(flavor = "multi_thread")]
async fn entries_beyond_a_full_apply_window_are_applied_later() {
    let nodes = start(1, |_| {});
    let node = &nodes[0];
    assert_eq!(add(&node.handle, 1).await, Ok(1));
    node.log.hold(true);
    let waiting: Vec<_> = (0..50)
        .map(|_| {
            let handle = node.handle.clone();
            tokio::spawn(async move { add(&handle, 1).await })
        })
        .collect();
    until(|| node.handle.proposals_pending() >= 50).await;
    node.log.hold(false);
    for task in waiting {
        assert!(task.await.unwrap().is_ok());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_node_refuses_proposals_and_keeps_accepted_ones() {
    let nodes = start(1, |config| config.proposals_max = 8);
    let node = &nodes[0];
    assert_eq!(add(&node.handle, 1).await, Ok(1));
    node.log.hold(true);
    let waiting: Vec<_> = (0..8)
        .map(|_| {
            let handle = node.handle.clone();
            tokio::spawn(async move { add(&handle, 1).await })
        })
        .collect();
    until(|| node.handle.proposals_pending() >= 8).await;
    assert_eq!(add(&node.handle, 100).await, Err(ProposeError::Busy));
    node.log.hold(false);
    for task in waiting {
        assert!(task.await.unwrap().is_ok());
    }
    assert_eq!(add(&node.handle, 1).await, Ok(10), "the refused one had no effect");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_gives_up_makes_room_for_another() {
    let nodes = start(1, |config| config.proposals_max = 1);
    let node = &nodes[0];
    assert_eq!(add(&node.handle, 1).await, Ok(1));
    node.log.hold(true);
    let impatient = node.handle.propose(GROUP, Bytes::from_static(b"1"));
    assert!(tokio::time::timeout(Duration::from_millis(50), impatient).await.is_err());
    assert_eq!(node.handle.proposals_pending(), 0);
    node.log.hold(false);
    assert_eq!(add(&node.handle, 1).await, Ok(3), "the abandoned command is still applied");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sync_that_fails_halts_the_node_and_acknowledges_nothing() {
    let mut nodes = start(1, |_| {});
    assert_eq!(add(&nodes[0].handle, 1).await, Ok(1));
    nodes[0].log.broken.store(true, Ordering::Relaxed);
    assert_eq!(add(&nodes[0].handle, 1).await, Err(ProposeError::Stopped));
    assert!(matches!(within(nodes[0].handle.failed()).await, Fatal::Log(LogError::Failed)));
    assert_eq!(add(&nodes[0].handle, 1).await, Err(ProposeError::Stopped));
    assert!(within(nodes[0].handle.read_barrier(GROUP)).await.is_err());
    nodes.remove(0).shell.unwrap().stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_that_panics_ends_every_thread() {
    let mut nodes = start(1, |_| {});
    let outcome = within(nodes[0].handle.propose(GROUP, Bytes::from_static(b"no number"))).await;
    assert_eq!(outcome, Err(ProposeError::Stopped));
    assert!(matches!(within(nodes[0].handle.failed()).await, Fatal::Panicked("apply")));
    let shell = nodes.remove(0).shell.unwrap();
    within(tokio::task::spawn_blocking(move || shell.stop())).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn another_node_leads_after_the_leader_stops() {
    let mut nodes = start(3, |config| {
        config.host = HostConfig { parked_for: Duration::from_secs(10), ..config.host.clone() };
    });
    assert_eq!(add(&nodes[0].handle, 5).await, Ok(5));
    let mut role = nodes[0].handle.role(GROUP).unwrap();
    let leader = within(role.wait_for(|role| role.leader.is_some())).await.unwrap().leader.unwrap();
    let place = usize::try_from(leader.0 - 1).unwrap();
    nodes.remove(place).shell.unwrap().stop();
    // If a proposal went to the failed leader, the host sends the proposal again to the next
    // leader.
    assert_eq!(add(&nodes[0].handle, 1).await, Ok(6));
    within(nodes[1].handle.read_barrier(GROUP)).await.unwrap();
}

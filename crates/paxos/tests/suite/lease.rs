//! Tests reads under a lease.

use conclave_consensus::{
    Input, MembershipChange, Message, NodeId,
    cluster::{Cluster, ELECTION, HEARTBEAT, replica},
    conformance::lease::{at_once, leased, led_by_one},
};
use conclave_paxos::describe;

use crate::PAXOS;

#[test]
fn a_promise_is_not_made_before_it_is_durable() {
    let mut cluster = Cluster::with(PAXOS, 3, 0, 1, leased(0));
    cluster.now = cluster.now.after(ELECTION * 2);
    cluster.input(replica(1), Input::Tick).unwrap();
    while cluster.status(replica(1)).leader != Some(replica(1)) {
        cluster.sync_all();
        assert!(cluster.deliver_at(0));
    }
    cluster.stalled.extend([replica(2), replica(3)]);
    cluster.run(HEARTBEAT * 2);
    assert!(!at_once(&mut cluster, replica(1)));
    cluster.stalled.clear();
    cluster.run(HEARTBEAT);
    assert!(at_once(&mut cluster, replica(1)));
}

#[test]
fn a_new_configuration_needs_a_new_lease() {
    let mut cluster = led_by_one(PAXOS, 3, leased(0));
    assert!(at_once(&mut cluster, replica(1)), "the first beat was answered");
    cluster.run(HEARTBEAT * 2);
    let changes = [4, 5, 6, 7].map(|node| MembershipChange::AddVoter(NodeId(node)));
    cluster.reconfigure(replica(1), &changes).unwrap();
    assert!(at_once(&mut cluster, replica(1)), "the stop is not chosen");
    while !cluster.status(replica(1)).config.is_joint() {
        cluster.sync_all();
        assert!(cluster.deliver_at(0));
    }
    assert!(!at_once(&mut cluster, replica(1)), "the new voters have promised nothing");
    cluster.run(HEARTBEAT * 2);
    assert!(at_once(&mut cluster, replica(1)));
}

#[test]
pub(crate) fn a_late_transfer_target_breaks_no_newer_lease() {
    let mut cluster = led_by_one(PAXOS, 3, leased(100_000));
    cluster.transfer(replica(1), replica(2)).unwrap();
    while cluster.under_way("(transfer)").is_empty() {
        assert!(cluster.deliver_at(0));
        cluster.sync(replica(2));
    }
    let asks_third =
        |message: &Message| message.to == replica(3) && describe(message).contains("(transfer)");
    let place = cluster.network.iter().position(asks_third).unwrap();
    let late = cluster.network.remove(place).unwrap();
    // Replica 2, the target of the leadership transfer, is cut off, so its `Prepare` to replica 3
    // is delayed. Before this message arrives, replica 1 reboots and is re-elected.
    cluster.isolate(replica(2));
    cluster.crash(replica(1));
    cluster.restart(replica(1));
    cluster.elect_this(replica(1));
    assert!(at_once(&mut cluster, replica(1)), "replica 3 has promised a lease");
    cluster.cut.clear();
    cluster.isolate(replica(1));
    cluster.input(replica(3), Input::Message(late)).unwrap();
    cluster.run_until_idle();
    if cluster.serving() == Some(replica(2)) {
        cluster.propose(replica(2), 1).unwrap();
        cluster.run_until_idle();
    }
    assert!(
        at_once(&mut cluster, replica(1)),
        "replica 3 must keep its promise, or reads are stale"
    );
    assert_eq!(cluster.serving(), Some(replica(1)));
}

//! Tests for known bugs of other systems. Each test fails if the bug exists here.

use conclave_consensus::{
    Input, ReadMode, Slot,
    cluster::{Cluster, ELECTION, HEARTBEAT, replica},
};
use conclave_paxos::describe;

use crate::PAXOS;

/// A replica numbers its heartbeat rounds from 1, both when it searches for a leader and when it
/// leads. So a late answer from the search can have the same number as a round that confirms a
/// read. The new leader must not use this late answer to confirm the read.
#[test]
fn a_late_answer_to_a_search_confirms_no_read() {
    let mut cluster = Cluster::new(PAXOS, 3, 1);
    let take = |cluster: &mut Cluster, what: &str| {
        let place = cluster.network.iter().position(|message| describe(message).starts_with(what));
        cluster.network.remove(place.unwrap_or_else(|| panic!("no {what}"))).unwrap()
    };
    cluster.now = cluster.now.after(ELECTION * 2);
    cluster.input(replica(1), Input::Tick).unwrap();
    let question = take(&mut cluster, "1→2 beat");
    while cluster.status(replica(2)).ballot.replica != replica(1) {
        cluster.sync_all();
        assert!(cluster.deliver_at(0));
    }
    cluster.run_until_idle();
    cluster.input(replica(2), Input::Message(question)).unwrap();
    let late = take(&mut cluster, "2→1 beat-reply");
    // Replica 1 is paused, and another leader replaces it.
    cluster.isolate(replica(1));
    cluster.now = cluster.now.after(ELECTION * 4);
    cluster.elect_this(replica(2));
    cluster.propose(replica(2), 1).unwrap();
    cluster.run_until_idle();
    let read = cluster.read(replica(1), ReadMode::Quorum);
    cluster.input(replica(1), Input::Message(late)).unwrap();
    assert_eq!(cluster.answered.get(&read), None, "the answer is from before the election");
}

#[test]
fn a_promise_outlives_a_restart() {
    let mut cluster = Cluster::new(PAXOS, 3, 1);
    cluster.elect_this(replica(1));
    // Replica 1 sends a proposal to replica 3. Before the proposal arrives, replica 3 promises a
    // higher ballot and reboots.
    cluster.propose(replica(1), 1).unwrap();
    let place = cluster.network.iter().position(|message| message.to == replica(3)).unwrap();
    let late = cluster.network.remove(place).unwrap();
    cluster.network.clear();
    cluster.isolate(replica(1));
    cluster.now = cluster.now.after(ELECTION * 2);
    cluster.elect_this(replica(2));
    cluster.crash(replica(3));
    cluster.restart(replica(3));
    cluster.input(replica(3), Input::Message(late)).unwrap();
    assert_eq!(cluster.under_way("3→1 nack").len(), 1);
    assert_eq!(cluster.status(replica(3)).last, Slot(0));
}

#[test]
pub(crate) fn an_overwritten_slot_is_durable_only_with_its_own_write() {
    let mut cluster = Cluster::new(PAXOS, 3, 1);
    cluster.elect_this(replica(1));
    // Replica 3 durably holds a value of replica 1 at slot 1. Then replica 2 is elected without
    // replica 3, and a different value is chosen at slot 1.
    cluster.isolate(replica(2));
    cluster.stalled.insert(replica(1));
    cluster.propose(replica(1), 1).unwrap();
    cluster.run_until_idle();
    cluster.crash(replica(1));
    cluster.stalled.clear();
    cluster.cut.clear();
    cluster.restart(replica(1));
    assert_eq!(cluster.nodes[&replica(3)].disk.entries.len(), 1);
    cluster.isolate(replica(3));
    cluster.now = cluster.now.after(ELECTION * 2);
    cluster.elect_this(replica(2));
    cluster.propose(replica(2), 1).unwrap();
    cluster.run_until_idle();
    assert_eq!(cluster.chosen.len(), 1);
    // Replica 3 first receives the entry of slot 2, and then the value that was chosen at slot 1.
    cluster.cut.clear();
    cluster.tick_at(cluster.now.after(HEARTBEAT));
    let mut held = Vec::new();
    for _ in 0..40 {
        cluster.sync_all();
        if let Some(place) = cluster.network.iter().position(|message| {
            message.to == replica(3)
                && describe(message).contains("accept ")
                && !message.entries.is_empty()
        }) {
            held.push(cluster.network.remove(place).unwrap());
            if held.len() == 1 {
                cluster.propose(replica(2), 1).unwrap();
            }
        }
        cluster.deliver_at(0);
    }
    assert_eq!((held.len(), cluster.chosen.len()), (2, 2));
    cluster.stalled.insert(replica(3));
    for message in held.into_iter().rev() {
        cluster.input(replica(3), Input::Message(message)).unwrap();
    }
    cluster.run(HEARTBEAT);
    cluster.sync_some(replica(3), 1); // The write of slot 2.
    assert_eq!(
        (cluster.status(replica(3)).persisted, cluster.status(replica(3)).applied),
        (Slot(0), Slot(0))
    );
    cluster.stalled.clear();
    cluster.run(HEARTBEAT * 4);
    assert_eq!(cluster.nodes[&replica(3)].delivered, Slot(2));
}

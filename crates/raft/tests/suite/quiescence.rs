//! An idle group *sleeps*: its replicas send no messages. These tests check how the replicas of a
//! sleeping group enter another term. `conclave_consensus::conformance::sleep` has the common tests
//! for all engines that support sleep.

use bytes::Bytes;
use conclave_consensus::{
    Class, Entries, Input, Message,
    cluster::{Cluster, ELECTION, replica},
    conformance::sleep::{all_sleep, asleep, sleeps},
};

use crate::RAFT;

/// Sends a message with a higher term to replica `to`. In a real cluster, such a message can be a
/// late answer from a third replica.
fn raise_term(cluster: &mut Cluster, from: u64, to: u64) {
    let term = u8::try_from(cluster.status(replica(to)).ballot.round + 1).unwrap();
    let head = Bytes::from(vec![0x08, 1, 0x10, term, 0x7a, 0]);
    let (from, to) = (replica(from), replica(to));
    let message =
        Message { from, to, class: Class::Control, head: head.into(), entries: Entries::default() };
    cluster.input(to, Input::Message(message)).unwrap();
}

#[test]
fn a_sleeping_group_replaces_a_leader_that_stepped_down() {
    let mut cluster = asleep(RAFT, 3);
    cluster.run(ELECTION * 20);
    raise_term(&mut cluster, 2, 1);
    assert_eq!(cluster.status(replica(1)).leader, None);
    assert!(
        sleeps(&cluster, replica(2)) && sleeps(&cluster, replica(3)),
        "the leader's node is alive, so they still follow it"
    );
    cluster.run(ELECTION * 4);
    assert!(cluster.serving().is_some());
}

#[test]
fn a_follower_that_enters_a_new_term_wakes_its_leader() {
    let mut cluster = asleep(RAFT, 3);
    cluster.run(ELECTION * 20);
    raise_term(&mut cluster, 3, 2);
    cluster.run_until_idle();
    assert_eq!(cluster.status(replica(1)).leader, None, "the old leader does not stay asleep");
    cluster.run(ELECTION * 4);
    assert!(cluster.serving().is_some() && all_sleep(&cluster));
}

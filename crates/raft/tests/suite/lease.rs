//! Tests reads under a leader lease (Ongaro's thesis, section 6.4.1).

use std::time::Duration;

use bytes::Bytes;
use conclave_consensus::{
    Class, Entries, Input, MembershipChange, Message, NodeId, Time,
    cluster::{Cluster, ELECTION, HEARTBEAT, replica},
    conformance::lease::{at_once, leased, led_by_one},
};

use crate::RAFT;

#[test]
fn a_promise_is_not_made_before_it_is_durable() {
    let mut cluster = led_by_one(RAFT, 3, leased(0));
    assert!(!at_once(&mut cluster, replica(1)), "no replica has answered a beat yet");
    cluster.stalled.extend([replica(2), replica(3)]);
    cluster.run(HEARTBEAT * 2);
    assert!(!at_once(&mut cluster, replica(1)));
    cluster.stalled.clear();
    cluster.run(HEARTBEAT);
    assert!(at_once(&mut cluster, replica(1)));
}

#[test]
fn a_lease_promise_also_binds_in_a_later_term() {
    let mut cluster = led_by_one(RAFT, 3, leased(0));
    cluster.run(HEARTBEAT * 2);
    let ms = Duration::from_millis;
    // Removes the newest message to replica `to` from the network.
    let message_to = |cluster: &mut Cluster, to: u64| {
        let place = cluster.network.iter().rposition(|message| message.to == replica(to)).unwrap();
        Input::Message(cluster.network.remove(place).unwrap())
    };
    // The answers to one heartbeat arrive very late, but early enough that replica 1 does not step
    // down.
    cluster.tick_at(cluster.now.after(HEARTBEAT));
    let answers: Vec<Input> = [2, 3]
        .into_iter()
        .map(|id| {
            let beat = message_to(&mut cluster, id);
            cluster.input(replica(id), beat).unwrap();
            message_to(&mut cluster, 1)
        })
        .collect();
    let due = cluster.nodes[&replica(3)].core.as_ref().unwrap().next_deadline().unwrap();
    let earlier = |span: Duration| Time(due.0 - u64::try_from(span.as_nanos()).unwrap());
    cluster.now = earlier(ms(20));
    for answer in answers {
        cluster.input(replica(1), answer).unwrap();
    }
    cluster.now = earlier(ms(10));
    cluster.input(replica(1), Input::Tick).unwrap();
    let beat = message_to(&mut cluster, 2);
    cluster.network.clear();
    // Replica 2 grants a pre-vote to replica 3. Then replica 3 becomes a candidate.
    cluster.now = due;
    cluster.input(replica(3), Input::Tick).unwrap();
    let question = message_to(&mut cluster, 2);
    cluster.input(replica(2), question).unwrap();
    let answer = message_to(&mut cluster, 3);
    cluster.input(replica(3), answer).unwrap();
    cluster.network.clear();
    cluster.sync(replica(3));
    let vote = message_to(&mut cluster, 2);
    // Replica 2 first answers the heartbeat of replica 1, and so promises not to vote for another
    // replica. Then a late message from replica 3 raises the term of replica 2. The vote request of
    // replica 3 arrives last.
    cluster.input(replica(2), beat).unwrap();
    let answer = message_to(&mut cluster, 1);
    cluster.input(replica(1), answer).unwrap();
    assert!(at_once(&mut cluster, replica(1)));
    let head = Bytes::from_static(&[0x08, 1, 0x10, 2, 0x7a, 0]); // version 1, term 2, `Stale`
    let late = Message {
        from: replica(3),
        to: replica(2),
        class: Class::Control,
        head: head.into(),
        entries: Entries::default(),
    };
    cluster.input(replica(2), Input::Message(late)).unwrap();
    assert_eq!(cluster.status(replica(2)).ballot.round, 2);
    cluster.input(replica(2), vote).unwrap();
    cluster.isolate(replica(1));
    cluster.run_until_idle();
    assert_ne!(cluster.serving(), Some(replica(3)), "replica 2 has promised replica 1 not to vote");
    assert!(at_once(&mut cluster, replica(1)));
    cluster.cut.clear();
    cluster.run(ELECTION * 4);
    assert!(cluster.serving().is_some());
}

#[test]
fn a_lease_counts_both_sets_of_a_joint_configuration() {
    let mut cluster = led_by_one(RAFT, 3, leased(0));
    cluster.run(HEARTBEAT * 2);
    let changes = [4, 5, 6, 7].map(|node| MembershipChange::AddVoter(NodeId(node)));
    cluster.reconfigure(replica(1), &changes).unwrap();
    assert!(!at_once(&mut cluster, replica(1)), "the new voters have promised nothing");
    cluster.run(HEARTBEAT * 2);
    assert!(at_once(&mut cluster, replica(1)));
}

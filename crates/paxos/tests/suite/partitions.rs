//! Tests elections during partial partitions, and elections with several candidates. The partitions
//! are from the Omni-Paxos paper (section 2). To elect a leader in each of these partitions, an
//! algorithm must check which replicas can reach a quorum.

use conclave_consensus::{
    Input, Message, Outcome,
    cluster::{Cluster, ELECTION, HEARTBEAT, replica},
    conformance::partitions::{leave, rests, until_chosen},
};

use crate::PAXOS;

#[test]
#[ignore = "long: many seeds"]
fn constrained_election_a_replica_that_lacks_chosen_entries_can_lead() {
    let mut longest = 0.0_f64;
    for seed in 0..50 {
        let mut cluster = Cluster::new(PAXOS, 5, seed);
        cluster.elect_this(replica(5));
        // Replica 1 is cut off while many entries are chosen.
        cluster.isolate(replica(1));
        for _ in 0..20 {
            cluster.propose(replica(5), 3).unwrap();
            cluster.run(HEARTBEAT);
        }
        let last = *cluster.chosen.keys().next_back().unwrap();
        cluster.cut.clear();
        // The leader is cut off. The other replicas can reach only replica 1, which lacks the new
        // entries.
        leave(&mut cluster, &[(1, 2), (1, 3), (1, 4)]);
        assert!(cluster.status(replica(1)).committed < last);
        longest = longest.max(until_chosen(&mut cluster, PAXOS.recovers_within));
        assert_eq!(rests(&mut cluster), replica(1));
    }
    println!("constrained election: {longest:.2} election timeouts at most");
}

#[test]
#[ignore = "long: many seeds"]
fn chained_replicas_do_not_take_leadership_from_each_other() {
    let mut longest = 0.0_f64;
    for seed in 0..50 {
        for leader in 1..=5 {
            let mut cluster = Cluster::new(PAXOS, 5, seed);
            cluster.elect_this(replica(leader));
            cluster.propose(replica(leader), 3).unwrap();
            cluster.run(ELECTION);
            leave(&mut cluster, &[(1, 2), (2, 3), (3, 4), (4, 5)]);
            longest = longest.max(until_chosen(&mut cluster, PAXOS.recovers_within));
            assert!([2, 3, 4].map(replica).contains(&rests(&mut cluster)));
        }
    }
    println!("chained: {longest:.2} election timeouts at most");
}

#[test]
pub(crate) fn a_higher_promise_of_a_returning_replica_costs_one_election() {
    let mut cluster = Cluster::new(PAXOS, 3, 1);
    cluster.elect_this(replica(1));
    cluster.run(ELECTION);
    // Replica 3 becomes a candidate and promises its own ballot, but it is cut off before its
    // requests arrive.
    cluster.crash(replica(1));
    cluster.now = cluster.now.after(ELECTION * 2);
    cluster.input(replica(3), Input::Tick).unwrap();
    while cluster.status(replica(3)).ballot.replica != replica(3) {
        assert!(cluster.deliver_at(0));
    }
    cluster.isolate(replica(3));
    cluster.run_until_idle();
    cluster.restart(replica(1));
    cluster.run(ELECTION * 4);
    let before = cluster.status(cluster.serving().unwrap()).ballot;
    assert!(before < cluster.status(replica(3)).ballot, "{before:?}");
    cluster.cut.clear();
    until_chosen(&mut cluster, PAXOS.recovers_within);
    cluster.run(ELECTION * 2);
    let leader = cluster.serving().unwrap();
    assert!(cluster.status(leader).ballot.round <= before.round + 2);
    assert!(cluster.ids().into_iter().all(|id| cluster.status(id).leader == Some(leader)));
    rests(&mut cluster);
}

/// A replica searches for a leader, and then promises another replica's ballot. If answers to the
/// search arrive after this promise, the first replica must not start an election.
#[test]
fn a_replica_starts_no_election_just_after_a_promise() {
    let mut cluster = Cluster::new(PAXOS, 3, 1);
    cluster.now = cluster.now.after(ELECTION * 3);
    cluster.input(replica(3), Input::Tick).unwrap();
    while !cluster.under_way("3→").is_empty() {
        cluster.deliver_at(0);
    }
    let late: Vec<_> = cluster.network.drain(..).collect();
    assert_eq!(late.len(), 2);
    cluster.input(replica(2), Input::Tick).unwrap();
    while cluster.status(replica(3)).ballot.replica != replica(2) {
        cluster.sync_all();
        assert!(cluster.deliver_at(0));
    }
    for message in late {
        cluster.input(replica(3), Input::Message(message)).unwrap();
    }
    assert_eq!(cluster.status(replica(3)).ballot.replica, replica(2));
    cluster.run_until_idle();
    assert_eq!(cluster.serving(), Some(replica(2)));
}

/// Replica 5 becomes a candidate, but its disk hangs, which delays its `Prepare`. Meanwhile,
/// replica 1 becomes the leader in a lower ballot. When the `Prepare` arrives, the other replicas
/// ignore it. Replica 5 refuses the lower ballot, so replica 1 starts a new election and wins it.
#[test]
fn a_late_candidate_does_not_depose_the_leader() {
    let mut cluster = Cluster::new(PAXOS, 5, 1);
    cluster.now = cluster.now.after(ELECTION * 3);
    cluster.stalled.insert(replica(5));
    cluster.input(replica(5), Input::Tick).unwrap();
    cluster.run_until_idle();
    assert_eq!(cluster.status(replica(5)).ballot.replica, replica(5));
    cluster.input(replica(1), Input::Tick).unwrap();
    cluster.run_until_idle();
    assert_eq!(cluster.serving(), Some(replica(1)));
    let ids = cluster.propose(replica(1), 2).unwrap();
    cluster.stalled.clear();
    cluster.run_until_idle();
    assert_eq!(cluster.serving(), Some(replica(1)), "no time passed");
    assert_eq!(
        cluster.status(replica(1)).ballot.round,
        1,
        "it serves for a heartbeat first: all have just learned that it leads"
    );
    cluster.run(HEARTBEAT * 2);
    assert_eq!(cluster.status(replica(5)).leader, Some(replica(1)));
    assert!(ids.iter().all(|id| cluster.chosen.values().any(|entry| entry.id == *id)));
    cluster.run(ELECTION * 3);
    assert_eq!(cluster.serving(), Some(replica(1)));
    cluster.check_outcomes();
}

/// Two of five replicas become candidates at the same time. Their prepare messages are on their way
/// to all live replicas.
fn two_stand(dead: &[u64]) -> Cluster {
    let mut cluster = Cluster::new(PAXOS, 5, 1);
    dead.iter().for_each(|id| cluster.crash(replica(*id)));
    cluster.now = cluster.now.after(ELECTION * 3);
    for id in [replica(1), replica(5)] {
        cluster.input(id, Input::Tick).unwrap();
    }
    while !cluster.network.is_empty() {
        cluster.deliver_at(0);
    }
    cluster.sync(replica(1));
    cluster.sync(replica(5));
    assert_eq!(cluster.under_way("1→").len(), 4);
    assert_eq!(cluster.under_way("5→").len(), 4);
    cluster
}

/// Delivers the messages on a link, and makes the receiver's writes durable.
fn bring(cluster: &mut Cluster, from: u64, to: u64) {
    let is_on_it = |message: &Message| (message.from, message.to) == (replica(from), replica(to));
    for _ in 0..cluster.network.iter().filter(|message| is_on_it(message)).count() {
        let place = cluster.network.iter().position(is_on_it);
        cluster.deliver_at(place.unwrap());
    }
    cluster.sync(replica(to));
}

/// The second candidate's `Prepare` messages arrive after the replicas have promised the first
/// candidate's ballot. The first candidate becomes the leader, and its proposals are chosen.
#[test]
fn the_candidate_promised_first_stays_leader() {
    let mut cluster = two_stand(&[]);
    for acceptor in [2, 3] {
        bring(&mut cluster, 1, acceptor);
        bring(&mut cluster, 5, acceptor);
    }
    bring(&mut cluster, 5, 1);
    for acceptor in [2, 3] {
        bring(&mut cluster, acceptor, 1);
    }
    assert_eq!(cluster.serving(), Some(replica(1)));
    let ids = cluster.propose(replica(1), 1).unwrap();
    cluster.run_until_idle();
    assert_eq!(cluster.serving(), Some(replica(1)), "no time passed");
    assert!(cluster.chosen.values().any(|entry| ids.contains(&entry.id)));
}

/// Two of five replicas are down, so each of the two candidates needs the other candidate's
/// promise. The candidate with the lower ballot gives up. It announces this, so that its supporter
/// can promise the higher ballot.
#[test]
fn the_higher_ballot_wins_if_two_candidates_need_each_other() {
    let mut cluster = two_stand(&[2, 4]);
    bring(&mut cluster, 1, 3);
    cluster.run_until_idle();
    cluster.run(HEARTBEAT);
    assert_eq!(cluster.serving(), Some(replica(5)));
    assert_eq!(cluster.status(replica(5)).ballot.round, 1);
}

/// Replicas 2 and 3 elect replica 1, and later promise the higher ballot of replica 5. If replica 1
/// started another election, replicas 1 and 5 would depose each other again and again.
#[test]
fn a_leader_without_followers_yields_to_a_higher_candidate() {
    let mut cluster = two_stand(&[]);
    for acceptor in [2, 3] {
        bring(&mut cluster, 1, acceptor);
        bring(&mut cluster, acceptor, 1);
    }
    assert_eq!(cluster.serving(), Some(replica(1)));
    cluster.now = cluster.now.after(HEARTBEAT * 3);
    for acceptor in 2..=4 {
        bring(&mut cluster, 5, acceptor);
    }
    bring(&mut cluster, 1, 5);
    for _ in 0..3 {
        bring(&mut cluster, 5, 1);
    }
    let ballot = cluster.status(replica(5)).ballot;
    cluster.input(replica(1), Input::Tick).unwrap();
    cluster.run_until_idle();
    assert_eq!(cluster.serving(), Some(replica(5)), "no time passed");
    for id in cluster.ids() {
        assert_eq!(cluster.status(id).ballot, ballot);
    }
}

/// Replica 5 is a candidate with a higher ballot than the leader, so it refuses the leader's
/// ballot. The other replicas heard from the leader first, so they do not support replica 5. The
/// leader waits for their answers, and is then re-elected.
#[test]
fn a_refused_leader_waits_for_the_other_answers() {
    let mut cluster = two_stand(&[]);
    for acceptor in [2, 3] {
        bring(&mut cluster, 1, acceptor);
        bring(&mut cluster, acceptor, 1);
    }
    for other in 2..=5 {
        bring(&mut cluster, 1, other);
    }
    for other in [5, 4, 3, 2] {
        bring(&mut cluster, other, 1);
    }
    cluster.run_until_idle();
    assert_eq!(cluster.serving(), Some(replica(1)), "no time passed");
    cluster.run(HEARTBEAT * 2);
    assert_eq!(cluster.serving(), Some(replica(1)));
    assert_eq!(cluster.status(replica(1)).ballot.round, 2);
}

/// A group of five in which one replica refused the leader's ballot. The leader now tries to be
/// re-elected, and the other replicas support it.
fn refused_leader() -> Cluster {
    let mut cluster = two_stand(&[]);
    for acceptor in [2, 3] {
        bring(&mut cluster, 1, acceptor);
        bring(&mut cluster, acceptor, 1);
    }
    cluster.run_until_idle();
    assert_eq!(cluster.serving(), Some(replica(1)));
    cluster.now = cluster.now.after(HEARTBEAT);
    cluster.input(replica(1), Input::Tick).unwrap();
    while cluster.status(replica(1)).ballot.round == 1 {
        cluster.deliver_at(0);
    }
    assert_eq!(cluster.serving(), None);
    cluster
}

/// The leader tries to be re-elected. The other replicas do not know this yet, so they still send
/// their proposals to the leader.
#[test]
fn a_reelected_leader_proposes_what_it_received_meanwhile() {
    let mut cluster = refused_leader();
    let ids = cluster.propose(replica(1), 3).unwrap();
    cluster.run_until_idle();
    assert_eq!(cluster.serving(), Some(replica(1)), "no time passed");
    assert!(ids.iter().all(|id| cluster.chosen.values().any(|entry| entry.id == *id)));
    cluster.check_outcomes();
}

#[test]
fn a_leader_that_fails_reelection_drops_waiting_proposals() {
    let mut cluster = refused_leader();
    let ids = cluster.propose(replica(1), 3).unwrap();
    cluster.isolate(replica(1));
    cluster.run(ELECTION * 4);
    assert!(ids.iter().all(|id| cluster.lost.get(id) == Some(&Outcome::Dropped)));
    assert!(cluster.serving().is_some_and(|leader| leader != replica(1)));
}

/// Before an election, a replica asks the other replicas whether they have a leader. After a failed
/// election, it must ask again, because the answers may be outdated. In the meantime, the other
/// replicas may have promised another candidate's ballot.
#[test]
fn a_failed_candidate_searches_before_its_next_election() {
    let mut cluster = two_stand(&[]);
    for acceptor in 2..=4 {
        bring(&mut cluster, 5, acceptor);
        bring(&mut cluster, 1, acceptor);
    }
    for acceptor in 2..=4 {
        bring(&mut cluster, acceptor, 1);
    }
    assert_eq!(cluster.status(replica(1)).ballot.round, 1);
    cluster.network.clear();
    cluster.stalled.insert(replica(1));
    cluster.now = cluster.now.after(HEARTBEAT * 3);
    cluster.input(replica(1), Input::Tick).unwrap();
    assert_eq!(cluster.under_way("1→").len(), 4, "a search round");
    assert_eq!(cluster.status(replica(1)).ballot.round, 1);
}

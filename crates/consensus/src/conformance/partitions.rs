//! Tests partial partitions, in which only some links fail. The group must get a stable leader as
//! long as at least one replica can exchange messages with a majority. [`Engine::recovers_within`]
//! limits how long this takes.

use std::collections::BTreeSet;

use proptest::prelude::*;

use crate::{
    ReplicaId, Settings,
    cluster::{Cluster, ELECTION, Engine, HEARTBEAT, replica},
};

/// Cuts both directions of a link.
pub fn cut(cluster: &mut Cluster, one: u64, other: u64) {
    cluster.cut.extend([(replica(one), replica(other)), (replica(other), replica(one))]);
}

/// Cuts all links between replicas 1 to 5, except those in `links`.
pub fn leave(cluster: &mut Cluster, links: &[(u64, u64)]) {
    for one in 1..=5 {
        for other in one + 1..=5 {
            if !links.contains(&(one, other)) {
                cut(cluster, one, other);
            }
        }
    }
}

/// Proposes commands at every leader that serves requests, until one of these proposals is chosen.
/// Returns how many election timeouts this took.
pub fn until_chosen(cluster: &mut Cluster, within: u32) -> f64 {
    let begun = cluster.now;
    let mut ids = BTreeSet::new();
    while cluster.now.since(begun) <= ELECTION * within {
        for id in cluster.ids() {
            if cluster.status(id).serving {
                ids.extend(cluster.propose(id, 1).into_iter().flatten());
            }
        }
        cluster.run(HEARTBEAT / 10);
        if cluster.chosen.values().any(|entry| ids.contains(&entry.id)) {
            return cluster.now.since(begun).as_secs_f64() / ELECTION.as_secs_f64();
        }
    }
    panic!("nothing was chosen in {within} election timeouts");
}

/// Checks that the leader does not change for 20 election timeouts. Returns the leader.
pub fn rests(cluster: &mut Cluster) -> ReplicaId {
    let leader = cluster.serving().unwrap();
    let ballot = cluster.status(leader).ballot;
    cluster.run(ELECTION * 20);
    assert_eq!(
        (cluster.serving(), cluster.status(leader).ballot),
        (Some(leader), ballot),
        "leadership moved"
    );
    leader
}

pub fn the_only_replica_with_a_quorum_leads(engine: Engine) {
    let mut longest = 0.0_f64;
    for seed in 0..50 {
        let mut cluster = Cluster::new(engine, 5, seed);
        cluster.elect_this(replica(5));
        cluster.propose(replica(5), 3).unwrap();
        cluster.run(ELECTION);
        // Replicas 2 to 5 can now reach only replica 1. So replica 5, the old leader, has lost its
        // quorum.
        leave(&mut cluster, &[(1, 2), (1, 3), (1, 4), (1, 5)]);
        longest = longest.max(until_chosen(&mut cluster, engine.recovers_within));
        assert_eq!(rests(&mut cluster), replica(1));
    }
    println!("{longest:.2} election timeouts at most");
}

pub fn a_chain_of_three_keeps_its_leader_at_either_end(engine: Engine) {
    for leader in [1, 2, 3] {
        let mut cluster = Cluster::new(engine, 3, leader);
        cluster.elect_this(replica(leader));
        cut(&mut cluster, 1, 3);
        let ballot = cluster.status(replica(leader)).ballot;
        cluster.run(ELECTION * 20);
        assert_eq!(cluster.serving(), Some(replica(leader)));
        assert!(cluster.ids().into_iter().all(|id| cluster.status(id).ballot == ballot));
    }
}

pub fn a_bridge_between_two_pairs_keeps_one_leader(engine: Engine) {
    for leader in 1..=5 {
        let mut cluster = Cluster::new(engine, 5, leader);
        cluster.elect_this(replica(leader));
        // Replica 3 is the only connection between two sides: replicas 1 and 2, and replicas 4 and
        // 5.
        leave(&mut cluster, &[(1, 2), (1, 3), (2, 3), (3, 4), (3, 5), (4, 5)]);
        assert_eq!(
            rests(&mut cluster),
            replica(leader),
            "each side is a majority together with replica 3"
        );
        until_chosen(&mut cluster, 1);
    }
}

pub fn a_returning_replica_does_not_depose_the_leader(engine: Engine) {
    let mut cluster = Cluster::new(engine, 3, 1);
    cluster.elect_this(replica(1));
    cluster.isolate(replica(3));
    cluster.run(ELECTION * 10);
    let ballot = cluster.status(replica(1)).ballot;
    assert_eq!(cluster.status(replica(3)).ballot, ballot, "a search for a leader raises no ballot");
    cluster.cut.clear();
    cluster.run(ELECTION * 5);
    assert_eq!((cluster.serving(), cluster.status(replica(1)).ballot), (Some(replica(1)), ballot));
}

pub fn a_replica_that_receives_nothing_does_not_depose_the_leader(engine: Engine) {
    let mut cluster = Cluster::new(engine, 3, 1);
    cluster.elect_this(replica(1));
    cluster.cut.extend([1, 2].map(|from| (replica(from), replica(3))));
    let ballot = cluster.status(replica(1)).ballot;
    cluster.run(ELECTION * 20);
    assert_eq!((cluster.serving(), cluster.status(replica(1)).ballot), (Some(replica(1)), ballot));
}

pub fn a_leader_that_receives_nothing_steps_down(engine: Engine) {
    for voters in [3, 5] {
        let mut cluster = Cluster::new(engine, voters, 1);
        cluster.elect_this(replica(1));
        // From now on, the leader (replica 1) can still send heartbeats, but it receives no
        // answers. It must step down, because its heartbeats keep the other replicas from electing
        // a new leader.
        cluster.cut.extend((2..=voters).map(|from| (replica(from), replica(1))));
        cluster.run(ELECTION + HEARTBEAT);
        assert_ne!(cluster.status(replica(1)).leader, Some(replica(1)));
        until_chosen(&mut cluster, 4);
        assert_ne!(rests(&mut cluster), replica(1));
    }
}

/// Whether replica `id` and the replicas that it can reach in both directions form a majority.
fn reaches_a_majority(cut: &BTreeSet<(ReplicaId, ReplicaId)>, id: ReplicaId, of: u64) -> bool {
    let hears = |other: &ReplicaId| !cut.contains(&(id, *other)) && !cut.contains(&(*other, id));
    2 * (1..=of).map(replica).filter(|other| *other == id || hears(other)).count() as u64 > of
}

pub fn a_possible_leader_is_elected_whichever_links_fail(engine: Engine) {
    let links = prop::collection::btree_set((1..6_u64, 1..6_u64), 0..14);
    super::check(
        (3..6_u64, 1..4_u64, any::<u64>(), links, any::<bool>()),
        |(voters, leader, seed, links, quiesce)| {
            let links: BTreeSet<_> =
                links.into_iter().map(|(from, to)| (replica(from), replica(to))).collect();
            if !(1..=voters).any(|id| reaches_a_majority(&links, replica(id), voters)) {
                return;
            }
            let quiesce = quiesce && engine.sleeps;
            let mut cluster =
                Cluster::with(engine, voters, 0, seed, Settings { quiesce, ..Settings::default() });
            cluster.alive_for = quiesce.then_some(HEARTBEAT * 5);
            cluster.elect_this(replica(leader));
            cluster.run(ELECTION);
            cluster.cut = links.clone();
            // If the leader can send but not receive, it must step down before another replica can
            // lead. The test allows four election timeouts for this.
            cluster.run(ELECTION * 4);
            until_chosen(&mut cluster, engine.recovers_within);
            let leader = rests(&mut cluster);
            assert!(reaches_a_majority(&links, leader, voters));
        },
    );
}

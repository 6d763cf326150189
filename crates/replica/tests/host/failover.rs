//! Tests hints that a leader's process has ended, on both engines.

use std::time::Duration;

use conclave_consensus::{GroupId, NodeId, Settings};
use conclave_replica::{HostInput, Room};

use crate::{
    cluster::{Cluster, ENGINES},
    net::{ELECTION, Engine, Fate, Net},
};

const MS: Duration = Duration::from_millis(1);

/// Returns the leader, and the followers in the order of their turns.
fn elect(net: &mut Net) -> [NodeId; 3] {
    let (leader, _) = net.elect();
    net.run(ELECTION + 10 * MS);
    order_after(leader)
}

fn order_after(leader: NodeId) -> [NodeId; 3] {
    [0, 1, 2].map(|nth| NodeId((leader.0 - 1 + nth) % 3 + 1))
}

fn cut_off(net: &mut Net, node: NodeId) {
    net.rule(
        move |from, to, _| if from == node || to == node { Fate::Lost } else { Fate::Arrives },
    );
}

/// With a gap of 25 ms, the turns of both followers coincide, and their requests cross.
#[test]
fn one_quick_election_follows_in_whichever_order_the_hints_arrive() {
    for engine in Engine::ALL {
        for (early, gap_ms) in [(1, 0), (1, 10), (1, 400), (2, 10), (2, 25), (2, 400)] {
            for behind in [None, Some(1), Some(2)] {
                let case = format!("{engine:?}: {early} is {gap_ms} ms early, {behind:?} lags");
                let mut net = Net::new(engine, 1);
                let nodes = elect(&mut net);
                if let Some(behind) = behind {
                    cut_off(&mut net, nodes[behind]);
                }
                net.propose(nodes[0]);
                net.run(MS);
                let term = net.term(nodes[0]);
                net.kill(nodes[0]);
                net.rule(|_, _, _| Fate::Arrives);
                let waiting = [net.propose(nodes[1]), net.propose(nodes[2])];
                net.hint(nodes[early], nodes[0]);
                net.run(gap_ms * MS);
                net.hint(nodes[3 - early], nodes[0]);
                net.run(30 * MS);
                assert_eq!(waiting.map(|id| net.times(id)), [[1, 1], [1, 1]], "{case}");
                assert_eq!(net.term(nodes[1]), term + 1, "{case}");
            }
        }
    }
}

#[test]
fn one_of_two_crossing_voters_goes_on_although_the_first_one_yields() {
    for engine in Engine::ALL {
        let mut net = Net::new(engine, 1);
        let [leader, first, second] = elect(&mut net);
        let term = net.term(leader);
        net.set_room(first, Room::Reserve);
        net.kill(leader);
        net.run(MS);
        // The voter that yields waits for two turns of 25 ms, and the other voter for one turn.
        net.hint(first, leader);
        net.run(25 * MS);
        net.hint(second, leader);
        net.run(55 * MS);
        assert_eq!(net.roles().map(|(new, _)| net.term(new)), Some(term + 1), "{engine:?}");
    }
}

#[test]
fn a_leader_that_dies_just_after_its_election_is_replaced_at_once() {
    for engine in Engine::ALL {
        let mut net = Net::new(engine, 1);
        let elected = (0..10_000).find_map(|_| {
            net.run(MS);
            net.roles()
        });
        let [leader, first, second] = order_after(elected.expect("a node leads").0);
        // The voters have heard a heartbeat. Multi-Paxos protects a candidate for three heartbeats.
        net.run(110 * MS);
        net.kill(leader);
        net.hint(first, leader);
        net.hint(second, leader);
        net.run(5 * MS);
        assert_eq!(net.roles(), Some((first, vec![second])), "{engine:?}");
    }
}

#[test]
fn a_false_hint_needs_a_quorum_and_ends_with_a_message_of_the_leader() {
    for engine in Engine::ALL {
        let mut net = Net::new(engine, 1);
        let [leader, first, second] = elect(&mut net);
        let term = net.term(leader);
        for (one, other) in [(first, second), (second, first)] {
            net.hint(one, leader);
            net.hint(other, one);
            net.run(ELECTION);
        }
        net.hint(second, leader);
        net.propose(leader);
        net.run(MS);
        net.hint(first, leader);
        net.run(ELECTION);
        assert_eq!([leader, first, second].map(|node| net.term(node)), [term; 3], "{engine:?}");
        net.kill(leader);
        net.hint(first, leader);
        net.hint(second, leader);
        net.run(5 * MS);
        assert_eq!(net.roles(), Some((first, vec![second])), "{engine:?}: a true hint counts");
    }
}

#[test]
fn no_hint_shortens_the_promise_for_a_leaders_lease() {
    for engine in Engine::ALL {
        let leased = Settings { lease_drift_ppm: Some(0), ..Settings::default() };
        let mut net = Net::with(engine, 1, leased);
        let [leader, first, second] = elect(&mut net);
        let term = net.term(leader);
        cut_off(&mut net, leader);
        net.hint(first, leader);
        net.hint(second, leader);
        // The last promise began less than one heartbeat interval ago.
        net.run(ELECTION - 101 * MS);
        assert_eq!([net.term(first), net.term(second)], [term; 2], "{engine:?}");
        net.run(130 * MS);
        assert_eq!(net.roles().map(|(new, _)| new), Some(first), "{engine:?}");
    }
}

fn hint(cluster: &mut Cluster, at: u64, node: u64) {
    let now = cluster.now;
    cluster.node(at).host.suspect(now, NodeId(node));
    cluster.step(NodeId(at), HostInput::Tick);
}

#[test]
fn sleeping_groups_ignore_a_false_hint_and_follow_true_ones() {
    for (name, engine) in ENGINES {
        for (nodes, groups) in [(3, 1_000), (5, 50)] {
            let mut cluster = Cluster::with(engine, nodes, groups, true);
            cluster.run(6 * ELECTION);
            let before = cluster.leaders();
            hint(&mut cluster, 2, 1);
            cluster.run(ELECTION);
            cluster.take_tally();
            cluster.run(ELECTION);
            assert_eq!((cluster.take_tally().other, cluster.leaders()), (0, before), "{name}");
            // Of five nodes, the first voter in the order dies too.
            for dead in 1..=nodes / 2 {
                cluster.node(dead).up = false;
                (nodes / 2 + 1..=nodes).for_each(|at| hint(&mut cluster, at, dead));
            }
            assert!(cluster.leaders().contains(&None));
            cluster.run(30 * MS);
            assert!(!cluster.leaders().contains(&None), "{name}, {nodes} nodes");
        }
    }
}

#[test]
fn the_heartbeats_of_busy_groups_share_their_ticks() {
    for (name, engine) in ENGINES {
        let mut cluster = Cluster::with(engine, 3, 30, true);
        cluster.run(6 * ELECTION);
        // Without a node's acknowledgements, no group is idle.
        cluster.node(3).sync = 100 * ELECTION;
        for group in (1..=30).map(GroupId) {
            cluster.propose(cluster.leader(group).unwrap(), group);
            cluster.run(3 * MS);
        }
        cluster.take_tally();
        cluster.run(500 * MS);
        let tally = cluster.take_tally();
        assert!(tally.other >= 30 * 5 * 2 && tally.ticks <= 3 * 5 + 30, "{name}: {tally:?}");
    }
}

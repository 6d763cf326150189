//! Tests hosts with a thousand groups. One heartbeat between two nodes serves all groups. So groups
//! without requests can *sleep*, which means that they send no messages.

use std::time::Duration;

use conclave_consensus::{GroupId, NodeId};

use crate::cluster::{Cluster, ENGINES};

const GROUPS: u64 = 1_000;

fn groups() -> impl Iterator<Item = GroupId> {
    (1..=GROUPS).map(GroupId)
}

/// Creates a cluster in which all groups have a leader and are asleep: their replicas send no
/// messages until there is a request.
fn quiet() -> Cluster {
    let mut cluster = Cluster::new(3, GROUPS, true);
    cluster.run(Duration::from_secs(20));
    assert!(groups().all(|group| cluster.leader(group).is_some()));
    cluster.take_tally();
    cluster
}

#[test]
fn sleeping_groups_cost_one_heartbeat_between_two_nodes() {
    for (name, engine) in ENGINES {
        let mut cluster = Cluster::with(engine, 3, GROUPS, true);
        cluster.run(Duration::from_secs(20));
        assert!(groups().all(|group| cluster.leader(group).is_some()));
        cluster.take_tally();
        cluster.run(Duration::from_mins(1));
        let tally = cluster.take_tally();
        assert_eq!((tally.other, tally.commands), (0, 0), "{name}");
        assert!(
            (3_594..=3_606).contains(&tally.alive),
            "ten a second between each two nodes: {tally:?}"
        );
        assert!(tally.ticks <= 1_803, "hosts wake only for heartbeats: {tally:?}");
    }
}

#[test]
fn only_groups_led_on_a_dead_node_elect_a_new_leader() {
    let mut cluster = quiet();
    let dead = NodeId(2);
    let before: Vec<_> = groups().map(|group| cluster.leader(group).unwrap()).collect();
    assert!(before.iter().filter(|leader| **leader == dead).count() > GROUPS as usize / 10);
    cluster.nodes.get_mut(&dead).unwrap().up = false;
    cluster.run(Duration::from_secs(10));
    for (group, before) in groups().zip(&before) {
        let after = cluster.leader(group);
        if *before == dead {
            assert!(after.is_some(), "{group}")
        } else {
            assert_eq!(after, Some(*before))
        }
    }
    cluster.run(Duration::from_secs(10));
    cluster.take_tally();
    cluster.run(Duration::from_secs(10));
    assert_eq!(cluster.take_tally().other, 0, "two of three replicas are enough to sleep");

    // The stopped node runs again, and follows the leader.
    cluster.nodes.get_mut(&dead).unwrap().up = true;
    cluster.run(Duration::from_secs(20));
    for group in groups() {
        let leader = cluster.leader(group).unwrap();
        assert_ne!(leader, dead);
        let led = |id: u64| cluster.nodes[&NodeId(id)].host.status(group).unwrap();
        assert!(
            (1..=3).all(|id| led(id).leader.map(|replica| replica.0) == Some(leader.0)),
            "{group}"
        );
    }
    cluster.take_tally();
    cluster.run(Duration::from_secs(10));
    assert_eq!(cluster.take_tally().other, 0);
}

#[test]
fn a_sleeping_group_accepts_proposals() {
    let mut cluster = quiet();
    for (place, group) in groups().step_by(97).enumerate() {
        cluster.propose(NodeId(place as u64 % 3 + 1), group);
        cluster.run(Duration::from_secs(1));
        assert_eq!(cluster.take_tally().commands, 3, "applied everywhere: {group}");
    }
    cluster.run(Duration::from_secs(5));
    cluster.take_tally();
    cluster.run(Duration::from_secs(10));
    assert_eq!(cluster.take_tally().other, 0);
}

/// After a long sleep, the host must report all live nodes to the core before the core's next step.
/// If the host reported one node per step, the leader would at first know only two live nodes: its
/// own node and the reported one. Two of five are not a quorum, so the leader would step down.
#[test]
fn a_group_of_five_keeps_its_leader_when_it_is_woken_after_a_long_sleep() {
    const FEW: u64 = 10;
    let mut cluster = Cluster::new(5, FEW, true);
    cluster.run(Duration::from_mins(1));
    let ballots = |cluster: &Cluster| -> Vec<_> {
        let leads = |group| cluster.leader(GroupId(group)).unwrap();
        let status = |group| cluster.nodes[&leads(group)].host.status(GroupId(group)).unwrap();
        (1..=FEW).map(|group| status(group).ballot).collect()
    };
    let before = ballots(&cluster);
    cluster.take_tally();
    for group in 1..=FEW {
        cluster.propose(NodeId(group % 5 + 1), GroupId(group));
    }
    cluster.run(Duration::from_secs(3));
    assert_eq!(cluster.take_tally().commands, 5 * FEW);
    assert_eq!(ballots(&cluster), before);
}

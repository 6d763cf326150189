//! Tests the recovery of a group that has lost its quorum: one replica, the *survivor*, continues
//! as the only member.

use std::collections::BTreeSet;

use crate::{
    Entry, MembershipChange as Change, NodeId, Random, Settings, Slot,
    cluster::{Cluster, ELECTION, Engine, HEARTBEAT, replica},
};

use super::membership::{is_settled, led_by_one, nodes, on, voters};

/// The slots of the commands on a replica's disk.
fn commands(cluster: &Cluster, id: u64) -> BTreeSet<Slot> {
    let is_command = |entry: &&Entry| entry.kind == crate::Kind::Command;
    cluster.nodes[&replica(id)]
        .disk
        .entries
        .values()
        .filter(is_command)
        .map(|entry| entry.slot)
        .collect()
}

/// Makes replica `id` the only member. Then checks that this survivor serves requests, delivers
/// every command that is on its disk, and can add two members.
fn check_sole_member(cluster: &mut Cluster, id: u64) {
    let held = commands(cluster, id);
    serves_alone(cluster, id);
    assert!(held.iter().all(|slot| *slot <= cluster.nodes[&replica(id)].delivered), "{held:?}");
    adds_members(cluster, id);
}

fn serves_alone(cluster: &mut Cluster, id: u64) {
    let survivor = replica(id);
    cluster.force_sole_member(survivor);
    cluster.run(ELECTION * 3);
    let status = cluster.status(survivor);
    assert!(status.serving, "{status:?}");
    assert_eq!(voters(cluster, survivor), nodes([id]));
    assert_eq!(status.config.members().collect::<Vec<_>>(), [survivor]);
}

fn adds_members(cluster: &mut Cluster, id: u64) {
    let survivor = replica(id);
    cluster.propose(survivor, 1).unwrap();
    cluster.run(HEARTBEAT);
    for node in [11, 12] {
        cluster.reconfigure(survivor, &[Change::AddVoter(NodeId(node))]).unwrap();
        cluster.run(ELECTION);
        assert!(is_settled(cluster, survivor));
        let added = on(cluster, survivor, node);
        assert_eq!(cluster.nodes[&added].delivered, cluster.nodes[&survivor].delivered);
    }
    assert_eq!(voters(cluster, survivor), nodes([id, 11, 12]));
    cluster.crash(survivor);
    cluster.run(ELECTION * 5);
    assert!(cluster.serving().is_some(), "the two new members are a quorum");
}

pub fn a_sole_survivor_keeps_its_log_and_adds_members(engine: Engine) {
    for checkpoint in [false, true] {
        let mut cluster = led_by_one(engine, 3);
        cluster.propose(replica(1), 5).unwrap();
        cluster.run(HEARTBEAT * 2);
        if checkpoint {
            cluster.checkpoint(replica(3));
        }
        // Replica 3 receives these entries, but does not learn that they are chosen.
        cluster.propose(replica(1), 3).unwrap();
        while commands(&cluster, 3).len() < 8 {
            assert!(cluster.sync_all() | cluster.deliver_at(0));
        }
        assert!(cluster.status(replica(3)).committed < cluster.status(replica(3)).last);
        check_sole_member(&mut cluster, 3);
    }
}

pub fn a_learner_or_a_member_of_a_joint_configuration_can_recover_alone(engine: Engine) {
    let mut cluster = Cluster::with(engine, 2, 1, 1, Settings::default());
    cluster.elect_this(replica(1));
    cluster.propose(replica(1), 5).unwrap();
    cluster.run(HEARTBEAT * 2);
    check_sole_member(&mut cluster, 3);

    // Replica 1 starts to change the voters. The cluster runs for a different number of steps in
    // each iteration, and then loses all replicas except replica 3.
    for steps in 0..40 {
        let mut cluster = led_by_one(engine, 3);
        cluster.propose(replica(1), 5).unwrap();
        cluster.run(HEARTBEAT * 2);
        cluster
            .reconfigure(replica(1), &[Change::AddVoter(NodeId(4)), Change::Remove(replica(2))])
            .unwrap();
        for _ in 0..steps {
            let _ = cluster.sync_all() | cluster.deliver_at(0);
        }
        check_sole_member(&mut cluster, 3);
    }
}

/// The survivor is the only replica that is left. Under Paxos, its log can have gaps. In that case,
/// the recovered log ends at the first gap.
pub fn a_survivor_recovers_whatever_messages_it_missed(engine: Engine) {
    let mut random = Random::new(7);
    for _ in 0..60 {
        let mut cluster = led_by_one(engine, 3);
        for _ in 0..60 {
            // Some steps have no effect, so the test ignores their results.
            let _ = match random.number() % 8 {
                0..3 => cluster.propose(replica(1), 1).is_ok(),
                3 => cluster.take(replica(1), replica(3)).is_empty(),
                4 => cluster.sync_all(),
                _ => cluster.deliver_at(0),
            };
        }
        let delivered = cluster.nodes[&replica(3)].delivered;
        serves_alone(&mut cluster, 3);
        assert!(cluster.nodes[&replica(3)].delivered > delivered);
        adds_members(&mut cluster, 3);
    }
}

pub fn an_interrupted_recovery_can_be_repeated(engine: Engine) {
    let mut cluster = led_by_one(engine, 3);
    cluster.propose(replica(1), 5).unwrap();
    cluster.run(HEARTBEAT * 2);
    cluster.force_sole_member(replica(2));
    let last = cluster.status(replica(2)).last;
    cluster.force_sole_member(replica(2));
    assert_eq!(cluster.status(replica(2)).last, last.next());
    check_sole_member(&mut cluster, 2);
}

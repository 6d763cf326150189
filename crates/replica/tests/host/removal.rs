//! Tests that a host and its peers forget a removed group.

use std::time::Duration;

use conclave_consensus::{Ballot, Effect, GroupId, Mark, NodeId, Slot, Time};
use conclave_replica::{HostEffect, HostInput, ProposeError};
use conclave_transport::Packet;

use crate::{
    cluster::{Cluster, ENGINES},
    fixture::{Fixture, GROUP, failures, propose, says},
};

#[test]
fn a_removed_group_gets_no_more_steps() {
    let mut fixture = Fixture::new();
    fixture.emit(Effect::Persist {
        mark: Mark { ballot: Ballot::term(1), sequence: 1 },
        ops: Vec::new(),
        then: Vec::new(),
    });
    let steps = fixture.steps().len();
    fixture.host.remove_group(GROUP);
    fixture.host.remove_group(GROUP);
    let mark = Mark { ballot: Ballot::term(1), sequence: 1 };
    for late in [
        HostInput::Logged { group: GROUP, mark },
        HostInput::Applied { group: GROUP, slot: Slot(3) },
        HostInput::Tick,
        says(2, 20),
    ] {
        let effects = fixture.step(Time(5), late);
        assert!(effects.is_empty(), "{effects:?}");
    }
    assert_eq!(failures(&fixture.step(Time(5), propose(1))), [(1, ProposeError::NoGroup)]);
    let packets = vec![Packet::Forward { group: GROUP, batch: Vec::new() }];
    let answers = fixture.step(Time(5), HostInput::Packets { from: NodeId(20), packets });
    assert!(
        answers.iter().any(|effect| matches!(
            effect,
            HostEffect::Send { to: NodeId(20), packet: Packet::Notice { .. } }
        )),
        "the sender learns that the group was removed: {answers:?}"
    );
    assert_eq!(fixture.steps().len(), steps);
    assert_eq!(fixture.host.counters().bad_messages, 0, "the sender does not know yet");
}

/// The leader's replica is removed, but its node still sends heartbeats. If the followers relied
/// only on these heartbeats, they would sleep forever.
#[test]
fn sleeping_followers_notice_that_their_leader_was_removed() {
    const GROUPS: u64 = 20;
    for (name, engine) in ENGINES {
        let mut cluster = Cluster::with(engine, 3, GROUPS, true);
        cluster.run(Duration::from_secs(20));
        cluster.take_tally();
        cluster.run(Duration::from_secs(5));
        assert_eq!(cluster.take_tally().other, 0, "all groups sleep");
        for group in (1..=GROUPS).map(GroupId) {
            let leader = cluster.leader(group).unwrap();
            let node = cluster.nodes.get_mut(&leader).unwrap();
            node.host.remove_group(group);
            if group.0 % 2 == 0 {
                node.host.drain(&mut Vec::new()); // The first packets about the removal are lost.
            }
            cluster.step(leader, HostInput::Tick);
        }
        cluster.run(Duration::from_secs(20));
        for group in (1..=GROUPS).map(GroupId) {
            assert!(cluster.leader(group).is_some(), "{name}: group {group} has a leader again");
        }
    }
}

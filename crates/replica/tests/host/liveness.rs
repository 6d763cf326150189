//! Tests that the host tells cores which nodes are alive, and sends heartbeats at the right times.

use std::time::Duration;

use conclave_consensus::{Ballot, Effect, Epoch, Mark, NodeId, Slot, Time};
use conclave_replica::{HostEffect, HostInput};
use conclave_transport::Packet;

use crate::fixture::{Fixture, GROUP, receivers, role, says};

fn at(ms: u64) -> Time {
    Time(0).after(Duration::from_millis(ms))
}

fn alive(node: u64, epoch: u64) -> HostInput {
    HostInput::Packets { from: NodeId(node), packets: vec![Packet::Alive { epoch: Epoch(epoch) }] }
}

/// Returns the `Input::Peer` inputs that the core has received since the last call of this
/// function.
fn told(fixture: &mut Fixture) -> Vec<String> {
    let steps = std::mem::take(&mut fixture.script.lock().steps);
    steps.into_iter().filter(|step| step.starts_with("peer")).collect()
}

#[test]
fn heartbeats_go_to_all_nodes_with_shared_groups_unless_the_disk_hangs() {
    let mut fixture = Fixture::alive();
    assert_eq!(receivers(&fixture.step(at(0), HostInput::Tick)), [20, 30]);
    assert_eq!(fixture.host.next_deadline(), Some(at(100)));
    assert_eq!(receivers(&fixture.step(at(50), HostInput::Tick)), []);
    assert_eq!(receivers(&fixture.step(at(100), HostInput::Tick)), [20, 30]);
    let mark = |sequence| Mark { ballot: Ballot::term(1), sequence };
    for sequence in [1, 2] {
        fixture.emit(Effect::Persist { mark: mark(sequence), ops: Vec::new(), then: Vec::new() });
        fixture.host.drain(&mut Vec::new());
    }
    assert_eq!(receivers(&fixture.step(at(1_000), HostInput::Tick)), [20, 30]);
    fixture.step(at(1_050), HostInput::Logged { group: GROUP, mark: mark(1) });
    assert_eq!(
        receivers(&fixture.step(at(2_000), HostInput::Tick)),
        [20, 30],
        "the disk is slow but makes progress"
    );
    let silent = fixture.step(at(2_100), HostInput::Tick);
    assert!(!silent.iter().any(|effect| matches!(effect, HostEffect::Send { .. })), "{silent:?}");
    fixture.step(at(2_150), HostInput::Logged { group: GROUP, mark: mark(2) });
    assert_eq!(receivers(&fixture.step(at(2_200), HostInput::Tick)), [20, 30]);
}

#[test]
fn only_changes_are_reported_and_only_to_groups_that_rely_on_the_node() {
    let mut fixture = Fixture::alive();
    fixture.emit(role(Some(2)));
    fixture.host.drain(&mut Vec::new());
    told(&mut fixture);
    fixture.step(at(10), alive(20, 1));
    assert_eq!(told(&mut fixture), ["peer 20 epoch 1 until 1010"]);
    for ms in [110, 210, 310] {
        fixture.step(at(ms), alive(20, 1));
    }
    fixture.step(at(320), alive(30, 1));
    assert_eq!(
        told(&mut fixture),
        [""; 0],
        "repeated heartbeats, and one of a node that does not lead this group"
    );
    // Before the core gets its next input, the host tells it how long each node counts as alive.
    // The host reports the leader's node first.
    fixture.step(at(330), says(3, 30));
    assert_eq!(told(&mut fixture), ["peer 20 epoch 1 until 1310", "peer 30 epoch 1 until 1320"]);
    fixture.step(at(340), says(3, 30));
    assert_eq!(told(&mut fixture), [""; 0]);
    fixture.step(at(350), alive(20, 2));
    assert_eq!(told(&mut fixture)[0], "peer 20 epoch 2 until 1350", "node 20 has restarted");
    fixture.step(at(360), alive(20, 1));
    assert_eq!(told(&mut fixture), [""; 0], "a late heartbeat from before the restart");
    fixture.step(at(1_349), HostInput::Tick);
    assert_eq!(told(&mut fixture), [""; 0]);
    assert_eq!(fixture.host.next_deadline(), Some(at(1_350)));
    fixture.step(at(1_350), HostInput::Tick);
    assert_eq!(told(&mut fixture)[0], "peer 20 epoch 2 until 1350", "node 20 is silent");
    fixture.step(at(1_400), alive(20, 2));
    assert_eq!(told(&mut fixture)[0], "peer 20 epoch 2 until 2400", "node 20 is back");
    fixture.step(at(1_500), alive(99, 1));
    assert_eq!(told(&mut fixture), [""; 0], "node 99 shares no group with this one");
}

#[test]
fn a_leader_is_informed_of_every_node_immediately() {
    let mut fixture = Fixture::alive();
    fixture.emit(role(Some(1)));
    fixture.host.drain(&mut Vec::new());
    told(&mut fixture);
    fixture.step(at(10), alive(20, 1));
    fixture.step(at(20), alive(30, 1));
    assert_eq!(told(&mut fixture).len(), 3);
}

#[test]
fn a_core_gets_a_tick_at_its_deadline_and_not_before() {
    let mut fixture = Fixture::new();
    let applied = || HostInput::Applied { group: GROUP, slot: Slot(0) };
    let ticks = |fixture: &Fixture| fixture.steps().iter().filter(|step| *step == "Tick").count();
    // If the core postpones its deadline, the host still asks for a tick at the old deadline.
    for (now, input, deadline, next) in [
        (0, applied(), 10, 10),
        (5, applied(), 20, 10),
        (10, HostInput::Tick, 20, 20),
        (12, applied(), 15, 15),
    ] {
        fixture.script.lock().deadline = Some(Time(deadline));
        fixture.step(Time(now), input);
        assert_eq!(fixture.host.next_deadline(), Some(Time(next)));
        assert_eq!(ticks(&fixture), 0);
    }
    fixture.step(Time(15), HostInput::Tick);
    assert_eq!(ticks(&fixture), 1);
}

#[test]
fn heartbeats_continue_while_a_group_waits_behind_the_writes_of_others() {
    let mut fixture = Fixture::alive();
    let mark = Mark { ballot: Ballot::term(1), sequence: 1 };
    fixture.emit(Effect::Persist { mark, ops: Vec::new(), then: Vec::new() });
    fixture.step(at(0), HostInput::Tick);
    let group = conclave_consensus::GroupId(GROUP.0 + 1);
    fixture.step(at(1_400), HostInput::Logged { group, mark });
    assert_eq!(receivers(&fixture.step(at(1_500), HostInput::Tick)), [20, 30]);
}

//! Tests that the leader of a busy group waits for a moment, and then proposes several commands
//! together.

use std::time::Duration;

use conclave_consensus::{
    Ballot, Effect, Entries, Entry, Epoch, Kind, Membership, NodeId, ReplicaId, Slot, Time,
};
use conclave_replica::{HostConfig, HostEffect, HostInput};
use conclave_transport::Packet;

use crate::fixture::{Fixture, GROUP, proposal, propose, role};

const GATHER_FOR: Duration = Duration::from_millis(5);

/// Returns a leader that has just proposed its second command. `round` is the time that the
/// replication of the first command took. The host gathers further commands into a batch if at
/// least `groups_min` groups are busy.
fn leader(groups_min: usize, round: Duration) -> Fixture {
    let config = HostConfig {
        gather_for: GATHER_FOR,
        gather_groups_min: groups_min,
        ..HostConfig::of(NodeId(10), Epoch(3))
    };
    let members = (1..=3).map(|n| (ReplicaId(n), NodeId(n * 10)));
    let mut fixture = Fixture::with(config, Membership::of_voters(members));
    fixture.emit(role(Some(1)));
    fixture.host.drain(&mut Vec::new());
    fixture.step(Time(0), propose(1));
    fixture.step(Time(0).after(round), HostInput::Tick);
    choose(&mut fixture, 1);
    fixture.step(Time(0), propose(2));
    assert_eq!(proposed(&fixture), ["propose 1"; 2], "a single client never waits");
    fixture
}

fn proposed(fixture: &Fixture) -> Vec<String> {
    fixture.steps().into_iter().filter(|step| step.starts_with("propose")).collect()
}

fn choose(fixture: &mut Fixture, slot: u64) {
    let (slot, ballot, kind) = (Slot(slot), Ballot::term(2), Kind::Command);
    let of = proposal(10, slot.0);
    let entry = Entry { slot, ballot, kind, id: of.id, payload: of.payload };
    fixture.emit(Effect::Commit(Entries::from(vec![entry])));
    fixture.host.drain(&mut Vec::new());
}

#[test]
fn commands_that_arrive_during_a_round_wait_for_the_clients_of_this_round() {
    let mut fixture = leader(0, GATHER_FOR);
    fixture.step(Time(0), propose(3));
    let packets = vec![Packet::Forward { group: GROUP, batch: vec![proposal(20, 1)] }];
    fixture.step(Time(0), HostInput::Packets { from: NodeId(20), packets });
    assert_eq!(proposed(&fixture).len(), 2);
    choose(&mut fixture, 2);
    assert_eq!(proposed(&fixture).len(), 2, "the client of the round will send another command");
    fixture.step(Time(0), propose(4));
    assert_eq!(proposed(&fixture), ["propose 1"; 5], "all commands go together, in their order");
    assert_eq!(fixture.host.next_deadline(), None);
}

#[test]
fn no_command_waits_longer_than_six_rounds_or_the_limit() {
    for (round, longest) in [(500, 3_000), (9_000, 5_000)] {
        let [round, longest] = [round, longest].map(Duration::from_micros);
        let mut fixture = leader(0, round);
        fixture.step(Time(0), propose(3));
        fixture.step(Time(0).after(round).after(Duration::from_millis(1)), propose(4));
        let end = Time(0).after(round).after(longest);
        assert_eq!(fixture.host.next_deadline(), Some(end));
        assert_eq!(proposed(&fixture).len(), 2);
        fixture.step(end, HostInput::Tick);
        assert_eq!(proposed(&fixture), ["propose 1", "propose 1", "propose 2"]);
    }
}

#[test]
fn commands_wait_only_one_round_if_the_expected_clients_do_not_return() {
    let round = Duration::from_micros(500);
    let mut fixture = leader(0, round);
    let mut now = Time(0).after(round);
    for (sequence, rounds) in (3..).zip([6, 6, 6, 6, 1, 1]) {
        fixture.step(now, propose(sequence));
        now = now.after(round * rounds);
        assert_eq!(fixture.host.next_deadline(), Some(now), "command {sequence}");
        fixture.step(now, HostInput::Tick);
    }
}

#[test]
fn gathered_commands_go_to_the_next_leader() {
    let mut fixture = leader(0, GATHER_FOR);
    fixture.step(Time(0), propose(3));
    fixture.emit(role(Some(2)));
    let mut effects = Vec::new();
    fixture.host.drain(&mut effects);
    let is_forwarded = |effect: &HostEffect| {
        let HostEffect::Send { to: NodeId(20), packet } = effect else { return false };
        matches!(packet, Packet::Forward { batch, .. } if batch.contains(&proposal(10, 3)))
    };
    assert!(effects.iter().any(is_forwarded), "{effects:?}");
}

#[test]
fn commands_of_a_single_busy_group_never_wait() {
    let mut fixture = leader(2, GATHER_FOR);
    for sequence in 3..10 {
        fixture.step(Time(0), propose(sequence));
    }
    assert_eq!(proposed(&fixture), ["propose 1"; 9]);
}

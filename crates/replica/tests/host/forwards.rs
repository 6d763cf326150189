//! Tests that each forwarded command gets an answer even if the leader dies, and is applied only
//! once even if several copies arrive.

use std::time::Duration;

use conclave_consensus::NodeId;
use conclave_replica::{HostInput, ProposeError};
use conclave_transport::{Packet, Topic};

use crate::net::{ELECTION, Engine, Fate, GROUP, Net};

fn is_forward(packet: &Packet) -> bool {
    matches!(packet, Packet::Forward { .. })
}

fn has_entries(packet: &Packet) -> bool {
    matches!(packet, Packet::Consensus { message, .. } if !message.entries.is_empty())
}

/// The replicas that have received a command by the time the leader dies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reached {
    Nothing,
    TheLeader,
    TheOtherFollower,
    AllReplicas,
}

#[test]
fn a_forwarded_write_is_answered_within_two_election_timeouts_after_the_leader_dies() {
    use Reached::{AllReplicas, Nothing, TheLeader, TheOtherFollower};
    for engine in Engine::ALL {
        for seed in 0..20 {
            for reached in [Nothing, TheLeader, TheOtherFollower, AllReplicas] {
                let mut net = Net::new(engine, seed);
                let (leader, followers) = net.elect();
                let (follower, other) = (followers[0], followers[1]);
                net.rule(move |from, to, packet| {
                    let passes = match reached {
                        Nothing => !is_forward(packet),
                        TheLeader => !has_entries(packet),
                        TheOtherFollower => from != leader || to == other || !has_entries(packet),
                        AllReplicas => true,
                    };
                    if passes { Fate::Arrives } else { Fate::Lost }
                });
                let ids = [net.propose(follower), net.propose(follower)];
                // Kill the leader before it can report that the commands are committed.
                net.run(Duration::from_micros(500));
                net.kill(leader);
                net.rule(|_, _, _| Fate::Arrives);
                let killed = net.now;
                net.run(3 * ELECTION);
                for id in ids {
                    let context =
                        format!("{engine:?}, seed {seed}, reached {reached:?}: {:?}", net.failed);
                    let answered =
                        net.answered.get(&id).unwrap_or_else(|| panic!("no answer, {context}"));
                    let took = answered.since(killed);
                    assert!(took <= 2 * ELECTION, "{took:?}, {context}");
                    assert_eq!(net.times(id), [1, 1], "{context}");
                }
            }
        }
    }
}

fn hand_over(net: &mut Net, target: NodeId) {
    let (leader, _) = net.roles().expect("a leader");
    let id = net.propose(leader);
    net.step(leader, HostInput::Transfer { group: GROUP, id, to: target });
    net.run(ELECTION / 2);
    assert_eq!(net.roles().map(|(leader, _)| leader), Some(target));
}

#[test]
fn a_command_waits_for_a_leader_that_has_only_announced_itself() {
    for engine in Engine::ALL {
        let mut net = Net::new(engine, 1);
        let (_, followers) = net.elect();
        let slow = followers[1];
        net.rule(
            move |_, to, packet| {
                if to == slow && !is_note(packet) { Fate::Kept } else { Fate::Arrives }
            },
        );
        hand_over(&mut net, followers[0]);
        let id = net.propose(slow);
        net.rule(|_, _, _| Fate::Arrives);
        net.release();
        net.run(ELECTION);
        assert_eq!((net.failed.get(&id), net.times(id)), (None, vec![1, 1, 1]), "{engine:?}");
    }
}

/// If the leader's announcement is not repeated, the outcome stays unknown.
#[test]
fn a_follower_that_missed_the_election_loses_no_command_in_a_transfer() {
    for (engine, repeats) in Engine::ALL.into_iter().flat_map(|of| [(of, true), (of, false)]) {
        let (mut net, late) = (Net::new(engine, 1), NodeId(3));
        net.rule(
            move |from, to, _| if from == late || to == late { Fate::Lost } else { Fate::Arrives },
        );
        let (_, followers) = net.elect();
        net.rule(move |from, _, packet| match packet {
            _ if from == late && is_note(packet) && !repeats => Fate::Lost,
            Packet::Forward { .. } => Fate::Kept,
            _ => Fate::Arrives,
        });
        net.run(ELECTION);
        let id = net.propose(late);
        net.rule(|_, _, _| Fate::Arrives);
        hand_over(&mut net, followers[0]);
        net.release();
        net.run(ELECTION);
        assert_eq!(net.failed.get(&id), (!repeats).then_some(&ProposeError::Unknown), "{engine:?}");
        assert_eq!(net.times(id), [usize::from(repeats); 3], "{engine:?}");
    }
}

#[test]
fn a_reelected_leader_does_not_apply_a_late_copy() {
    for engine in Engine::ALL {
        let mut net = Net::new(engine, 1);
        let (old, followers) = net.elect();
        net.rule(|_, _, packet| if is_forward(packet) { Fate::Kept } else { Fate::Arrives });
        let id = net.propose(followers[0]);
        net.run(Duration::from_millis(1));
        // Disconnect the leader until another node leads.
        net.rule(
            move |from, to, _| if from == old || to == old { Fate::Lost } else { Fate::Arrives },
        );
        net.run(3 * ELECTION);
        assert!(net.answered.contains_key(&id), "{engine:?}: the next leader answers it");
        net.rule(|_, _, _| Fate::Arrives);
        net.run(ELECTION);
        hand_over(&mut net, old);
        net.release();
        net.run(ELECTION);
        assert_eq!(net.times(id), [1, 1, 1], "{engine:?}");
    }
}

/// The leader accepts a command, and then pauses until another node leads.
#[test]
fn a_command_that_a_paused_leader_accepted_is_applied_once() {
    for engine in Engine::ALL {
        for seed in 0..10 {
            let mut net = Net::new(engine, seed);
            let (old, followers) = net.elect();
            net.rule(
                move |from, _, packet| {
                    if from == old && has_entries(packet) { Fate::Kept } else { Fate::Arrives }
                },
            );
            let id = net.propose(followers[0]);
            net.run(Duration::from_millis(1));
            net.pause(old, true);
            let paused = net.now;
            net.run(3 * ELECTION);
            let answered = net.answered.get(&id).expect("an answer");
            assert!(answered.since(paused) <= 2 * ELECTION, "{engine:?}, seed {seed}");
            net.rule(|_, _, _| Fate::Arrives);
            net.pause(old, false);
            net.release();
            net.run(2 * ELECTION);
            assert_eq!(net.times(id), [1, 1, 1], "{engine:?}, seed {seed}");
            assert_eq!(net.failed.get(&id), None, "{engine:?}: an applied command must not fail");
        }
    }
}

#[test]
fn a_lost_forward_is_sent_again_to_the_same_leader() {
    for engine in Engine::ALL {
        let mut net = Net::new(engine, 1);
        let (_, followers) = net.elect();
        net.rule(|_, _, packet| if is_forward(packet) { Fate::Lost } else { Fate::Arrives });
        let lost = net.propose(followers[0]);
        net.run(Duration::from_millis(1));
        net.rule(|_, _, _| Fate::Arrives);
        let lost_last = net.propose(followers[0]);
        net.run(2 * ELECTION);
        for id in [lost, lost_last] {
            assert_eq!(net.times(id), [1, 1, 1], "{engine:?}");
            assert!(net.answered[&id].since(net.now) <= ELECTION);
        }
    }
}

/// A follower sends a command again if the answer is late. Even then, the leader must propose the
/// command only once.
#[test]
fn a_slow_leader_proposes_a_repeated_command_once() {
    for engine in Engine::ALL {
        let mut net = Net::new(engine, 1);
        let (leader, followers) = net.elect();
        net.rule(
            move |from, _, packet| {
                if from == leader && has_entries(packet) { Fate::Kept } else { Fate::Arrives }
            },
        );
        let id = net.propose(followers[0]);
        net.run(ELECTION * 4 / 5);
        net.rule(|_, _, _| Fate::Arrives);
        net.release();
        net.run(ELECTION);
        assert_eq!(net.times(id), [1, 1, 1], "{engine:?}");
    }
}

/// A follower that has missed the leader's announcement uses no *bindings* (see
/// `src/host/in_flight.rs`), so the leader cannot recognise a copy of a command. The follower must
/// therefore send each command only once. If no answer arrives, the client must get the error
/// `Unknown` in time.
#[test]
fn commands_without_a_binding_are_never_sent_again() {
    for seed in 0..10 {
        let mut net = Net::new(Engine::Raft, seed);
        net.rule(|_, _, packet| if is_note(packet) { Fate::Lost } else { Fate::Arrives });
        let (leader, followers) = net.elect();
        net.rule(|_, _, packet| if is_forward(packet) { Fate::Kept } else { Fate::Arrives });
        let id = net.propose(followers[0]);
        net.kill(leader);
        net.rule(|_, _, _| Fate::Arrives);
        net.run(2 * ELECTION);
        assert_eq!(net.failed.get(&id), Some(&ProposeError::Unknown), "seed {seed}");
        assert_eq!(net.times(id), [0, 0]);
    }
}

/// Whether the packet is a note, which is a message between hosts about forwarded commands.
fn is_note(packet: &Packet) -> bool {
    matches!(packet, Packet::Notice { topic: Topic::Note, .. })
}

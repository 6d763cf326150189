//! Tests membership changes, and known bugs of other systems. A *stop* is the entry that ends a
//! configuration and contains the next configuration. A configuration is *settled* when the group
//! no longer needs the previous configuration.

use conclave_consensus::{
    ChangeError, Entry, Input, Kind, MembershipChange as Change, Message, NodeId, Quorums,
    QuorumsError, ReadMode, Slot, StepError,
    cluster::{Cluster, ELECTION, HEARTBEAT, members, replica},
    conformance::{
        membership::{is_settled, knows_its_end, led_by_one, nodes, on, voters},
        schedules,
    },
};
use conclave_paxos::describe;
use proptest::prelude::*;

use crate::PAXOS;

#[test]
fn ballots_carry_the_configuration_number_and_slots_continue() {
    let mut cluster = led_by_one(PAXOS, 3);
    cluster.propose(replica(1), 2).unwrap();
    cluster.run_until_idle();
    assert_eq!(cluster.status(replica(1)).ballot.config, 0);
    cluster.reconfigure(replica(1), &[Change::AddLearner(NodeId(4))]).unwrap();
    cluster.run(HEARTBEAT);
    assert_eq!(
        (cluster.serving(), cluster.status(replica(1)).ballot.config),
        (Some(replica(1)), 1)
    );
    cluster.propose(replica(1), 1).unwrap();
    cluster.run_until_idle();
    let kinds: Vec<Kind> = cluster.chosen.values().map(|entry| entry.kind).collect();
    assert_eq!(kinds, [Kind::Command, Kind::Command, Kind::Config, Kind::Command]);
}

#[test]
fn nothing_is_proposed_beyond_a_stop() {
    let mut cluster = led_by_one(PAXOS, 3);
    cluster.reconfigure(replica(1), &[Change::AddLearner(NodeId(4))]).unwrap();
    assert_eq!(cluster.propose(replica(1), 1), Err(StepError::NotLeader { leader: None }));
    assert!(cluster.status(replica(1)).serving, "reads go on");
    cluster.run_until_idle();
    cluster.propose(replica(1), 1).unwrap();
    cluster.run_until_idle();
    cluster.check_outcomes();
}

#[test]
fn in_a_joint_configuration_both_majorities_must_agree() {
    let changes = [2, 3].map(|id| Change::Remove(replica(id)));
    let changes =
        [&changes[..], &[Change::AddVoter(NodeId(4)), Change::AddVoter(NodeId(5))]].concat();
    for silent in [[2, 3], [4, 5]] {
        let mut cluster = led_by_one(PAXOS, 3);
        cluster.reconfigure(replica(1), &changes).unwrap();
        while !cluster.status(replica(1)).config.is_joint() {
            cluster.sync_all();
            assert!(cluster.deliver_at(0));
        }
        for node in silent {
            let id = on(&cluster, replica(1), node);
            cluster.isolate(id);
        }
        cluster.run(ELECTION * 3);
        assert_eq!(cluster.serving(), None, "{silent:?} are silent");
        cluster.cut.clear();
        cluster.run(ELECTION * 6);
        let leader = cluster.serving().unwrap();
        assert_eq!(voters(&cluster, leader), nodes([1, 4, 5]));
    }
}

/// Regression test: a leader believed that a dead replica was active, and removed two other voters.
/// The remaining voters could never form a quorum.
#[test]
fn a_silent_replica_is_not_active_after_a_change_of_the_membership() {
    let mut cluster = led_by_one(PAXOS, 3);
    cluster.isolate(replica(3));
    cluster.run(ELECTION * 2);
    let active = |cluster: &Cluster| -> Vec<u64> {
        let progress = cluster.status(replica(1)).progress.into_iter();
        progress.filter(|of| of.active).map(|of| of.replica.0).collect()
    };
    assert_eq!(active(&cluster), [2]);
    cluster.reconfigure(replica(1), &[Change::AddLearner(NodeId(4))]).unwrap();
    cluster.run_until_idle();
    assert_eq!(cluster.serving(), Some(replica(1)));
    let learner = on(&cluster, replica(1), 4);
    assert_eq!(active(&cluster), [2, learner.0]);
}

/// The leader removes itself, and no other replica knows that this change is chosen. Then another
/// old voter dies. Now the new voters can elect a leader only with the help of the removed leader.
/// So the removed leader must keep running until its removal is *settled*, that is, until the new
/// voters hold all entries of earlier configurations.
#[test]
fn a_removed_replica_is_needed_until_its_removal_is_settled() {
    for ends_early in [true, false] {
        let mut cluster = led_by_one(PAXOS, 3);
        let added = [4, 5].map(|node| Change::AddVoter(NodeId(node)));
        let removed = [1, 2].map(|id| Change::Remove(replica(id)));
        cluster.reconfigure(replica(1), &[added, removed].concat()).unwrap();
        while !cluster.status(replica(1)).config.has_removed(replica(1)) {
            cluster.sync_all();
            assert!(cluster.deliver_at(0));
        }
        cluster.network.clear();
        cluster.isolate(replica(3));
        if ends_early {
            cluster.crash(replica(1));
            cluster.run(ELECTION * 8);
            assert_eq!(cluster.serving(), None, "the new voters wait for the old ones");
            continue;
        }
        let mut running = vec![replica(1), replica(2)];
        for _ in 0..16 {
            cluster.run(ELECTION);
            running.retain(|id| {
                let ends = knows_its_end(&cluster, *id);
                if ends {
                    cluster.crash(*id);
                }
                !ends
            });
        }
        assert!(running.is_empty());
        let leader = cluster.serving().unwrap();
        assert_eq!(voters(&cluster, leader), nodes([3, 4, 5]));
    }
}

#[test]
fn an_old_configuration_is_not_revived() {
    let mut cluster = led_by_one(PAXOS, 3);
    // Replica 3 does not learn that it was replaced. The other replicas refuse its requests in the
    // old configuration.
    cluster.isolate(replica(3));
    cluster
        .reconfigure(replica(1), &[Change::AddVoter(NodeId(4)), Change::Remove(replica(3))])
        .unwrap();
    cluster.run(ELECTION * 8);
    let added = on(&cluster, replica(1), 4);
    cluster.crash(replica(1));
    cluster.cut.clear();
    cluster.run(ELECTION * 6);
    let leader = cluster.serving().unwrap();
    assert!([replica(2), added].contains(&leader));
    assert!(!cluster.status(replica(3)).serving && cluster.status(replica(3)).config.number == 2);
}

#[test]
fn the_next_leader_leaves_a_joint_configuration() {
    // The leader crashes at one of three stages:
    //
    // - 0: before the joint configuration is chosen.
    // - 1: just after the joint configuration is chosen.
    // - 2: after the joint configuration is settled.
    for stage in 0..3 {
        let mut cluster = led_by_one(PAXOS, 3);
        cluster
            .reconfigure(replica(1), &[Change::AddVoter(NodeId(4)), Change::Remove(replica(3))])
            .unwrap();
        let reached = |cluster: &Cluster| match stage {
            0 => cluster.nodes[&replica(2)].disk.entries.len() == 1,
            1 => cluster.status(replica(1)).config.is_joint(),
            _ => cluster.status(replica(1)).last >= Slot(2),
        };
        while !reached(&cluster) {
            cluster.sync_all();
            assert!(cluster.deliver_at(0));
        }
        cluster.crash(replica(1));
        cluster.run(ELECTION * 6);
        cluster.restart(replica(1));
        cluster.run(ELECTION * 6);
        let leader = cluster.serving().unwrap();
        if voters(&cluster, leader) == nodes([1, 2, 3]) {
            assert_eq!(stage, 0, "the stop may be lost");
            continue;
        }
        assert_eq!(voters(&cluster, leader), nodes([1, 2, 4]), "{stage}");
        let added = on(&cluster, leader, 4);
        assert!(is_settled(&cluster, leader) && is_settled(&cluster, added), "{stage}");
    }
}

/// The *stop* is the entry that ends the old configuration. Only replica 1 knows that the stop is
/// chosen, and then replica 1 dies. One survivor has already promised a ballot of the next
/// configuration, so it no longer takes part in the old one.
#[test]
fn a_chosen_stop_is_recovered_without_the_replicas_that_knew_it() {
    for (promises, lost) in
        [(2, None), (3, None), (2, Some(Slot(4))), (2, Some(Slot(5))), (3, Some(Slot(4)))]
    {
        let mut cluster = led_by_one(PAXOS, 3);
        cluster.propose(replica(1), 3).unwrap();
        cluster.run(HEARTBEAT);
        cluster.propose(replica(1), 1).unwrap();
        cluster.reconfigure(replica(1), &[Change::AddLearner(NodeId(4))]).unwrap();
        while cluster.status(replica(1)).ballot.config == 0 {
            let is_lost = |entry: &Entry| Some(entry.slot) == lost;
            cluster
                .network
                .retain(|message| message.to != replica(2) || !message.entries.iter().any(is_lost));
            cluster.sync_all();
            assert!(cluster.deliver_at(0));
        }
        cluster.network.clear();
        cluster.sync(replica(1));
        cluster.network.retain(|message| message.to == replica(promises));
        assert_eq!(cluster.under_way("prepare 1.").len(), 1);
        cluster.crash(replica(1));
        cluster.run_until_idle();
        assert_eq!(cluster.status(replica(promises)).ballot.config, 1);
        cluster.run(ELECTION * 8);
        let leader = cluster.serving().unwrap_or_else(|| panic!("no leader: {promises} {lost:?}"));
        let learner = on(&cluster, leader, 4);
        assert!(cluster.status(leader).config.learners.contains(&learner));
        cluster.propose(leader, 1).unwrap();
        cluster.run(HEARTBEAT * 2);
        assert_eq!(cluster.nodes[&learner].delivered, cluster.nodes[&leader].delivered);
    }
}

#[test]
fn a_candidate_without_a_vote_in_its_configuration_gives_up() {
    let mut cluster = led_by_one(PAXOS, 4);
    cluster.reconfigure(replica(1), &[Change::Remove(replica(4))]).unwrap();
    // Wait until replica 1 leads in configuration 2, which completes the change. At this time, a
    // message with the entries of earlier configurations is on its way to replica 2.
    while !cluster.status(replica(1)).serving || cluster.status(replica(1)).ballot.config < 2 {
        cluster.sync_all();
        assert!(cluster.deliver_at(0));
    }
    let is_late = |message: &Message| describe(message).starts_with("1→2 accept 2.");
    cluster.network.retain(is_late);
    let late = cluster.network.pop_front().unwrap();
    cluster.crash(replica(1));
    // Wait until replica 4 becomes a candidate. The other replicas do not search for a leader yet.
    // Replica 4 learns only later that it has no vote.
    cluster.stalled.insert(replica(4));
    while cluster.status(replica(4)).ballot.replica != replica(4) {
        cluster.now = cluster.now.after(ELECTION / 5);
        cluster.input(replica(4), Input::Tick).unwrap();
        cluster.run_until_idle();
    }
    assert_eq!(cluster.status(replica(4)).ballot.config, 2);
    cluster.input(replica(2), Input::Message(late)).unwrap();
    cluster.sync(replica(2));
    cluster.network.clear();
    cluster.now = cluster.now.after(ELECTION * 2);
    cluster.stalled.clear();
    for _ in 0..100 {
        cluster.sync_all();
        cluster.deliver_at(0);
        assert_ne!(cluster.serving(), Some(replica(4)), "it has no vote");
    }
    assert_eq!(cluster.status(replica(4)).config.number, 2);
    cluster.run(ELECTION * 4);
    assert!([replica(2), replica(3)].contains(&cluster.serving().unwrap()));
}

#[test]
fn a_removed_replica_stays_until_the_others_have_recorded_its_removal() {
    let mut cluster = led_by_one(PAXOS, 2);
    cluster.propose(replica(1), 5).unwrap();
    cluster.run_until_idle();
    cluster.reconfigure(replica(1), &[Change::Remove(replica(1))]).unwrap();
    for _ in 0..1_000 {
        if knows_its_end(&cluster, replica(1)) {
            break;
        }
        if !cluster.deliver_at(0) && !cluster.sync_all() {
            cluster.tick_at(cluster.now.after(HEARTBEAT));
        }
    }
    // Replica 1 is destroyed, and replica 2 loses power.
    cluster.crash(replica(1));
    cluster.crash(replica(2));
    cluster.restart(replica(2));
    cluster.run(ELECTION * 4);
    assert_eq!(cluster.serving(), Some(replica(2)), "it does not wait for replica 1");
    assert_eq!(cluster.nodes[&replica(2)].delivered, cluster.status(replica(2)).committed);
}

#[test]
fn old_voters_stay_until_new_voters_hold_every_decision() {
    let mut cluster = led_by_one(PAXOS, 3);
    cluster.propose(replica(1), 20).unwrap();
    cluster.run_until_idle();
    // Two of the three new voters do not get the entries from before the change.
    let all = [1, 2, 3].map(|id| Change::Remove(replica(id)));
    let changes = [&all[..], &[4, 5, 6].map(|node| Change::AddVoter(NodeId(node)))].concat();
    cluster.reconfigure(replica(1), &changes).unwrap();
    for _ in 0..60 {
        cluster.tick_at(cluster.now.after(HEARTBEAT / 2));
        for _ in 0..200 {
            cluster.network.retain(|message| {
                let new = message.to.0 > 4 && describe(message).contains("accept ");
                !(new && message.entries.iter().any(|entry| entry.slot < Slot(20)))
            });
            if !cluster.sync_all() & !cluster.deliver_at(0) {
                break;
            }
        }
    }
    for id in [1, 2, 3].map(replica) {
        assert!(!knows_its_end(&cluster, id), "{id} may be destroyed, and its entries with it");
    }
    cluster.run(ELECTION * 6);
    assert_eq!(voters(&cluster, cluster.serving().unwrap()), nodes([4, 5, 6]));
}

// ---- quorum sizes other than majorities ----

/// Five replicas, led by replica 1. A commit quorum has two replicas, and an elect quorum has four.
fn fast() -> Cluster {
    let mut cluster = led_by_one(PAXOS, 5);
    let sizes = Some(Quorums { elect: 4, commit: 2 });
    cluster.reconfigure(replica(1), &[Change::SetQuorums(sizes)]).unwrap();
    cluster.run(HEARTBEAT * 3);
    assert_eq!(cluster.status(replica(1)).config.quorums, sizes);
    cluster
}

#[test]
fn with_small_commit_quorums_two_choose_and_four_elect() {
    let mut cluster = fast();
    for id in [3, 4, 5] {
        cluster.crash(replica(id));
    }
    let before = cluster.status(replica(1)).committed;
    cluster.propose(replica(1), 3).unwrap();
    let read = cluster.read(replica(1), ReadMode::Quorum);
    cluster.run(ELECTION * 4);
    assert_eq!(cluster.serving(), Some(replica(1)), "two replicas are enough to continue");
    assert_eq!(cluster.status(replica(1)).committed, Slot(before.0 + 3));
    assert!(cluster.answered[&read].is_some(), "two replicas intersect every elect quorum");
    cluster.crash(replica(1));
    cluster.restart(replica(3));
    cluster.restart(replica(4));
    cluster.run(ELECTION * 4);
    assert_eq!(cluster.serving(), None, "three are too few to elect");
    cluster.restart(replica(5));
    cluster.run(ELECTION * 4);
    assert_eq!(
        cluster.nodes[&replica(3)].delivered.0,
        before.0 + 3,
        "entries chosen by two replicas are kept"
    );
}

#[test]
fn quorum_sizes_that_do_not_intersect_are_refused() {
    let mut cluster = fast();
    let why = QuorumsError::Apart { elect: 4, commit: 2, voters: 6 };
    let refused = Err(StepError::Change(ChangeError::Quorums(why)));
    assert_eq!(cluster.reconfigure(replica(1), &[Change::AddVoter(NodeId(6))]), refused);
    let sizes = Some(Quorums { elect: 5, commit: 2 });
    let changes = [Change::AddVoter(NodeId(6)), Change::SetQuorums(sizes)];
    cluster.reconfigure(replica(1), &changes).unwrap();
    cluster.run(HEARTBEAT * 5);
    let config = cluster.status(replica(1)).config;
    assert_eq!((config.voters.len(), config.quorums, config.is_joint()), (6, sizes, false));
    let apart = Change::SetQuorums(Some(Quorums { elect: 3, commit: 3 }));
    let why = QuorumsError::Apart { elect: 3, commit: 3, voters: 6 };
    assert_eq!(
        cluster.reconfigure(replica(1), &[apart]),
        Err(StepError::Change(ChangeError::Quorums(why)))
    );
}

#[test]
fn with_small_elect_quorums_two_elect_and_four_choose() {
    let mut cluster = led_by_one(PAXOS, 5);
    let sizes = Some(Quorums { elect: 2, commit: 4 });
    cluster.reconfigure(replica(1), &[Change::SetQuorums(sizes)]).unwrap();
    cluster.run(HEARTBEAT * 3);
    let id = cluster.propose(replica(1), 1).unwrap();
    cluster.run(HEARTBEAT);
    cluster.crash(replica(1));
    cluster.run(ELECTION * 4);
    let leader = cluster.serving().unwrap();
    cluster.propose(leader, 1).unwrap();
    cluster.run(HEARTBEAT);
    assert!(cluster.chosen.values().any(|entry| entry.id == id[0]));
    let other = (2..=5).map(replica).find(|id| *id != leader).unwrap();
    cluster.crash(other);
    cluster.run(ELECTION * 4);
    assert_eq!(cluster.serving(), None, "three replicas can choose nothing, so none should lead");
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 300,
        max_shrink_iters: 300,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    /// Five replicas with elect quorums and commit quorums of different sizes.
    #[test]
    #[ignore = "long: many random cases"]
    fn groups_with_any_quorum_sizes_agree_under_random_schedules(
        seed: u64,
        tight: bool,
        acts in prop::collection::vec(schedules::act_or_change(PAXOS), 1..120)
    ) {
        let elect = u8::try_from(seed % 5 + 1).unwrap();
        let mut initial = members(5, 0);
        initial.quorums = Some(Quorums { elect, commit: 6 - elect });
        let cluster = Cluster::of(PAXOS, initial, seed, move |_| schedules::settings(tight));
        schedules::play(cluster, seed, &acts);
    }
}

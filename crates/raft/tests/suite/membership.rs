//! Tests membership changes: the rules in chapter 4 of Ongaro's thesis, and known bugs of other
//! systems.

use conclave_consensus::{
    Input, Kind, Membership, MembershipChange as Change, NodeId, Outcome, ReadMode, Settings, Slot,
    SnapshotMeta, StepError,
    cluster::{Cluster, ELECTION, HEARTBEAT, replica},
    conformance::membership::{is_settled, led_by_one, nodes, on, voters},
};

use crate::RAFT;

#[test]
fn thesis_4_3_in_a_joint_configuration_both_majorities_must_agree() {
    let changes = [2, 3].map(|id| Change::Remove(replica(id)));
    let changes =
        [&changes[..], &[Change::AddVoter(NodeId(4)), Change::AddVoter(NodeId(5))]].concat();
    for silent in [[2, 3], [4, 5]] {
        let mut cluster = led_by_one(RAFT, 3);
        cluster.reconfigure(replica(1), &changes).unwrap();
        for node in silent {
            let id = on(&cluster, replica(1), node);
            cluster.isolate(id);
        }
        let before = cluster.status(replica(1)).committed;
        cluster.propose(replica(1), 1).unwrap();
        let read = cluster.read(replica(1), ReadMode::Quorum);
        cluster.run(ELECTION / 2);
        assert_eq!(cluster.status(replica(1)).committed, before, "{silent:?} are silent");
        assert_eq!(cluster.answered.get(&read), None, "no read is confirmed either");
        cluster.run(ELECTION);
        assert_ne!(
            cluster.status(replica(1)).leader,
            Some(replica(1)),
            "check-quorum counts both sets"
        );
        cluster.cut.clear();
        let leader = cluster.elect();
        cluster.run(ELECTION * 2);
        let leader = cluster.serving().unwrap_or(leader);
        // The change has two valid outcomes. It completes if replicas 2 and 3 hold its entry. If
        // they lack the entry, one of them can become the leader and overwrite it.
        let (done, undone) = (nodes([1, 4, 5]), nodes([1, 2, 3]));
        let now = voters(&cluster, leader);
        assert!(now == done || (silent == [2, 3] && now == undone), "{now:?}");
    }
}

/// Regression test: a leader was re-elected while it moved replicas to other nodes. The leader
/// believed that a dead replica was active, and removed two other voters. The remaining voters
/// could never form a quorum.
#[test]
fn a_silent_replica_is_not_active_after_an_election() {
    let mut cluster = led_by_one(RAFT, 3);
    cluster.isolate(replica(3));
    cluster.run(ELECTION * 2);
    cluster.transfer(replica(1), replica(2)).unwrap();
    cluster.run_until_idle();
    assert_eq!(cluster.serving(), Some(replica(2)));
    let progress = cluster.status(replica(2)).progress.into_iter();
    let active: Vec<u64> = progress.filter(|of| of.active).map(|of| of.replica.0).collect();
    assert_eq!(active, [1]);
}

#[test]
pub(crate) fn thesis_4_1_no_change_before_an_entry_of_the_term_is_committed() {
    let mut cluster = led_by_one(RAFT, 3);
    cluster.stalled.extend([replica(2), replica(3)]);
    cluster.crash(replica(1));
    cluster.restart(replica(1));
    cluster.stalled.clear();
    cluster.now = cluster.now.after(ELECTION * 3);
    cluster.input(replica(1), Input::Tick).unwrap();
    while cluster.status(replica(1)).leader != Some(replica(1)) {
        if !cluster.deliver_at(0) {
            cluster.sync_all();
        }
    }
    let refused = cluster.reconfigure(replica(1), &[Change::AddVoter(NodeId(4))]);
    assert_eq!(refused, Err(StepError::NotServing));
    cluster.run_until_idle();
    assert!(cluster.reconfigure(replica(1), &[Change::AddVoter(NodeId(4))]).is_ok());
}

#[test]
fn thesis_4_2_2_a_removed_leader_commits_its_removal_without_counting_itself() {
    let mut cluster = led_by_one(RAFT, 3);
    cluster.propose(replica(1), 3).unwrap();
    cluster.reconfigure(replica(1), &[Change::Remove(replica(1))]).unwrap();
    cluster.isolate(replica(3));
    let before = cluster.status(replica(1)).committed;
    for _ in 0..4 {
        cluster.run(HEARTBEAT);
    }
    let config = cluster.status(replica(1)).config;
    assert!(config.is_joint() && cluster.status(replica(1)).committed < Slot(before.0 + 5));
    assert_eq!(
        cluster.serving(),
        Some(replica(1)),
        "replicas 1 and 2 are no majority of the voters 2 and 3"
    );
    cluster.cut.clear();
    cluster.run(HEARTBEAT * 3);
    assert_eq!(voters(&cluster, cluster.serving().unwrap()), nodes([2, 3]));
    cluster.check_outcomes();
}

#[test]
fn thesis_4_2_2_a_replica_may_run_for_election_until_its_removal_is_committed() {
    let mut cluster = Cluster::new(RAFT, 2, 1);
    cluster.elect_this(replica(2));
    cluster.reconfigure(replica(2), &[Change::Remove(replica(2))]).unwrap();
    while cluster.status(replica(2)).config.is_joint() {
        cluster.sync_all();
        assert!(cluster.deliver_at(0));
    }
    // Only replica 2 holds the entry that removes replica 2. Replica 1 lacks this entry, so it
    // still needs the vote of replica 2. But replica 2 has the longer log, and refuses to vote for
    // replica 1.
    cluster.isolate(replica(2));
    cluster.network.clear();
    cluster.run(ELECTION * 3);
    assert_eq!(cluster.serving(), None);
    cluster.cut.clear();
    cluster.run(ELECTION * 6);
    assert_eq!(cluster.serving(), Some(replica(1)));
    assert_eq!(voters(&cluster, replica(1)), nodes([1]));
    let term = cluster.status(replica(1)).ballot;
    cluster.run(ELECTION * 6);
    assert_eq!(cluster.status(replica(1)).ballot, term, "no further election follows");
}

/// Replica 1, the last leader, is down. Only replica 3 knows that the learner, replica 4, has
/// become a voter. So replica 3 asks replica 4 for a vote. Replica 4 has the longest log, and
/// replica 2 has the shortest log.
#[test]
fn thesis_4_2_2_a_learner_may_run_for_election_if_a_candidate_needs_its_vote() {
    let mut cluster = Cluster::with(RAFT, 3, 1, 1, Settings::default());
    cluster.elect_this(replica(3));
    cluster.run(HEARTBEAT * 2);
    cluster.isolate(replica(3));
    cluster.reconfigure(replica(3), &[Change::Promote(replica(4))]).unwrap();
    cluster.run_until_idle();
    cluster.now = cluster.now.after(ELECTION * 3);
    cluster.input(replica(1), Input::Tick).unwrap();
    while cluster.status(replica(1)).leader != Some(replica(1)) {
        let synced = cluster.sync_all();
        assert!(cluster.deliver_at(0) || synced);
    }
    cluster.cut.extend([(replica(1), replica(2)), (replica(2), replica(1))]);
    cluster.run_until_idle();
    let longest = cluster.status(replica(4)).last;
    cluster.crash(replica(1));
    cluster.cut.clear();
    cluster.run(ELECTION * 8);
    let leader = cluster.serving().expect("two of three voters are up");
    assert!(
        [replica(2), replica(3)].contains(&leader),
        "{leader}: the learner leads only until a voter can"
    );
    assert!(cluster.status(leader).committed > longest, "the entries of replica 4 are chosen");
    assert!(cluster.propose(leader, 1).is_ok());
    let term = cluster.status(leader).ballot;
    cluster.run(ELECTION * 6);
    assert_eq!(cluster.status(leader).ballot, term, "no further election follows");
    cluster.check_outcomes();
}

/// Only replica 3 knows that the learner, replica 4, has become a voter. So replica 3 asks replica
/// 4 for a vote. But replica 4 already follows a leader of a later term.
#[test]
fn thesis_4_2_2_a_learner_with_a_leader_ignores_a_candidate_of_an_earlier_term() {
    let mut cluster = Cluster::with(RAFT, 3, 1, 1, Settings::default());
    cluster.elect_this(replica(3));
    cluster.run(HEARTBEAT * 2);
    cluster.isolate(replica(3));
    cluster.reconfigure(replica(3), &[Change::Promote(replica(4))]).unwrap();
    cluster.run(ELECTION * 6);
    let leader = cluster.serving().expect("two of three are connected");
    assert_eq!(cluster.status(replica(4)).leader, Some(leader));
    cluster.cut.remove(&(replica(3), replica(4)));
    cluster.now = cluster.now.after(HEARTBEAT * 3);
    cluster.input(replica(3), Input::Tick).unwrap();
    assert_eq!(cluster.under_way("3→4 pre-vote").len(), 1);
    cluster.network.retain(|message| message.from == replica(3) && message.to == replica(4));
    assert!(cluster.deliver_at(0));
    assert_eq!(cluster.under_way("4→3 pre-vote-reply").len(), 1, "the answer shows the later term");
    assert_eq!(cluster.nodes[&replica(4)].core.as_ref().unwrap().next_deadline(), None);
}

/// Replica 3 has missed the removal of replica 4, and asks it for a vote. Replica 4 has the longer
/// log. Unlike a learner, it can never become a voter, so no election needs it.
#[test]
fn thesis_4_2_2_a_removed_replica_runs_for_no_election_although_a_candidate_asks_it() {
    let mut cluster = led_by_one(RAFT, 4);
    cluster.isolate(replica(3));
    cluster.reconfigure(replica(1), &[Change::Remove(replica(4))]).unwrap();
    cluster.run(HEARTBEAT * 3);
    assert!(cluster.status(replica(4)).config.has_removed(replica(4)));
    cluster.isolate(replica(4));
    cluster.cut.remove(&(replica(3), replica(4)));
    let from = cluster.transcript.len();
    cluster.run(ELECTION * 6);
    let has_sent = |what| cluster.transcript[from..].iter().any(|line| line.starts_with(what));
    assert!(has_sent("4→3 pre-vote-reply"), "replica 3 has asked");
    assert!(!has_sent("4→1 pre-vote "));
}

#[test]
fn thesis_4_2_2_a_removed_leader_takes_no_proposals() {
    let mut cluster = led_by_one(RAFT, 3);
    cluster.reconfigure(replica(1), &[Change::Remove(replica(1))]).unwrap();
    assert!(
        cluster.propose(replica(1), 1).is_ok(),
        "in the joint configuration it still has a vote"
    );
    while cluster.status(replica(1)).config.is_joint() {
        cluster.sync_all();
        assert!(cluster.deliver_at(0));
    }
    assert_eq!(cluster.status(replica(1)).leader, Some(replica(1)));
    assert_eq!(cluster.propose(replica(1), 1), Err(StepError::NotLeader { leader: None }));
    cluster.run_until_idle();
    cluster.check_outcomes();
}

#[test]
fn thesis_4_1_a_replica_votes_for_a_candidate_outside_its_configuration() {
    let mut cluster = led_by_one(RAFT, 3);
    cluster.isolate(replica(3));
    cluster.reconfigure(replica(1), &[Change::AddVoter(NodeId(4))]).unwrap();
    cluster.run(HEARTBEAT * 3);
    let added = on(&cluster, replica(1), 4);
    assert_eq!(voters(&cluster, added), nodes([1, 2, 3, 4]));
    assert!(!cluster.status(replica(3)).config.nodes.contains_key(&added));
    // Replica 1 is down, so a candidate needs the votes of all three other replicas.
    cluster.crash(replica(1));
    cluster.cut.clear();
    cluster.now = cluster.now.after(ELECTION * 3);
    cluster.elect_this(added);
    cluster.run(HEARTBEAT * 2);
    assert_eq!(cluster.status(replica(3)).leader, Some(added));
}

#[test]
pub(crate) fn the_next_leader_leaves_a_joint_configuration() {
    // The leader crashes before it appends the final configuration, or while only its own log holds
    // that configuration.
    for deliver in [false, true] {
        let mut cluster = led_by_one(RAFT, 3);
        cluster
            .reconfigure(replica(1), &[Change::AddVoter(NodeId(4)), Change::Remove(replica(3))])
            .unwrap();
        while cluster.status(replica(2)).last < Slot(2) {
            assert!(cluster.deliver_at(0));
        }
        cluster.sync(replica(2));
        if deliver {
            while cluster.status(replica(1)).config.is_joint() {
                cluster.sync_all();
                assert!(cluster.deliver_at(0));
            }
            cluster.network.clear();
        }
        cluster.crash(replica(1));
        cluster.now = cluster.now.after(ELECTION * 3);
        let added = on(&cluster, replica(2), 4);
        cluster.run(ELECTION * 6);
        cluster.restart(replica(1));
        cluster.run(ELECTION * 6);
        let leader = cluster.serving().unwrap();
        assert_eq!(voters(&cluster, leader), nodes([1, 2, 4]), "{deliver}");
        assert!(is_settled(&cluster, leader) && is_settled(&cluster, added), "{deliver}");
    }
}

#[test]
fn a_reelected_leader_leaves_a_joint_configuration() {
    let mut cluster = led_by_one(RAFT, 3);
    cluster.reconfigure(replica(1), &[Change::Remove(replica(3))]).unwrap();
    cluster.isolate(replica(1));
    cluster.run_until_idle();
    cluster.run(ELECTION + HEARTBEAT);
    assert_eq!(
        cluster.serving(),
        None,
        "it stepped down, and only its log holds the joint configuration"
    );
    cluster.cut.clear();
    cluster.now = cluster.now.after(ELECTION);
    cluster.elect_this(replica(1));
    cluster.run(HEARTBEAT * 2);
    assert_eq!(voters(&cluster, replica(1)), nodes([1, 2]));
    assert!(is_settled(&cluster, replica(1)));
}

#[test]
fn a_joint_configuration_stays_until_a_failed_transfer_ends() {
    let mut cluster = led_by_one(RAFT, 3);
    cluster.reconfigure(replica(1), &[Change::AddVoter(NodeId(4))]).unwrap();
    cluster.isolate(replica(3));
    let id = cluster.transfer(replica(1), replica(3)).unwrap();
    cluster.run(ELECTION / 2);
    assert!(cluster.status(replica(1)).config.is_joint());
    cluster.run(ELECTION);
    assert_eq!(cluster.lost.get(&id), Some(&Outcome::Dropped));
    assert_eq!(voters(&cluster, replica(1)), nodes([1, 2, 3, 4]));
    assert!(is_settled(&cluster, replica(1)));
}

#[test]
fn a_change_that_is_truncated_is_lost_and_no_longer_in_force() {
    let mut cluster = led_by_one(RAFT, 3);
    cluster.isolate(replica(1));
    let id = cluster.reconfigure(replica(1), &[Change::AddVoter(NodeId(4))]).unwrap();
    let added = on(&cluster, replica(1), 4);
    cluster.run_until_idle();
    cluster.now = cluster.now.after(ELECTION * 3);
    cluster.elect_this(replica(2));
    cluster.cut.clear();
    cluster.run(ELECTION);
    assert_eq!(cluster.lost.get(&id), Some(&Outcome::Dropped));
    assert_eq!(voters(&cluster, replica(1)), nodes([1, 2, 3]));
    // The next leader adds another replica, which must get a different id from `added`. If the two
    // replicas shared an id, a vote of one would count as a vote of the other.
    cluster.reconfigure(replica(2), &[Change::AddVoter(NodeId(5))]).unwrap();
    assert_ne!(on(&cluster, replica(2), 5), added);
    cluster.run(HEARTBEAT * 3);
    assert!(
        cluster.status(replica(2)).config.has_removed(added),
        "the replica of the failed change can be destroyed"
    );
    cluster.check_outcomes();
}

/// Each message contains only one entry. So the new replica receives slot 1 before the entry that
/// adds it to the group.
#[test]
fn a_new_replica_learns_the_first_members_from_slot_1() {
    let config = Settings { message_bytes_max: 1, inflight_messages_max: 1, ..Settings::default() };
    let mut cluster = Cluster::with(RAFT, 3, 1, 1, config);
    cluster.elect_this(replica(1));
    let founding = cluster.status(replica(1)).config;
    cluster.propose(replica(1), 9).unwrap();
    cluster.run_until_idle();
    cluster.reconfigure(replica(1), &[Change::AddLearner(NodeId(5))]).unwrap();
    let added = on(&cluster, replica(1), 5);
    let mut checkpoints = 0;
    while cluster.nodes[&added].delivered < cluster.status(replica(1)).last {
        if !cluster.sync_all() && !cluster.deliver_at(0) {
            cluster.run(HEARTBEAT);
        }
        cluster.checkpoint(added);
        let state = &cluster.nodes[&added].disk.state;
        if (Slot(1)..Slot(11)).contains(&state.slot) {
            checkpoints += 1;
            assert_eq!(state.config, founding, "a checkpoint of slot {}", state.slot);
        }
    }
    assert!(checkpoints > 0);
}

/// The first leader writes the initial members at slot 1. A second leader with an empty log can
/// overwrite this entry, so the second leader must also write the members.
#[test]
fn each_leader_of_an_empty_log_writes_the_first_members_at_slot_1() {
    let mut cluster = Cluster::new(RAFT, 3, 1);
    let founding = cluster.status(replica(1)).config;
    cluster.now = cluster.now.after(ELECTION * 2);
    cluster.input(replica(1), Input::Tick).unwrap();
    while cluster.status(replica(1)).leader.is_none() {
        cluster.sync_all();
        assert!(cluster.deliver_at(0));
    }
    cluster.isolate(replica(1));
    cluster.run_until_idle();
    cluster.now = cluster.now.after(ELECTION * 3);
    cluster.elect_this(replica(2));
    cluster.cut.clear();
    cluster.run(ELECTION);
    for id in 1..=3 {
        let first = &cluster.nodes[&replica(id)].disk.entries[&Slot(1)];
        assert_eq!(
            (first.kind, Membership::decode(&first.payload)),
            (Kind::Config, Ok(founding.clone()))
        );
        assert_eq!(first.ballot.round, 2);
    }
}

#[test]
fn a_checkpoint_without_voters_is_refused() {
    let mut cluster = led_by_one(RAFT, 3);
    cluster.propose(replica(1), 3).unwrap();
    cluster.reconfigure(replica(1), &[Change::AddLearner(NodeId(4))]).unwrap();
    cluster.run_until_idle();
    let ballot = cluster.status(replica(1)).ballot;
    // The checkpoint has no voters, so the core must refuse it. The core no longer knows the real
    // membership at slot 2, so it cannot find the error by comparing the two memberships.
    let meta = SnapshotMeta { slot: Slot(2), ballot, ..Default::default() };
    let now = cluster.now;
    let core = cluster.core(replica(1));
    assert!(matches!(core.step(now, Input::Compacted(meta)), Err(StepError::Broken(_))));
}

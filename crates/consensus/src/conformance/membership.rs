//! Tests membership changes.

use std::collections::BTreeSet;

use crate::{
    ChangeError, Input, Kind, Membership, MembershipChange as Change, NodeId, ReadMode, ReplicaId,
    Settings, Slot, SnapshotMeta, StepError,
    cluster::{Agreement, Cluster, ELECTION, Engine, HEARTBEAT, replica},
};

/// A group of voters led by replica 1.
#[must_use]
pub fn led_by_one(engine: Engine, voters: u64) -> Cluster {
    let mut cluster = Cluster::new(engine, voters, 1);
    cluster.elect_this(replica(1));
    cluster
}

/// Returns the nodes of all voters, according to the latest membership of the replica `id`.
#[must_use]
pub fn voters(cluster: &Cluster, id: ReplicaId) -> BTreeSet<NodeId> {
    let membership = cluster.status(id).config;
    membership.voters.iter().map(|id| membership.nodes[id]).collect()
}

/// A set of node ids, for comparisons.
#[must_use]
pub fn nodes<const N: usize>(ids: [u64; N]) -> BTreeSet<NodeId> {
    ids.map(NodeId).into()
}

/// Looks up `node` in the latest membership that replica `id` knows. Returns the replica on that
/// node.
#[must_use]
pub fn on(cluster: &Cluster, id: ReplicaId, node: u64) -> ReplicaId {
    let membership = cluster.status(id).config;
    *membership.nodes.iter().find(|(_, on)| **on == NodeId(node)).unwrap().0
}

/// Whether the replica knows that the last membership change is complete.
#[must_use]
pub fn is_settled(cluster: &Cluster, id: ReplicaId) -> bool {
    let told = &cluster.nodes[&id].told;
    told.as_ref().is_some_and(|(membership, _, committed)| *committed && !membership.is_joint())
}

/// Whether the replica knows that its removal is committed. If so, its data can be deleted.
#[must_use]
pub fn knows_its_end(cluster: &Cluster, id: ReplicaId) -> bool {
    let told = &cluster.nodes[&id].told;
    told.as_ref().is_some_and(|(membership, _, committed)| *committed && membership.has_removed(id))
}

pub fn voters_change_through_a_joint_configuration_that_ends_by_itself(engine: Engine) {
    let mut cluster = led_by_one(engine, 3);
    let changes =
        [Change::AddVoter(NodeId(4)), Change::Remove(replica(2)), Change::AddLearner(NodeId(5))];
    let id = cluster.reconfigure(replica(1), &changes).unwrap();
    let on_append = engine.agreement == Agreement::Prefixes;
    assert_eq!(
        cluster.status(replica(1)).config.is_joint(),
        on_append,
        "in force on append, or once chosen"
    );
    cluster.run(HEARTBEAT * 5);
    let entry = cluster.chosen.values().find(|entry| entry.id == id).unwrap();
    assert!(
        Membership::decode(&entry.payload).unwrap().is_joint(),
        "the entry that decides the change carries the id"
    );
    assert_eq!(cluster.lost.get(&id), None);
    for node in [1, 3, 4, 5] {
        let at = on(&cluster, replica(1), node);
        assert_eq!(voters(&cluster, at), nodes([1, 3, 4]), "{at}");
        assert!(is_settled(&cluster, at), "{at}");
        assert_eq!(
            cluster.nodes[&at].delivered,
            cluster.nodes[&replica(1)].delivered,
            "{at} started with an empty log"
        );
    }
    assert!(knows_its_end(&cluster, replica(2)));
}

pub fn impossible_and_concurrent_changes_are_refused(engine: Engine) {
    let mut cluster = led_by_one(engine, 3);
    let learner = [Change::AddLearner(NodeId(4))];
    let leader = Some(replica(1));
    assert_eq!(cluster.reconfigure(replica(2), &learner), Err(StepError::NotLeader { leader }));
    for (change, why) in [
        (Change::Remove(replica(9)), ChangeError::UnknownReplica(replica(9))),
        (Change::Promote(replica(2)), ChangeError::NotLearner(replica(2))),
        (Change::AddVoter(NodeId(3)), ChangeError::NodeTaken(NodeId(3))),
    ] {
        assert_eq!(cluster.reconfigure(replica(1), &[change]), Err(StepError::Change(why)));
    }
    let all = [1, 2, 3].map(|id| Change::Remove(replica(id)));
    assert_eq!(
        cluster.reconfigure(replica(1), &all),
        Err(StepError::Change(ChangeError::NoVoters))
    );
    cluster.reconfigure(replica(1), &learner).unwrap();
    assert!(!cluster.status(replica(1)).config.is_joint(), "a change of learners only is simple");
    let another = [Change::AddLearner(NodeId(5))];
    assert_eq!(cluster.reconfigure(replica(1), &another), Err(StepError::ChangeInProgress));
    cluster.run(HEARTBEAT);
    assert!(!cluster.status(replica(1)).config.is_joint());
    cluster.reconfigure(replica(1), &another).unwrap();
    cluster.run(HEARTBEAT);
    cluster.isolate(replica(3));
    cluster.transfer(replica(1), replica(3)).unwrap();
    let refused = cluster.reconfigure(replica(1), &learner);
    assert_eq!(refused, Err(StepError::NotLeader { leader: None }), "no change during a transfer");
}

/// Runs the cluster until the current membership of replica 1 has a learner.
fn until_there_are_learners(cluster: &mut Cluster) {
    while cluster.status(replica(1)).config.learners.is_empty() {
        assert!(cluster.sync_all() | cluster.deliver_at(0));
    }
}

pub fn a_learner_is_promoted_once_it_has_caught_up(engine: Engine) {
    let mut cluster = led_by_one(engine, 3);
    cluster.propose(replica(1), 20).unwrap();
    cluster.run_until_idle();
    cluster.reconfigure(replica(1), &[Change::AddLearner(NodeId(4))]).unwrap();
    until_there_are_learners(&mut cluster);
    let learner = on(&cluster, replica(1), 4);
    cluster.isolate(learner);
    cluster.run(HEARTBEAT * 2);
    let refused = cluster.reconfigure(replica(1), &[Change::Promote(learner)]);
    let last = cluster.last_chosen();
    assert!(last > Slot(20));
    assert_eq!(
        refused,
        Err(StepError::LearnerNotReady { replica: learner, matched: Slot(0), last }),
        "a learner that lacks more than a tenth is refused"
    );
    cluster.cut.clear();
    cluster.run(HEARTBEAT * 3);
    cluster.reconfigure(replica(1), &[Change::Promote(learner)]).unwrap();
    cluster.run(HEARTBEAT * 2);
    assert_eq!(voters(&cluster, replica(1)), nodes([1, 2, 3, 4]));
    cluster.crash(replica(2));
    cluster.propose(replica(1), 1).unwrap();
    cluster.run(HEARTBEAT);
    assert_eq!(
        cluster.nodes[&learner].delivered,
        cluster.nodes[&replica(1)].delivered,
        "its vote counts"
    );
    cluster.transfer(replica(1), learner).unwrap();
    cluster.run_until_idle();
    assert_eq!(cluster.serving(), Some(learner));
}

pub fn the_leader_promotes_learners_if_enabled(engine: Engine) {
    let settings = Settings { promote_within_entries: Some(2), ..Settings::default() };
    let mut cluster = Cluster::with(engine, 1, 0, 1, settings);
    cluster.run(HEARTBEAT);
    cluster.propose(replica(1), 20).unwrap();
    cluster.run_until_idle();
    cluster.reconfigure(replica(1), &[2, 3].map(|node| Change::AddLearner(NodeId(node)))).unwrap();
    until_there_are_learners(&mut cluster);
    let late = on(&cluster, replica(1), 3);
    cluster.isolate(late);
    cluster.run(HEARTBEAT * 6);
    assert_eq!(
        voters(&cluster, replica(1)),
        nodes([1, 2]),
        "only the learner that answers is promoted"
    );
    cluster.run(ELECTION * 2);
    assert_eq!(voters(&cluster, replica(1)), nodes([1, 2]));
    cluster.cut.clear();
    cluster.run(HEARTBEAT * 6);
    assert_eq!(voters(&cluster, replica(1)), nodes([1, 2, 3]));
}

pub fn a_removed_leader_completes_the_change_and_transfers_leadership(engine: Engine) {
    let mut cluster = led_by_one(engine, 3);
    cluster.propose(replica(1), 3).unwrap();
    cluster.reconfigure(replica(1), &[Change::Remove(replica(1))]).unwrap();
    let begun = cluster.now;
    cluster.run_until_idle();
    cluster.run(HEARTBEAT * 2);
    let leader = cluster.serving().unwrap();
    assert!(
        leader != replica(1) && cluster.now.since(begun) <= HEARTBEAT * 2,
        "the election did not wait for a timeout"
    );
    assert_eq!(voters(&cluster, leader), nodes([2, 3]));
    assert!(knows_its_end(&cluster, replica(1)));
    assert_ne!(cluster.status(replica(1)).leader, Some(replica(1)));
    let ballot = cluster.status(leader).ballot;
    cluster.run(ELECTION * 10);
    assert_eq!(
        (cluster.serving(), cluster.status(leader).ballot),
        (Some(leader), ballot),
        "no further election follows"
    );
    cluster.check_outcomes();
}

pub fn a_removed_replica_that_missed_its_removal_disturbs_no_election(engine: Engine) {
    let mut cluster = led_by_one(engine, 4);
    cluster.isolate(replica(4));
    cluster.reconfigure(replica(1), &[Change::Remove(replica(4))]).unwrap();
    cluster.run(ELECTION * 10);
    let ballot = cluster.status(replica(1)).ballot;
    cluster.cut.clear();
    cluster.run(ELECTION * 10);
    assert_eq!((cluster.serving(), cluster.status(replica(1)).ballot), (Some(replica(1)), ballot));
    // In Paxos, replica 4 learns that it was removed: it asks the other replicas for a leader, and
    // their answers show the removal. In Raft, replica 4 does not learn of its removal, because the
    // leader has stopped contacting it during the long isolation.
    assert_eq!(knows_its_end(&cluster, replica(4)), engine.agreement == Agreement::Slots);
    // Replica 4 cannot win an election even after the leader has crashed, because it lacks entries
    // that a majority holds.
    cluster.crash(replica(1));
    cluster.run(ELECTION * 6);
    assert!([Some(replica(2)), Some(replica(3))].contains(&cluster.serving()));
}

pub fn learners_count_for_no_quorum(engine: Engine) {
    let mut cluster = Cluster::with(engine, 3, 2, 1, Settings::default());
    cluster.elect_this(replica(1));
    cluster.isolate(replica(2));
    cluster.isolate(replica(3));
    let read = cluster.read(replica(1), ReadMode::Quorum);
    let asked = cluster.read(replica(4), ReadMode::Follower);
    cluster.reconfigure(replica(1), &[Change::AddVoter(NodeId(6))]).unwrap();
    let begun = cluster.status(replica(1)).config;
    cluster.run(ELECTION / 2);
    assert!(!cluster.answered.contains_key(&read) && !cluster.answered.contains_key(&asked));
    assert_eq!(cluster.status(replica(1)).config, begun, "the change does not progress");
    cluster.run(ELECTION);
    assert_eq!(cluster.serving(), None);
    assert_eq!(cluster.answered[&read], None);
}

pub fn a_new_replica_catches_up_by_a_snapshot_that_does_not_name_it(engine: Engine) {
    let settings = Settings {
        compaction_margin_entries: 1,
        compaction_lag_entries_max: 2,
        ..Settings::default()
    };
    let mut cluster = Cluster::with(engine, 3, 0, 1, settings);
    cluster.elect_this(replica(1));
    cluster.propose(replica(1), 9).unwrap();
    cluster.run_until_idle();
    cluster.checkpoint(replica(1));
    cluster.reconfigure(replica(1), &[Change::AddVoter(NodeId(4))]).unwrap();
    cluster.run(HEARTBEAT * 2);
    let added = on(&cluster, replica(1), 4);
    assert!(cluster.fetch(added));
    let (membership, _, committed) = cluster.nodes[&added].told.clone().unwrap();
    assert!(
        committed && !membership.nodes.contains_key(&added) && !membership.has_removed(added),
        "not yet added"
    );
    // After this restart, the added replica knows only an old membership, in which it is not a
    // member. The replica must wait for the leader, and must not conclude that it was removed.
    cluster.run_until_idle();
    cluster.crash(added);
    cluster.restart(added);
    cluster.run(ELECTION);
    assert_eq!(cluster.nodes[&added].delivered, cluster.nodes[&replica(1)].delivered);
    assert_eq!(voters(&cluster, added), nodes([1, 2, 3, 4]));
}

pub fn a_checkpoint_with_a_wrong_membership_is_refused(engine: Engine) {
    let mut cluster = led_by_one(engine, 3);
    cluster.propose(replica(1), 3).unwrap();
    cluster.run_until_idle();
    cluster.checkpoint(replica(1));
    let before = cluster.nodes[&replica(1)].disk.state.config.clone();
    assert_eq!(before.nodes.len(), 3);
    cluster.reconfigure(replica(1), &[Change::AddLearner(NodeId(4))]).unwrap();
    cluster.run(HEARTBEAT);
    let (now, slot) = (cluster.now, cluster.last_chosen());
    let (ballot, membership) =
        (cluster.nodes[&replica(1)].disk.entries[&slot].ballot, cluster.status(replica(1)).config);
    let right = SnapshotMeta { slot, ballot, config: membership, generation: 0 };
    // The checkpoint `wrong` includes the entry that changes the membership, but still has the old
    // membership. Only a faulty driver produces such a checkpoint.
    let wrong = SnapshotMeta { config: before, ..right.clone() };
    let core = cluster.core(replica(1));
    core.step(now, Input::Compacted(right)).unwrap();
    assert!(matches!(core.step(now, Input::Compacted(wrong)), Err(StepError::Broken(_))));
}

pub fn all_voters_can_be_replaced_at_once_under_load(engine: Engine) {
    let mut cluster = led_by_one(engine, 3);
    let go = [1, 2, 3].map(|id| Change::Remove(replica(id)));
    let come = [4, 5, 6].map(|node| Change::AddVoter(NodeId(node)));
    let mut taken = cluster.propose(replica(1), 5).unwrap();
    cluster.reconfigure(replica(1), &[go, come].concat()).unwrap();
    // Some engines refuse these proposals, because the change is not chosen yet.
    taken.extend(cluster.propose(replica(1), 5).into_iter().flatten());
    cluster.run(ELECTION);
    let leader = cluster.serving().unwrap();
    assert_eq!(voters(&cluster, leader), nodes([4, 5, 6]));
    for id in [1, 2, 3].map(replica) {
        assert!(knows_its_end(&cluster, id), "{id}");
        cluster.crash(id);
    }
    taken.extend(cluster.propose(leader, 3).unwrap());
    cluster.run(HEARTBEAT);
    let commands = cluster.chosen.values().filter(|entry| entry.kind == Kind::Command);
    assert_eq!(commands.map(|entry| entry.id).collect::<Vec<_>>(), taken);
}

pub fn the_caller_can_assign_the_ids_of_new_replicas(engine: Engine) {
    let mut cluster = led_by_one(engine, 3);
    let assigned = |nth| ReplicaId(ReplicaId::ASSIGNED_MIN.0 + nth);
    for nth in [4, 6] {
        cluster.add_learner(replica(1), assigned(nth), NodeId(nth)).unwrap();
        cluster.run(HEARTBEAT * 3);
        assert_eq!(on(&cluster, replica(1), nth), assigned(nth));
    }
    let refused = Err(StepError::Change(ChangeError::IdsExhausted));
    assert_eq!(cluster.add_learner(replica(1), assigned(5), NodeId(5)), refused, "out of order");
    let promotion = [Change::Promote(assigned(4)), Change::Remove(replica(3))];
    cluster.reconfigure(replica(1), &promotion).unwrap();
    cluster.run(HEARTBEAT * 5);
    assert_eq!(voters(&cluster, assigned(4)), nodes([1, 2, 4]));
    assert!(!knows_its_end(&cluster, assigned(6)) && knows_its_end(&cluster, replica(3)));
}

//! Tests for known bugs of other systems. Each test fails if the bug exists here.

use conclave_consensus::{
    Ballot, Entry, Input, Kind, Membership, NodeId, Outcome, ProposalId, ReplicaId, Settings, Slot,
    cluster::{Cluster, ELECTION, HEARTBEAT, replica},
};

use crate::{
    RAFT,
    logs::{self, terms, write_disk},
};

#[test]
pub(crate) fn a_membership_change_is_in_force_on_append_and_reverted_by_truncation() {
    let mut cluster = logs::cluster_of(2, &[&[1], &[1, 2], &[1, 2]], Settings::default());
    cluster.crash(replica(1));
    let mut config = Membership::of_voters((1..=3).map(|id| (replica(id), NodeId(id))));
    config.learners.insert(replica(4));
    config.nodes.insert(replica(4), NodeId(4));
    config.next_replica = ReplicaId(5);
    let entry = Entry {
        slot: Slot(2),
        ballot: Ballot::term(1),
        kind: Kind::Config,
        id: ProposalId::NONE,
        payload: config.encode(),
    };
    cluster.node(replica(1)).disk.entries.insert(Slot(2), entry.clone());
    cluster.node(replica(1)).view = cluster.nodes[&replica(1)].disk.clone();
    cluster.restart(replica(1));
    assert_eq!(
        cluster.status(replica(1)).config,
        config,
        "the configuration is in force before it is committed"
    );
    cluster.elect_this(replica(2));
    cluster.run(HEARTBEAT * 2);
    assert_eq!(cluster.status(replica(1)).config.nodes.len(), 3, "the entry was truncated");
    assert!(cluster.nodes[&replica(1)].told.is_some());
}

#[test]
pub(crate) fn pre_vote_and_check_quorum_do_not_deadlock_over_a_higher_term() {
    let mut cluster = Cluster::new(RAFT, 3, 1);
    cluster.elect_this(replica(1));
    cluster.crash(replica(3));
    write_disk(&mut cluster, replica(3), 9, &[]);
    cluster.restart(replica(3));
    cluster.run(ELECTION * 4);
    let leader = cluster.serving().unwrap();
    assert!(cluster.status(leader).ballot.round > 9);
    assert!(cluster.ids().into_iter().all(|id| cluster.status(id).leader == Some(leader)));
}

#[test]
pub(crate) fn a_granted_pre_vote_does_not_refresh_last_contact() {
    let mut cluster = Cluster::new(RAFT, 3, 1);
    cluster.elect_this(replica(1));
    cluster.crash(replica(1));
    cluster.now = cluster.now.after(ELECTION * 3);
    let due = |cluster: &Cluster| cluster.nodes[&replica(3)].core.as_ref().unwrap().next_deadline();
    let before = due(&cluster);
    cluster.input(replica(2), Input::Tick).unwrap();
    cluster.network.retain(|message| message.to == replica(3));
    assert!(cluster.deliver_at(0));
    assert_eq!(cluster.under_way("3→2 pre-vote-reply t1 granted").len(), 1);
    assert_eq!(due(&cluster), before);
}

#[test]
pub(crate) fn a_completed_write_does_not_count_for_truncated_entries() {
    let mut cluster = Cluster::new(RAFT, 3, 1);
    cluster.elect_this(replica(1));
    cluster.stalled.insert(replica(3));
    cluster.propose(replica(1), 4).unwrap();
    while cluster.status(replica(3)).last < Slot(5) {
        assert!(cluster.deliver_at(0));
    }
    // Replica 3 is writing four entries to its disk. Replicas 1 and 2 crash before they have synced
    // these entries, and then restart. Replica 2 becomes the leader of a later term, and replaces
    // the four entries with one entry.
    cluster.crash(replica(1));
    cluster.network.clear();
    assert_eq!(cluster.status(replica(2)).last, Slot(5));
    cluster.crash(replica(2));
    assert_eq!(cluster.nodes[&replica(3)].disk.entries.len(), 1);
    assert_eq!(cluster.status(replica(3)).persisted, Slot(1));
    cluster.restart(replica(1));
    cluster.restart(replica(2));
    // The disk of replica 3 still hangs, so the truncation waits until the four entries are
    // written.
    cluster.elect_this(replica(2));
    assert_eq!(
        (cluster.status(replica(3)).last, cluster.status(replica(3)).persisted),
        (Slot(2), Slot(1))
    );
    cluster.sync_some(replica(3), 1);
    assert_eq!(
        cluster.status(replica(3)).persisted,
        Slot(1),
        "the four old entries are durable, but the new one is not"
    );
    cluster.stalled.clear();
    cluster.run(HEARTBEAT * 3);
    assert_eq!(terms(&cluster, replica(3)), terms(&cluster, replica(2)));
}

#[test]
pub(crate) fn a_truncated_entry_that_is_chosen_later_is_never_reported_dropped() {
    let mut cluster = Cluster::new(RAFT, 5, 1);
    cluster.elect_this(replica(1));
    cluster.run(HEARTBEAT * 2);
    // The entry of the next proposal reaches only replicas 1 and 2.
    for id in 3..=5 {
        cluster.cut.insert((replica(1), replica(id)));
    }
    let ids = cluster.propose(replica(1), 1).unwrap();
    cluster.run_until_idle();
    cluster.cut.clear();
    // Replica 3 wins the next election while replicas 1 and 2 are isolated. Then the test delivers
    // the new leader's no-op only to replica 1. So only replica 1 overwrites the proposal's entry.
    cluster.isolate(replica(1));
    cluster.isolate(replica(2));
    cluster.now = cluster.now.after(ELECTION * 3);
    while cluster.status(replica(3)).leader != Some(replica(3)) {
        cluster.now = cluster.now.after(HEARTBEAT * 4);
        cluster.input(replica(3), Input::Tick).unwrap();
        for _ in 0..6 {
            cluster.sync_all();
            while cluster.status(replica(3)).leader != Some(replica(3)) && cluster.deliver_at(0) {}
        }
    }
    let no_op = cluster.network.iter().position(|message| message.to == replica(1)).unwrap();
    let no_op = cluster.network.remove(no_op).unwrap();
    cluster.network.clear();
    cluster.input(replica(1), Input::Message(no_op)).unwrap();
    cluster.sync(replica(1));
    assert_eq!(terms(&cluster, replica(1)).last(), Some(&2), "truncated");
    assert!(cluster.lost.is_empty(), "the outcome is not reported yet");
    // Replicas 4 and 5 elect replica 2, which still holds the entry and gets it chosen.
    cluster.network.clear();
    cluster.crash(replica(3));
    cluster.cut.clear();
    cluster.isolate(replica(1));
    cluster.elect_this(replica(2));
    assert!(cluster.chosen.values().any(|entry| entry.id == ids[0]));
    cluster.cut.clear();
    cluster.restart(replica(3));
    cluster.run(ELECTION * 3);
    assert!(cluster.lost.is_empty());
    cluster.check_outcomes();
}

#[test]
fn a_truncated_entry_is_dropped_only_once_another_one_is_chosen() {
    let mut cluster = Cluster::new(RAFT, 3, 1);
    cluster.elect_this(replica(1));
    cluster.isolate(replica(1));
    let ids = cluster.propose(replica(1), 3).unwrap();
    cluster.run_until_idle();
    cluster.now = cluster.now.after(ELECTION * 3);
    cluster.elect_this(replica(2));
    assert!(cluster.lost.is_empty());
    cluster.cut.clear();
    cluster.run(ELECTION);
    assert!(
        ids.iter().all(|id| cluster.lost.get(id) == Some(&Outcome::Dropped)),
        "{:?}",
        cluster.lost
    );
    cluster.check_outcomes();
}

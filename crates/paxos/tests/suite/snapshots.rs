//! Tests snapshots and the removal of old entries from the log.

use std::collections::BTreeMap;

use conclave_consensus::{
    Ballot, Entry, Input, MembershipChange, NodeId, Settings, Slot, SnapshotMeta,
    cluster::{Cluster, ELECTION, replica},
    conformance::snapshots::with_laggard,
};

use crate::PAXOS;

#[test]
fn a_fetch_names_every_replica_that_can_serve_the_snapshot() {
    let cluster = with_laggard(PAXOS);
    assert_eq!(cluster.nodes[&replica(3)].fetching.clone().unwrap().1, [1, 2].map(replica));
}

#[test]
fn entries_accepted_above_a_snapshot_stay_on_disk() {
    // The leader proposes six entries. `lost` holds the indexes of the entries that never reach
    // replica 3. Replica 3 accepts the rest, but does not learn that any entry is chosen. Then it
    // gets a snapshot up to `slot`.
    for (lost, slot) in [(0..4, 4), (4..6, 2), (0..0, 4), (1..3, 2)] {
        let mut cluster = Cluster::new(PAXOS, 3, 1);
        cluster.elect_this(replica(1));
        cluster.cut.insert((replica(1), replica(2)));
        for place in 0..6 {
            cluster.propose(replica(1), 1).unwrap();
            cluster.network.retain(|message| message.to == replica(3) && !lost.contains(&place));
            while cluster.deliver_at(0) {}
            cluster.sync(replica(3));
            cluster.network.clear();
        }
        let accepted = cluster.nodes[&replica(3)].disk.entries.clone();
        let config = cluster.status(replica(3)).config;
        let ballot = Ballot { round: 9, ..Ballot::default() };
        let meta = SnapshotMeta { slot: Slot(slot), ballot, config, generation: 1 };
        cluster.input(replica(3), Input::SnapshotReady(meta)).unwrap();
        cluster.sync(replica(3));
        let status = cluster.status(replica(3));
        assert_eq!((status.committed, status.applied), (Slot(slot), Slot(slot)));
        let above = |entries: &BTreeMap<Slot, Entry>| {
            entries.range(Slot(slot + 1)..).map(|(_, entry)| entry.clone()).collect::<Vec<_>>()
        };
        assert_eq!(
            above(&cluster.nodes[&replica(3)].disk.entries),
            above(&accepted),
            "{lost:?} {slot}"
        );
        cluster.crash(replica(3));
        cluster.restart(replica(3));
        assert_eq!(
            cluster.status(replica(3)).last,
            accepted.keys().next_back().copied().unwrap().max(Slot(slot))
        );
    }
}

#[test]
fn a_crash_between_the_filler_and_the_snapshot_changes_nothing() {
    let mut cluster = Cluster::new(PAXOS, 3, 1);
    cluster.elect_this(replica(1));
    cluster.cut.insert((replica(1), replica(2)));
    cluster.propose(replica(1), 1).unwrap();
    cluster.network.clear();
    cluster.propose(replica(1), 1).unwrap();
    cluster.run_until_idle();
    let config = cluster.status(replica(3)).config;
    let meta = SnapshotMeta { slot: Slot(1), config, generation: 1, ..SnapshotMeta::default() };
    cluster.input(replica(3), Input::SnapshotReady(meta)).unwrap();
    assert!(cluster.transcript.iter().any(|line| line == "3 writes [1:t0]"), "the filler");
    cluster.sync_some(replica(3), 1);
    cluster.crash(replica(3));
    assert!(cluster.nodes[&replica(3)].disk.entries.contains_key(&Slot(1)));
    cluster.restart(replica(3));
    assert_eq!(cluster.status(replica(3)).persisted, Slot(0), "slot 1 is a gap as before");
    cluster.cut.clear();
    cluster.run(ELECTION * 3);
    cluster.check_outcomes();
    assert_eq!(cluster.nodes[&replica(3)].delivered, Slot(2));
}

/// If a replica that needs a snapshot became the leader, the whole group would have to wait for
/// this snapshot. A snapshot can be large.
#[test]
fn a_replica_that_needs_a_snapshot_lets_the_others_lead() {
    let mut cluster = with_laggard(PAXOS);
    for id in cluster.ids() {
        cluster.crash(id);
        cluster.restart(id);
    }
    // The replica that needs a snapshot is the first to search for a leader.
    cluster.now = cluster.now.after(ELECTION * 2);
    cluster.input(replica(3), Input::Tick).unwrap();
    cluster.run_until_idle();
    cluster.run(ELECTION * 2);
    assert!(cluster.nodes[&replica(3)].fetching.is_some(), "the state is still on its way");
    assert!(cluster.serving().is_some_and(|leader| leader != replica(3)));
}

/// A leader is a candidate for a moment after each change of the membership. A needless snapshot
/// would hide the outcome of the follower's open proposals.
#[test]
fn a_checkpoint_during_a_change_of_the_membership_causes_no_snapshot() {
    let settings = Settings { compaction_margin_entries: 2, ..Settings::default() };
    let mut cluster = Cluster::with(PAXOS, 3, 0, 1, settings);
    cluster.elect_this(replica(1));
    cluster.isolate(replica(3));
    cluster.propose(replica(1), 8).unwrap();
    cluster.run_until_idle();
    cluster.reconfigure(replica(1), &[MembershipChange::AddLearner(NodeId(4))]).unwrap();
    while cluster.status(replica(1)).ballot.config == 0 {
        cluster.sync_all();
        assert!(cluster.deliver_at(0));
    }
    assert_eq!(cluster.serving(), None);
    cluster.checkpoint(replica(1));
    assert!(cluster.nodes[&replica(1)].disk.state.slot >= Slot(8));
    cluster.step(replica(1), Input::CutLog(Slot(8))).unwrap();
    cluster.cut.clear();
    cluster.run(ELECTION);
    assert_eq!(cluster.nodes[&replica(3)].fetching, None);
    assert_eq!(cluster.nodes[&replica(3)].delivered, cluster.last_chosen());
}

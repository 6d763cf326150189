//! Tests batches, pipelined messages, followers that need old entries, and which entries a log
//! keeps after a snapshot.

use bytes::Bytes;
use conclave_consensus::{
    Ballot, Input, NodeId, Proposal, ProposalId, Settings, Slot, SnapshotMeta,
    cluster::{Cluster, HEARTBEAT, replica},
};

use crate::{RAFT, logs};

fn proposal(sequence: u64, size: usize) -> Proposal {
    Proposal { id: ProposalId { node: NodeId(1), sequence }, payload: Bytes::from(vec![7; size]) }
}

#[test]
fn a_follower_acknowledges_once_per_drain() {
    let mut cluster = Cluster::new(RAFT, 3, 1);
    cluster.elect_this(replica(1));
    for _ in 0..5 {
        cluster.propose(replica(1), 1).unwrap();
    }
    let for_two: Vec<_> =
        cluster.network.iter().filter(|message| message.to == replica(2)).cloned().collect();
    assert_eq!(for_two.len(), 5, "pipelined: no message waits for the previous one");
    cluster.network.retain(|message| message.to != replica(2));
    for message in for_two {
        cluster.step(replica(2), Input::Message(message)).unwrap();
    }
    cluster.drain(replica(2));
    cluster.sync(replica(2));
    assert_eq!(cluster.under_way("2→1 append-reply").len(), 1);
}

#[test]
fn a_commit_is_reported_at_once_and_together_with_new_entries() {
    let mut cluster = Cluster::new(RAFT, 3, 1);
    cluster.elect_this(replica(1));
    cluster.propose(replica(1), 1).unwrap();
    cluster.run_until_idle();
    assert!(
        (1..=3).all(|id| cluster.nodes[&replica(id)].delivered == Slot(2)),
        "no beat was needed"
    );
    // Between two calls of `drain`, the leader gets two inputs: the acknowledgement that commits
    // slot 3, and a new proposal. It must send each follower only one message, which contains both
    // the commit slot and the proposal.
    cluster.propose(replica(1), 1).unwrap();
    cluster.sync_all();
    while !cluster.network.iter().any(|message| message.to == replica(1)) {
        assert!(cluster.deliver_at(0) || cluster.sync(replica(2)));
        cluster.sync(replica(2));
    }
    let place = cluster.network.iter().position(|message| message.to == replica(1)).unwrap();
    let acknowledgement = cluster.network.remove(place).unwrap();
    cluster.step(replica(1), Input::Message(acknowledgement)).unwrap();
    cluster
        .step(replica(1), Input::Propose { batch: vec![proposal(1_000, 1)], only_in: None })
        .unwrap();
    let from = cluster.transcript.len();
    cluster.drain(replica(1));
    let lines = cluster.transcript[from..].join("\n");
    assert_eq!(lines.matches("commit 3 [4/1]").count(), 2, "{lines}");
    assert_eq!(lines.matches("append t1").count(), 2, "{lines}");
}

/// Settings with which a leader drops each committed entry from its memory.
fn without_cache() -> Settings {
    Settings { cache_kept_bytes: 0, cache_bytes_max: 1, ..Settings::default() }
}

/// All messages in flight to replica 3 are lost, and the leader may send it no further entries. An
/// empty `Append` would reveal the loss, but it needs the term of an entry that has left the cache.
#[test]
fn lost_entries_are_resent_after_they_have_left_the_cache() {
    let settings = Settings { inflight_messages_max: 2, ..without_cache() };
    let mut cluster = Cluster::with(RAFT, 3, 0, 1, settings);
    cluster.elect_this(replica(1));
    cluster.isolate(replica(3));
    for _ in 0..5 {
        cluster.propose(replica(1), 1).unwrap();
        cluster.run_until_idle();
    }
    cluster.cut.clear();
    cluster.run(HEARTBEAT * 3);
    assert_eq!(cluster.nodes[&replica(3)].delivered, Slot(6));
}

/// The log of replica 3 ends right before the leader's log begins. The leader no longer knows the
/// term of that slot, so it cannot send an `Append`. If it offered a snapshot of that slot, replica
/// 3 would answer that it needs none, and both would repeat these messages forever.
#[test]
fn a_follower_gets_a_snapshot_if_the_leader_forgot_the_term_of_its_last_entry() {
    let settings =
        Settings { compaction_margin_entries: 2, compaction_lag_entries_max: 2, ..without_cache() };
    let mut cluster = Cluster::with(RAFT, 3, 0, 1, settings);
    cluster.elect_this(replica(1));
    cluster.propose(replica(1), 5).unwrap();
    cluster.run_until_idle();
    cluster.isolate(replica(3));
    cluster.propose(replica(1), 2).unwrap();
    cluster.run_until_idle();
    cluster.checkpoint(replica(1));
    cluster.run_until_idle();
    assert_eq!(cluster.status(replica(3)).committed, Slot(6));
    assert_eq!(cluster.nodes[&replica(1)].disk.first, Slot(7));
    cluster.cut.clear();
    cluster.run(HEARTBEAT * 3);
    assert!(cluster.fetch(replica(3)));
    cluster.run(HEARTBEAT);
    assert_eq!(cluster.nodes[&replica(3)].delivered, Slot(8));
}

#[test]
fn entries_above_a_matching_snapshot_stay() {
    // Replica 3 holds six entries of term 1, and does not know whether any of them is committed. A
    // snapshot of slot 4 matches this log only if the snapshot's last entry also has term 1.
    for (term, last) in [(1, 6), (2, 4)] {
        let mut cluster =
            logs::cluster_of(3, &[&[], &[], &[1, 1, 1, 1, 1, 1]], Settings::default());
        let config = cluster.status(replica(3)).config;
        let meta =
            SnapshotMeta { slot: Slot(4), ballot: Ballot::term(term), config, generation: 1 };
        cluster.input(replica(3), Input::SnapshotReady(meta)).unwrap();
        cluster.sync(replica(3));
        let status = cluster.status(replica(3));
        assert_eq!((status.last, status.committed, status.applied), (Slot(last), Slot(4), Slot(4)));
        assert_eq!(status.persisted, Slot(last));
    }
}

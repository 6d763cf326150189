//! Tests batches, limits, replicas that catch up, and reads on any replica.

use std::time::Duration;

use bytes::Bytes;

use crate::{
    Effect, Input, NodeId, Proposal, ProposalId, ReadId, ReadMode, Settings, Slot, StepError,
    cluster::{Cluster, ELECTION, Engine, HEARTBEAT, replica},
};

fn proposal(sequence: u64, size: usize) -> Proposal {
    Proposal { id: ProposalId { node: NodeId(1), sequence }, payload: Bytes::from(vec![7; size]) }
}

fn led_by_one(engine: Engine, settings: Settings) -> Cluster {
    let mut cluster = Cluster::with(engine, 3, 0, 1, settings);
    cluster.elect_this(replica(1));
    cluster
}

/// Whether exactly `more` slots were chosen after the slot `before`, and every replica has
/// delivered all chosen entries.
fn all_have(cluster: &Cluster, before: Slot, more: u64) -> bool {
    let last = Slot(before.0 + more);
    cluster.last_chosen() == last && cluster.nodes.values().all(|node| node.delivered == last)
}

pub fn proposals_before_a_drain_share_one_write_and_one_message_per_follower(engine: Engine) {
    let mut cluster = led_by_one(engine, Settings::default());
    let before = cluster.last_chosen();
    for sequence in 1_000..1_010 {
        let batch = vec![proposal(sequence, 16)];
        cluster.step(replica(1), Input::Propose { batch, only_in: None }).unwrap();
    }
    let from = cluster.transcript.len();
    cluster.drain(replica(1));
    let lines = &cluster.transcript[from..];
    assert_eq!(
        cluster.network.iter().filter(|message| message.entries.len() == 10).count(),
        2,
        "{lines:?}"
    );
    assert_eq!((cluster.network.len(), lines.len()), (2, 3), "two messages and a write: {lines:?}");
    cluster.run(HEARTBEAT);
    assert!(all_have(&cluster, before, 10));
}

pub fn messages_in_flight_to_a_silent_follower_are_bounded(engine: Engine) {
    let mut cluster =
        led_by_one(engine, Settings { inflight_messages_max: 3, ..Settings::default() });
    let before = cluster.last_chosen();
    cluster.isolate(replica(3));
    let mut sent = 0;
    for _ in 0..20 {
        cluster.propose(replica(1), 1).unwrap();
        while cluster.sync_all() || !cluster.network.is_empty() {
            sent += cluster
                .take(replica(1), replica(3))
                .iter()
                .filter(|sent| !sent.entries.is_empty())
                .count();
            cluster.deliver_at(0);
        }
    }
    assert_eq!(sent, 3);
    assert_eq!(cluster.last_chosen().0, before.0 + 20, "the other replicas continue");
    cluster.cut.clear();
    cluster.run(HEARTBEAT * 5);
    assert!(all_have(&cluster, before, 20));
}

pub fn bytes_in_flight_are_bounded(engine: Engine) {
    let settings =
        Settings { inflight_bytes_max: 1_000, message_bytes_max: 500, ..Settings::default() };
    let mut cluster = led_by_one(engine, settings);
    let before = cluster.last_chosen();
    cluster.isolate(replica(3));
    for sequence in 0..10 {
        let batch = vec![proposal(2_000 + sequence, 400)];
        cluster.input(replica(1), Input::Propose { batch, only_in: None }).unwrap();
    }
    let for_three = cluster.network.iter().filter(|message| message.to == replica(3));
    let bytes: usize = for_three.map(|message| message.size_bytes()).sum();
    assert!((400..2_000).contains(&bytes), "{bytes}");
    cluster.cut.clear();
    cluster.run(HEARTBEAT * 3);
    assert!(all_have(&cluster, before, 10));
}

/// A follower keeps received entries in memory until they are durable. If the follower's disk hangs
/// or is full, these entries pile up. Only the leader can prevent this, by sending fewer entries.
pub fn entries_that_wait_for_a_followers_disk_are_bounded(engine: Engine) {
    // With these settings, the leader soon drops entries from memory, and must read them from its
    // log again.
    let settings = Settings {
        inflight_messages_max: 3,
        cache_kept_bytes: 0,
        cache_bytes_max: 1,
        ..Settings::default()
    };
    let mut cluster = led_by_one(engine, settings);
    let before = cluster.last_chosen();
    cluster.stalled.insert(replica(3));
    let mut received = 0;
    for _ in 0..20 {
        // The leader sends the heartbeat before the entry, so the answer to the heartbeat says
        // nothing about the entry.
        cluster.tick_at(cluster.now.after(HEARTBEAT));
        cluster.propose(replica(1), 1).unwrap();
        while cluster.sync_all() || !cluster.network.is_empty() {
            let next = cluster.network.front().filter(|message| message.to == replica(3));
            received += next.map_or(0, |message| message.entries.len());
            cluster.deliver_at(0);
        }
    }
    let follower = &cluster.nodes[&replica(3)];
    let waiting = follower.view.entries.len() - follower.disk.entries.len();
    assert_eq!(waiting, 3, "{received} were received");
    assert!(received <= 2 * waiting, "{received}");
    cluster.stalled.clear();
    cluster.run(HEARTBEAT * 5);
    assert!(all_have(&cluster, before, 20));
}

pub fn lost_messages_are_noticed_within_two_beats(engine: Engine) {
    let mut cluster = led_by_one(engine, Settings::default());
    let before = cluster.last_chosen();
    cluster.propose(replica(1), 3).unwrap();
    cluster.network.clear();
    cluster.run(HEARTBEAT * 3);
    assert!(all_have(&cluster, before, 3));
}

pub fn entries_lost_in_a_crash_are_resent(engine: Engine) {
    let mut cluster = led_by_one(engine, Settings::default());
    let before = cluster.last_chosen();
    cluster.stalled.insert(replica(3));
    cluster.propose(replica(1), 5).unwrap();
    cluster.run_until_idle();
    cluster.crash(replica(3));
    cluster.stalled.clear();
    cluster.restart(replica(3));
    cluster.run(HEARTBEAT * 3);
    assert!(all_have(&cluster, before, 5));
}

pub fn a_lagging_follower_gets_old_entries_from_the_log(engine: Engine) {
    let settings = Settings {
        cache_kept_bytes: 0,
        cache_bytes_max: 1,
        message_bytes_max: 300,
        ..Settings::default()
    };
    let mut cluster = led_by_one(engine, settings);
    let before = cluster.last_chosen();
    cluster.crash(replica(3));
    for _ in 0..30 {
        cluster.propose(replica(1), 2).unwrap();
        cluster.run_until_idle();
    }
    cluster.run(ELECTION);
    cluster.restart(replica(3));
    cluster.run(HEARTBEAT * 3);
    assert!(all_have(&cluster, before, 60));
    assert!(cluster.nodes[&replica(3)].fetching.is_none());
}

pub fn proposals_beyond_the_limits_are_refused(engine: Engine) {
    let mut cluster = led_by_one(
        engine,
        Settings {
            uncommitted_entries_max: 4,
            uncommitted_bytes_max: 1_000,
            entry_bytes_max: 500,
            ..Settings::default()
        },
    );
    cluster.isolate(replica(1));
    let mut offer = |sizes: &[usize]| {
        let batch =
            sizes.iter().zip(5_000..).map(|(size, sequence)| proposal(sequence, *size)).collect();
        cluster.input(replica(1), Input::Propose { batch, only_in: None })
    };
    assert_eq!(offer(&[501]), Err(StepError::TooLarge { size_bytes: 501, size_bytes_max: 500 }));
    assert_eq!(offer(&[1, 1]), Ok(()));
    assert_eq!(offer(&[1, 1, 1]), Err(StepError::Busy), "a batch is refused as a whole");
    assert_eq!(offer(&[500, 500]), Err(StepError::Busy));
    assert_eq!(offer(&[1, 1]), Ok(()));
    assert_eq!(offer(&[1]), Err(StepError::Busy));
}

pub fn commit_stays_within_a_window_above_the_applied_slot(engine: Engine) {
    let settings = Settings { apply_window_entries: 3, ..Settings::default() };
    let mut cluster = Cluster::with(engine, 1, 0, 1, settings);
    cluster.run(Duration::ZERO);
    let (now, before) = (cluster.now, cluster.last_chosen());
    let core = cluster.core(replica(1));
    let batch = (0..10).map(|sequence| proposal(sequence + 1, 1)).collect();
    core.step(now, Input::Propose { batch, only_in: None }).unwrap();
    let mut effects = Vec::new();
    core.drain(&mut effects);
    let [Effect::Persist { mark, ops, .. }] = &effects[..] else { panic!("{effects:?}") };
    assert_eq!(ops.iter().flat_map(|op| op.entries()).count(), 10, "{ops:?}");
    core.step(now, Input::Persisted(*mark)).unwrap();
    for expected in [&[1, 2, 3][..], &[4, 5, 6], &[7, 8, 9], &[10], &[]] {
        effects.clear();
        core.drain(&mut effects);
        let commits = effects.iter().flat_map(|effect| {
            if let Effect::Commit(entries) = effect { &entries[..] } else { &[] }
        });
        let given: Vec<u64> = commits.map(|entry| entry.slot.0 - before.0).collect();
        assert_eq!(given, expected);
        assert_eq!(core.awaits_applied(), given.last().is_some_and(|last| *last < 10));
        if let Some(last) = given.last() {
            core.step(now, Input::Applied(Slot(before.0 + last))).unwrap();
        }
    }
}

pub fn reads_that_arrive_together_share_a_round(engine: Engine) {
    let mut cluster = led_by_one(engine, Settings::default());
    let (now, mut effects) = (cluster.now, Vec::new());
    for to in 1..=3 {
        let core = cluster.core(replica(to));
        for id in 0..50 {
            core.step(now, Input::ReadBarrier { id: ReadId(id), mode: ReadMode::Follower })
                .unwrap();
        }
        core.drain(&mut effects);
    }
    assert_eq!(effects.len(), 4, "one question of each follower, one beat to each: {effects:?}");
}

pub fn a_leader_of_three_confirms_a_followers_read_without_a_round(engine: Engine) {
    for (voters, answered_alone) in [(3, true), (5, false)] {
        let mut cluster = Cluster::new(engine, voters, 1);
        cluster.elect_this(replica(1));
        cluster.run_until_idle();
        for other in 3..=voters {
            cluster.isolate(replica(other));
        }
        let read = cluster.read(replica(2), ReadMode::Follower);
        cluster.run_until_idle();
        assert_eq!(cluster.answered.contains_key(&read), answered_alone, "{voters} voters");
    }
}

pub fn a_read_question_from_an_older_ballot_confirms_nothing(engine: Engine) {
    let mut cluster = led_by_one(engine, Settings::default());
    cluster.isolate(replica(1));
    // Replica 2 sends this read to the old leader, replica 1, which is isolated. Then replica 3
    // becomes the leader.
    let read = cluster.read(replica(2), ReadMode::Follower);
    cluster.now = cluster.now.after(ELECTION * 4);
    cluster.elect_this(replica(3));
    cluster.propose(replica(3), 1).unwrap();
    cluster.run_until_idle();
    assert_eq!(cluster.answered.get(&read), Some(&None), "it failed with the change of leader");
    let again = cluster.read(replica(2), ReadMode::Follower);
    cluster.run_until_idle();
    assert_eq!(
        cluster.answered[&again],
        Some(cluster.last_chosen()),
        "the new leader answers with its own chosen slot"
    );
}

pub fn reads_on_any_replica_see_acknowledged_writes(engine: Engine) {
    let mut cluster = led_by_one(engine, Settings::default());
    let before = cluster.last_chosen();
    for round in 1..10 {
        cluster.propose(replica(1), 2).unwrap();
        cluster.run_until_idle();
        for id in 1..=3 {
            let read = cluster.read(replica(id), ReadMode::Follower);
            cluster.run_until_idle();
            assert_eq!(cluster.answered[&read], Some(Slot(before.0 + 2 * round)));
        }
    }
    let refused = cluster.read(replica(2), ReadMode::Quorum);
    assert_eq!(cluster.answered[&refused], None, "only a leader confirms by itself");
}

pub fn waiting_reads_are_bounded(engine: Engine) {
    let mut cluster = led_by_one(engine, Settings { reads_max: 2, ..Settings::default() });
    for id in [replica(1), replica(2)] {
        cluster.read(id, ReadMode::Follower);
        cluster.read(id, ReadMode::Follower);
        let one_more = Input::ReadBarrier { id: ReadId(9_999), mode: ReadMode::Follower };
        assert_eq!(cluster.input(id, one_more), Err(StepError::Busy));
    }
    cluster.run_until_idle();
    assert_eq!(cluster.answered.len(), 4);
    cluster.check_outcomes();
}

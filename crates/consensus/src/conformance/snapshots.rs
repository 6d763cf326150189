//! Tests snapshots and the compaction of the log.

use crate::{
    Input, ReadMode, Settings, Slot, SnapshotMeta, StepError,
    cluster::{Cluster, ELECTION, Engine, HEARTBEAT, replica},
};

fn tight() -> Settings {
    Settings { compaction_margin_entries: 2, compaction_lag_entries_max: 10, ..Settings::default() }
}

/// A cluster whose leader has offered a snapshot to replica 3. Replica 3 was down while the other
/// replicas cut their logs. To *cut* a log means to remove its old entries.
#[must_use]
pub fn with_laggard(engine: Engine) -> Cluster {
    let mut cluster = Cluster::with(engine, 3, 0, 1, tight());
    cluster.elect_this(replica(1));
    cluster.crash(replica(3));
    for _ in 0..20 {
        cluster.propose(replica(1), 1).unwrap();
        cluster.run_until_idle();
    }
    cluster.run(ELECTION * 2);
    cluster.checkpoint(replica(1));
    cluster.checkpoint(replica(2));
    cluster.run_until_idle();
    assert!(cluster.nodes[&replica(1)].disk.first > Slot(10));
    cluster.restart(replica(3));
    cluster.run(HEARTBEAT * 3);
    cluster
}

pub fn a_replica_too_far_behind_continues_from_a_snapshot(engine: Engine) {
    let mut cluster = with_laggard(engine);
    let (at_least, from) = cluster.nodes[&replica(3)].fetching.clone().unwrap();
    assert_eq!((at_least.next(), from[0]), (cluster.nodes[&replica(1)].disk.first, replica(1)));
    assert!(from.iter().all(|id| cluster.nodes[id].disk.state.slot >= at_least), "{from:?}");
    assert!(cluster.fetch(replica(3)));
    let before = cluster.last_chosen();
    cluster.propose(replica(1), 1).unwrap();
    cluster.run(HEARTBEAT * 2);
    let last = before.next();
    assert_eq!(cluster.nodes[&replica(3)].delivered, last);
    assert!(cluster.status(replica(1)).progress.iter().all(|peer| peer.matched == last));
}

/// The leader sends additional heartbeats to confirm reads. These heartbeats must not delay the
/// leader's periodic work, such as snapshot offers.
pub fn constant_reads_do_not_delay_snapshot_offers(engine: Engine) {
    let mut cluster =
        Cluster::with(engine, 3, 0, 1, Settings { inflight_messages_max: 4, ..tight() });
    cluster.elect_this(replica(1));
    cluster.crash(replica(3));
    for step in 0..120 {
        cluster.propose(replica(1), 1).unwrap();
        if step == 60 {
            cluster.checkpoint(replica(1));
        }
        if step == 80 {
            cluster.restart(replica(3));
        }
        cluster.read(replica(1), ReadMode::Quorum);
        cluster.run(HEARTBEAT / 5);
    }
    assert!(
        cluster.nodes[&replica(3)].fetching.is_some(),
        "no snapshot was offered in eight heartbeats"
    );
}

pub fn a_failed_fetch_is_retried(engine: Engine) {
    let mut cluster = with_laggard(engine);
    assert!(cluster.node(replica(3)).fetching.take().is_some());
    cluster.run(HEARTBEAT * 3);
    assert_eq!(cluster.nodes[&replica(3)].fetching, None, "only one fetch runs at a time");
    cluster.input(replica(3), Input::SnapshotFailed).unwrap();
    cluster.run(HEARTBEAT * 3);
    assert!(cluster.fetch(replica(3)));
    cluster.run(HEARTBEAT * 2);
    assert_eq!(cluster.nodes[&replica(3)].delivered, cluster.last_chosen());
}

/// If a leader crashes after it has offered a snapshot, the new leader offers a snapshot too.
pub fn a_second_offer_during_a_fetch_adds_a_source(engine: Engine) {
    let mut cluster = with_laggard(engine);
    let before = cluster.last_chosen();
    assert_eq!(cluster.nodes[&replica(3)].fetching.clone().unwrap().1[0], replica(1));
    cluster.transfer(replica(1), replica(2)).unwrap();
    cluster.run(HEARTBEAT * 3);
    cluster.crash(replica(1));
    cluster.run(HEARTBEAT * 3);
    assert_eq!(cluster.nodes[&replica(3)].fetching.clone().unwrap().1, [replica(2)]);
    assert!(cluster.fetch(replica(3)));
    cluster.run(HEARTBEAT * 3);
    assert!(cluster.last_chosen() >= before);
    assert_eq!(cluster.nodes[&replica(3)].delivered, cluster.last_chosen());
}

pub fn a_crash_during_an_installation_leaves_the_old_state(engine: Engine) {
    let mut cluster = with_laggard(engine);
    let before = cluster.status(replica(3)).last;
    assert!(before <= Slot(1));
    cluster.stalled.insert(replica(3));
    assert!(cluster.fetch(replica(3)));
    cluster.run_until_idle();
    assert!(cluster.status(replica(3)).last > before);
    cluster.crash(replica(3));
    cluster.stalled.clear();
    cluster.restart(replica(3));
    assert_eq!(cluster.status(replica(3)).last, before);
    cluster.run(HEARTBEAT * 3);
    assert!(cluster.fetch(replica(3)));
    cluster.run(HEARTBEAT * 2);
    assert_eq!(cluster.nodes[&replica(3)].delivered, cluster.last_chosen());
}

pub fn a_delayed_snapshot_is_ignored(engine: Engine) {
    let mut cluster = Cluster::new(engine, 3, 1);
    cluster.elect_this(replica(1));
    cluster.propose(replica(1), 9).unwrap();
    cluster.run_until_idle();
    let (last, membership) = (cluster.last_chosen(), cluster.status(replica(3)).config);
    for slot in [Slot(1), Slot(5), last] {
        let ballot = cluster.nodes[&replica(3)].disk.entries[&slot].ballot;
        let meta = SnapshotMeta { slot, ballot, config: membership.clone(), generation: 1 };
        let from = cluster.transcript.len();
        cluster.input(replica(3), Input::SnapshotReady(meta)).unwrap();
        assert!(cluster.transcript[from..].is_empty(), "refused");
    }
    assert_eq!((cluster.status(replica(3)).last, cluster.status(replica(3)).applied), (last, last));
}

pub fn a_replica_that_installs_a_snapshot_runs_for_no_election(engine: Engine) {
    let mut cluster = with_laggard(engine);
    cluster.stalled.insert(replica(3));
    assert!(cluster.fetch(replica(3)));
    cluster.isolate(replica(3));
    let ballot = cluster.status(replica(3)).ballot;
    let from = cluster.transcript.len();
    cluster.run(ELECTION * 5);
    cluster.tick_at(cluster.now.after(ELECTION * 2));
    assert!(
        cluster.transcript[from..].iter().all(|line| !line.starts_with("3→")),
        "the replica must not start an election"
    );
    assert_eq!(cluster.status(replica(3)).ballot, ballot);
    cluster.run_until_idle();
    cluster.stalled.clear();
    cluster.run_until_idle();
    cluster.tick_at(cluster.now.after(ELECTION * 2));
    assert!(!cluster.under_way("3→1").is_empty(), "after the installation it may start one");
}

pub fn the_log_keeps_a_margin_below_a_checkpoint(engine: Engine) {
    let mut cluster = Cluster::with(engine, 1, 0, 1, tight());
    cluster.run(HEARTBEAT);
    cluster.propose(replica(1), 9).unwrap();
    cluster.run_until_idle();
    cluster.checkpoint(replica(1));
    cluster.run_until_idle();
    assert_eq!(
        cluster.nodes[&replica(1)].disk.first.next(),
        cluster.last_chosen(),
        "two slots are kept"
    );
}

pub fn the_log_is_kept_for_live_followers_within_a_bound(engine: Engine) {
    let mut cluster = Cluster::with(engine, 3, 0, 1, tight());
    cluster.elect_this(replica(1));
    cluster.stalled.insert(replica(3)); // The replica answers only heartbeats.
    let held = cluster.status(replica(3)).persisted;
    assert!(held <= Slot(1));
    let mut first_after = |entries: u64| {
        for _ in 0..entries {
            cluster.propose(replica(1), 1).unwrap();
            cluster.run_until_idle();
        }
        cluster.checkpoint(replica(1));
        cluster.run_until_idle();
        (cluster.nodes[&replica(1)].disk.first, cluster.last_chosen())
    };
    assert_eq!(first_after(8).0, held.next(), "the log keeps the entries that the replica lacks");
    let (first, last) = first_after(8);
    assert_eq!(first.0 + 9, last.0, "the log keeps at most ten entries");
    cluster.crash(replica(3));
    cluster.run(ELECTION * 2);
    cluster.propose(replica(1), 1).unwrap();
    cluster.run_until_idle();
    cluster.checkpoint(replica(1));
    cluster.run_until_idle();
    assert_eq!(
        cluster.nodes[&replica(1)].disk.first.next(),
        cluster.last_chosen(),
        "only the margin is kept"
    );
}

/// Lets replica 1 remove the log entries before the slot `below`. Returns the first slot that is
/// still in the log.
fn cut_log(cluster: &mut Cluster, below: u64) -> Slot {
    cluster.step(replica(1), Input::CutLog(Slot(below))).unwrap();
    cluster.drain(replica(1));
    cluster.run_until_idle();
    cluster.nodes[&replica(1)].disk.first
}

/// Adds entries to the log of replica 1, takes a checkpoint, and cuts as much of the log as
/// possible. Returns the first slot that is still in the log.
fn write_and_cut(cluster: &mut Cluster) -> Slot {
    cluster.propose(replica(1), 20).unwrap();
    cluster.run_until_idle();
    cluster.checkpoint(replica(1));
    cut_log(cluster, u64::MAX)
}

pub fn a_log_that_takes_too_much_space_is_cut_up_to_the_checkpoint(engine: Engine) {
    let mut cluster = Cluster::new(engine, 3, 1);
    cluster.elect_this(replica(1));
    cluster.crash(replica(3));
    cluster.run(ELECTION * 2);
    cluster.propose(replica(1), 20).unwrap();
    cluster.run_until_idle();
    assert_eq!(cut_log(&mut cluster, 9), Slot(1), "no checkpoint contains these entries");
    cluster.checkpoint(replica(1));
    let checkpoint = cluster.nodes[&replica(1)].disk.state.slot;
    for (below, first) in [(9, Slot(9)), (5, Slot(9)), (u64::MAX, checkpoint)] {
        assert_eq!(cut_log(&mut cluster, below), first);
    }
    cluster.propose(replica(1), 1).unwrap();
    cluster.restart(replica(3));
    cluster.run(HEARTBEAT * 3);
    assert!(cluster.fetch(replica(3)));
    cluster.run(HEARTBEAT * 3);
    assert_eq!(cluster.nodes[&replica(3)].delivered, cluster.last_chosen());
}

/// While a follower fetches a snapshot, the leader must keep the entries that follow this snapshot.
/// Without them, the follower would need a second snapshot. The test cuts the leader's log twice:
/// during the fetch, and after the fetch but before the follower has caught up.
pub fn a_cut_keeps_the_entries_that_a_live_follower_needs(engine: Engine) {
    // With these settings, the leader soon drops entries from memory, and must read them from its
    // log again.
    let settings = Settings { cache_kept_bytes: 0, cache_bytes_max: 1, ..Settings::default() };
    let mut cluster = Cluster::with(engine, 3, 0, 1, settings);
    cluster.elect_this(replica(1));
    cluster.crash(replica(3));
    cluster.run(ELECTION * 2);
    write_and_cut(&mut cluster);
    let snapshot = cluster.nodes[&replica(1)].disk.state.clone();
    cluster.restart(replica(3));
    cluster.run(HEARTBEAT * 3);
    assert!(cluster.node(replica(3)).fetching.take().is_some());
    write_and_cut(&mut cluster);
    // Replica 3 installs the snapshot, but the leader's next messages are lost.
    cluster.cut.insert((replica(1), replica(3)));
    cluster.input(replica(3), Input::SnapshotReady(snapshot)).unwrap();
    write_and_cut(&mut cluster);
    cluster.cut.clear();
    cluster.run(HEARTBEAT * 5);
    let follower = &cluster.nodes[&replica(3)];
    assert_eq!(follower.fetching, None);
    assert_eq!(follower.delivered, cluster.last_chosen());
}

pub fn a_cut_on_an_almost_full_disk_ignores_the_followers(engine: Engine) {
    for priority in [1, 0] {
        let settings = Settings { priority, ..Settings::default() };
        let mut cluster = Cluster::with(engine, 3, 0, 1, settings);
        cluster.elect_this(replica(1));
        cluster.stalled.insert(replica(3)); // The replica answers only heartbeats.
        assert!(write_and_cut(&mut cluster) <= Slot(2), "replica 3 needs the entries");
        cluster.step(replica(1), Input::DiskFull(true)).unwrap();
        let checkpoint = cluster.nodes[&replica(1)].disk.state.slot;
        assert_eq!(cut_log(&mut cluster, u64::MAX), checkpoint, "priority {priority}");
    }
}

pub fn a_checkpoint_beyond_the_delivered_slots_is_refused(engine: Engine) {
    let mut cluster = Cluster::new(engine, 1, 1);
    cluster.run(HEARTBEAT);
    let (now, status) = (cluster.now, cluster.status(replica(1)));
    let meta =
        SnapshotMeta { slot: Slot(9), ballot: status.ballot, config: status.config, generation: 0 };
    let core = cluster.core(replica(1));
    assert!(matches!(core.step(now, Input::Compacted(meta)), Err(StepError::Broken(_))));
    assert!(matches!(core.step(now, Input::Applied(Slot(9))), Err(StepError::Broken(_))));
}

//! Tests the two rules that save messages: [light sleep](crate::parts::Sleep#light-sleep), and
//! [read rounds](crate::parts::ReadRounds) that ask only a quorum.

use proptest::prelude::*;

use super::{
    check,
    partitions::{cut, rests},
    schedules::{Act, perform},
    sleep::{all_sleep, asleep, sleeps},
};
use crate::{
    Epoch, Input, Message, NodeId, ReadMode, ReplicaId, Settings,
    cluster::{Cluster, ELECTION, Engine, HEARTBEAT, members, replica},
};

/// The number of messages that the replicas send for `work`, and in the time after it.
fn cost(cluster: &mut Cluster, work: impl FnOnce(&mut Cluster)) -> usize {
    let before = cluster.transcript.len();
    work(cluster);
    cluster.run(ELECTION);
    let is_message = |line: &&String| line.contains('→') && !line.contains("writes");
    cluster.transcript[before..].iter().filter(is_message).count()
}

fn write(cluster: &mut Cluster) {
    cluster.propose(replica(1), 1).unwrap();
}

fn read_on(id: u64) -> impl FnOnce(&mut Cluster) {
    move |cluster| {
        let read = cluster.read(replica(id), ReadMode::Follower);
        cluster.run_until_idle();
        assert!(cluster.answered.get(&read).is_some_and(Option::is_some), "the read waits");
    }
}

/// Runs until the cluster is idle, and loses the messages for which `is_lost` returns true.
fn run_losing(cluster: &mut Cluster, is_lost: impl Fn(&Message) -> bool) {
    loop {
        let has_synced = cluster.sync_all();
        cluster.network.retain(|message| !is_lost(message));
        if !cluster.deliver_at(0) && !has_synced {
            return;
        }
    }
}

fn has_all(cluster: &Cluster, id: ReplicaId) -> bool {
    cluster.nodes[&id].delivered == cluster.last_chosen()
}

pub fn work_in_a_sleeping_group_needs_no_heartbeat(engine: Engine) {
    let mut cluster = asleep(engine, 3);
    assert_eq!(cost(&mut cluster, write), 6, "two each of entries, answers and notices");
    assert_eq!(cost(&mut cluster, read_on(2)), 2);
    assert_eq!(cost(&mut cluster, read_on(1)), 4, "the first round asks all followers");
    assert_eq!(cost(&mut cluster, read_on(1)), 2);
    assert!(all_sleep(&cluster) && cluster.ids().into_iter().all(|id| has_all(&cluster, id)));
}

pub fn a_follower_that_missed_the_notice_of_a_commit_asks_for_it(engine: Engine) {
    for has_read in [false, true] {
        let mut cluster = asleep(engine, 3);
        write(&mut cluster);
        if has_read {
            // This heartbeat reaches a follower that holds an undecided entry.
            cluster.read(replica(1), ReadMode::Quorum);
        }
        let is_notice = |message: &Message| (engine.describe)(message).ends_with("[]");
        run_losing(&mut cluster, |message| message.to == replica(3) && is_notice(message));
        assert!(sleeps(&cluster, replica(1)) && !has_all(&cluster, replica(3)));
        // The first reminder is lost too.
        cluster.tick_at(cluster.now.after(HEARTBEAT));
        cluster.network.clear();
        cluster.run(HEARTBEAT);
        assert!(has_all(&cluster, replica(3)));
        assert_eq!(rests(&mut cluster), replica(1));
        assert!(all_sleep(&cluster));
    }
}

pub fn answers_to_reads_do_not_postpone_a_reminder(engine: Engine) {
    let mut cluster = asleep(engine, 3);
    write(&mut cluster);
    let is_notice = |message: &Message| (engine.describe)(message).ends_with("[]");
    run_losing(&mut cluster, |message| message.to == replica(3) && is_notice(message));
    for _ in 0..3 {
        cluster.read(replica(3), ReadMode::Follower);
        cluster.run(HEARTBEAT / 2);
    }
    assert!(has_all(&cluster, replica(3)));
}

pub fn a_woken_group_sleeps_again_between_regular_writes(engine: Engine) {
    let mut cluster = asleep(engine, 3);
    write(&mut cluster);
    run_losing(&mut cluster, |message| message.to == replica(3));
    for _ in 0..4 {
        cluster.run(HEARTBEAT * 2);
        write(&mut cluster);
    }
    cluster.run_until_idle();
    assert!(all_sleep(&cluster));
}

pub fn a_leader_repeats_a_lost_entry_after_one_heartbeat_interval(engine: Engine) {
    let mut cluster = asleep(engine, 3);
    write(&mut cluster);
    run_losing(&mut cluster, |message| message.to == replica(3));
    assert!(!has_all(&cluster, replica(3)));
    cluster.run(HEARTBEAT);
    assert!(has_all(&cluster, replica(3)));
}

/// The followers commit the entry without the leader, and sleep again.
pub fn a_leader_whose_disk_hangs_in_a_light_sleep_is_replaced(engine: Engine) {
    let mut cluster = asleep(engine, 3);
    cluster.stalled.insert(replica(1));
    write(&mut cluster);
    cluster.run(ELECTION * 3 + HEARTBEAT * 5);
    assert!(cluster.serving().is_some_and(|leader| leader != replica(1)));
}

/// The old leader gets no input while the others elect a leader, as in a paused process.
pub fn heartbeats_of_nodes_confirm_no_read(engine: Engine) {
    let mut cluster = asleep(engine, 3);
    let alive_until = cluster.now.after(ELECTION * 100);
    for node in [2, 3].map(NodeId) {
        let report = Input::Peer { node, epoch: Epoch(1), alive_until };
        cluster.input(replica(1), report).unwrap();
    }
    cluster.isolate(replica(1));
    let paused = cluster.node(replica(1)).core.take();
    cluster.run(ELECTION * 4);
    cluster.propose(cluster.serving().unwrap(), 1).unwrap();
    cluster.run_until_idle();
    cluster.node(replica(1)).core = paused;
    let read = cluster.read(replica(1), ReadMode::Quorum);
    cluster.run(ELECTION * 2);
    assert_eq!(cluster.answered[&read], None);
}

/// Replica 3 uses leases, so its sleep is never light.
pub fn a_follower_without_light_sleep_gets_heartbeats_after_work(engine: Engine) {
    let settings = |id| {
        let lease_drift_ppm = (id == replica(3)).then_some(0);
        Settings { quiesce: true, lease_drift_ppm, ..Settings::default() }
    };
    let mut cluster = Cluster::of(engine, members(3, 0), 1, settings);
    cluster.alive_for = Some(ELECTION);
    cluster.elect_this(replica(1));
    cluster.run(ELECTION);
    assert!(all_sleep(&cluster));
    write(&mut cluster);
    cluster.run_until_idle();
    cluster.tick_at(cluster.now.after(HEARTBEAT));
    assert_eq!(cluster.under_way("1→3 beat").len(), 1);
    cluster.run(ELECTION);
    assert!(all_sleep(&cluster));
}

/// Replica 3 wakes because of a false report. Its leader does not know this, and sends it an entry.
pub fn a_follower_that_woke_alone_keeps_its_leader(engine: Engine) {
    let mut cluster = asleep(engine, 3);
    let report = Input::Peer { node: NodeId(1), epoch: Epoch(1), alive_until: cluster.now };
    cluster.input(replica(3), report).unwrap();
    write(&mut cluster);
    for _ in 0..100 {
        cluster.run_until_idle();
        cluster.tick_at(cluster.now.after(HEARTBEAT / 4));
        assert_eq!(cluster.status(replica(3)).leader, Some(replica(1)));
    }
    assert!(all_sleep(&cluster));
}

pub fn work_tells_the_leader_of_a_changed_priority(engine: Engine) {
    let settings = Settings { quiesce: true, priority: 1, ..Settings::default() };
    let mut cluster = Cluster::with(engine, 3, 0, 1, settings);
    cluster.alive_for = Some(ELECTION);
    cluster.elect_this(replica(1));
    cluster.ids().into_iter().for_each(|id| cluster.step(id, Input::DiskFull(true)).unwrap());
    cluster.run(ELECTION * 2);
    assert!(all_sleep(&cluster));
    cluster.step(replica(3), Input::DiskFull(false)).unwrap();
    write(&mut cluster);
    cluster.run(ELECTION);
    assert_eq!(cluster.serving(), Some(replica(3)));
}

pub fn a_late_read_round_asks_all_followers(engine: Engine) {
    for (voters, round) in [(3, 2), (5, 4)] {
        let mut cluster = asleep(engine, voters);
        cost(&mut cluster, read_on(1));
        assert_eq!(cost(&mut cluster, read_on(1)), round);
        cut(&mut cluster, 1, 2);
        let read = cluster.read(replica(1), ReadMode::Quorum);
        cluster.run_until_idle();
        assert!(!cluster.answered.contains_key(&read), "the round has asked replica 2");
        cluster.run(HEARTBEAT / 4);
        assert!(cluster.answered.contains_key(&read));
        read_on(1)(&mut cluster);
    }
}

/// Otherwise the leader would keep a follower that has become slow, but is never late.
pub fn read_rounds_find_the_quickest_follower_again(engine: Engine) {
    let mut cluster = asleep(engine, 3);
    cost(&mut cluster, read_on(1));
    let mut waited = 0;
    for _ in 0..40 {
        let read = cluster.read(replica(1), ReadMode::Quorum);
        let slow = cluster.take(replica(1), replica(2));
        cluster.run_until_idle();
        waited += u32::from(!cluster.answered.contains_key(&read));
        cluster.network = slow;
        cluster.run_until_idle();
    }
    assert!((1..=16).contains(&waited), "{waited}");
}

/// No later request helps the group: it must notice each loss itself.
pub fn a_sleeping_group_finishes_its_work_whatever_messages_are_lost(engine: Engine) {
    let act = prop_oneof![
        12 => any::<usize>().prop_map(Act::Deliver),
        3 => any::<usize>().prop_map(Act::Lose),
        1 => any::<usize>().prop_map(Act::Duplicate),
        8 => (1..=5_u64).prop_map(Act::Sync),
        1 => Just(Act::Settle),
        1 => (1..150_u64).prop_map(Act::Pass),
        1 => Just(Act::Propose(2, 1)),
        1 => (1..=10_u64).prop_map(Act::Read),
    ];
    check((2..6_u64, prop::collection::vec(act, 1..80)), |(voters, acts)| {
        let mut cluster = asleep(engine, voters);
        acts.iter().for_each(|act| perform(&mut cluster, act));
        cluster.run(ELECTION * 4);
        let leader = cluster.status(cluster.serving().unwrap());
        assert_eq!(leader.last, cluster.last_chosen());
        assert!(cluster.ids().into_iter().all(|id| has_all(&cluster, id)));
        let reads = acts.iter().filter(|act| matches!(act, Act::Read(_))).count();
        assert_eq!(cluster.answered.len(), reads);
        assert!(all_sleep(&cluster));
    });
}

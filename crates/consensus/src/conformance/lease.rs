//! Tests leader leases: how long a leader serves reads without messages, and how the bound on clock
//! drift shortens this time.

use std::time::Duration;

use crate::{
    Input, MembershipChange, ReadMode, ReplicaId, Settings, Timing,
    cluster::{Cluster, ELECTION, Engine, HEARTBEAT, members, replica},
};

const DRIFT_PPM: u32 = 100_000;

/// Returns settings that enable leases and allow a clock drift of `drift_ppm`.
#[must_use]
pub fn leased(drift_ppm: u32) -> Settings {
    Settings { lease_drift_ppm: Some(drift_ppm), ..Settings::default() }
}

/// A group of voters led by replica 1.
#[must_use]
pub fn led_by_one(engine: Engine, voters: u64, settings: Settings) -> Cluster {
    let mut cluster = Cluster::with(engine, voters, 0, 1, settings);
    cluster.elect_this(replica(1));
    cluster
}

/// Whether a read at the replica is answered without any message.
pub fn at_once(cluster: &mut Cluster, id: ReplicaId) -> bool {
    let read = cluster.read(id, ReadMode::Lease);
    cluster.answered.get(&read).is_some_and(Option::is_some)
}

pub fn a_leader_with_a_lease_serves_reads_without_messages(engine: Engine) {
    let mut cluster = led_by_one(engine, 5, leased(DRIFT_PPM));
    cluster.run(HEARTBEAT);
    assert!(at_once(&mut cluster, replica(1)));
    assert!(!at_once(&mut cluster, replica(2)), "only a leader has a lease");
    let before = cluster.network.len();
    assert!(at_once(&mut cluster, replica(1)) && cluster.network.len() == before);
    let mut cluster = led_by_one(engine, 5, Settings::default());
    cluster.run(HEARTBEAT);
    assert!(!at_once(&mut cluster, replica(1)), "no lease without a stated clock drift");
    cluster.run_until_idle();
}

pub fn a_lease_ends_before_the_promises_of_the_followers(engine: Engine) {
    let mut cluster = led_by_one(engine, 3, leased(DRIFT_PPM));
    cluster.run(HEARTBEAT * 2);
    let sent = cluster.now;
    // The leader sends a heartbeat now, and the followers answer late. The lease must start when
    // the leader sends the heartbeat, not when the answers arrive.
    cluster.tick_at(cluster.now.after(HEARTBEAT));
    let left = cluster.now;
    assert!(left > sent);
    cluster.now = left.after(HEARTBEAT / 2);
    cluster.run_until_idle();
    cluster.isolate(replica(1));
    let span = ELECTION * (1_000_000 - DRIFT_PPM) / (1_000_000 + DRIFT_PPM);
    cluster.now = left.after(span - Duration::from_millis(1));
    assert!(at_once(&mut cluster, replica(1)));
    cluster.now = left.after(span + Duration::from_millis(1));
    assert!(!at_once(&mut cluster, replica(1)));
}

/// Reads from an isolated leader while the other replicas elect a new leader. The clock of the
/// isolated leader is slow by `slow_ppm`, and the other clocks are fast by `fast_ppm`. Returns how
/// many reads the isolated leader served, and how many of these reads were stale.
fn reads_of_a_deposed_leader(
    engine: Engine,
    bound_ppm: u32,
    slow_ppm: i64,
    fast_ppm: i64,
    seed: u64,
) -> (usize, u64) {
    let mut cluster = Cluster::with(engine, 3, 0, seed, leased(bound_ppm));
    cluster.drift_ppm =
        [(replica(1), -slow_ppm), (replica(2), fast_ppm), (replica(3), fast_ppm)].into();
    cluster.elect_this(replica(1));
    cluster.stale_reads = Some(0);
    cluster.run(ELECTION * 2);
    cluster.isolate(replica(1));
    let mut served = 0;
    for _ in 0..300 {
        cluster.run(HEARTBEAT / 10);
        if let Some(leader) = cluster.serving().filter(|leader| *leader != replica(1)) {
            cluster.propose(leader, 1).unwrap();
            cluster.run_until_idle();
        }
        served += usize::from(at_once(&mut cluster, replica(1)));
    }
    (served, cluster.stale_reads.unwrap())
}

pub fn reads_are_never_stale_within_the_stated_clock_drift(engine: Engine) {
    let drift = i64::from(DRIFT_PPM);
    let mut beyond = 0;
    for seed in 0..40 {
        let (served, stale) = reads_of_a_deposed_leader(engine, DRIFT_PPM, drift, drift, seed);
        assert!(served > 50 && stale == 0, "seed {seed}: {served} served, {stale} stale");
        beyond += reads_of_a_deposed_leader(engine, 0, drift, drift, seed).1;
    }
    assert!(beyond > 0, "without the bound some reads are stale");
    let (_, stale) = reads_of_a_deposed_leader(engine, DRIFT_PPM, 800_000, 0, 1);
    assert!(stale > 0, "a clock that is five times too slow gives stale reads");
}

pub fn a_transfer_ends_the_lease_for_good(engine: Engine) {
    let mut cluster = led_by_one(engine, 3, leased(DRIFT_PPM));
    cluster.run(HEARTBEAT * 2);
    assert!(at_once(&mut cluster, replica(1)));
    cluster.transfer(replica(1), replica(3)).unwrap();
    assert!(!at_once(&mut cluster, replica(1)));
    // The leader tells replica 3 to start an election. The test delays this message until the
    // leader has given up the transfer.
    let place = cluster.network.iter().position(|message| message.to == replica(3)).unwrap();
    let late = cluster.network.remove(place).unwrap();
    assert!((engine.describe)(&late).contains(engine.words.take_over));
    for _ in 0..12 {
        cluster.tick_at(cluster.now.after(HEARTBEAT));
        cluster
            .network
            .retain(|message| !(engine.describe)(message).contains(engine.words.take_over));
        cluster.run_until_idle();
    }
    assert_eq!(cluster.serving(), Some(replica(1)));
    assert!(
        !at_once(&mut cluster, replica(1)),
        "the target may still start its election, and its voters would not wait"
    );
    cluster.run_until_idle();
    cluster.isolate(replica(1));
    cluster.input(replica(3), Input::Message(late)).unwrap();
    cluster.run_until_idle();
    assert_eq!(cluster.serving(), Some(replica(3)));
    cluster.propose(replica(3), 1).unwrap();
    cluster.run_until_idle();
    assert!(!at_once(&mut cluster, replica(1)));
}

/// Returns a cluster in which replica 1 is the leader. This leader is isolated, and has a lease of
/// two seconds. The other replicas have an election timeout of half a second.
fn patient_leader(engine: Engine) -> Cluster {
    let settings = |id| {
        let election = Duration::from_millis(if id == replica(1) { 2_000 } else { 500 });
        Settings { timing: Timing { heartbeat: HEARTBEAT, election }, ..leased(0) }
    };
    let mut cluster = Cluster::of(engine, members(3, 0), 1, settings);
    cluster.elect_this(replica(1));
    cluster.run(HEARTBEAT * 2);
    cluster.isolate(replica(1));
    cluster
}

/// Reads from replica 1 while the other replicas elect a leader. A stale read fails the test.
fn read_during_election(cluster: &mut Cluster) {
    assert!(at_once(cluster, replica(1)));
    for _ in 0..100 {
        cluster.run(HEARTBEAT / 2);
        if let Some(leader) = cluster.serving().filter(|leader| *leader != replica(1)) {
            cluster.propose(leader, 1).unwrap();
            cluster.run_until_idle();
        }
        cluster.read(replica(1), ReadMode::Lease);
    }
    assert!(
        cluster.serving().is_some_and(|leader| leader != replica(1)),
        "the others elect a leader once their promise ends"
    );
}

pub fn a_lease_promise_lasts_for_the_leaders_timeout(engine: Engine) {
    read_during_election(&mut patient_leader(engine));
}

pub fn a_booted_replica_keeps_the_longest_promise_it_may_have_made(engine: Engine) {
    let mut cluster = patient_leader(engine);
    for id in [2, 3] {
        cluster.crash(replica(id));
        cluster.restart(replica(id));
    }
    read_during_election(&mut cluster);
}

pub fn a_new_sole_voter_keeps_its_promise_to_the_old_leader(engine: Engine) {
    let mut cluster = led_by_one(engine, 2, leased(0));
    cluster.run(HEARTBEAT * 2);
    // Replica 1 removes itself. Then replica 2 is the only voter, but replica 1 might not know this
    // yet.
    cluster.reconfigure(replica(1), &[MembershipChange::Remove(replica(1))]).unwrap();
    while cluster.status(replica(2)).config.voters.len() != 1
        || cluster.status(replica(2)).config.is_joint()
    {
        cluster.sync_all();
        assert!(cluster.deliver_at(0));
    }
    cluster.sync(replica(2));
    cluster.isolate(replica(1));
    cluster.network.clear();
    cluster.crash(replica(2));
    cluster.restart(replica(2));
    for _ in 0..40 {
        cluster.run(HEARTBEAT / 2);
        if cluster.serving() == Some(replica(2)) {
            cluster.propose(replica(2), 1).unwrap();
            cluster.run_until_idle();
        }
        cluster.read(replica(1), ReadMode::Lease);
    }
    assert_eq!(cluster.serving(), Some(replica(2)));
}

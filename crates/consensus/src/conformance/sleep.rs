//! Tests sleeping groups, whose replicas send no messages. The tests check when a group falls
//! asleep, what wakes the group, and how the group notices the loss of its leader.

use std::{collections::VecDeque, time::Duration};

use proptest::prelude::*;

use super::{
    check,
    partitions::{cut, rests},
    schedules,
};
use crate::{
    Epoch, Input, MembershipChange, Message, NodeId, ReadMode, ReplicaId, Settings,
    cluster::{Cluster, ELECTION, Engine, HEARTBEAT, replica},
};

const ALIVE_FOR: Duration = Duration::from_millis(500);

fn settings() -> Settings {
    Settings { quiesce: true, ..Settings::default() }
}

fn cluster(engine: Engine, voters: u64, settings: Settings) -> Cluster {
    let mut cluster = Cluster::with(engine, voters, 0, 1, settings);
    cluster.alive_for = Some(ALIVE_FOR);
    cluster.elect_this(replica(1));
    cluster
}

/// A group that sleeps. Replica 1 leads it.
#[must_use]
pub fn asleep(engine: Engine, voters: u64) -> Cluster {
    let mut cluster = cluster(engine, voters, settings());
    cluster.run(ELECTION);
    assert!(all_sleep(&cluster));
    cluster
}

/// Whether a replica sleeps. A replica that is down also counts as sleeping.
#[must_use]
pub fn sleeps(cluster: &Cluster, id: ReplicaId) -> bool {
    cluster.nodes[&id].core.as_ref().is_none_or(|core| core.next_deadline().is_none())
}

/// Whether all running replicas sleep.
#[must_use]
pub fn all_sleep(cluster: &Cluster) -> bool {
    cluster.ids().into_iter().all(|id| sleeps(cluster, id))
}

fn sent(cluster: &Cluster) -> usize {
    cluster.transcript.iter().filter(|line| line.contains('→') && !line.contains("writes")).count()
}

pub fn an_idle_group_sends_nothing_and_needs_no_tick(engine: Engine) {
    let mut cluster = asleep(engine, 3);
    let before = sent(&cluster);
    cluster.run(ELECTION * 100);
    assert!(all_sleep(&cluster));
    assert_eq!((sent(&cluster), cluster.serving()), (before, Some(replica(1))));
    assert!(
        cluster.status(replica(1)).progress.iter().all(|peer| peer.active),
        "live nodes count as active replicas"
    );
}

pub fn a_group_sleeps_only_if_enabled_and_if_the_host_reports_nodes(engine: Engine) {
    for (quiesce, alive_for) in [(false, Some(ALIVE_FOR)), (true, None)] {
        let mut cluster = Cluster::with(engine, 3, 0, 1, Settings { quiesce, ..settings() });
        cluster.alive_for = alive_for;
        cluster.elect_this(replica(1));
        for _ in 0..30 {
            cluster.run(HEARTBEAT);
            assert!(cluster.ids().into_iter().all(|id| !sleeps(&cluster, id)));
        }
    }
}

pub fn a_proposal_wakes_the_group_which_then_sleeps_again(engine: Engine) {
    let mut cluster = asleep(engine, 3);
    cluster.run(ELECTION * 20);
    let (begun, term) = (cluster.now, cluster.status(replica(1)).ballot);
    let ids = cluster.propose(replica(1), 1).unwrap();
    cluster.run_until_idle();
    assert!(cluster.chosen.values().any(|entry| entry.id == ids[0]) && cluster.now == begun);
    cluster.run(ELECTION);
    assert!(all_sleep(&cluster));
    assert_eq!((cluster.serving(), cluster.status(replica(1)).ballot), (Some(replica(1)), term));
}

pub fn a_read_wakes_the_group_and_is_served(engine: Engine) {
    let mut cluster = asleep(engine, 5);
    for mode in [ReadMode::Quorum, ReadMode::Lease] {
        let read = cluster.read(replica(1), mode);
        let asked = cluster.read(replica(2), ReadMode::Follower);
        cluster.run_until_idle();
        assert!(cluster.answered[&read].is_some() && cluster.answered[&asked].is_some());
        cluster.run(ELECTION);
        assert!(all_sleep(&cluster));
    }
}

pub fn a_lease_does_not_outlive_the_beats_that_renewed_it(engine: Engine) {
    let mut cluster = cluster(engine, 3, Settings { lease_drift_ppm: Some(0), ..settings() });
    cluster.run(ELECTION * 10);
    assert!(all_sleep(&cluster));
    let read = cluster.read(replica(1), ReadMode::Lease);
    assert!(!cluster.answered.contains_key(&read), "the last promise ended long ago");
    cluster.run_until_idle();
    assert!(cluster.answered[&read].is_some());
}

pub fn another_replica_leads_after_the_leaders_node_dies(engine: Engine) {
    let mut cluster = asleep(engine, 3);
    cluster.run(ELECTION * 20);
    cluster.crash(replica(1));
    cluster.run(ALIVE_FOR + ELECTION * 2);
    let leader = cluster.serving().unwrap();
    assert_ne!(leader, replica(1));
    cluster.propose(leader, 1).unwrap();
    cluster.run(ELECTION);
    assert!(all_sleep(&cluster), "two of three replicas can sleep");
    cluster.restart(replica(1));
    cluster.run(ELECTION);
    assert!(all_sleep(&cluster));
    assert_eq!(
        cluster.nodes[&replica(1)].delivered,
        cluster.nodes[&leader].delivered,
        "the group wakes for the third replica"
    );
}

/// The leader's replica has stopped, but its node is still running. The test has two cases:
///
/// - `is_told`: one follower gets a report that the leader's node is silent.
/// - `!is_told`: no follower gets a report, but one follower receives a read.
pub fn another_replica_leads_after_the_leaders_replica_ended(engine: Engine) {
    for (voters, is_told) in [(3, true), (3, false), (5, true), (5, false)] {
        let mut cluster = asleep(engine, voters);
        cluster.crash(replica(1));
        cluster.ended.insert(replica(1));
        if is_told {
            let (node, epoch, alive_until) = (NodeId(1), Epoch(1), cluster.now);
            cluster.input(replica(2), Input::Peer { node, epoch, alive_until }).unwrap();
        } else {
            cluster.read(replica(2), ReadMode::Follower);
        }
        cluster.run(ELECTION * 6);
        assert!(cluster.serving().is_some(), "{voters} {is_told}");
    }
}

/// Replica 3 tries to start an election, because it cannot reach the leader, replica 1. The other
/// followers must not vote for replica 3.
pub fn a_sleeping_leader_stays_although_a_link_fails(engine: Engine) {
    for voters in [3, 5] {
        let mut cluster = asleep(engine, voters);
        cut(&mut cluster, 1, 3);
        assert_eq!(rests(&mut cluster), replica(1));
    }
}

pub fn a_quick_restart_of_a_node_wakes_the_group(engine: Engine) {
    for id in [1, 3] {
        let mut cluster = asleep(engine, 3);
        cluster.run(ELECTION * 20);
        cluster.crash(replica(id));
        cluster.restart(replica(id));
        cluster.run(ELECTION * 5);
        assert!(cluster.serving().is_some() && all_sleep(&cluster), "{id}");
        let leader = cluster.serving().unwrap();
        cluster.propose(leader, 1).unwrap();
        cluster.run_until_idle();
        assert!(cluster.ids().into_iter().all(|id| cluster.status(id).leader == Some(leader)));
    }
}

pub fn a_sleeping_leader_without_a_quorum_wakes_and_steps_down(engine: Engine) {
    let mut cluster = asleep(engine, 3);
    cluster.run(ELECTION * 20);
    cluster.isolate(replica(1));
    cluster.run(ALIVE_FOR + ELECTION + HEARTBEAT * 2);
    assert_ne!(cluster.status(replica(1)).leader, Some(replica(1)));
    cluster.run(ELECTION * 2);
    assert!(cluster.serving().is_some_and(|leader| leader != replica(1)));
}

/// Lets half a heartbeat interval pass. Drops the messages that ask the replica `to` to sleep.
fn tick_without_requests(cluster: &mut Cluster, engine: Engine, to: ReplicaId) {
    cluster.tick_at(cluster.now.after(HEARTBEAT / 2));
    let lost = |message: &Message| message.to == to && (engine.describe)(message).contains("sleep");
    cluster.network.retain(|message| !lost(message));
    cluster.run_until_idle();
}

pub fn a_follower_that_missed_the_request_to_sleep_causes_no_election(engine: Engine) {
    let mut cluster = cluster(engine, 3, settings());
    let term = cluster.status(replica(1)).ballot;
    for _ in 0..60 {
        tick_without_requests(&mut cluster, engine, replica(3));
        assert!(
            !sleeps(&cluster, replica(1)),
            "the leader waits until replica 3 reports that it sleeps"
        );
    }
    cluster.run(ELECTION);
    assert!(all_sleep(&cluster));
    assert_eq!((cluster.serving(), cluster.status(replica(1)).ballot), (Some(replica(1)), term));
}

/// In this test, replica 3 first reports that it sleeps. Then a proposal wakes replica 3. With
/// leases, its sleep is not light.
pub fn a_leader_waits_until_woken_followers_sleep_again(engine: Engine) {
    let mut cluster = cluster(engine, 3, Settings { lease_drift_ppm: Some(0), ..settings() });
    while !sleeps(&cluster, replica(3)) {
        tick_without_requests(&mut cluster, engine, replica(2));
    }
    cluster.propose(replica(1), 1).unwrap();
    cluster.run_until_idle();
    assert!(!sleeps(&cluster, replica(3)));
    for _ in 0..6 {
        tick_without_requests(&mut cluster, engine, replica(3));
        assert!(!sleeps(&cluster, replica(1)), "replica 3 is awake");
    }
    cluster.run(ELECTION);
    assert!(all_sleep(&cluster));
}

/// In this test, every answer arrives more than two heartbeat intervals after its request.
pub fn a_group_whose_answers_take_long_sleeps(engine: Engine) {
    let mut cluster = cluster(engine, 3, settings());
    let mut under_way = VecDeque::new();
    for _ in 0..100 {
        cluster.tick_at(cluster.now.after(HEARTBEAT / 4));
        cluster.sync_all();
        under_way.push_back(std::mem::take(&mut cluster.network));
        if under_way.len() > 5 {
            under_way.pop_front().into_iter().flatten().for_each(|message| cluster.bring(message));
        }
    }
    assert!(all_sleep(&cluster));
}

pub fn a_group_stays_awake_while_a_replica_is_behind(engine: Engine) {
    let mut cluster = cluster(engine, 3, settings());
    cluster.stalled.insert(replica(3));
    cluster.propose(replica(1), 1).unwrap();
    cluster.run(ELECTION / 2);
    assert!(!sleeps(&cluster, replica(1)) && !sleeps(&cluster, replica(3)));
    cluster.stalled.clear();
    cluster.run(ELECTION);
    assert!(all_sleep(&cluster));
    assert_eq!(cluster.nodes[&replica(3)].delivered, cluster.nodes[&replica(1)].delivered);
}

/// A new replica knows no members yet, so its node may send no heartbeats. The replica still needs
/// the leader. Here, the answer of replica 2 arrives before replica 3 reports that it sleeps.
pub fn a_leader_stays_awake_for_a_replica_that_answers_from_a_silent_node(engine: Engine) {
    let mut cluster = Cluster::with(engine, 3, 0, 1, settings());
    cluster.elect_this(replica(1));
    let alive_until = cluster.now.after(ELECTION * 100);
    for (to, node) in [(1, 3), (3, 1)] {
        let report = Input::Peer { node: NodeId(node), epoch: Epoch(1), alive_until };
        cluster.input(replica(to), report).unwrap();
    }
    for _ in 0..30 {
        cluster.run(HEARTBEAT);
        assert!(!sleeps(&cluster, replica(1)));
    }
    cluster.crash(replica(2));
    cluster.run(ELECTION * 2);
    assert!(all_sleep(&cluster));
}

pub fn a_sleeping_group_accepts_transfers_and_membership_changes(engine: Engine) {
    let mut cluster = asleep(engine, 3);
    cluster.transfer(replica(1), replica(2)).unwrap();
    cluster.run_until_idle();
    assert_eq!(cluster.serving(), Some(replica(2)));
    cluster.run(ELECTION);
    assert!(all_sleep(&cluster));
    let change = MembershipChange::Remove(replica(1));
    cluster.reconfigure(replica(2), &[change]).unwrap();
    cluster.run(ELECTION * 6);
    assert_eq!(cluster.status(replica(2)).config.voters.len(), 2);
    assert!(
        sleeps(&cluster, replica(2)) && sleeps(&cluster, replica(3)),
        "the group sleeps once the removed replica is gone"
    );
}

/// While the cores sleep, the host does not tell them about node heartbeats. Much later, the host
/// reports these heartbeats, one node at a time. These late reports must not wake a replica,
/// because all nodes were alive the whole time.
pub fn late_reports_about_live_nodes_wake_no_replica(engine: Engine) {
    let mut cluster = asleep(engine, 5);
    let term = cluster.status(replica(1)).ballot;
    cluster.now = cluster.now.after(ELECTION * 20);
    let alive_until = cluster.now.after(ALIVE_FOR);
    let word = |id: u64| Input::Peer { node: NodeId(id), epoch: Epoch(1), alive_until };
    for id in cluster.ids() {
        for node in (1..=5).filter(|node| *node != id.0) {
            cluster.input(id, word(node)).unwrap();
            assert!(sleeps(&cluster, id), "{id} gets a report about node {node}");
        }
    }
    let ids = cluster.propose(replica(1), 1).unwrap();
    cluster.input(replica(1), Input::Tick).unwrap();
    cluster.run_until_idle();
    assert_eq!((cluster.serving(), cluster.status(replica(1)).ballot), (Some(replica(1)), term));
    assert!(cluster.chosen.values().any(|entry| entry.id == ids[0]));
}

pub fn a_node_that_returns_from_silence_wakes_the_leader(engine: Engine) {
    let mut cluster = asleep(engine, 5);
    cluster.now = cluster.now.after(ELECTION * 20);
    let (silent, back) = (cluster.now, cluster.now.after(ALIVE_FOR));
    let word = |alive_until| Input::Peer { node: NodeId(4), epoch: Epoch(1), alive_until };
    cluster.input(replica(1), word(silent)).unwrap();
    assert!(sleeps(&cluster, replica(1)), "the other nodes are a quorum");
    cluster.input(replica(1), word(back)).unwrap();
    assert!(!sleeps(&cluster, replica(1)), "the returning replica may lack entries");
    // The last heartbeats that the host reported for nodes 2, 3 and 5 have expired. But the host
    // has not reported these nodes as silent, so the leader must not step down.
    cluster.now = cluster.now.after(ELECTION / 2);
    cluster.run_until_idle();
    cluster.input(replica(1), Input::Tick).unwrap();
    assert_eq!(cluster.status(replica(1)).leader, Some(replica(1)));
}

pub fn sleeping_groups_agree_under_random_schedules(engine: Engine) {
    let acts = prop::collection::vec(schedules::act(), 1..120);
    check((1..6_u64, any::<u64>(), any::<bool>(), acts), |(voters, seed, tight, acts)| {
        let settings = Settings { quiesce: true, ..schedules::settings(tight) };
        let mut cluster = Cluster::with(engine, voters, 0, seed, settings);
        cluster.alive_for = Some(HEARTBEAT * 5);
        schedules::play(cluster, seed, &acts);
    });
}

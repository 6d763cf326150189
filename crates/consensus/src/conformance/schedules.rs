//! Tests random schedules. A schedule is a list of steps: requests, message loss, duplication,
//! reordering, crashes that lose unsynced writes, hanging disks, cut links and checkpoints. The
//! cluster checks safety at every step. At the end all faults are repaired. After that, the group
//! must make progress, and every request must have an outcome.

use std::time::Duration;

use proptest::prelude::*;

use super::check;
use crate::{
    MembershipChange, NodeId, Quorums, ReadMode, ReplicaId, Settings,
    cluster::{Agreement, Cluster, Engine, HEARTBEAT, members},
};

/// One step of a schedule. Most numbers select a replica or a message from a list, at the index
/// `number % len`.
#[derive(Clone, Debug)]
pub enum Act {
    Deliver(usize),
    Settle,
    Lose(usize),
    Duplicate(usize),
    Sync(u64),
    Stall(u64),
    Pass(u64),
    Propose(u64, u64),
    Read(u64),
    Crash(u64),
    Restart(u64),
    Cut(u64, u64),
    Isolate(u64),
    Heal,
    Checkpoint(u64),
    Fetch(u64),
    Transfer(u64, u64),
    Reconfigure(Vec<(u8, u64)>),
}

pub fn act() -> impl Strategy<Value = Act> {
    let id = 1..=5_u64;
    prop_oneof![
        12 => any::<usize>().prop_map(Act::Deliver),
        4 => Just(Act::Settle),
        3 => any::<usize>().prop_map(Act::Lose),
        3 => any::<usize>().prop_map(Act::Duplicate),
        6 => id.clone().prop_map(Act::Sync),
        1 => id.clone().prop_map(Act::Stall),
        8 => (1..2_500_u64).prop_map(Act::Pass),
        8 => (id.clone(), 1..4_u64).prop_map(|(id, count)| Act::Propose(id, count)),
        3 => id.clone().prop_map(Act::Read),
        2 => id.clone().prop_map(Act::Crash),
        3 => id.clone().prop_map(Act::Restart),
        1 => (id.clone(), id.clone()).prop_map(|(from, to)| Act::Cut(from, to)),
        2 => id.clone().prop_map(Act::Isolate),
        2 => Just(Act::Heal),
        2 => id.clone().prop_map(Act::Checkpoint),
        2 => id.clone().prop_map(Act::Fetch),
        1 => (id.clone(), id).prop_map(|(from, to)| Act::Transfer(from, to)),
    ]
}

/// Generates either a membership change or one of the steps that [`act`] generates. A change can be
/// impossible, for example because it names a removed replica.
pub fn act_or_change(engine: Engine) -> impl Strategy<Value = Act> {
    // There are five kinds of changes, numbered 0 to 4. Kind 4 changes the quorum sizes. Only
    // engines with `Agreement::Slots`, such as Paxos, support kind 4.
    let kinds = if engine.agreement == Agreement::Slots { 5_u8 } else { 4 };
    prop_oneof![
        9 => act(),
        1 => prop::collection::vec((0..kinds, 1..8_u64), 1..4).prop_map(Act::Reconfigure),
    ]
}

fn changes(cluster: &Cluster, of: &[(u8, u64)]) -> Vec<MembershipChange> {
    let ids = cluster.ids();
    let member = |at: u64| ids[usize::try_from(at).unwrap() % ids.len()];
    let quorums = |at: u8| (at < 6).then(|| Quorums { elect: at, commit: 6 - at });
    let change = |(kind, at): &(u8, u64)| match kind {
        0 => MembershipChange::AddLearner(NodeId(*at)),
        1 => MembershipChange::AddVoter(NodeId(*at)),
        2 => MembershipChange::Promote(member(*at)),
        3 => MembershipChange::Remove(member(*at)),
        _ => MembershipChange::SetQuorums(quorums(u8::try_from(*at).unwrap())),
    };
    of.iter().map(change).collect()
}

pub(super) fn perform(cluster: &mut Cluster, act: &Act) {
    let ids = cluster.ids();
    let member = |id: u64| ids[usize::try_from(id - 1).unwrap() % ids.len()];
    let place = |cluster: &Cluster, at: usize| at % cluster.network.len().max(1);
    match *act {
        Act::Deliver(at) => {
            // One of every four deliveries takes a random message. The other three take the oldest
            // message, so that most messages are not delayed for long.
            let at = if at % 4 == 0 { place(cluster, at) } else { 0 };
            cluster.deliver_at(at);
        }
        Act::Settle => cluster.run_until_idle(),
        Act::Lose(at) => {
            let at = place(cluster, at);
            cluster.network.remove(at);
        }
        Act::Duplicate(at) => {
            if let Some(message) = cluster.network.get(place(cluster, at)).cloned() {
                cluster.network.push_back(message);
            }
        }
        Act::Sync(id) => {
            cluster.sync(member(id));
        }
        Act::Stall(id) => {
            cluster.stalled.insert(member(id));
        }
        Act::Pass(ms) => cluster.tick_at(cluster.now.after(Duration::from_millis(ms))),
        // Half of the proposals go to the current leader.
        Act::Propose(id, count) => {
            let id = if id % 2 == 0 { cluster.serving().unwrap_or(member(id)) } else { member(id) };
            let _ = cluster.propose(id, count);
        }
        Act::Read(id) => {
            let mode = if id % 2 == 0 { ReadMode::Lease } else { ReadMode::Follower };
            cluster.read(member(id), mode);
        }
        Act::Crash(id) => cluster.crash(member(id)),
        Act::Restart(id) => cluster.restart(member(id)),
        Act::Cut(from, to) => {
            cluster.cut.insert((member(from), member(to)));
        }
        Act::Isolate(id) => cluster.isolate(member(id)),
        Act::Heal => {
            cluster.cut.clear();
            cluster.stalled.clear();
        }
        Act::Checkpoint(id) => cluster.checkpoint(member(id)),
        Act::Fetch(id) => {
            cluster.fetch(member(id));
        }
        Act::Reconfigure(ref of) => {
            let at = cluster.serving().unwrap_or(member(1));
            let changes = changes(cluster, of);
            let _ = cluster.reconfigure(at, &changes);
        }
        Act::Transfer(from, to) => {
            let (from, to) = (cluster.serving().unwrap_or(member(from)), member(to));
            let _ = cluster.transfer(from, to);
        }
    }
}

/// Returns settings with very low limits if `tight` is true. If `tight` is false, returns the
/// default limits, except that each replica keeps only a few old entries in its log.
#[must_use]
pub fn settings(tight: bool) -> Settings {
    if !tight {
        return Settings {
            compaction_margin_entries: 2,
            compaction_lag_entries_max: 4,
            ..Settings::default()
        };
    }
    Settings {
        inflight_messages_max: 2,
        inflight_bytes_max: 300,
        message_bytes_max: 150,
        uncommitted_entries_max: 6,
        apply_window_entries: 2,
        cache_kept_bytes: 0,
        cache_bytes_max: 100,
        compaction_margin_entries: 1,
        compaction_lag_entries_max: 2,
        read_rounds_max: 1,
        ..Settings::default()
    }
}

/// Runs a schedule, repairs all faults, and checks the result.
pub fn play(mut cluster: Cluster, seed: u64, acts: &[Act]) {
    if seed.is_multiple_of(2) {
        cluster.elect();
    }
    for act in acts {
        perform(&mut cluster, act);
    }
    cluster.cut.clear();
    cluster.stalled.clear();
    for id in cluster.ids() {
        cluster.restart(id);
    }
    // Some replicas may have to fetch a snapshot before the group can elect a leader.
    for _ in 0..200 {
        cluster.run(HEARTBEAT);
        for id in cluster.ids() {
            cluster.fetch(id);
        }
    }
    let leader = cluster.elect();
    let ids = cluster.propose(leader, 1).unwrap();
    cluster.run(HEARTBEAT * 20);
    let last = cluster.last_chosen();
    // Check that the last proposal was chosen. In Raft, it must be the last chosen entry. In Paxos,
    // older proposals can still be chosen at higher slots, so the test searches all slots.
    let from =
        if cluster.engine().agreement == Agreement::Prefixes { last } else { Default::default() };
    let progress = cluster.chosen.range(from..).any(|(_, entry)| entry.id == ids[0]);
    assert!(progress, "no progress after all faults were repaired");
    let membership = cluster.status(leader).config;
    assert!(!membership.is_joint(), "a joint configuration was never left");
    for id in membership.members() {
        let status = cluster.status(leader);
        assert_eq!(cluster.nodes[&id].delivered, last, "{id} did not catch up: {status:?}");
        assert_eq!(cluster.status(id).config, membership, "{id}");
    }
    // Stop all replicas that are not members, because they might never report the outcomes of their
    // requests.
    for id in cluster.ids().into_iter().filter(|id| !membership.nodes.contains_key(id)) {
        cluster.crash(id);
    }
    cluster.check_outcomes();
}

fn explore(engine: Engine, voters: u64) {
    let acts = prop::collection::vec(act(), 1..120);
    check((any::<u64>(), any::<bool>(), acts), |(seed, tight, acts)| {
        play(Cluster::with(engine, voters, 0, seed, settings(tight)), seed, &acts);
    });
}

pub fn three_replicas_agree_under_random_schedules(engine: Engine) {
    explore(engine, 3);
}

pub fn five_replicas_agree_under_random_schedules(engine: Engine) {
    explore(engine, 5);
}

/// The leader leases in this test have no margin for clock drift, so the clocks must not drift. The
/// replicas can have different priorities.
pub fn replicas_with_leases_and_priorities_agree_under_random_schedules(engine: Engine) {
    let acts = prop::collection::vec(act_or_change(engine), 1..120);
    check((any::<u64>(), any::<bool>(), acts), |(seed, tight, acts)| {
        let settings = move |id: ReplicaId| {
            let priority = u8::try_from(seed % 3 * (id.0 % 4)).unwrap();
            Settings { lease_drift_ppm: Some(0), priority, ..settings(tight) }
        };
        play(Cluster::of(engine, members(3, 0), seed, settings), seed, &acts);
    });
}

pub fn a_group_that_changes_members_agrees_under_random_schedules(engine: Engine) {
    let acts = prop::collection::vec(act_or_change(engine), 1..150);
    check((1..4_u64, any::<u64>(), any::<bool>(), acts), |(voters, seed, tight, acts)| {
        play(Cluster::with(engine, voters, 0, seed, settings(tight)), seed, &acts);
    });
}

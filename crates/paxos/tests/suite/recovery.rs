//! Tests which entries a new leader adopts in phase 1, which entries it ignores, and which gaps it
//! fills. Also tests in which order entries are chosen in phase 2.

use bytes::Bytes;
use conclave_consensus::{
    Input, Kind, MembershipChange, Message, NodeId, Outcome, ReplicaId, Settings, Slot,
    cluster::{Cluster, ELECTION, Engine, HEARTBEAT, replica},
};
use conclave_paxos::describe;

use crate::PAXOS;

fn led_by_one(voters: u64) -> Cluster {
    let mut cluster = Cluster::new(PAXOS, voters, 1);
    cluster.elect_this(replica(1));
    cluster
}

/// Finds the first message whose description contains `what`. Removes it from the network, and
/// returns it.
fn take(cluster: &mut Cluster, what: &str) -> Message {
    let place = cluster.network.iter().position(|message| describe(message).contains(what));
    cluster.network.remove(place.unwrap_or_else(|| panic!("no {what}"))).unwrap()
}

fn give(cluster: &mut Cluster, message: Message) {
    cluster.input(message.to, Input::Message(message)).unwrap();
}

fn kinds(cluster: &Cluster) -> Vec<Kind> {
    cluster.chosen.values().map(|entry| entry.kind).collect()
}

/// Advances the clock until no replica waits for the old leader, then lets replica `id` win an
/// election.
fn elect_next(cluster: &mut Cluster, id: ReplicaId) {
    cluster.now = cluster.now.after(ELECTION * 2);
    cluster.elect_this(id);
}

#[test]
fn slots_are_chosen_in_any_order_and_delivered_in_log_order() {
    let mut cluster = led_by_one(3);
    cluster.cut.insert((replica(1), replica(3)));
    let mut proposals = Vec::new();
    for _ in 0..3 {
        cluster.propose(replica(1), 1).unwrap();
        cluster.sync(replica(1));
        proposals.push(take(&mut cluster, "1→2 accept"));
    }
    give(&mut cluster, proposals.pop().unwrap());
    give(&mut cluster, proposals.pop().unwrap());
    cluster.sync(replica(2));
    assert_eq!(cluster.under_way("2→1 accepted 0.1.1 up to 0, 3–3").len(), 1);
    assert_eq!(cluster.under_way("2→1 accepted 0.1.1 up to 0, 2–2").len(), 1);
    cluster.run_until_idle();
    assert!(cluster.chosen.is_empty(), "slots 2 and 3 wait for slot 1");
    give(&mut cluster, proposals.pop().unwrap());
    cluster.run_until_idle();
    assert_eq!(cluster.chosen.len(), 3);
}

#[test]
fn a_lost_proposal_is_resent() {
    lose_the_first_of_two_proposals(led_by_one(3));
}

#[test]
fn a_follower_that_is_short_of_memory_still_fills_its_gap() {
    let engine = Engine {
        boot: |boot, settings| {
            let now = boot.now;
            let mut core = (PAXOS.boot)(boot, settings)?;
            if core.replica() == replica(2) {
                core.step(now, Input::LimitMemory(1)).unwrap();
            }
            Ok(core)
        },
        ..PAXOS
    };
    let mut cluster = Cluster::new(engine, 3, 1);
    cluster.elect_this(replica(1));
    lose_the_first_of_two_proposals(cluster);
}

fn lose_the_first_of_two_proposals(mut cluster: Cluster) {
    cluster.cut.insert((replica(1), replica(3)));
    for lost in [true, false] {
        cluster.propose(replica(1), 1).unwrap();
        if lost {
            take(&mut cluster, "1→2 accept");
        }
        cluster.run_until_idle();
    }
    assert!(cluster.chosen.is_empty());
    cluster.run(HEARTBEAT * 3);
    assert_eq!(cluster.chosen.len(), 2);
}

#[test]
fn a_new_leader_proposes_the_value_of_the_highest_ballot_and_fills_gaps() {
    let mut cluster = led_by_one(3);
    // The entry of slot 2 reaches replica 2. The entry of slot 1 reaches no follower.
    let first = cluster.propose(replica(1), 1).unwrap();
    cluster.network.clear();
    let second = cluster.propose(replica(1), 1).unwrap();
    let message = take(&mut cluster, "1→2 accept");
    give(&mut cluster, message);
    cluster.sync(replica(2));
    cluster.crash(replica(1));
    elect_next(&mut cluster, replica(3));
    assert_eq!(kinds(&cluster), [Kind::Noop, Kind::Command]);
    assert_eq!(cluster.chosen[&Slot(2)].id, second[0]);
    // The new leader has filled slot 1 with a no-op, so the first proposal is never chosen.
    cluster.restart(replica(1));
    cluster.run(ELECTION);
    assert!(cluster.chosen.values().all(|entry| entry.id != first[0]));
}

#[test]
fn a_chosen_value_in_a_gap_is_not_replaced_by_a_no_op() {
    let mut cluster = led_by_one(3);
    // Replicas 1 and 2 accept both entries, so both are chosen. Replica 3 holds only the second
    // entry.
    cluster.propose(replica(1), 1).unwrap();
    let lost = take(&mut cluster, "1→3 accept");
    cluster.propose(replica(1), 1).unwrap();
    cluster.run_until_idle();
    assert_eq!(kinds(&cluster), [Kind::Command; 2]);
    drop(lost);
    cluster.crash(replica(1));
    elect_next(&mut cluster, replica(3));
    cluster.run(HEARTBEAT);
    assert_eq!(cluster.nodes[&replica(3)].delivered, Slot(2));
}

/// A replica reports its accepted entries in pages, and a page can arrive twice. If each duplicate
/// made the candidate request the next page, the duplicates would multiply.
#[test]
fn a_repeated_report_causes_no_new_request() {
    let config = Settings { message_bytes_max: 1, ..Settings::default() };
    let mut cluster = Cluster::with(PAXOS, 3, 0, 1, config);
    cluster.elect_this(replica(1));
    cluster.cut.extend([(replica(2), replica(1)), (replica(3), replica(1))]);
    cluster.propose(replica(1), 4).unwrap();
    cluster.run_until_idle();
    cluster.crash(replica(1));
    cluster.now = cluster.now.after(ELECTION * 3);
    cluster.input(replica(2), Input::Tick).unwrap();
    while cluster.under_way("3→2 promise").is_empty() {
        cluster.sync_all();
        assert!(cluster.deliver_at(0));
    }
    let page = cluster.network.back().unwrap().clone();
    for _ in 0..3 {
        cluster.input(replica(2), Input::Message(page.clone())).unwrap();
    }
    assert_eq!(cluster.under_way("2→3 prepare").len(), 1);
}

#[test]
fn accepted_entries_are_reported_in_bounded_pages() {
    let config = Settings { message_bytes_max: 200, ..Settings::default() };
    let mut cluster = Cluster::with(PAXOS, 3, 0, 1, config);
    cluster.elect_this(replica(1));
    cluster.stalled.insert(replica(1)); // So nothing is chosen, and replica 3 gets no entries.
    cluster.cut.insert((replica(1), replica(3)));
    cluster.propose(replica(1), 20).unwrap();
    cluster.run(HEARTBEAT * 3);
    assert!(cluster.chosen.is_empty());
    cluster.crash(replica(1));
    cluster.stalled.clear();
    let from = cluster.transcript.len();
    elect_next(&mut cluster, replica(3));
    let pages = cluster.transcript[from..].iter().filter(|line| line.contains("2→3 promise"));
    assert!(pages.count() >= 10);
    assert_eq!(cluster.chosen.values().filter(|entry| entry.kind == Kind::Command).count(), 20);
}

#[test]
fn a_candidate_fetches_missing_chosen_entries_before_it_leads() {
    for memory in [32 << 20, 100] {
        let config =
            Settings { cache_kept_bytes: 0, cache_bytes_max: memory, ..Settings::default() };
        let mut cluster = Cluster::with(PAXOS, 3, 0, 1, config);
        cluster.elect_this(replica(1));
        cluster.isolate(replica(3));
        cluster.propose(replica(1), 30).unwrap();
        cluster.run(HEARTBEAT * 3);
        cluster.cut.clear();
        cluster.crash(replica(1));
        elect_next(&mut cluster, replica(3));
        assert_eq!(cluster.nodes[&replica(3)].delivered, Slot(30));
    }
}

#[test]
fn a_candidate_fetches_a_snapshot_if_no_log_holds_the_entries() {
    let config = Settings {
        compaction_margin_entries: 1,
        compaction_lag_entries_max: 2,
        ..Settings::default()
    };
    let mut cluster = Cluster::with(PAXOS, 3, 0, 1, config);
    cluster.elect_this(replica(1));
    cluster.isolate(replica(3));
    cluster.run(ELECTION * 2);
    cluster.propose(replica(1), 30).unwrap();
    cluster.run(HEARTBEAT * 3);
    cluster.checkpoint(replica(1));
    cluster.checkpoint(replica(2));
    cluster.cut.clear();
    cluster.crash(replica(1));
    cluster.now = cluster.now.after(ELECTION * 2);
    for _ in 0..40 {
        cluster.run(HEARTBEAT / 2);
        cluster.fetch(replica(3));
    }
    assert!(cluster.serving().is_some());
    assert_eq!(cluster.nodes[&replica(3)].delivered, Slot(30));
}

#[test]
pub(crate) fn nothing_is_recovered_beyond_a_stop() {
    let mut cluster = led_by_one(3);
    // Replica 1 accepts five commands while it is cut off.
    cluster.isolate(replica(1));
    cluster.propose(replica(1), 5).unwrap();
    cluster.run_until_idle();
    // Replica 2 is elected without replica 1. It begins to add a voter, but no other replica learns
    // of this change.
    elect_next(&mut cluster, replica(2));
    cluster.isolate(replica(2));
    cluster.reconfigure(replica(2), &[MembershipChange::AddVoter(NodeId(4))]).unwrap();
    cluster.run_until_idle();
    cluster.crash(replica(3));
    // At slot 1, replica 1 holds a command, and replica 2 holds a *stop* (an entry that ends the
    // configuration). The stop has the higher ballot, so the new leader adopts it. The leader must
    // then ignore the later commands of replica 1.
    cluster.cut.clear();
    cluster.crash(replica(1));
    cluster.restart(replica(1));
    cluster.run(ELECTION * 6);
    assert_eq!(cluster.chosen[&Slot(1)].kind, Kind::Config);
    assert!(cluster.chosen.values().all(|entry| entry.kind != Kind::Command));
    assert_eq!(cluster.status(cluster.serving().unwrap()).config.voters.len(), 4);
}

#[test]
fn a_leader_learns_from_acceptors_that_its_ballot_is_too_low() {
    let mut cluster = led_by_one(3);
    cluster.isolate(replica(1));
    elect_next(&mut cluster, replica(2));
    cluster.cut.clear();
    cluster.run(HEARTBEAT * 2);
    assert_eq!(cluster.status(replica(1)).leader, Some(replica(2)));
}

#[test]
fn the_first_proposal_at_a_slot_is_lost_when_another_is_chosen_there() {
    let mut cluster = led_by_one(3);
    cluster.isolate(replica(1));
    let ids = cluster.propose(replica(1), 3).unwrap();
    cluster.run_until_idle();
    elect_next(&mut cluster, replica(2));
    cluster.propose(replica(2), 2).unwrap();
    cluster.run_until_idle();
    cluster.cut.clear();
    cluster.run(HEARTBEAT * 3);
    let lost = |place: usize| cluster.lost.get(&ids[place]).copied();
    assert_eq!((lost(0), lost(1)), (Some(Outcome::Dropped), Some(Outcome::Dropped)));
    assert_ne!(lost(2), Some(Outcome::Dropped), "nothing is chosen there yet");
    cluster.run(ELECTION * 3);
    cluster.check_outcomes();
}

#[test]
fn a_rebooted_replica_learns_again_what_is_chosen() {
    let mut cluster = led_by_one(3);
    cluster.propose(replica(1), 5).unwrap();
    cluster.run(HEARTBEAT * 2);
    cluster.crash(replica(3));
    cluster.restart(replica(3));
    cluster.run(HEARTBEAT * 4);
    assert_eq!(cluster.nodes[&replica(3)].delivered, Slot(5));
}

#[test]
fn a_booted_replica_knows_most_chosen_entries() {
    let mut cluster = Cluster::new(PAXOS, 1, 1);
    cluster.run(HEARTBEAT);
    for _ in 0..5 {
        cluster.propose(replica(1), 1_000).unwrap();
        cluster.run_until_idle();
    }
    cluster.crash(replica(1));
    cluster.restart(replica(1));
    assert!(
        cluster.status(replica(1)).committed >= Slot(3_000),
        "the record was updated between the proposals"
    );
}

#[test]
fn an_impossible_disk_state_is_refused_at_boot() {
    use conclave_consensus::{Boot, Consensus, Membership, SnapshotMeta, Time};
    use conclave_paxos::{BootError, Paxos};
    let mut cluster = led_by_one(3);
    cluster.propose(replica(1), 2).unwrap();
    cluster.run_until_idle();
    let disk = cluster.nodes[&replica(1)].disk.clone();
    let config = Membership::of_voters((1..=3).map(|id| (replica(id), NodeId(id))));
    let boot = |meta: Bytes, replica, entries| Boot {
        replica,
        meta,
        state: SnapshotMeta { config: config.clone(), ..SnapshotMeta::default() },
        entries,
        first: Slot(1),
        now: Time(0),
        seed: 1,
    };
    let refused = |boot| Paxos::new(boot, Settings::default()).unwrap_err();
    let entries: Vec<_> = disk.entries.values().cloned().collect();
    assert_eq!(refused(boot(disk.meta.clone(), replica(0), Vec::new())), BootError::Nobody);
    assert_eq!(refused(boot(Bytes::from_static(b"?"), replica(1), Vec::new())), BootError::Meta);
    assert_eq!(
        refused(boot(Bytes::new(), replica(1), entries.clone())),
        BootError::PromiseBehindLog(Slot(1))
    );
    let backwards = entries.iter().rev().cloned().collect();
    assert_eq!(
        refused(boot(disk.meta.clone(), replica(1), backwards)),
        BootError::Order { expected: Slot(3), found: Slot(1) }
    );
    let mut bad = entries.clone();
    bad[0].kind = Kind::Config;
    assert!(matches!(
        refused(boot(disk.meta.clone(), replica(1), bad)),
        BootError::Membership { .. }
    ));
    let gap = vec![entries[1].clone()];
    let core = Paxos::new(boot(disk.meta, replica(1), gap), Settings::default()).unwrap();
    assert_eq!((core.status().persisted, core.status().last), (Slot(0), Slot(2)), "a gap is valid");
}

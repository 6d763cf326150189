//! Tests the expiry of leases. A lease must never end early. Only a change of leader can delay the
//! end of a lease. The lessor must know every lease in the replicated state.

use std::{collections::BTreeMap, time::Duration};

use conclave_consensus::{Slot, Time};
use conclave_kv::{CHECKPOINT_EVERY, Granted, LeaseChange, LeaseInfo, Lessor, Renewal};
use proptest::{collection::vec, prelude::*};

const EXTENSION: Duration = Duration::from_secs(1);

fn at(seconds: u64) -> Time {
    Time(1_000_000_000 * (1_000 + seconds))
}

fn lease(id: i64, ttl_seconds: i64) -> LeaseInfo {
    let granted = Granted { id, slot: Slot(id.unsigned_abs()) };
    LeaseInfo { granted, ttl_seconds, remaining_seconds: 0 }
}

/// Creates a lessor that knows `leases`. The lessor decides when leases end.
fn granted(now: Time, leases: &[LeaseInfo]) -> Lessor {
    let mut lessor = Lessor::new(now, EXTENSION, &[]);
    leases.iter().for_each(|lease| lessor.changed(now, &LeaseChange::Granted(*lease)));
    lessor
}

fn renewed(ttl_seconds: i64) -> Renewal {
    Renewal::Renewed { ttl_seconds }
}

#[test]
fn a_lease_is_due_exactly_at_its_deadline() {
    let mut lessor = granted(at(0), &[lease(1, 10)]);
    assert_eq!(lessor.next_deadline(), Some(at(10)));
    assert_eq!(lessor.due(Time(at(10).0 - 1), 9), []);
    assert_eq!(lessor.due(at(10), 9), [lease(1, 10).granted]);
    assert_eq!(lessor.renew(at(10), 1), renewed(10), "its expiry is not proposed yet");
    assert_eq!((lessor.due(at(19), 9).len(), lessor.next_deadline()), (0, Some(at(20))));
    assert_eq!(
        (lessor.left_seconds(at(13), 1), lessor.left_seconds(at(21), 1)),
        (Some(7), Some(0))
    );
    assert_eq!((lessor.left_seconds(at(13), 2), lessor.renew(at(13), 2)), (None, Renewal::Unknown));
}

#[test]
fn the_earliest_deadlines_come_first_up_to_the_requested_number() {
    let lessor = granted(at(0), &[lease(1, 12), lease(2, 10), lease(3, 11), lease(4, 99)]);
    let ids = |max| lessor.due(at(50), max).iter().map(|granted| granted.id).collect::<Vec<_>>();
    assert_eq!((ids(2), ids(9)), (vec![2, 3], vec![2, 3, 1]));
}

#[test]
fn an_expiring_lease_is_renewed_only_after_its_expiry_failed() {
    let mut lessor = granted(at(0), &[lease(1, 10)]);
    let due = lessor.due(at(10), 9);
    lessor.expiring(&due, at(15));
    assert_eq!((lessor.renew(at(11), 1), lessor.due(at(14), 9).len()), (Renewal::Later, 0));
    assert_eq!(lessor.due(at(15), 9), due, "an expiry without a reply is proposed again");
    lessor.not_expired(&due);
    assert_eq!(lessor.renew(at(12), 1), renewed(10));
    assert_eq!(lessor.due(at(21), 9), []);
}

#[test]
fn an_expiry_with_an_unknown_outcome_is_never_cancelled() {
    let mut lessor = granted(at(0), &[lease(1, 10)]);
    let due = lessor.due(at(10), 9);
    lessor.expiring(&due, at(15));
    lessor.in_doubt(&due);
    // The outcome of the first proposal to end the lease is unknown. So the first proposal can
    // still be chosen, even if a second proposal fails.
    lessor.expiring(&due, at(20));
    lessor.not_expired(&due);
    assert_eq!(lessor.renew(at(16), 1), Renewal::Later);
    assert_eq!(lessor.due(at(20), 9), due);
    lessor.changed(at(21), &LeaseChange::Ended(due[0]));
    assert_eq!((lessor.renew(at(21), 1), lessor.next_deadline()), (Renewal::Unknown, None));
}

#[test]
fn a_new_lease_with_a_reused_id_is_independent() {
    let mut lessor = granted(at(0), &[lease(1, 10)]);
    let first = lessor.due(at(10), 9);
    lessor.expiring(&first, at(15));
    lessor.changed(at(11), &LeaseChange::Ended(first[0]));
    let again = LeaseInfo { granted: Granted { id: 1, slot: Slot(50) }, ..lease(1, 10) };
    lessor.changed(at(11), &LeaseChange::Granted(again));
    lessor.not_expired(&first);
    lessor.changed(at(12), &LeaseChange::Ended(first[0]));
    lessor.changed(at(12), &LeaseChange::Granted(lease(1, 10)));
    assert_eq!((lessor.renew(at(12), 1), lessor.due(at(21), 9).len()), (renewed(10), 0));
    assert_eq!(lessor.due(at(22), 9), [again.granted]);
}

#[test]
fn a_new_leader_never_shortens_a_lease() {
    let checkpointed = LeaseInfo { remaining_seconds: 400, ..lease(2, 1000) };
    let mut lessor = Lessor::new(at(0), EXTENSION, &[lease(1, 10), checkpointed]);
    assert_eq!(lessor.next_deadline(), Some(at(11)));
    assert_eq!((lessor.due(at(10), 9).len(), lessor.due(at(11), 9).len()), (0, 1));
    assert_eq!(
        (lessor.left_seconds(at(0), 1), lessor.left_seconds(at(1), 2)),
        (Some(10), Some(400))
    );
    assert_eq!(lessor.due(at(401), 9).len(), 2);
    assert_eq!(lessor.renew(at(0), 1), renewed(10));
    assert_eq!(
        lessor.due(at(10), 9).len(),
        0,
        "a renewal does not remove the extension by the new leader"
    );
}

#[test]
fn a_checkpointed_lease_is_renewed_only_after_its_remaining_time_is_reset() {
    let mut lessor = granted(at(0), &[lease(1, 1000), lease(2, 300)]);
    let every = CHECKPOINT_EVERY.as_secs();
    assert_eq!(lessor.next_deadline(), Some(at(every)), "the short lease expires at the same time");
    assert_eq!(lessor.checkpoints_due(at(every - 1), 9), []);
    let told = lessor.checkpoints_due(at(every), 9);
    assert_eq!(told, [(lease(1, 1000).granted, 701)]);
    // The log may already contain a lease checkpoint. A new leader would use the remaining time in
    // this checkpoint, and could end the renewed lease too early. So the renewal must wait until a
    // new lease checkpoint resets the remaining time.
    assert_eq!(lessor.renew(at(every + 1), 1), Renewal::Later);
    lessor.checkpointed(&told);
    assert_eq!(lessor.renew(at(every + 2), 1), Renewal::Later);
    assert_eq!(lessor.next_deadline(), Some(Time(0)), "a renewal waits for the reset");
    let forgotten = lessor.checkpoints_due(at(every + 2), 9);
    assert_eq!(forgotten, [(lease(1, 1000).granted, 0)]);
    assert_eq!(lessor.renew(at(every + 2), 1), Renewal::Later);
    lessor.checkpointed(&forgotten);
    assert_eq!(lessor.renew(at(every + 3), 1), renewed(1000));
    let after_a_change = LeaseInfo { remaining_seconds: 5, ..lease(3, 10) };
    let mut next = Lessor::new(at(0), EXTENSION, &[after_a_change]);
    assert_eq!(
        next.renew(at(1), 3),
        Renewal::Later,
        "the previous leader wrote a checkpoint of the lease"
    );
}

#[test]
fn lease_checkpoints_are_periodic_and_in_bounded_batches() {
    let leases: Vec<LeaseInfo> = (1..=10).map(|id| lease(id, 10_000)).collect();
    let mut lessor = granted(at(0), &leases);
    let every = CHECKPOINT_EVERY.as_secs();
    assert_eq!([4, 4, 4].map(|max| lessor.checkpoints_due(at(every), max).len()), [4, 4, 2]);
    assert_eq!(lessor.next_deadline(), Some(at(2 * every)));
    assert_eq!(
        lessor.checkpoints_due(at(2 * every), 1)[0].1,
        10_000 - 2 * i64::try_from(every).unwrap() + 1
    );
}

/// After a pause of the process, all leases are due at the same time. The leader first answers the
/// renewal requests that arrived during the pause. The renewed leases are then no longer due.
#[test]
fn an_overdue_lease_can_be_renewed_before_its_expiry_is_proposed() {
    let leases: Vec<LeaseInfo> = (1..=3).map(|id| lease(id, 10)).collect();
    let mut lessor = granted(at(0), &leases);
    assert_eq!(lessor.due(at(500), 9).len(), 3);
    assert_eq!(lessor.renew(at(500), 2), renewed(10));
    let due: Vec<i64> = lessor.due(at(500), 9).iter().map(|granted| granted.id).collect();
    assert_eq!(due, [1, 3]);
}

#[test]
fn many_leases_expire_in_batches_and_renewals_continue_in_between() {
    let leases: Vec<LeaseInfo> = (1..=100_000).map(|id| lease(id, 10)).collect();
    let mut lessor = granted(at(0), &leases);
    lessor.changed(at(9), &LeaseChange::Granted(lease(200_000, 10)));
    let mut batches = 0;
    while let due = lessor.due(at(10), 256)
        && !due.is_empty()
    {
        batches += 1;
        lessor.expiring(&due, at(15));
        assert_eq!(lessor.renew(at(10), 200_000), renewed(10));
        due.iter().for_each(|granted| lessor.changed(at(10), &LeaseChange::Ended(*granted)));
    }
    assert_eq!((batches, lessor.len()), (391, 1));
}

#[derive(Clone, Debug)]
enum Step {
    Pass(u64),
    Grant(i64, i64),
    Renew(i64),
    /// The leader proposes to end the leases that are due. The number selects what happens to this
    /// proposal: it is dropped, it is applied, or its outcome stays unknown.
    Expire(u8),
    Decide,
    Checkpoint(bool),
    Revoke(i64),
    ChangeLeader,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => prop_oneof![3 => 0..20_u64, 1 => 200..700_u64].prop_map(Step::Pass),
        4 => (1..5_i64, prop_oneof![2..30_i64, 400..2000_i64])
            .prop_map(|(id, ttl)| Step::Grant(id, ttl)),
        6 => (1..5_i64).prop_map(Step::Renew),
        5 => (0..4_u8).prop_map(Step::Expire),
        2 => Just(Step::Decide),
        5 => any::<bool>().prop_map(Step::Checkpoint),
        1 => (1..5_i64).prop_map(Step::Revoke),
        1 => Just(Step::ChangeLeader),
    ]
}

/// The simulated state of all leases. For each lease, `promised` is the time until which its client
/// can rely on the lease.
#[derive(Default)]
struct World {
    now: Time,
    slot: u64,
    /// The leases in the replicated state.
    leases: BTreeMap<i64, LeaseInfo>,
    promised: BTreeMap<i64, Time>,
    /// For each lease, the time by which it must end if no client renews it.
    latest: BTreeMap<i64, Time>,
    /// Leases for which the current leader has proposed an expiry. These proposals can still be
    /// chosen.
    in_doubt: Vec<Vec<Granted>>,
}

impl World {
    fn end(&mut self, lessor: &mut Lessor, granted: Granted) {
        if self.leases.get(&granted.id).is_some_and(|lease| lease.granted == granted) {
            self.leases.remove(&granted.id);
            lessor.changed(self.now, &LeaseChange::Ended(granted));
        }
    }

    fn expire(&mut self, lessor: &mut Lessor, leases: &[Granted]) {
        for granted in leases {
            if self.leases.get(&granted.id).is_some_and(|lease| lease.granted == *granted) {
                assert!(self.now >= self.promised[&granted.id], "{granted:?} ended early");
            }
            self.end(lessor, *granted);
        }
    }

    fn apply_checkpoints(&mut self, told: &[(Granted, i64)]) {
        for (granted, left) in told {
            if let Some(lease) =
                self.leases.get_mut(&granted.id).filter(|lease| lease.granted == *granted)
            {
                lease.remaining_seconds = *left;
            }
        }
    }
}

fn run(steps: Vec<Step>) {
    let mut world = World { now: at(0), ..World::default() };
    let mut lessor = Lessor::new(world.now, EXTENSION, &[]);
    for step in steps {
        match step {
            Step::Pass(seconds) => world.now = world.now.after(Duration::from_secs(seconds)),
            Step::Grant(id, ttl_seconds) => {
                world.slot += 1;
                let granted = Granted { id, slot: Slot(world.slot) };
                let lease = LeaseInfo { granted, ttl_seconds, remaining_seconds: 0 };
                if let std::collections::btree_map::Entry::Vacant(free) = world.leases.entry(id) {
                    free.insert(lease);
                    lessor.changed(world.now, &LeaseChange::Granted(lease));
                    let deadline = world.now.after(Duration::from_secs(ttl_seconds.unsigned_abs()));
                    world.promised.insert(id, deadline);
                    world.latest.insert(id, deadline);
                }
            }
            Step::Renew(id) => match lessor.renew(world.now, id) {
                Renewal::Renewed { ttl_seconds } => {
                    assert_eq!(ttl_seconds, world.leases[&id].ttl_seconds);
                    let deadline = world.now.after(Duration::from_secs(ttl_seconds.unsigned_abs()));
                    world.promised.insert(id, deadline);
                    let latest = world.latest[&id].max(deadline);
                    world.latest.insert(id, latest);
                }
                Renewal::Unknown => assert!(!world.leases.contains_key(&id)),
                Renewal::Later => assert!(world.leases.contains_key(&id)),
            },
            Step::Expire(outcome) => {
                let due = lessor.due(world.now, 2);
                lessor.expiring(&due, world.now.after(Duration::from_secs(5)));
                match outcome {
                    0 => lessor.not_expired(&due),
                    1 => {
                        lessor.in_doubt(&due);
                        world.in_doubt.push(due);
                    }
                    _ => world.expire(&mut lessor, &due),
                }
            }
            Step::Decide => {
                for leases in std::mem::take(&mut world.in_doubt) {
                    world.expire(&mut lessor, &leases);
                }
            }
            Step::Checkpoint(chosen) => {
                let told = lessor.checkpoints_due(world.now, 2);
                if chosen {
                    world.apply_checkpoints(&told);
                    lessor.checkpointed(&told);
                }
            }
            Step::Revoke(id) => {
                if let Some(granted) = world.leases.get(&id).map(|lease| lease.granted) {
                    world.end(&mut lessor, granted);
                }
            }
            Step::ChangeLeader => {
                // A new leader starts to serve only after it has applied all chosen proposals of
                // the previous leader. So apply the proposals with an unknown outcome first.
                for leases in std::mem::take(&mut world.in_doubt) {
                    world.expire(&mut lessor, &leases);
                }
                let leases: Vec<LeaseInfo> = world.leases.values().copied().collect();
                lessor = Lessor::new(world.now, EXTENSION, &leases);
                for lease in &leases {
                    let all = Duration::from_secs(lease.ttl_seconds.unsigned_abs());
                    world.latest.insert(lease.granted.id, world.now.after(all).after(EXTENSION));
                }
            }
        }
        assert_eq!(lessor.len(), world.leases.len());
        // Every lease must have a deadline. Once its `latest` time has passed, the lease must be
        // due, or its expiry must already be proposed. Only a renewal or a change of leader changes
        // `latest`.
        let due = lessor.due(Time(u64::MAX), usize::MAX);
        assert_eq!(due.len(), world.leases.len(), "every lease expires");
        for (id, lease) in &world.leases {
            if world.now >= world.latest[id] {
                // If the expiry is already proposed, the lease becomes due again within five
                // seconds.
                let soon = world.now.after(Duration::from_secs(5));
                assert!(
                    lessor.due(soon, usize::MAX).contains(&lease.granted),
                    "{lease:?} is overdue"
                );
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 8 * ProptestConfig::default().cases,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn every_lease_expires_and_none_expires_early(steps in vec(step(), 1..120)) {
        run(steps);
    }
}

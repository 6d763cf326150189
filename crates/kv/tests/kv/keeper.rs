//! Tests how a leader manages leases with its `Keeper`. The leader does nothing until its
//! leadership is confirmed, and then takes one step at a time.

use std::time::Duration;

use conclave_api::etcdserverpb::LeaseGrantRequest;
use conclave_consensus::{Slot, Time};
use conclave_kv::{
    Duty, Granted, Keeper, LeaseChange, Lessor, Proposed, Renewal,
    command::{self, Revision},
};

use crate::harness::Replica;

const ELECTION: Duration = Duration::from_secs(1);
const PATIENCE: Duration = Duration::from_secs(5);

fn at(seconds: u64) -> Time {
    Time(1_000_000_000 * (1_000 + seconds))
}

/// A store with a lease of ten seconds, and a keeper that has just taken over this lease.
fn taken_over() -> (Replica, Keeper, Granted) {
    let mut replica = Replica::new();
    replica.command(command::lease_grant(&LeaseGrantRequest { id: 7, ttl: 10 })).unwrap();
    let mut keeper = Keeper::new(ELECTION, PATIENCE);
    assert_eq!(keeper.next(at(0), &replica.reader), Duty::Confirm);
    assert!(
        keeper.answering(at(0), at(0)).is_none(),
        "the keeper has no leases before it takes over"
    );
    keeper.confirmed(at(0), true);
    assert_eq!(keeper.next(at(0), &replica.reader), Duty::TakeOver);
    keeper.take_over(at(0), Lessor::new(at(0), ELECTION, &replica.reader.leases()));
    assert_eq!(keeper.next(at(0), &replica.reader), Duty::Rest(Some(at(11))));
    (replica, keeper, Granted { id: 7, slot: Slot(1) })
}

fn end(lease: Granted) -> Duty {
    Duty::Propose(command::expire_leases(Revision::Next, &[lease]))
}

#[test]
fn an_unconfirmed_leader_takes_over_no_leases_and_retries_later() {
    let replica = Replica::new();
    let mut keeper = Keeper::new(ELECTION, PATIENCE);
    assert_eq!(keeper.next(at(0), &replica.reader), Duty::Confirm);
    keeper.confirmed(at(0), false);
    let Duty::Rest(Some(until)) = keeper.next(at(0), &replica.reader) else {
        panic!("not a pause")
    };
    assert!(until > at(0) && until < at(1));
    assert_eq!(keeper.next(until, &replica.reader), Duty::Confirm);
}

#[test]
fn leases_granted_during_the_takeover_are_not_missed() {
    let mut replica = Replica::new();
    let mut keeper = Keeper::new(ELECTION, PATIENCE);
    keeper.next(at(0), &replica.reader);
    keeper.confirmed(at(0), true);
    assert_eq!(keeper.next(at(0), &replica.reader), Duty::TakeOver);
    let lessor = Lessor::new(at(0), ELECTION, &replica.reader.leases());
    replica.command(command::lease_grant(&LeaseGrantRequest { id: 7, ttl: 10 })).unwrap();
    keeper.changed(at(0), &[LeaseChange::Granted(replica.reader.lease(7).unwrap())]);
    keeper.take_over(at(0), lessor);
    assert_eq!(keeper.next(at(0), &replica.reader), Duty::Rest(Some(at(10))));
}

#[test]
fn a_lease_ends_only_after_a_barrier_that_began_after_its_deadline() {
    let (mut replica, mut keeper, lease) = taken_over();
    assert_eq!(keeper.next(at(11), &replica.reader), Duty::Confirm);
    keeper.confirmed(at(12), true);
    assert_eq!(keeper.next(at(12), &replica.reader), end(lease));
    replica.command(command::expire_leases(Revision::Next, &[lease])).unwrap();
    keeper.proposed(at(12), Proposed::Applied);
    keeper.changed(at(12), &[LeaseChange::Ended(lease)]);
    let Duty::Rest(Some(until)) = keeper.next(at(12), &replica.reader) else {
        panic!("the keeper pauses after each batch")
    };
    assert!(until > at(12) && until < at(13));
    assert_eq!(keeper.next(until, &replica.reader), Duty::Rest(None));
}

/// If a transaction across stores uses a lease, the command that ends expired leases skips this
/// lease. See the tests of [`across`](crate::across).
#[test]
fn a_lease_that_the_store_has_skipped_is_due_again_and_can_be_renewed() {
    let (replica, mut keeper, lease) = taken_over();
    keeper.next(at(11), &replica.reader);
    keeper.confirmed(at(11), true);
    assert_eq!(keeper.next(at(11), &replica.reader), end(lease));
    keeper.proposed(at(11), Proposed::Applied);
    assert_eq!(keeper.next(at(12), &replica.reader), Duty::Confirm);
    let renewed = keeper.answering(at(12), at(12)).unwrap().renew(at(12), 7);
    assert_eq!(renewed, Renewal::Renewed { ttl_seconds: 10 });
}

#[test]
fn a_renewal_during_the_barrier_keeps_the_lease() {
    let (replica, mut keeper, _) = taken_over();
    assert_eq!(keeper.next(at(11), &replica.reader), Duty::Confirm);
    let renewed = keeper.answering(at(11), at(12)).unwrap().renew(at(12), 7);
    assert_eq!(renewed, Renewal::Renewed { ttl_seconds: 10 });
    keeper.confirmed(at(12), true);
    assert_eq!(keeper.next(at(12), &replica.reader), Duty::Rest(Some(at(22))));
}

#[test]
fn a_renewal_keeps_the_lease_even_if_its_barrier_is_too_slow_for_an_answer() {
    let (replica, mut keeper, _) = taken_over();
    keeper.renewal_arrived(at(9), 7);
    assert!(keeper.answering(at(9), at(12)).is_none());
    assert_eq!(keeper.next(at(12), &replica.reader), Duty::Rest(Some(at(19))));
}

#[test]
fn a_failed_expiry_is_cancelled_only_if_it_certainly_has_no_effect() {
    for (outcome, renewed) in [
        (Proposed::Dropped, Renewal::Renewed { ttl_seconds: 10 }),
        (Proposed::Unknown, Renewal::Later),
    ] {
        let (replica, mut keeper, lease) = taken_over();
        keeper.next(at(11), &replica.reader);
        keeper.confirmed(at(11), true);
        assert_eq!(keeper.next(at(11), &replica.reader), end(lease));
        keeper.proposed(at(11), outcome);
        assert!(
            matches!(keeper.next(at(11), &replica.reader), Duty::Rest(Some(_))),
            "the keeper pauses after a failure"
        );
        assert_eq!(
            keeper.answering(at(12), at(12)).unwrap().renew(at(12), 7),
            renewed,
            "{outcome:?}"
        );
    }
}

/// During a long pause of this leader, the other replicas can elect a new leader. The new leader
/// can end the lease.
#[test]
fn a_paused_leader_does_not_answer_requests_from_before_the_pause() {
    let (_, mut keeper, _) = taken_over();
    assert!(keeper.answering(at(1), at(2)).is_some());
    assert!(keeper.answering(at(1), at(3)).is_none());
}

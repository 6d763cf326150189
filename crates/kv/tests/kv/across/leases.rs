//! Tests how leases end while the store has a prepared part of a transaction.

use conclave_api::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest, PutRequest};
use conclave_kv::{
    Granted,
    command::{self, Revision},
};

use super::store::{CONFLICT, Store, part, put_leased, reads, txn, writes};

/// Creates a store with lease 7. Returns the store and the lease.
fn leasing() -> (Store, Granted) {
    let mut store = Store::new();
    let grant = command::lease_grant(&LeaseGrantRequest { id: 7, ttl: 60 });
    store.replica.command(grant).unwrap();
    let granted = store.replica.reader.lease(7).unwrap().granted;
    (store, granted)
}

fn revoke() -> bytes::Bytes {
    command::lease_revoke(Revision::Next, &LeaseRevokeRequest { id: 7 })
}

fn put_with_lease(store: &mut Store, key: &str) {
    let put = PutRequest { lease: 7, ..crate::harness::put(key, "leased") };
    store.replica.put(put).unwrap();
}

/// A prepared part of a transaction puts a key and attaches it to the lease. If the lease could end
/// before the outcome is known, the put would fail even in a committed transaction.
#[test]
fn a_lease_does_not_end_while_a_part_wants_to_use_it() {
    let (mut store, granted) = leasing();
    store.prepared(txn(1), &part([], [put_leased("a", 7)], []));
    let waiting = store.propose(revoke());
    assert!(store.outcome(waiting).is_none());
    store.replica.command(command::expire_leases(Revision::Next, &[granted])).unwrap();
    assert!(store.replica.reader.lease(7).is_some());
    let committed = store.commit(txn(1), "success").header.unwrap().revision;
    assert!(store.outcome(waiting).unwrap().is_ok());
    assert!(store.replica.reader.lease(7).is_none() && store.texts().is_empty());
    assert_eq!(store.replica.reader.revision(), committed + 1);
}

#[test]
fn a_put_of_a_free_key_does_not_overtake_the_revocation_of_its_lease() {
    let (mut store, _) = leasing();
    store.prepared(txn(1), &part([], [put_leased("a", 7)], []));
    store.propose(revoke());
    let put = PutRequest { lease: 7, ..crate::harness::put("free", "leased") };
    let waiting = store.propose(command::put(Revision::Next, &put));
    assert!(store.outcome(waiting).is_none());
    store.abort(txn(1));
    assert!(store.outcome(waiting).unwrap().is_err(), "the lease has ended");
}

#[test]
fn a_lease_does_not_take_away_a_key_that_a_part_has_read() {
    let (mut store, granted) = leasing();
    put_with_lease(&mut store, "a");
    let other = command::lease_grant(&LeaseGrantRequest { id: 8, ttl: 60 });
    store.replica.command(other).unwrap();
    let free = store.replica.reader.lease(8).unwrap().granted;
    store.prepared(txn(1), &reads("a"));
    let expire = command::expire_leases(Revision::Next, &[granted, free]);
    store.replica.command(expire.clone()).unwrap();
    assert_eq!(store.texts(), ["a=leased"]);
    assert!(store.replica.reader.lease(8).is_none(), "the other lease ends");
    store.commit(txn(1), "success");
    store.replica.command(expire).unwrap();
    assert!(store.texts().is_empty());
}

/// The command that expires a lease must not wait for a transaction. During the wait, a new leader
/// could renew the lease, and the command would then end the renewed lease.
#[test]
pub(super) fn an_expiry_never_waits() {
    let (mut store, granted) = leasing();
    put_with_lease(&mut store, "a");
    store.prepared(txn(1), &reads("a"));
    store.replica.command(command::expire_leases(Revision::Next, &[granted])).unwrap();
    store.commit(txn(1), "success");
    assert!(store.replica.reader.lease(7).is_some());
}

/// A transaction attaches a key to the lease while the revocation of the lease waits. Another
/// transaction then reads this key.
#[test]
fn a_revocation_also_waits_for_keys_that_the_lease_gets_meanwhile() {
    let (mut store, _) = leasing();
    store.prepared(txn(1), &part([], [put_leased("b", 7)], []));
    let waiting = store.propose(revoke());
    store.commit(txn(1), "success");
    assert!(store.outcome(waiting).is_some(), "no other transaction needs the key");

    let (mut store, _) = leasing();
    store.prepared(txn(1), &part([], [put_leased("b", 7)], []));
    let waiting = store.propose(revoke());
    let reading =
        conclave_kv::across::prepare(txn(2), &reads("b"), conclave_twopc::Patience::InTurn);
    let reading = store.propose(reading);
    store.commit(txn(1), "success");
    assert!(store.answer(reading).is_some() && store.outcome(waiting).is_none());
    assert_eq!(store.texts(), ["b=leased"]);
    store.commit(txn(2), "success");
    assert!(store.outcome(waiting).unwrap().is_ok() && store.texts().is_empty());
}

/// A transaction tries to attach a key to a lease that does not exist. The store reports this error
/// in its vote, and the transaction may abort because of it. So the store must not grant this lease
/// until the outcome is known.
#[test]
fn a_lease_that_a_part_misses_is_granted_only_after_the_outcome() {
    let mut store = Store::new();
    store.prepared(txn(1), &part([], [put_leased("a", 7)], []));
    let grant = store.propose(command::lease_grant(&LeaseGrantRequest { id: 7, ttl: 60 }));
    assert!(store.outcome(grant).is_none());
    store.abort(txn(1));
    assert!(store.outcome(grant).unwrap().is_ok());
    let granted = store.replica.reader.lease(7).unwrap().granted;
    store.replica.checkpoint();
    store.replica.crash();
    assert_eq!(store.replica.reader.lease(7).unwrap().granted, granted);
}

#[test]
fn keys_and_leases_have_different_locks() {
    let (mut store, _) = leasing();
    store.prepared(txn(1), &part([], [put_leased("a", 7)], []));
    let key = String::from_utf8(7_i64.to_be_bytes().to_vec()).unwrap();
    assert_ne!(store.prepare(txn(2), &writes(&key, "1")), CONFLICT);
    assert_ne!(store.prepare(txn(3), &part([], [put_leased("b", 7)], [])), CONFLICT, "both use it");
}

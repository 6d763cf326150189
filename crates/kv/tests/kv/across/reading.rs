//! Tests linearizable reads while the store has prepared its part of a transaction.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use conclave_kv::{RevisionObserver, across};
use conclave_twopc::Outcome;

use super::store::{Store, delete, get, part, reads, txn, writes};
use crate::harness::bytes;

fn is_readable(store: &Store, key: &str, range_end: &str) -> bool {
    store.replica.reader.unlocked_view(&[(bytes(key), bytes(range_end))]).is_some()
}

/// Another store may already have applied the transaction. A client that has read the new data
/// there must not read old data from this store.
#[test]
fn a_read_waits_for_a_part_that_may_write_its_keys() {
    let mut store = Store::new();
    assert!(is_readable(&store, "a", "z"));
    store.prepared(txn(1), &part([], [delete("d", "f")], [get("x")]));
    for (key, range_end, expected) in [
        ("d", "", false),
        ("f", "", true),
        ("a", "d", true),
        ("a", "d\0", false),
        ("e", "f", false),
        ("f", "\0", true),
        ("\0", "\0", false),
        ("x", "", true),
        ("z", "a", true),
    ] {
        assert_eq!(is_readable(&store, key, range_end), expected, "{key:?} {range_end:?}");
        assert_eq!(store.replica.reader.is_locked(&bytes(key), &bytes(range_end)), !expected);
    }
    let ranges = [(bytes("x"), bytes("")), (bytes("d"), bytes(""))];
    assert!(store.replica.reader.unlocked_view(&ranges).is_none(), "one of the ranges is locked");
    assert!(store.replica.reader.unlocked_view(&ranges[..1]).is_some());
    assert!(store.replica.texts("d", "", 0).is_empty(), "other reads do not wait");
    store.commit(txn(1), "success");
    assert!(is_readable(&store, "\0", "\0"));
}

/// While a part of a transaction waits for its locks, the store has not voted yet. So the
/// transaction cannot have committed yet, and its writes are not visible in any other store.
#[test]
fn a_read_does_not_wait_for_commands_that_wait() {
    let mut store = Store::new();
    store.prepared(txn(1), &reads("a"));
    store.propose(across::prepare(txn(2), &writes("a", "1"), conclave_twopc::Patience::InTurn));
    let write = store.put("a", "2");
    assert!(is_readable(&store, "a", ""));
    store.commit(txn(1), "success");
    assert!(!is_readable(&store, "a", ""), "now the part is prepared");
    store.abort(txn(2));
    assert!(store.outcome(write).is_some() && is_readable(&store, "a", ""));
}

#[derive(Debug, Default)]
struct Counter(AtomicUsize);

impl RevisionObserver for Counter {
    fn advanced(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
fn readers_are_notified_when_locks_are_released_without_a_new_revision() {
    let mut store = Store::new();
    let counter = Arc::new(Counter::default());
    let observer: Arc<dyn RevisionObserver> = counter.clone();
    store.replica.reader.observe(&observer);
    store.prepared(txn(1), &writes("a", "1"));
    let before = counter.0.load(Ordering::Relaxed);
    store.step(across::finish(txn(1), &Outcome::Abort));
    assert_eq!(counter.0.load(Ordering::Relaxed), before + 1);
}

//! Tests that promises, decisions, locks and waiting commands survive restarts and snapshots.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use bytes::Bytes;
use conclave_api::etcdserverpb::TxnRequest;
use conclave_kv::{StoreObserver, across, command};
use conclave_twopc::{Epoch, ParticipantId, Patience, Proposal, TxnId, Verdict};

use super::store::{Store, is, part, put, txn, writes};
use crate::harness::Replica;

/// Creates a store that has prepared its part of a transaction. Four commands wait for locks in
/// this store: the part of another transaction, a decision and two puts.
fn busy() -> Store {
    let mut store = Store::new();
    store.step(across::open_epoch(3, b"me"));
    let id = |sequence| TxnId { epoch: Epoch::of_log(3, 1), sequence };
    let decide = |txn, own: &TxnRequest| {
        let verdict = Verdict::LastAgent { part: Bytes::new(), terms: Bytes::new(), votes: vec![] };
        let listeners = vec![ParticipantId(1).into()];
        across::decide(&Proposal { txn, floor: txn, listeners, verdict }, Some(own))
    };
    store.step(decide(id(1), &writes("decided", "1")));
    store.prepared(txn(1), &part([is("a", "")], [put("a", "1")], [put("a", "other")]));
    store.prepared(txn(2), &writes("x", "1"));
    store.abort(txn(2));
    store.put("a", "2");
    store.propose(across::prepare(
        txn(3),
        &part([is("a", "2")], [put("b", "3")], []),
        Patience::InTurn,
    ));
    store.propose(decide(id(2), &part([is("a", "2")], [put("c", "4")], [])));
    store.put("b", "5");
    store
}

/// Ends all transactions of the store, and returns what the store then contains.
fn finish(store: &mut Store) -> (Vec<String>, i64) {
    store.commit(txn(1), "failure");
    store.commit(txn(3), "success");
    (store.texts(), store.replica.reader.revision())
}

/// If a replica forgot a lock, it would apply a command that still waits on the other replicas.
#[test]
fn all_replicas_agree_after_restarts_and_snapshots() {
    let mut store = busy();
    let expected = finish(&mut busy());
    assert_eq!(expected.0, ["a=2", "b=5", "c=4", "decided=1"]);
    let unsaved = store.replica.reader.prepared();
    store.replica.crash();
    assert_eq!(store.replica.reader.prepared(), unsaved, "from the log alone");
    store.replica.checkpoint();
    store.replica.crash();
    assert_eq!(store.replica.reader.prepared(), unsaved, "from the checkpoint");
    assert_eq!(store.replica.reader.commits(TxnId::default(), 9).len(), 1);
    let mut other = Store::new();
    other.replica.install_from(&store.replica, 100);
    other.postponed = store.postponed.clone();
    assert_eq!(other.replica.reader.prepared(), unsaved, "from the snapshot");
    assert_eq!(finish(&mut store), expected);
    assert_eq!(finish(&mut other), expected);
}

#[test]
pub(super) fn only_the_checksum_of_the_whole_state_includes_transactions() {
    let value = |store: &mut Store| {
        store.replica.command(command::mark()).unwrap();
        let reader = &store.replica.reader;
        let mut sum = reader.checksum(reader.last_mark().unwrap(), &[], usize::MAX).unwrap();
        loop {
            if let Some(checksum) = sum.advance(usize::MAX).unwrap() {
                return checksum.value;
            }
        }
    };
    let mut store = busy();
    let history = store.replica.reader.hash_kv(0).unwrap().hash;
    let before = value(&mut store);
    store.replica.checkpoint();
    store.replica.crash();
    assert_eq!(value(&mut store), before, "the restored state is equal");
    store.prepared(txn(9), &writes("z", "1"));
    assert_eq!(store.replica.reader.hash_kv(0).unwrap().hash, history);
    assert_ne!(value(&mut store), before);
}

#[test]
fn a_checkpoint_after_the_transactions_has_no_trace_of_their_locks() {
    let mut store = busy();
    store.replica.checkpoint();
    finish(&mut store);
    store.replica.checkpoint();
    store.replica.crash();
    assert!(store.replica.reader.prepared().is_empty());
    let write = store.put("a", "9");
    assert!(store.outcome(write).is_some());
}

#[test]
fn a_store_with_transactions_stays_loaded() {
    let mut store = Store::new();
    let is_loaded = |store: &mut Store| {
        store.replica.checkpoint();
        store.replica.unload();
        store.replica.reader.is_loaded()
    };
    store.prepared(txn(1), &writes("a", "1"));
    assert!(is_loaded(&mut store));
    store.abort(txn(1));
    assert!(!is_loaded(&mut store));

    let mut anchor = busy();
    finish(&mut anchor);
    assert!(anchor.replica.reader.prepared().is_empty());
    assert!(is_loaded(&mut anchor), "another store may still need the decisions");
}

#[derive(Debug, Default)]
struct Counter(AtomicUsize);

impl StoreObserver for Counter {
    fn nodes_changed(&self) {}

    fn transactions_pending(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
fn the_observer_learns_when_the_store_begins_to_have_transactions() {
    let mut store = Store::new();
    let counter = Arc::new(Counter::default());
    store.replica.options.observer = Some(counter.clone());
    store.replica.crash();
    let count = || counter.0.load(Ordering::Relaxed);
    store.prepared(txn(1), &writes("a", "1"));
    store.prepared(txn(2), &writes("b", "1"));
    assert_eq!(count(), 1);
    store.replica.checkpoint();
    store.replica.crash();
    assert_eq!(count(), 2, "after a restart too");
    let mut other = Replica::new();
    other.options.observer = Some(counter.clone());
    other.crash();
    other.install_from(&store.replica, 100);
    assert_eq!(count(), 3, "and after a snapshot");
    store.abort(txn(1));
    store.abort(txn(2));
    store.prepared(txn(3), &writes("a", "1"));
    assert_eq!(count(), 4);
}

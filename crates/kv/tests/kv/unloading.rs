//! Tests that an unused store is unloaded from memory, and that its answers stay the same.

use conclave_api::etcdserverpb::{LeaseGrantRequest, PutRequest};
use conclave_consensus::{Ballot, Entry, Kind, ProposalId, Slot};
use conclave_kv::{
    ClientId, Granted, RequestId,
    command::{self, Revision},
};
use conclave_storage::StateMachine;

use crate::harness::{Replica, put};

/// A store with a plain key, a key attached to a lease, a deleted key and a request id, all in a
/// checkpoint.
fn idle_store() -> Replica {
    let mut store = Replica::new();
    store.command(command::lease_grant(&LeaseGrantRequest { id: 7, ttl: 60 })).unwrap();
    store.put(PutRequest { lease: 7, ..put("leased", "1") }).unwrap();
    store.set("gone", "1");
    store.delete("gone", "");
    store.command(named("a", "1")).unwrap();
    store.checkpoint();
    store.unload();
    assert!(!store.reader.is_loaded());
    store
}

fn named(key: &str, value: &str) -> bytes::Bytes {
    let id = RequestId { client: ClientId(5), sequence: 1 };
    command::identified(&command::put(Revision::Next, &put(key, value)), id)
}

/// Appends an entry without a command, as each new leader does.
fn elect(store: &mut Replica) {
    let (slot, ballot) = (store.machine.applied().next(), Ballot::term(2));
    let (kind, id, payload) = (Kind::Noop, ProposalId::NONE, bytes::Bytes::new());
    let entry = Entry { slot, ballot, kind, id, payload };
    store.log.push(entry.clone());
    store.machine.apply(&[entry], &|_| false, &mut Vec::new());
}

#[test]
fn an_unloaded_store_has_its_numbers_and_loads_its_keys_for_the_next_request() {
    let mut store = idle_store();
    elect(&mut store);
    let stats = store.reader.stats();
    assert_eq!((stats.revision, stats.keys, stats.leases), (5, 2, 1));
    assert_eq!((store.machine.pending_bytes(), store.machine.needs_checkpoint()), (0, false));
    assert!(store.reader.usage().size_bytes > 0 && store.reader.seal().is_none());
    assert!(!store.reader.is_loaded(), "none of this needs the keys");

    assert_eq!(store.texts("a", "\0", 0), ["a=1", "leased=1"]);
    assert!(store.reader.is_loaded());
    assert_eq!(store.texts("gone", "", 3), ["gone=1"], "the history is complete");
    let granted = Granted { id: 7, slot: Slot(1) };
    assert_eq!(store.reader.lease_keys(granted).unwrap(), ["leased"]);
}

#[test]
fn a_command_loads_an_unloaded_store() {
    let mut store = idle_store();
    let job = store.machine.load().expect("the keys can be loaded on another thread");
    job.run().unwrap();
    assert!(store.reader.is_loaded() && store.machine.load().is_none());
    for loads_first in [true, false] {
        store.unload();
        assert!(!store.reader.is_loaded());
        if loads_first {
            store.reader.load().unwrap();
        }
        store.command(named("a", "another value")).unwrap();
        assert_eq!(store.texts("a", "", 0), ["a=1"], "the repeated request has no second effect");
        store.checkpoint();
    }
    store.unload();
    store
        .command(command::expire_leases(Revision::Next, &[Granted { id: 7, slot: Slot(1) }]))
        .unwrap();
    assert_eq!(store.texts("a", "\0", 0), ["a=1"]);
    let hash = store.reader.hash().unwrap();
    store.crash();
    assert_eq!(store.reader.hash().unwrap(), hash);
}

#[test]
fn a_store_stays_loaded_while_it_is_used_or_has_changes_in_no_checkpoint() {
    let mut store = Replica::new();
    store.set("a", "1");
    store.unload();
    assert!(store.reader.is_loaded(), "the change is in no checkpoint");
    store.freeze();
    store.unload();
    assert!(store.reader.is_loaded(), "the checkpoint is not complete");
    store.thaw();
    for _ in 0..3 {
        store.texts("a", "", 0);
        store.machine.unload();
        assert!(store.reader.is_loaded(), "the keys were used since the last call");
    }
    store.compact(2).unwrap();
    store.checkpoint();
    assert!(store.machine.needs_checkpoint());
    store.unload();
    assert!(store.reader.is_loaded(), "compacted data is not removed yet");
    store.checkpoint();
    store.unload();
    assert!(!store.reader.is_loaded());
}

#[test]
fn leases_count_like_keys() {
    let mut store = Replica::new();
    let grant = |store: &mut Replica, ids: std::ops::RangeInclusive<i64>| {
        for id in ids {
            store.command(command::lease_grant(&LeaseGrantRequest { id, ttl: 60 })).unwrap();
        }
        store.checkpoint();
        store.unload();
    };
    grant(&mut store, 1..=1);
    assert!(!store.reader.is_loaded());
    assert!(store.machine.load().is_some(), "the apply thread must not load the leases");
    grant(&mut store, 2..=10_001);
    assert!(store.reader.is_loaded(), "to load so many leases takes too long");
}

#[test]
fn a_snapshot_replaces_an_unloaded_store() {
    let mut store = idle_store();
    let mut other = Replica::new();
    other.set("b", "2");
    other.checkpoint();
    store.install_from(&other, 100);
    assert_eq!(store.texts("\0", "\0", 0), ["b=2"]);
    store.unload();
    other.unload();
    assert!(!store.reader.is_loaded() && !other.reader.is_loaded());
    store.install_from(&other, 100);
    assert_eq!(store.reader.hash().unwrap(), other.reader.hash().unwrap());
}

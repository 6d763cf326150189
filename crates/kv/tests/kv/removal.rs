//! Tests the removal of compacted data. The removal continues in further checkpoints, even if the
//! store is idle.

use std::ops::Bound;

use conclave_storage::StateMachine;

use crate::harness::{Replica, put, range};

/// A store with ten keys, each overwritten many times. All versions are in the state engine, and
/// all but the newest are compacted. There are too many old versions for a single checkpoint to
/// remove.
fn overwritten() -> Replica {
    let mut store = Replica::with_cache(0);
    for at in 0..1_000 {
        let value = at.to_string() + &"x".repeat(64 << 10);
        store.put(put(&format!("key{}", at % 10), &value)).unwrap();
        store.set("gone", "1");
        store.delete("gone", "");
        if at % 100 == 99 {
            store.checkpoint();
        }
    }
    let newest = store.reader.revision();
    store.compact(newest).unwrap();
    store
}

/// Takes checkpoints as long as the state machine asks for them. No command is applied in the
/// meantime. Returns the number of checkpoints.
fn take_all_checkpoints(store: &mut Replica) -> usize {
    let mut taken = 0;
    while store.machine.needs_checkpoint() {
        store.checkpoint();
        taken += 1;
        assert!(taken < 100, "the removal never ends");
    }
    taken
}

#[test]
fn an_idle_store_removes_all_compacted_data() {
    let mut store = overwritten();
    let (full_bytes, hash) = (store.store.size_bytes(), store.reader.hash_kv(0).unwrap());
    assert!(store.reader.is_removing());
    let taken = take_all_checkpoints(&mut store);
    assert!(taken > 2 && !store.reader.is_removing(), "{taken}");
    let size_bytes = store.store.size_bytes();
    assert!(size_bytes < full_bytes / 90, "{size_bytes} of {full_bytes}");
    assert_eq!(store.reader.hash_kv(0).unwrap(), hash);
    store.set("key0", "1");
    assert!(!store.machine.needs_checkpoint(), "nothing is compacted");
}

#[test]
fn a_removal_continues_after_a_restart_and_in_a_snapshot() {
    let mut store = overwritten();
    let full_bytes = store.store.size_bytes();
    store.checkpoint();
    store.checkpoint();
    let begun_bytes = store.store.size_bytes();
    assert!((full_bytes / 5..full_bytes * 4 / 5).contains(&begun_bytes), "{begun_bytes}");
    let mut other = Replica::new();
    other.install_from(&store, 1 << 20);
    store.crash();
    for store in [&mut store, &mut other] {
        assert!(take_all_checkpoints(store) > 0);
        assert!(store.store.size_bytes() < full_bytes / 90);
    }
}

#[test]
fn a_removal_changes_neither_an_open_snapshot_nor_readable_revisions() {
    let mut store = overwritten();
    let compacted = store.reader.revision();
    for at in 0..20 {
        store.set(&format!("key{at}"), "new");
    }
    store.checkpoint();
    let shown = |store: &Replica| {
        let texts = [compacted, compacted + 7, 0].map(|revision| store.texts("\0", "\0", revision));
        (texts, store.reader.hash_kv(0).unwrap())
    };
    let before = shown(&store);
    let mut source = store.machine.snapshot().unwrap();
    while store.machine.needs_checkpoint() {
        store.checkpoint();
        assert!(shown(&store) == before);
    }
    let mut other = Replica::new();
    let mut sink = other.machine.receive(1).unwrap();
    while let Some(piece) = source.next(1 << 20).unwrap() {
        sink.piece(piece).unwrap();
    }
    other.machine.install(&sink.finish().unwrap()).unwrap();
    assert!(shown(&other) == before);
}

/// If each key was written only once, the store has no old versions of keys. So a compaction only
/// shortens the history. The history lists the keys that each revision has changed.
#[test]
#[ignore = "long: much data"]
fn a_store_of_new_keys_removes_its_old_history() {
    let mut store = Replica::new();
    for at in 0..40_000 {
        store.set(&format!("{at:01100}"), "");
    }
    store.checkpoint();
    let newest = store.reader.revision();
    store.compact(newest).unwrap();
    take_all_checkpoints(&mut store);
    let blocks = store.store.scan(Bound::Included(b"h"), Bound::Excluded(b"i"), false).count();
    assert_eq!((blocks, store.range(range("\0", "\0")).unwrap().count), (1, 40_000));
}

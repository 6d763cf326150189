//! Tests an optimization for large stores. The engine usually stores each small value twice. In a
//! large store, the engine keeps only one copy of a new key's value. Readers and other replicas
//! must see no difference.

use std::ops::Bound;

use bytes::Bytes;
use conclave_kv::command;
use conclave_storage::StateMachine;

use crate::{harness::Replica, install::hook};

/// Two replicas with the same log and the same checkpoints. The first engine stores one copy of a
/// new key's value. The second engine always stores two copies.
fn once_and_twice(mut write: impl FnMut(&mut Replica)) -> [Replica; 2] {
    [0, u64::MAX].map(|keys| {
        let mut replica = Replica::storing_once_from(keys, 0);
        write(&mut replica);
        replica
    })
}

/// Writes keys, writes them again, deletes them and creates them again, with a checkpoint after
/// each step.
fn histories(replica: &mut Replica) {
    for key in ["a", "b", "c", "d", "e\0"] {
        replica.set(key, "first");
    }
    replica.checkpoint();
    replica.set("b", "second");
    replica.delete("c", "");
    replica.delete("d", "");
    replica.set("d", "again");
    replica.checkpoint();
    replica.set("b", "third");
    replica.set("c", "again");
    replica.checkpoint();
}

fn engine_pairs(replica: &Replica) -> Vec<(Bytes, Bytes)> {
    replica.store.scan(Bound::Unbounded, Bound::Unbounded, false).map(Result::unwrap).collect()
}

fn pieces(replica: &Replica) -> Vec<Bytes> {
    let mut source = replica.machine.snapshot().unwrap();
    std::iter::from_fn(|| source.next(64).unwrap()).collect()
}

#[test]
fn a_value_that_is_written_once_is_stored_once() {
    let value = "0123456789".repeat(100);
    let [once, twice] = once_and_twice(|replica| {
        for key in 0..100 {
            replica.set(&format!("{key}"), &value);
        }
        replica.checkpoint();
    });
    let bytes = |replica| -> usize {
        engine_pairs(replica)
            .iter()
            .map(|(key, value): &(Bytes, Bytes)| key.len() + value.len())
            .sum()
    };
    assert!(
        bytes(&once) < 105_000 && bytes(&twice) > 200_000,
        "{} and {}",
        bytes(&once),
        bytes(&twice)
    );
}

#[test]
fn every_revision_has_the_same_content() {
    let [once, twice] = once_and_twice(histories);
    assert!(engine_pairs(&once).len() < engine_pairs(&twice).len());
    for revision in 2..=twice.reader.now().revision {
        assert_eq!(
            once.texts("a", "z", revision),
            twice.texts("a", "z", revision),
            "revision {revision}"
        );
        for key in ["a", "b", "c", "d", "e\0"] {
            assert_eq!(
                once.texts(key, "", revision),
                twice.texts(key, "", revision),
                "{key} at {revision}"
            );
        }
        assert_eq!(once.reader.hash_kv(revision).unwrap(), twice.reader.hash_kv(revision).unwrap());
    }
}

/// Older versions of Conclave cannot read a value that is stored only once. So a snapshot always
/// contains each small value twice.
#[test]
fn a_snapshot_does_not_depend_on_how_values_are_stored() {
    let [mut once, mut twice] = once_and_twice(histories);
    assert_eq!(pieces(&once), pieces(&twice));
    for replica in [&mut once, &mut twice] {
        replica.compact(9).unwrap();
        (0..3).for_each(|_| replica.checkpoint());
    }
    assert_eq!(pieces(&once), pieces(&twice));
}

/// If the engine stores a value only once, the value is in the index. A long read must return its
/// first keys without scanning the whole index for such values. This test writes each key twice, so
/// no value is stored only once. A search for such a value would therefore scan the whole index.
#[test]
fn a_long_read_begins_without_a_scan_of_the_whole_index() {
    let mut replica = Replica::storing_once_from(0, 0);
    for at in 0..2_000 {
        replica.set(&(at % 1_000).to_string(), "value");
    }
    replica.checkpoint();
    let hooks = hook(&mut replica);
    replica.command(command::mark()).unwrap();
    let mark = replica.reader.last_mark().unwrap();
    let scanned = || std::mem::take(&mut *hooks.scanned.lock().unwrap());
    assert!(scanned() >= 1_000, "the start of a replica reads the whole index");
    replica.machine.snapshot().unwrap().next(1).unwrap();
    let of_snapshot = scanned();
    replica.reader.checksum(mark, b"", 1).unwrap().advance(1).unwrap();
    let of_checksum = scanned();
    assert!(of_snapshot < 10 && of_checksum < 10, "{of_snapshot} and {of_checksum} pairs");
}

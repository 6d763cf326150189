//! Checks that the work for a long list grows no faster than the list.

use conclave_api::{errors::EtcdError, etcdserverpb::RangeRequest};
use conclave_storage::StateMachine;

use crate::{
    harness::{Replica, error, range},
    memory::filled,
};

const KEYS: i64 = 10_000;

fn page(first: i64, range_end: &str, revision: i64) -> RangeRequest {
    RangeRequest { limit: 500, revision, ..range(&format!("k{first:05}"), range_end) }
}

#[test]
fn the_pages_of_a_list_do_not_count_all_other_keys_again() {
    let mut replica = filled(KEYS as usize, 1);
    let revision = replica.reader.revision();
    // Now only the engine knows which keys the list has.
    replica.delete("k07000", "k08000");
    replica.checkpoint();

    // With the longer step, other members serve the pages in between.
    for step in [500, 1_000] {
        let before = replica.reader.stats().engine_reads;
        for first in (0..KEYS).step_by(step) {
            assert_eq!(replica.range(page(first, "l", revision)).unwrap().count, KEYS - first);
        }
        let reads = replica.reader.stats().engine_reads - before;
        assert!(reads < 4 * KEYS as u64, "{reads} reads");
    }
}

#[test]
fn a_few_later_deletions_do_not_make_a_list_scan_the_engine() {
    let mut replica = filled(2_000, 1);
    let revision = replica.reader.revision();
    let all = replica.texts("k", "l", revision);
    replica.delete("k01900", "k01910");
    replica.checkpoint();

    let before = replica.reader.stats().engine_reads;
    let request = RangeRequest { keys_only: true, ..page(0, "k01900", revision) };
    assert_eq!(replica.range(request).unwrap().count, 1_900);
    assert_eq!(replica.reader.stats().engine_reads, before);
    assert_eq!(replica.texts("k", "l", revision), all);
}

#[test]
fn old_revisions_stay_complete_while_the_map_drops_deleted_keys() {
    let mut replica = filled(160, 1);
    let mut lists = Vec::new();
    for round in 0..60 {
        let key = format!("k{:05}", round % 25);
        // Each key is deleted, and some keys come back while the map still has their deletions.
        replica.delete(&key, "");
        if round % 3 == 0 {
            replica.set(&format!("k{:05}", (round + 23) % 25), "again");
        }
        lists.push((replica.reader.revision(), replica.texts("k", "l", 0)));
        replica.checkpoint();
        if round % 20 == 19 {
            replica.unload();
        }
        for (revision, list) in lists.iter().rev().take(20) {
            assert_eq!(&replica.texts("k", "l", *revision), list, "{round} {revision}");
        }
    }
}

#[test]
fn deleted_keys_take_little_memory_and_only_until_a_compaction() {
    let mut replica = filled(2_000, 1);
    replica.delete("k01000", "l");
    replica.checkpoint();
    let needed_bytes = filled(1_000, 1).machine.index_bytes();
    assert!(replica.machine.index_bytes() < needed_bytes + needed_bytes / 8);
    replica.compact(replica.reader.revision()).unwrap();
    replica.checkpoint();
    assert_eq!(replica.machine.index_bytes(), needed_bytes);
}

#[test]
fn a_count_applies_only_to_its_revision_and_to_the_rest_of_its_range() {
    let mut replica = filled(5_000, 1);
    let old = replica.reader.revision();
    let count = |replica: &Replica, first, range_end, revision| {
        let request = RangeRequest { count_only: true, ..page(first, range_end, revision) };
        replica.range(request).map(|answer| answer.count)
    };
    replica.delete("k03000", "k03010");
    for (first, range_end, revision, keys) in [
        (100, "k04000", old, 3_900),
        (4_500, "k04000", old, 0),
        (200, "k04000", 0, 3_790),
        (200, "\0", old, 4_800),
        (200, "", old, 1),
        (50, "k04000", old, 3_950),
        (300, "k04000", old, 3_700),
        (300, "k04000", old, 3_700),
    ] {
        assert_eq!(count(&replica, first, range_end, revision).unwrap(), keys);
    }
    replica.compact(old + 1).unwrap();
    assert_eq!(error(count(&replica, 300, "k04000", old)), EtcdError::Compacted);
}

#[test]
fn the_later_chunks_of_a_stream_are_small_even_if_their_values_come_from_the_engine() {
    let mut replica = filled(2_000, 5_000);
    replica.crash();
    let stream = replica.reader.range_stream(&range("k", "l")).unwrap();
    let keys: Vec<usize> = stream.map(|chunk| chunk.unwrap().kvs.len()).collect();
    assert_eq!(keys.iter().sum::<usize>(), 2_000);
    assert!(keys[1..].iter().all(|keys| *keys < 250), "{keys:?}");
}

//! Checks that the work for a long list grows no faster than the list.

use conclave_api::{errors::EtcdError, etcdserverpb::RangeRequest};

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
    replica.delete("k07000", "k07010");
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

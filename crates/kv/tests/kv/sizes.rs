//! Tests the count of sizes by prefix.

use std::collections::BTreeMap;

use conclave_kv::browse::{Size, Sizes, prefix_of};

use crate::harness::Replica;

/// Counts in steps of this size. Also returns the number of steps.
fn count(replica: &Replica, step_bytes: usize) -> (Sizes, usize) {
    let mut count = replica.reader.count_sizes();
    let mut steps = 1;
    while count.advance(step_bytes).unwrap() {
        steps += 1;
    }
    (count.finish(), steps)
}

#[test]
fn a_key_counts_for_its_first_two_names() {
    for (key, prefix) in [
        ("/registry/pods/default/web", "/registry/pods/"),
        ("/registry/pods/", "/registry/pods/"),
        ("/a/b", "/a/"),
        ("a/b/c", "a/b/"),
        ("lamp", "lamp"),
        ("/", "/"),
        ("", ""),
    ] {
        assert_eq!(prefix_of(key.as_bytes()), prefix.as_bytes(), "{key}");
    }
    assert_eq!(prefix_of(&[b'x'; 1_000]).len(), 128);
}

#[test]
fn sizes_are_those_of_a_list_of_all_versions_wherever_they_are_stored() {
    const KEYS: [&str; 9] =
        ["/a", "/a/", "/a/a/1", "/a/a/2", "/a/b", "/a/c/1", "/a/d", "/ab/c", "lamp"];
    let mut replica = Replica::new();
    // The revision and the size of each version. A deletion has `false`.
    let mut model = BTreeMap::<&str, Vec<(i64, u64, bool)>>::new();
    let mut compacted = 0;
    for turn in 1..400_usize {
        let random = turn.wrapping_mul(2_654_435_761) >> 7;
        let key = KEYS[random % KEYS.len()];
        let versions = model.entry(key).or_default();
        if turn % 5 != 0 {
            let value = "v".repeat(random % 1_500);
            versions.push((replica.set(key, &value), (key.len() + value.len()) as u64, true));
        } else if replica.delete(key, "").deleted > 0 {
            versions.push((replica.reader.revision(), key.len() as u64, false));
        }
        if turn % 47 == 0 {
            compacted = replica.reader.revision() - 9;
            replica.compact(compacted).unwrap();
        }
        if turn % 31 == 0 {
            replica.checkpoint();
        }
        let mut expected = BTreeMap::<Vec<u8>, Size>::new();
        for (key, versions) in &model {
            let size = expected.entry(prefix_of(key.as_bytes()).to_vec()).or_default();
            let first = versions.iter().rposition(|(revision, ..)| *revision <= compacted);
            for (at, &(revision, bytes, exists)) in versions.iter().enumerate() {
                if exists && at + 1 == versions.len() {
                    size.keys += 1;
                    size.live_bytes += bytes;
                } else if revision > compacted || (exists && Some(at) == first) {
                    size.history_bytes += bytes;
                }
            }
        }
        expected.retain(|_, size| *size != Size::default());
        let (sizes, _) = count(&replica, 1_000);
        assert_eq!(sizes.prefixes.len(), expected.len());
        let found = sizes.prefixes.iter().map(|(prefix, size)| (prefix.to_vec(), *size));
        assert_eq!(BTreeMap::from_iter(found), expected, "turn {turn}");
        assert_eq!(sizes.total.keys, replica.reader.live_keys());
    }
}

#[test]
fn each_step_and_the_result_are_bounded_however_many_keys_there_are() {
    let mut replica = Replica::new();
    for number in 0..5_000 {
        replica.set(&format!("{number:04}"), &"v".repeat(if number == 77 { 900 } else { 1 }));
    }
    replica.checkpoint();
    let (sizes, steps) = count(&replica, 10_000);
    assert!(steps >= 50, "a step reads at most 100 versions: {steps} steps");
    assert_eq!((sizes.prefixes.len(), sizes.keys.len(), sizes.total.keys), (100, 100, 5_000));
    assert_eq!(sizes.keys[0].0, "0077");

    // Compacted versions that the engine still has cost steps too.
    replica.delete("0", "9");
    replica.compact(replica.reader.revision()).unwrap();
    let (sizes, steps) = count(&replica, 10_000);
    assert!(steps >= 100 && sizes.total == Size::default(), "{steps} steps: {sizes:?}");
}

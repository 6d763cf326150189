//! Checks folder listings and the past values of keys against the results of range requests.

use std::collections::BTreeMap;

use bytes::Bytes;
use conclave_api::end_of_prefix;
use conclave_api::etcdserverpb::RangeRequest;
use conclave_consensus::Random;
use conclave_kv::browse::{Excerpt, Folder, Listing, Row};

use crate::harness::{Replica, bytes};

const KEYS: [&str; 7] = ["a", "a/b", "a/b/c", "a/b/d", "a/e", "a/\u{ff}/x", "b"];

/// Changes a random key. Sometimes takes a checkpoint or compacts the store instead.
fn change(replica: &mut Replica, random: &mut Random) {
    let key = KEYS[(random.number() % KEYS.len() as u64) as usize];
    match random.number() % 12 {
        0 => replica.checkpoint(),
        1 => replica.freeze(),
        2 => replica.thaw(),
        3 => {
            let [from, to] = [replica.reader.compact_revision().max(1), replica.reader.revision()];
            // This can fail, because the store may already be compacted to this revision.
            let _ = replica.compact(from + (random.number() as i64).rem_euclid(to - from + 1));
        }
        4..7 => drop(replica.delete(key, "")),
        _ => drop(replica.set(key, &"v".repeat((random.number() % 2_000) as usize))),
    }
}

/// Reads a key at each readable revision. Returns the changes that these reads show, the newest
/// first.
fn past(replica: &Replica, key: &str) -> Vec<(i64, i64, usize)> {
    let mut found: Vec<(i64, i64, usize)> = Vec::new();
    for revision in replica.reader.compact_revision().max(1)..=replica.reader.revision() {
        let request = RangeRequest { key: bytes(key), revision, ..RangeRequest::default() };
        let now = replica.range(request).unwrap().kvs.pop();
        let last = found.last().copied().unwrap_or_default();
        match now {
            Some(kv) if kv.mod_revision != last.0 => {
                found.push((kv.mod_revision, kv.version, kv.value.len()));
            }
            None if last.1 > 0 => found.push((revision, 0, 0)),
            _ => {}
        }
    }
    found.reverse();
    found
}

fn numbers(Excerpt { kv, value_bytes }: &Excerpt) -> (i64, i64, usize) {
    assert_eq!(kv.value.len(), (*value_bytes).min(10));
    (kv.mod_revision, kv.version, *value_bytes)
}

#[test]
fn the_past_of_a_key_has_exactly_the_changes_that_can_still_be_read() {
    for seed in 0..40 {
        let (mut replica, mut random) = (Replica::with_cache(500), Random::new(seed));
        for _ in 0..120 {
            change(&mut replica, &mut random);
        }
        for key in KEYS {
            let expected = past(&replica, key);
            for page in [1, 3, 1_000] {
                let (mut found, mut before) = (Vec::new(), i64::MAX);
                loop {
                    let part = replica.reader.past(&bytes(key), before, page, 10).unwrap();
                    assert!(part.changes.len() <= page);
                    found.extend(part.changes.iter().map(numbers));
                    if !part.has_more {
                        break;
                    }
                    before = found.last().unwrap().0;
                }
                assert_eq!(found, expected, "seed {seed}, key {key}, {page} changes a page");
            }
        }
    }
}

/// Computes the rows of a folder listing from the keys that a range request returns.
fn rows(replica: &Replica, prefix: &str, separator: &str, revision: i64) -> Vec<(Bytes, u64)> {
    let request = RangeRequest {
        key: if prefix.is_empty() { Bytes::from_static(&[0]) } else { bytes(prefix) },
        range_end: end_of_prefix(prefix.as_bytes()),
        revision,
        ..RangeRequest::default()
    };
    let mut rows: BTreeMap<Bytes, u64> = BTreeMap::new();
    for kv in replica.range(request).unwrap().kvs {
        let rest = String::from_utf8(kv.key[prefix.len()..].to_vec()).unwrap();
        match rest.split_once(separator).filter(|_| !separator.is_empty()) {
            Some((name, _)) => {
                *rows.entry(bytes(&format!("{prefix}{name}{separator}"))).or_default() += 1;
            }
            None => drop(rows.insert(kv.key, 0)),
        }
    }
    rows.into_iter().collect()
}

#[test]
fn a_list_has_a_row_for_each_key_and_each_folder() {
    for seed in 0..40 {
        let (mut replica, mut random) = (Replica::with_cache(500), Random::new(seed));
        for _ in 0..60 {
            change(&mut replica, &mut random);
        }
        let oldest = replica.reader.compact_revision().max(1);
        let revision = oldest + (replica.reader.revision() - oldest) / 2;
        for (prefix, separator) in [("", "/"), ("", ""), ("a/", "/"), ("a", "/b"), ("x", "/")] {
            let expected = rows(&replica, prefix, separator, revision);
            for rows_max in [1, 2, 100] {
                let (mut found, mut next) = (Vec::new(), Some(Bytes::new()));
                while let Some(from) = next {
                    let listing = Listing {
                        prefix: bytes(prefix),
                        separator: bytes(separator),
                        from,
                        rows_max,
                        excerpt_bytes_max: 10,
                    };
                    let view = replica.reader.view_at(revision);
                    let part = replica.reader.list(&listing, view).unwrap();
                    assert!(part.rows.len() <= rows_max);
                    next = part.next;
                    found.extend(part.rows.into_iter().map(|row| match row {
                        Row::Folder(Folder { name, keys }) => (name, keys),
                        Row::Key(excerpt) => {
                            numbers(&excerpt);
                            (excerpt.kv.key, 0)
                        }
                    }));
                }
                assert_eq!(found, expected, "seed {seed}, {prefix:?}, {separator:?}, {rows_max}");
            }
        }
    }
}

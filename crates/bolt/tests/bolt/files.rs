//! Tests that both this crate and bbolt can read the output of `Writer`.

use std::collections::BTreeMap;

use conclave_bolt::{Error, KEY_BYTES_MAX, Layout, Writer};
use proptest::prelude::*;

use super::{Contents, numbered, read, write};

#[test]
fn a_file_of_bbolt_is_read_completely() {
    let file = include_bytes!("../../testdata/bbolt-1.5.0.db");
    let contents = read(file).unwrap();
    let names: Vec<&[u8]> = contents.keys().map(Vec::as_slice).collect();
    assert_eq!(names, [&b"big"[..], b"empty", b"small"]);
    assert!(contents[&b"empty"[..]].is_empty());
    let small = [(b"a".to_vec(), b"1".to_vec()), (b"b".to_vec(), Vec::new())];
    assert_eq!(contents[&b"small"[..]], BTreeMap::from(small));
    // bbolt wrote the file in three rounds. The last round wrote all keys, and then deleted every
    // third key.
    let expected = (0..300).filter(|number| number % 3 != 2).map(|number| {
        let value = match number {
            150 => (0..9000).map(|at| at as u8).collect(),
            _ => format!("value {number} of round 2").into_bytes(),
        };
        (format!("key-{number:04}").into_bytes(), value)
    });
    assert_eq!(contents[&b"big"[..]], expected.collect());
}

#[test]
fn a_written_file_has_the_bytes_that_bbolt_has_accepted() {
    let mut large = numbered(150, 9, b"value");
    large.insert(b"000000070".to_vec(), vec![7; 5000]);
    let contents = Contents::from([
        (b"empty".to_vec(), BTreeMap::new()),
        (b"large".to_vec(), large),
        (b"small".to_vec(), numbered(1, 1, b"")),
    ]);
    assert!(write(&contents) == include_bytes!("../../testdata/written.db"));
}

#[test]
fn a_file_is_not_much_larger_than_its_entries() {
    for value_bytes in [100, 1_400, 2_100, 5_000, 9_000, 20_000] {
        let entries = numbered(200, 17, &vec![7; value_bytes]);
        let contents = Contents::from([(b"a".to_vec(), entries)]);
        let file = write(&contents);
        assert!(read(&file).unwrap() == contents);
        // Each entry has 16 bytes in the head of its leaf. A few pages belong to no leaf.
        let limit_bytes = 200 * (16 + 17 + value_bytes) * 11 / 10 + 6 * 4096;
        assert!(file.len() <= limit_bytes, "{} bytes with values of {value_bytes}", file.len());
    }
}

#[test]
fn every_branch_has_at_least_two_children() {
    // When bbolt deletes entries, it expects at least two children in each branch. The keys of this
    // test are so long that a branch has room for only two or three children. So for some values of
    // `count`, a simple writer would leave only one child for the last branch.
    for key_bytes in [1000, 1400, 3000] {
        for count in 1..40 {
            let entries = numbered(count, key_bytes, &[0; 3000]);
            let contents = Contents::from([(b"a".to_vec(), entries)]);
            let file = write(&contents);
            assert!(read(&file).unwrap() == contents, "{count} keys of {key_bytes} bytes");
            let mut at = 0;
            while let Some(header) = file.get(at * 4096..at * 4096 + 16) {
                let (kind, children) = (header[8], header[10]);
                assert!(kind != 1 || children >= 2, "page {at} of {count} keys");
                at += usize::from(header[12]) + 1;
            }
        }
    }
}

#[test]
fn entries_out_of_order_and_impossible_sizes_are_refused() {
    let new = || Writer::new(std::io::sink(), Layout::default()).unwrap();
    let mut writer = new();
    writer.bucket(b"b").unwrap();
    writer.put(b"k", b"").unwrap();
    assert!(matches!(writer.put(b"k", b""), Err(Error::Unsorted)));
    assert!(matches!(writer.put(b"", b""), Err(Error::Size { .. })));
    assert!(matches!(writer.put(&[b'x'; KEY_BYTES_MAX + 1], b""), Err(Error::Size { .. })));
    writer.put(&[b'x'; KEY_BYTES_MAX], b"").unwrap();
    assert!(matches!(writer.bucket(b"a"), Err(Error::Unsorted)));
}

#[test]
fn entries_that_need_other_pages_in_the_second_pass_are_noticed() {
    let fill = |layout: Layout, count: usize| {
        let mut writer = Writer::new(std::io::sink(), layout).unwrap();
        writer.bucket(b"a").unwrap();
        for (key, value) in numbered(count, 9, b"value") {
            writer.put(&key, &value).unwrap();
        }
        writer.finish()
    };
    let layout = fill(Layout::default(), 1000).unwrap();
    assert_eq!(fill(layout, 1000).unwrap(), layout);
    assert!(matches!(fill(layout, 2000), Err(Error::Changed)));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn any_contents_are_read_as_written(
        buckets in proptest::collection::btree_map(
            proptest::collection::vec(any::<u8>(), 1..20),
            (0_usize..3000, 4_usize..300, 0_usize..9000),
            0..4,
        )
    ) {
        let contents: Contents = buckets
            .into_iter()
            .map(|(name, (count, key_bytes, value_bytes))| {
                // Limit the values of a bucket to 2 MB in total.
                let count = count.min(2_000_000 / (value_bytes + 1));
                (name, numbered(count, key_bytes, &vec![1; value_bytes]))
            })
            .collect();
        prop_assert!(read(&write(&contents)).unwrap() == contents);
    }
}

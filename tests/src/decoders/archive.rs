//! Tests the readers of the archive. An input is the name of an object, a newline, and its body.
//! The object gets a valid checksum, and goes into the stored archive of `tests/archive`.

use std::{
    fs,
    path::Path,
    sync::{Arc, LazyLock},
};

use bytes::Bytes;
use conclave_archive::{Archive, At, HistoryId, MemoryBucket, Time, Tolerance};
use conclave_storage::MemoryEngine;
use futures::FutureExt as _;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/archive");
const HISTORY: HistoryId = HistoryId(0xc0_ffee);
/// The start of each object of format 1.
const HEAD: &[u8] = b"CONCLAVE\x01\0\0\0";

static OBJECTS: LazyLock<Vec<(String, Bytes)>> = LazyLock::new(|| {
    let mut objects = read(&Path::new(FOLDER).join(HISTORY.to_string()));
    objects.sort();
    objects
});

fn read(path: &Path) -> Vec<(String, Bytes)> {
    if let Ok(entries) = fs::read_dir(path) {
        return entries.flatten().flat_map(|entry| read(&entry.path())).collect();
    }
    let name = path.strip_prefix(FOLDER).expect("a path in the folder").display().to_string();
    vec![(name, fs::read(path).expect("a stored object").into())]
}

fn seal(name: &str, body: &[u8]) -> Bytes {
    let bytes = [HEAD, &lz4_flex::block::compress_prepend_size(body)].concat();
    let sum = xxh3_64_with_seed(&bytes, xxh3_64(name.as_bytes()));
    [&bytes[..], &sum.to_le_bytes()].concat().into()
}

/// Lists, verifies and restores all stores. Returns the number of errors and problems.
async fn faults(data: &[u8]) -> usize {
    let (name, body) = data.split_at(data.iter().position(|byte| *byte == b'\n').unwrap_or(0));
    let (name, bucket) = (String::from_utf8_lossy(name), MemoryBucket::default());
    OBJECTS.iter().for_each(|(name, bytes)| bucket.set(name, Some(bytes.clone())));
    bucket.set(&name, Some(seal(&name, body.get(1..).unwrap_or_default())));
    let opened = Archive::open(Arc::new(bucket), HISTORY, Arc::new(MemoryEngine::new())).await;
    let Ok(archive) = opened else { return 1 };
    let mut faults = archive.problems().len();
    faults += usize::from(archive.catalog(At::Latest).await.is_err());
    let mut groups = archive.groups();
    for group in &groups {
        faults += archive.verify(*group).await.map_or(1, |verified| verified.problems.len());
    }
    groups.retain(|group| *group != conclave_catalog::CATALOG);
    for at in [At::Time(Time(35_000)), At::Latest] {
        for (_, cut) in archive.plan(&groups, at, &Tolerance::default()).await {
            faults += match cut {
                Ok(cut) => usize::from(archive.restore(&cut).await.is_err()),
                Err(_) => 1,
            };
        }
    }
    faults
}

fn count_faults(data: &[u8]) -> usize {
    faults(data).now_or_never().expect("a bucket in memory never waits")
}

pub(super) fn objects(data: &[u8]) {
    count_faults(data);
}

pub(super) fn object_seeds() -> Vec<Vec<u8>> {
    let seed = |(name, bytes): &(String, Bytes)| {
        let body = lz4_flex::block::decompress_size_prepended(&bytes[HEAD.len()..bytes.len() - 8]);
        let seed = [name.as_bytes(), b"\n", &body.expect("a stored object")].concat();
        assert_eq!(count_faults(&seed), 0, "a seed must pass the checksum: {name}");
        seed
    };
    OBJECTS.iter().map(seed).collect()
}

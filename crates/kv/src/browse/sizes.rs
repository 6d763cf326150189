//! Counts which prefixes and keys take the space of a store, split into live data and history.
//!
//! The store does not keep the lengths of values in memory, so a count reads every version. It
//! works in steps of a bounded size, on a view that later changes do not affect. It keeps only the
//! largest rows, so its memory does not grow with the number of keys.

use std::cmp::Reverse;

use bytes::Bytes;

use crate::{
    command::KvError,
    observable::{Generation, Merged, Moment},
    reader::Reader,
};

/// Maximum length of a prefix in bytes.
const PREFIX_BYTES_MAX: usize = 128;
/// Maximum number of prefixes in a result, and of keys. The smaller ones count only in the total.
const ROWS_MAX: usize = 100;
/// The fixed cost of a version in a step. Without it, a step with tiny versions would take long.
const VERSION_COST_BYTES: usize = 100;

/// The first two path segments of a key, under which its size and its load are counted. For
/// example, `/registry/pods/default/web` gives `/registry/pods/`. A key with one segment is its own
/// prefix.
#[must_use]
pub fn prefix_of(key: &[u8]) -> &[u8] {
    let ends = key.iter().enumerate().skip(1).filter(|(_, byte)| **byte == b'/');
    let end = ends.take(2).last().map_or(key.len(), |(at, _)| at + 1);
    &key[..end.min(PREFIX_BYTES_MAX)]
}

/// The space that some keys take. It is the length of the key and the value of each version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    /// The number of keys that exist.
    pub keys: u64,
    /// The newest versions of these keys.
    pub live_bytes: u64,
    /// The other versions that are still readable, including deletions.
    pub history_bytes: u64,
}

impl Size {
    fn bytes(self) -> u64 {
        self.live_bytes + self.history_bytes
    }

    fn add(&mut self, other: Self) {
        self.keys += other.keys;
        self.live_bytes += other.live_bytes;
        self.history_bytes += other.history_bytes;
    }
}

/// The result of a count.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sizes {
    /// The newest revision when the count began.
    pub revision: i64,
    /// The compaction revision at that time, or −1 if the store was never compacted.
    pub compact_revision: i64,
    /// All keys.
    pub total: Size,
    /// The largest [prefixes](prefix_of), the largest first.
    pub prefixes: Vec<(Bytes, Size)>,
    /// The largest keys, the largest first.
    pub keys: Vec<(Bytes, Size)>,
}

/// Keeps the largest of all rows that it gets.
#[derive(Default)]
struct Largest {
    rows: Vec<(Bytes, Size)>,
    /// A row of at most this size cannot be among the largest.
    floor_bytes: u64,
}

impl Largest {
    fn offer(&mut self, name: &[u8], size: Size) {
        if size.bytes() <= self.floor_bytes {
            return;
        }
        self.rows.push((Bytes::copy_from_slice(name), size));
        if self.rows.len() == 2 * ROWS_MAX {
            self.trim();
            self.floor_bytes = self.rows[ROWS_MAX - 1].1.bytes();
        }
    }

    fn trim(&mut self) {
        self.rows.sort_by_key(|(_, size)| Reverse(size.bytes()));
        self.rows.truncate(ROWS_MAX);
    }

    fn finish(mut self) -> Vec<(Bytes, Size)> {
        self.trim();
        self.rows
    }
}

/// A running count. As long as this value exists, the state engine keeps the data of its view.
pub struct SizeCount {
    revision: i64,
    compacted: i64,
    /// The last version that was read. Only the next one shows whether it is live or history.
    last: Option<Generation>,
    /// The history of the key of `last`.
    history_bytes: u64,
    /// The prefixes that can still get keys. Each begins with the one before: after `/a/b/1`, the
    /// key `/a/c` belongs to `/a/` again.
    open: Vec<(Vec<u8>, Size)>,
    total: Size,
    prefixes: Largest,
    keys: Largest,
    /// Keep this field last: `last` can share a payload with the head, and must drop it first.
    versions: Merged,
}

impl std::fmt::Debug for SizeCount {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SizeCount").field("total", &self.total).finish_non_exhaustive()
    }
}

impl Reader {
    /// Begins to count the sizes of all keys. Can load the store, so it can block on the disk.
    #[must_use]
    pub fn count_sizes(&self) -> SizeCount {
        let moment = Moment::of(&self.shared, &self.shared.state.read_long());
        let revision = moment.newest;
        SizeCount {
            revision,
            compacted: moment.compacted,
            last: None,
            history_bytes: 0,
            open: Vec::new(),
            total: Size::default(),
            prefixes: Largest::default(),
            keys: Largest::default(),
            versions: moment.checked(&[], revision),
        }
    }
}

impl SizeCount {
    /// Reads the next versions, about `bytes_max` bytes in total. Each version costs at least 100
    /// bytes. Returns false after the last version.
    ///
    /// # Errors
    /// Errors of the state engine.
    pub fn advance(&mut self, bytes_max: usize) -> Result<bool, KvError> {
        let mut bytes = 0;
        while bytes < bytes_max {
            let Some(version) = self.versions.next().transpose()? else { return Ok(false) };
            bytes += VERSION_COST_BYTES + version.key().len() + version.value().len();
            if version.numbers.modified <= self.revision {
                self.follow(Some(version));
            }
        }
        Ok(true)
    }

    /// The sizes of the versions that were read.
    #[must_use]
    pub fn finish(mut self) -> Sizes {
        self.follow(None);
        self.close_prefixes(&[]);
        Sizes {
            revision: self.revision,
            compact_revision: self.compacted,
            total: self.total,
            prefixes: self.prefixes.finish(),
            keys: self.keys.finish(),
        }
    }

    /// Counts the last version, now that the next one is known.
    fn follow(&mut self, next: Option<Generation>) {
        let Some(last) = std::mem::replace(&mut self.last, next) else { return };
        let bytes = (last.key().len() + last.value().len()) as u64;
        let newer = self.last.as_ref().filter(|next| next.key() == last.key());
        // A compaction ends the versions that were replaced or deleted up to its revision. The
        // engine removes them only later.
        let ended_at = if last.numbers.is_deletion() {
            Some(last.numbers.modified)
        } else {
            newer.map(|newer| newer.numbers.modified)
        };
        if ended_at.is_some_and(|revision| revision > self.compacted) {
            self.history_bytes += bytes;
        }
        if newer.is_none() {
            let keys = u64::from(ended_at.is_none());
            let history_bytes = std::mem::take(&mut self.history_bytes);
            self.add_key(last.key(), Size { keys, live_bytes: keys * bytes, history_bytes });
        }
    }

    fn add_key(&mut self, key: &[u8], size: Size) {
        self.total.add(size);
        self.keys.offer(key, size);
        self.close_prefixes(key);
        let prefix = prefix_of(key);
        match self.open.iter_mut().rfind(|(open, _)| open == prefix) {
            Some((_, sum)) => sum.add(size),
            None => {
                let at = self.open.partition_point(|(open, _)| open.len() < prefix.len());
                self.open.insert(at, (prefix.to_vec(), size));
            }
        }
    }

    /// Ends the prefixes that `key` lacks. The keys come in order, so no later key has them.
    fn close_prefixes(&mut self, key: &[u8]) {
        while let Some((prefix, size)) = self.open.pop_if(|(open, _)| !key.starts_with(open)) {
            self.prefixes.offer(&prefix, size);
        }
    }
}

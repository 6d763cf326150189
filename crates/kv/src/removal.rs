//! Removes compacted data from the engine: old *generations* (versions of keys), and blocks of the
//! [`history`].
//!
//! Each checkpoint removes only a limited part of the compacted data. So a checkpoint does not need
//! more time or more memory after a large compaction. Until all compacted data is gone, the state
//! machine asks for further checkpoints, even if no command is applied.
//!
//! A removal scans generations in the order of their keys. It skips the keys that the
//! [`plan`] does not name. Each checkpoint records the position of the scan (the *cursor*). So the
//! removal continues after a restart, and in a replica that fetches the checkpoint as a snapshot.
//!
//! The scan uses the compaction revision of the *last completed* checkpoint. That checkpoint has
//! written all generations up to this revision to the engine, where the scan can find them.
//!
//! The engine frees the space of removed key-value pairs only when it merges its files. So after a
//! large removal, the store asks the engine to merge everything.

mod plan;
#[cfg(test)]
mod tests;

use std::{
    ops::Bound,
    sync::atomic::{AtomicI64, AtomicU64, Ordering},
};

use bytes::Bytes;
use conclave_api::conclave::kv::v1::CheckpointRecord;
use conclave_storage::{StateError, StateStore, scheduling};
use parking_lot::Mutex;

use self::plan::{Begun, Wanted};
use crate::{
    head::HeadEntry,
    history,
    layout::{self, GENERATIONS},
    state::{NEVER_COMPACTED, read_record},
};

/// Lower bound of [`cost_max`], the budget for one checkpoint's scan. Each scanned pair costs
/// `1 + size / COST_BYTES` (see [`COST_BYTES`]). So with a budget of `COST_MIN`, a scan reads at
/// most 128 Ki pairs or 32 MiB. In a large store it reads more bytes, see [`cost_bytes`].
const COST_MIN: usize = 128 << 10;
const COST_BYTES: usize = 256;
/// Maximum result of [`cost_bytes`].
const COST_BYTES_MAX: usize = 8 * COST_BYTES;
/// The number of checkpoints in which a removal should scan all bytes of a large store.
const PARTS: u64 = 8;
/// The cost of starting a scan at another key. A scan passes unwanted pairs up to this cost.
const SEEK_COST: usize = 32;
/// Threshold for a merge of the whole engine: the removed pairs must take at least
/// `engine size / GARBAGE_SHARE` bytes.
const GARBAGE_SHARE: u64 = 4;
/// A cursor at the end of the generations. It means that only history blocks are left to remove. A
/// scan from this cursor finds almost nothing. Older versions of Conclave accept this cursor too.
const GENERATIONS_END: &[u8] = b"g\xff\xff\xff\xff\xff\xff\xff\xff";

/// The pairs that a checkpoint removes.
#[derive(Debug, Default)]
pub(crate) struct Removed {
    /// The stored keys of generations (versions of keys), in ascending order.
    pub(crate) generations: Vec<Bytes>,
    /// The stored keys of blocks of the [`history`], in ascending order.
    pub(crate) blocks: Vec<Bytes>,
    /// The total size of the removed generations, in bytes.
    pub(crate) bytes: u64,
    /// The cost of the scan.
    spent: usize,
}

/// A generation that the scan may keep. The scan considers the current key's generations at or
/// below the compaction revision. The candidate is the newest such generation that the scan has
/// found so far.
struct Candidate {
    key: Bytes,
    bytes: usize,
    is_deletion: bool,
}

/// How much one checkpoint may scan in search of compacted data. [`COST_MIN`] explains the unit of
/// this budget. `entries` are the changes that the checkpoint writes.
///
/// The budget is at least twice the cost of `entries`. So the scan advances faster than the store
/// grows, and eventually reaches the last key.
pub(crate) fn cost_max(entries: &[HeadEntry]) -> usize {
    let written: usize = entries.iter().map(|entry| cost(entry.payload.len())).sum();
    COST_MIN.max(2 * written)
}

fn cost(bytes: usize) -> usize {
    1 + bytes / COST_BYTES
}

/// How many scanned bytes cost one unit of the budget `cost_max`.
///
/// Each part of a removal adds a run to the engine, and many runs cause a merge. With 32 MiB in
/// each part, one compaction of a store of 2 GiB would add 64 runs. A large store therefore scans
/// more bytes in a part. The number of pairs, and with it the memory of a part, does not grow.
fn cost_bytes(store_bytes: u64, cost_max: usize) -> usize {
    let bytes = store_bytes / PARTS / cost_max.max(1) as u64;
    bytes.clamp(COST_BYTES as u64, COST_BYTES_MAX as u64) as usize
}

/// The revision up to which all compacted data was removed, according to a checkpoint's record.
pub(crate) fn removed_to(record: &CheckpointRecord) -> i64 {
    if record.compact_cursor.is_empty() { record.compact_target } else { NEVER_COMPACTED }
}

/// Finds the data that the next checkpoint removes. The search continues where the previous
/// checkpoint stopped. The function saves the new position in `record`.
pub(crate) fn next_part(
    store: &dyn StateStore,
    record: &mut CheckpointRecord,
    garbage: &Garbage,
    live_keys: u64,
    cost_max: usize,
) -> Result<Removed, StateError> {
    let mut removed = Removed::default();
    let Some(last) = store.checkpoint() else {
        record.compact_target = record.compact_revision.min(record.compact_target);
        return Ok(removed);
    };
    let last = read_record(&last.record)?;
    record.history_revision = record.history_revision.max(last.history_revision);
    record.format = record.format.max(last.format);
    record.compact_target = last.compact_target;
    record.compact_cursor = last.compact_cursor;
    let goal = last.compact_revision;
    if !record.compact_cursor.is_empty() || goal > last.compact_target {
        let begun = &mut garbage.begun.lock();
        let wanted = if record.compact_cursor.is_empty() {
            record.compact_cursor = Bytes::from_static(&[GENERATIONS]);
            plan::begin(store, record, begun, goal, live_keys, cost_max)?
        } else {
            plan::resume(store, record, **begun)?
        };
        record.compact_cursor =
            removed.scan(store, wanted, &record.compact_cursor, record.compact_target, cost_max)?;
    }
    if !record.compact_cursor.is_empty() {
        // The next part needs the history for its plan.
        return Ok(removed);
    }
    let (blocks, left) =
        history::superfluous(store, record.history_revision, record.compact_target)?;
    if blocks.len() == history::REMOVED_MAX {
        record.compact_cursor = Bytes::from_static(GENERATIONS_END);
    }
    (removed.blocks, record.history_revision) = (blocks, left);
    Ok(removed)
}

impl Removed {
    /// Finds the generations that a compaction to the revision `target` removes. The scan starts at
    /// `cursor`. Returns the cursor for the next scan, or an empty cursor if this scan has passed
    /// the last generation.
    fn scan(
        &mut self,
        store: &dyn StateStore,
        mut wanted: Wanted,
        cursor: &[u8],
        target: i64,
        cost_max: usize,
    ) -> Result<Bytes, StateError> {
        let cost_bytes = cost_bytes(store.size_bytes(), cost_max);
        let end = [GENERATIONS + 1];
        let seek = |from: &[u8]| store.scan(Bound::Included(from), Bound::Excluded(&end), false);
        let Some(mut scan) = wanted.next_from(cursor).map(seek) else { return Ok(Bytes::new()) };
        let (mut passed, mut candidate): (usize, Option<Candidate>) = (0, None);
        for scanned in 0_usize.. {
            let Some(pair) = scan.next() else { break };
            // Give other threads time to answer clients. This does not change the result.
            scheduling::yield_periodically();
            let (key, stored) = pair?;
            let (prefix, modified) = layout::split_generation_key(&key)?;
            let is_same_key = candidate.as_ref().is_some_and(|candidate| {
                candidate.key.len() == key.len() && candidate.key.starts_with(prefix)
            });
            if !is_same_key || modified > target {
                self.keep(candidate.take());
            }
            // Stop when the budget is spent. `scanned > 1` ensures that the cursor advances by at
            // least one generation.
            if self.spent >= cost_max && scanned > 1 {
                return Ok(candidate.map_or(key, |candidate| candidate.key));
            }
            let bytes = key.len() + stored.len();
            // The keys stay in memory until the checkpoint is written, so they cost in full.
            self.spent += cost(key.len()) + stored.len() / cost_bytes;
            let Some(next) = wanted.next_from(&key) else { break };
            if *next > *key {
                passed += cost(bytes);
                if passed >= SEEK_COST {
                    (scan, passed) = (seek(next), 0);
                    self.spent += SEEK_COST;
                }
                continue;
            }
            passed = 0;
            if modified <= target {
                let (numbers, ..) = layout::read_generation(&stored, modified)?;
                let is_deletion = numbers.is_deletion();
                if let Some(superseded) = candidate.replace(Candidate { key, bytes, is_deletion }) {
                    self.remove(&superseded);
                }
            }
        }
        self.keep(candidate);
        Ok(Bytes::new())
    }

    /// Keeps or removes `newest`, a key's newest generation at or below the compaction revision. If
    /// this generation has a value, it is kept. If it records a deletion, it is removed: a key
    /// without generations also counts as missing for readers. The blocks of the history still
    /// contain the deletion.
    fn keep(&mut self, newest: Option<Candidate>) {
        if let Some(deletion) = newest.filter(|newest| newest.is_deletion) {
            self.remove(&deletion);
        }
    }

    fn remove(&mut self, Candidate { key, bytes, .. }: &Candidate) {
        // Copy the key. A shared reference could keep a whole block of the engine in memory.
        self.generations.push(Bytes::copy_from_slice(key));
        self.bytes += *bytes as u64;
    }
}

/// Counts the data that checkpoints have removed from the engine or are removing now.
#[derive(Debug)]
pub(crate) struct Garbage {
    /// The size of the pairs that were removed but may still take space in the engine.
    bytes: AtomicU64,
    /// The size of the removed pairs that the last requested merge frees.
    merging_bytes: AtomicU64,
    /// The highest compaction revision for which checkpoints have removed data, or are removing it
    /// now.
    removing_to: AtomicI64,
    begun: Mutex<Option<Begun>>,
}

impl Garbage {
    /// Creates the counters for a store that is opened at the checkpoint `last`. If `last` was
    /// taken in the middle of a removal, the size of the removed pairs is unknown. In this case,
    /// the engine merges everything when the removal ends.
    pub(crate) fn of(last: Option<&CheckpointRecord>) -> Self {
        let is_unknown = last.is_some_and(|last| !last.compact_cursor.is_empty());
        Self {
            bytes: AtomicU64::new(if is_unknown { u64::MAX } else { 0 }),
            merging_bytes: AtomicU64::new(0),
            removing_to: AtomicI64::new(last.map_or(NEVER_COMPACTED, |last| last.compact_target)),
            begun: Mutex::default(),
        }
    }

    /// Records which data a checkpoint is about to remove. Call this function before the checkpoint
    /// is written, because the engine removes the data before readers see the checkpoint's record.
    /// If a reader does not find data, it calls [`may_lack`](Self::may_lack) to check whether a
    /// checkpoint has removed this data.
    pub(crate) fn begin(&self, record: &CheckpointRecord) {
        self.removing_to.fetch_max(record.compact_target, Ordering::SeqCst);
    }

    /// Whether a checkpoint has started to remove the compacted data up to `revision`. If so, the
    /// engine may no longer have this data.
    pub(crate) fn may_lack(&self, revision: i64) -> bool {
        self.removing_to.load(Ordering::SeqCst) >= revision
    }

    /// Counts the pairs that a completed checkpoint has removed. After the last part of a removal,
    /// starts a merge of the whole engine if enough bytes were removed.
    pub(crate) fn add(&self, removed: u64, store: &dyn StateStore, record: &CheckpointRecord) {
        let before = self
            .bytes
            .update(Ordering::Relaxed, Ordering::Relaxed, |bytes| bytes.saturating_add(removed));
        let bytes = before.saturating_add(removed);
        if bytes > 0
            && record.compact_cursor.is_empty()
            && bytes >= store.size_bytes() / GARBAGE_SHARE
        {
            self.reclaim(store);
        }
    }

    /// Starts a merge of the whole engine.
    pub(crate) fn reclaim(&self, store: &dyn StateStore) {
        self.merging_bytes.store(self.unfreed_bytes(store), Ordering::Relaxed);
        store.reclaim();
        self.bytes.store(0, Ordering::Relaxed);
    }

    /// The size of the removed pairs that may still count in the size of the engine.
    pub(crate) fn unfreed_bytes(&self, store: &dyn StateStore) -> u64 {
        let bytes = self.bytes.load(Ordering::Relaxed);
        if !store.is_reclaiming() {
            return bytes;
        }
        bytes.saturating_add(self.merging_bytes.load(Ordering::Relaxed))
    }
}

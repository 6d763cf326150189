//! Removes compacted data from the engine: old *generations* (versions of keys), and blocks of the
//! [`history`].
//!
//! Each checkpoint removes only a limited part of the compacted data. So a checkpoint does not need
//! more time or more memory after a large compaction. Until all compacted data is gone, the state
//! machine asks for further checkpoints, even if no command is applied.
//!
//! A removal scans all generations once, in the order of their keys. Each checkpoint records the
//! position of the scan (the *cursor*). So the removal continues after a restart. A replica that
//! fetches the checkpoint as a snapshot also continues the removal.
//!
//! The scan uses the compaction revision of the *last completed* checkpoint. That checkpoint has
//! written all generations up to this revision to the engine, where the scan can find them.
//!
//! The engine frees the space of removed key-value pairs only when it merges its files. So after a
//! large removal, the store asks the engine to merge everything.

use std::{
    ops::Bound,
    sync::atomic::{AtomicI64, AtomicU64, Ordering},
};

use bytes::Bytes;
use conclave_api::conclave::kv::v1::CheckpointRecord;
use conclave_storage::{StateError, StateStore, scheduling};

use crate::{
    head::HeadEntry,
    history,
    layout::{self, GENERATIONS},
    state::{NEVER_COMPACTED, read_record},
};

/// Lower bound of [`cost_max`], the budget for one checkpoint's scan. Each scanned pair costs
/// `1 + size / COST_BYTES` (see [`COST_BYTES`]). So with a budget of `COST_MIN`, a scan reads at
/// most 128 Ki pairs or 32 MiB.
const COST_MIN: usize = 128 << 10;
const COST_BYTES: usize = 256;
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

/// The revision up to which all compacted data was removed, according to a checkpoint's record.
pub(crate) fn removed_to(record: &CheckpointRecord) -> i64 {
    if record.compact_cursor.is_empty() { record.compact_target } else { NEVER_COMPACTED }
}

/// Finds the data that the next checkpoint removes. The search continues where the previous
/// checkpoint stopped. The function saves the new position in `record`.
pub(crate) fn next_part(
    store: &dyn StateStore,
    record: &mut CheckpointRecord,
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
    if record.compact_cursor.is_empty() && last.compact_revision > last.compact_target {
        record.compact_target = last.compact_revision;
        record.compact_cursor = Bytes::from_static(&[GENERATIONS]);
    }
    if !record.compact_cursor.is_empty() {
        record.compact_cursor =
            removed.scan(store, &record.compact_cursor, record.compact_target, cost_max)?;
    }
    let (blocks, left) =
        history::superfluous(store, record.history_revision, record.compact_target)?;
    if record.compact_cursor.is_empty() && blocks.len() == history::REMOVED_MAX {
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
        cursor: &[u8],
        target: i64,
        cost_max: usize,
    ) -> Result<Bytes, StateError> {
        let (mut spent, mut candidate): (usize, Option<Candidate>) = (0, None);
        let end = [GENERATIONS + 1];
        let scan = store.scan(Bound::Included(cursor), Bound::Excluded(&end), false);
        for (scanned, pair) in scan.enumerate() {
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
            if spent >= cost_max && scanned > 1 {
                return Ok(candidate.map_or(key, |candidate| candidate.key));
            }
            let bytes = key.len() + stored.len();
            spent += cost(bytes);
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
    /// The highest compaction revision for which checkpoints have removed data, or are removing it
    /// now.
    removing_to: AtomicI64,
}

impl Garbage {
    /// Creates the counters for a store that is opened at the checkpoint `last`. If `last` was
    /// taken in the middle of a removal, the size of the removed pairs is unknown. In this case,
    /// the engine merges everything when the removal ends.
    pub(crate) fn of(last: Option<&CheckpointRecord>) -> Self {
        let is_unknown = last.is_some_and(|last| !last.compact_cursor.is_empty());
        Self {
            bytes: AtomicU64::new(if is_unknown { u64::MAX } else { 0 }),
            removing_to: AtomicI64::new(last.map_or(NEVER_COMPACTED, |last| last.compact_target)),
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
        // Checkpoints run one after the other. So nothing else changes `bytes` between this line
        // and the end of this function.
        let bytes = self.bytes.load(Ordering::Relaxed).saturating_add(removed);
        let is_merged = bytes > 0
            && record.compact_cursor.is_empty()
            && bytes >= store.size_bytes() / GARBAGE_SHARE;
        if is_merged {
            store.reclaim();
        }
        self.bytes.store(if is_merged { 0 } else { bytes }, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use conclave_consensus::{GroupId, SnapshotMeta};
    use conclave_storage::{Checkpoint, MemoryEngine, StateEngine};
    use prost::Message;

    use super::*;
    use crate::layout::{FORMAT_OF_SNAPSHOTS, Numbers};

    const TARGET: i64 = 11;

    /// The checkpoint record of a store that is compacted to [`TARGET`].
    fn record() -> CheckpointRecord {
        CheckpointRecord {
            format: FORMAT_OF_SNAPSHOTS,
            compact_revision: TARGET,
            ..CheckpointRecord::default()
        }
    }

    fn ingest(
        store: &dyn StateStore,
        record: &CheckpointRecord,
        run: impl IntoIterator<Item = (Bytes, Option<Bytes>)>,
    ) {
        let checkpoint =
            Checkpoint { meta: SnapshotMeta::default(), record: record.encode_to_vec().into() };
        store.ingest(checkpoint, &mut run.into_iter()).unwrap();
    }

    /// Creates a store with `keys`. Each key comes with the revisions of its changes. A negative
    /// number is the revision of a deletion.
    fn store_of(keys: &[(&str, &[i64])]) -> Arc<dyn StateStore> {
        let store = MemoryEngine::new().store(GroupId(1), 0).unwrap();
        let changes =
            keys.iter().flat_map(|(key, changes)| changes.iter().map(move |at| (key, at)));
        let run = changes.map(|(key, at)| {
            let numbers =
                Numbers { modified: at.abs(), version: i64::from(*at > 0), ..Numbers::default() };
            let mut stored = Vec::new();
            layout::put_generation(&mut stored, &numbers, 0, b"value");
            (layout::generation_key(key.as_bytes(), at.abs()).into(), Some(stored.into()))
        });
        ingest(&*store, &record(), run);
        store
    }

    #[test]
    fn parts_of_any_size_remove_the_same_generations() {
        let all: [(&str, &[i64]); 6] = [
            ("a", &[2, 5, 9, 12, 13, 14, 15, 16, 17, 18]),
            ("b", &[3, -4]),
            ("c", &[6, -7, 20, 21, 22, 23]),
            ("d", &[8]),
            ("e", &[24, 25, -26]),
            ("f", &[10, -TARGET, 27]),
        ];
        let left = store_of(&[
            ("a", &[9, 12, 13, 14, 15, 16, 17, 18]),
            ("c", &[20, 21, 22, 23]),
            ("d", &[8]),
            ("e", &[24, 25, -26]),
            ("f", &[27]),
        ]);
        let pairs = |store: &dyn StateStore| {
            let pairs = store.scan(Bound::Unbounded, Bound::Unbounded, false);
            pairs.collect::<Result<Vec<_>, _>>().unwrap()
        };
        for cost_max in [0, 1, 2, 3, 5, 100] {
            let store = store_of(&all);
            let (mut parts, mut record) = (0, record());
            while removed_to(&record) < TARGET {
                record = self::record();
                let removed = next_part(&*store, &mut record, cost_max).unwrap();
                ingest(&*store, &record, removed.generations.into_iter().map(|key| (key, None)));
                parts += 1;
                assert!(parts < 50, "the removal makes no progress at {record:?}");
            }
            assert_eq!(pairs(&*store), pairs(&*left), "in parts of {cost_max}");
        }
    }
}

//! Lists the changes of one key, including changes from before its last deletion.

use std::ops::Bound;

use bytes::Bytes;
use conclave_api::errors::EtcdError;

use super::{Excerpt, READ_BYTES_MAX};
use crate::{
    command::KvError,
    generations::{alone, may_be_alone},
    head::NOWHERE,
    layout,
    pages::key_value,
    reader::Reader,
};

/// Maximum number of attempts to read the changes of a key. A read starts again if a snapshot has
/// meanwhile replaced the state.
const ATTEMPTS_MAX: usize = 8;

/// Some changes of a key, the newest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Past {
    /// The changes.
    pub changes: Vec<Excerpt>,
    /// Whether there can be older changes.
    pub has_more: bool,
}

/// The changes to read.
struct Wanted<'a> {
    key: &'a Bytes,
    changes_max: usize,
    excerpt_bytes_max: usize,
    read_bytes: usize,
}

impl Reader {
    /// The changes of a key before the revision `before`, newest first. To get the next page, pass
    /// the revision of the last returned change as `before`.
    ///
    /// Among the changes at or below the compaction revision, the list includes only the newest
    /// one. If that change is a deletion, the list omits it too.
    ///
    /// # Errors
    /// Errors of the state engine.
    pub fn past(
        &self,
        key: &Bytes,
        before: i64,
        changes_max: usize,
        excerpt_bytes_max: usize,
    ) -> Result<Past, KvError> {
        for _ in 0..ATTEMPTS_MAX {
            let incarnation = self.shared.view().incarnation;
            let mut wanted = Wanted { key, changes_max, excerpt_bytes_max, read_bytes: 0 };
            let mut past = Past::default();
            self.read_head(&mut wanted, before, &mut past);
            if !past.has_more {
                let before = past.changes.last().map_or(before, |last| last.kv.mod_revision);
                self.read_engine(&mut wanted, before, &mut past)?;
            }
            let state = self.shared.state.peek();
            if state.incarnation == incarnation {
                past.hide_compacted(before, state.compacted);
                return Ok(past);
            }
        }
        Err(EtcdError::Compacted.into())
    }

    /// Reads the changes that are in memory.
    fn read_head(&self, wanted: &mut Wanted<'_>, before: i64, past: &mut Past) {
        let state = self.shared.state.read_long();
        let mut position = state.newest(wanted.key).map_or(NOWHERE, |newest| newest.position);
        while let Some(entry) = state.head.get(position) {
            position = entry.previous;
            let last = past.changes.last().map_or(before, |last| last.kv.mod_revision);
            // If a key changes several times in one revision, only the last change is visible. So
            // skip the earlier changes of the revision.
            if entry.numbers.modified < last {
                if wanted.is_complete(past) {
                    return;
                }
                wanted.add(&entry.numbers, entry.value(), past);
            }
        }
    }

    /// Reads the changes that are in the state engine.
    fn read_engine(
        &self,
        wanted: &mut Wanted<'_>,
        mut before: i64,
        past: &mut Past,
    ) -> Result<(), KvError> {
        let store = &*self.shared.store;
        // The index holds the newest state of each key. The newest stored change of this key may
        // exist only there, without a separate key-value pair. A checkpoint can move this change
        // from the index to a separate pair at any time. Read the index first, so that the read
        // cannot miss the change.
        if may_be_alone(store.checkpoint().as_ref())?
            && let Some((found, stored)) = alone(store, wanted.key)?
            && let (_, modified) = layout::split_generation_key(&found)?
            && modified < before
        {
            if wanted.is_complete(past) {
                return Ok(());
            }
            let (numbers, _, value_at) = layout::read_generation(&stored, modified)?;
            wanted.add(&numbers, &stored[value_at..], past);
            before = modified;
        }
        let first = layout::generation_key(wanted.key, 0);
        let last = layout::generation_key(wanted.key, before);
        for pair in store.scan(Bound::Included(&first), Bound::Excluded(&last), true) {
            if wanted.is_complete(past) {
                return Ok(());
            }
            let (found, stored) = pair?;
            let (_, modified) = layout::split_generation_key(&found)?;
            let (numbers, _, value_at) = layout::read_generation(&stored, modified)?;
            wanted.add(&numbers, &stored[value_at..], past);
        }
        Ok(())
    }
}

impl Wanted<'_> {
    /// Returns true if `past` already has enough changes, and sets `has_more` in that case. Call
    /// this only after finding another change.
    fn is_complete(&self, past: &mut Past) -> bool {
        past.has_more = past.changes.len() >= self.changes_max || self.read_bytes >= READ_BYTES_MAX;
        past.has_more
    }

    /// Adds a change to `past`. Copies only the first bytes of the value: the caller may hold the
    /// lock of the state, so the copy must be fast.
    fn add(&mut self, numbers: &layout::Numbers, value: &[u8], past: &mut Past) {
        self.read_bytes += value.len();
        let excerpt = Bytes::copy_from_slice(&value[..value.len().min(self.excerpt_bytes_max)]);
        let kv = key_value(self.key.clone(), numbers, excerpt);
        past.changes.push(Excerpt { kv, value_bytes: value.len() });
    }
}

impl Past {
    /// Removes compacted changes from the list. The state engine can still have such changes,
    /// because checkpoints remove them step by step. At most one change at or below the compaction
    /// revision stays visible: the newest one, unless it is a deletion.
    fn hide_compacted(&mut self, before: i64, compacted: i64) {
        let readable = self.changes.partition_point(|change| change.kv.mod_revision > compacted);
        // The newest change at or below the compaction revision stays visible, unless it is a
        // deletion. But if `before <= compacted`, the previous page has already returned that
        // change.
        let is_kept = before > compacted
            && self.changes.get(readable).is_some_and(|change| change.kv.version > 0);
        let kept = readable + usize::from(is_kept);
        self.has_more &= readable == self.changes.len();
        self.changes.truncate(kept);
    }
}

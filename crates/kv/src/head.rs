//! Keeps the *head*: all changes that are newer than the last checkpoint, in the order in which
//! they were applied. A *generation* is the result of one change of one key.
//!
//! The *position* of a generation is the number of generations that were added to the head before
//! it. Each entry stores the position of the previous generation of the same key. The map of keys
//! stores the position of each key's newest generation. From there, a reader finds all older
//! generations of the key that are in memory. If the head no longer has the generation at some
//! position, that generation is in the engine.
//!
//! ```text
//!   positions →   retiring            frozen                 active
//!                 in the engine,      being written by       since the
//!                 being removed       a checkpoint's job     last freeze
//! ```
//!
//! When a checkpoint is complete, the entries that it has written are removed from the head in
//! small batches. So a reader never has to wait for the removal of all these entries.

use std::{collections::VecDeque, sync::Arc, vec};

use crate::layout::Numbers;

/// A sentinel position, which means that the generation is not in the [`Head`].
pub(crate) const NOWHERE: u64 = u64::MAX;

/// The head expects at most this many entries until the next checkpoint, even after a huge delete.
const EXPECTED_ENTRIES_MAX: usize = 1 << 18;

/// One generation, which is the result of one change of one key. The payload is a single allocation
/// with the key and the value. The map of keys refers to the same allocation.
#[derive(Clone, Debug)]
pub(crate) struct HeadEntry {
    pub(crate) payload: Arc<[u8]>,
    pub(crate) key_bytes: u32,
    /// The index of the change within its transaction.
    pub(crate) index: u32,
    pub(crate) numbers: Numbers,
    /// The position of the key's previous generation, or [`NOWHERE`].
    pub(crate) previous: u64,
    /// The revision of the value that the key had before this revision. Zero if it had none, or if
    /// this is unknown.
    pub(crate) replaced: i64,
}

impl HeadEntry {
    pub(crate) fn key(&self) -> &[u8] {
        &self.payload[..self.key_bytes as usize]
    }

    pub(crate) fn value(&self) -> &[u8] {
        &self.payload[self.key_bytes as usize..]
    }

    fn size_bytes(&self) -> usize {
        // The 32 bytes are for the payload's reference counts and the overhead of its allocation.
        size_of::<Self>() + self.payload.len() + 32
    }
}

/// The recent changes (*generations*) in memory. These are all changes since the last checkpoint,
/// plus older changes that are not removed yet.
#[derive(Debug, Default)]
pub(crate) struct Head {
    /// Entries that a completed checkpoint already contains, oldest first. The head can remove
    /// them.
    retiring: VecDeque<vec::IntoIter<HeadEntry>>,
    /// The position of the first entry that is not removed yet.
    retired_to: u64,
    frozen: Option<Arc<Vec<HeadEntry>>>,
    frozen_bytes: usize,
    active: Vec<HeadEntry>,
    active_bytes: usize,
    /// The position of the first entry in `active`.
    active_at: u64,
}

impl Head {
    /// Adds a generation (the result of one change) and returns its position.
    pub(crate) fn push(&mut self, entry: HeadEntry) -> u64 {
        let position = self.active_at + self.active.len() as u64;
        self.active_bytes += entry.size_bytes();
        self.active.push(entry);
        position
    }

    /// The generation at a position, or `None` if a completed checkpoint has written it to the
    /// engine.
    pub(crate) fn get(&self, position: u64) -> Option<&HeadEntry> {
        if let Some(at) = position.checked_sub(self.active_at) {
            return self.active.get(usize::try_from(at).ok()?);
        }
        let frozen = self.frozen.as_ref()?;
        let at = position.checked_sub(self.active_at - frozen.len() as u64)?;
        frozen.get(at as usize)
    }

    /// Estimated memory of the entries that are not in a completed checkpoint yet.
    pub(crate) fn pending_bytes(&self) -> usize {
        self.active_bytes + self.frozen_bytes
    }

    /// If there are no entries, frees the reserved memory and returns true.
    pub(crate) fn shrink_if_empty(&mut self) -> bool {
        let is_empty = self.retiring.is_empty() && self.frozen.is_none() && self.active.is_empty();
        if is_empty {
            (self.retiring, self.active) = (VecDeque::new(), Vec::new());
        }
        is_empty
    }

    /// Whether a checkpoint is running.
    pub(crate) fn is_frozen(&self) -> bool {
        self.frozen.is_some()
    }

    /// Freezes all changes since the last call, so that a checkpoint can write them. Another
    /// checkpoint must not be running.
    pub(crate) fn freeze(&mut self) -> Arc<Vec<HeadEntry>> {
        assert!(self.frozen.is_none(), "two checkpoints at once");
        let capacity = self.active.len().min(EXPECTED_ENTRIES_MAX);
        let entries =
            Arc::new(std::mem::replace(&mut self.active, Vec::with_capacity(capacity / 2)));
        self.active_at += entries.len() as u64;
        self.frozen_bytes = std::mem::take(&mut self.active_bytes);
        self.frozen = Some(entries.clone());
        entries
    }

    /// Unfreezes the entries after the checkpoint is complete. Then [`retire`](Self::retire) can
    /// remove these entries one by one.
    pub(crate) fn thaw(&mut self) {
        if let Some(frozen) = self.frozen.take() {
            self.frozen_bytes = 0;
            let entries = Arc::try_unwrap(frozen).unwrap_or_else(|shared| shared.to_vec());
            self.retiring.push_back(entries.into_iter());
        }
    }

    /// Removes the oldest entry from the head, if a completed checkpoint contains it. Returns the
    /// entry with its position.
    pub(crate) fn retire(&mut self) -> Option<(u64, HeadEntry)> {
        loop {
            let oldest = self.retiring.front_mut()?;
            if let Some(entry) = oldest.next() {
                let position = self.retired_to;
                self.retired_to += 1;
                return Some((position, entry));
            }
            self.retiring.pop_front();
        }
    }

    /// Whether the entry at a position was removed.
    pub(crate) fn has_retired(&self, position: u64) -> bool {
        position < self.retired_to
    }

    /// The position after the last entry.
    pub(crate) fn end(&self) -> u64 {
        self.active_at + self.active.len() as u64
    }

    /// The revision of the oldest entry that the engine might not have yet.
    pub(crate) fn first_pending(&self) -> Option<i64> {
        self.pending().next().map(|entry| entry.numbers.modified)
    }

    /// The position of the first entry in [`pending`](Self::pending) whose revision is at least
    /// `revision`. The pending entries are ordered by revision.
    pub(crate) fn position_of(&self, revision: i64) -> u64 {
        let frozen = self.frozen.as_ref().map_or(&[][..], |frozen| frozen.as_slice());
        let of_frozen = frozen.partition_point(|entry| entry.numbers.modified < revision);
        let of_active = if of_frozen < frozen.len() {
            0
        } else {
            self.active.partition_point(|entry| entry.numbers.modified < revision)
        };
        self.active_at - (frozen.len() - of_frozen) as u64 + of_active as u64
    }

    /// The entries that the engine might not have yet, oldest first.
    pub(crate) fn pending(&self) -> impl Iterator<Item = &HeadEntry> {
        self.frozen.iter().flat_map(|frozen| frozen.iter()).chain(&self.active)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(revision: i64, previous: u64) -> HeadEntry {
        let numbers = Numbers { modified: revision, ..Numbers::default() };
        let payload = Arc::from(&b"k"[..]);
        HeadEntry { payload, key_bytes: 1, index: 0, numbers, previous, replaced: 0 }
    }

    #[test]
    fn a_position_finds_its_entry_until_a_checkpoint_contains_it() {
        let mut head = Head::default();
        let at = |head: &Head, position| head.get(position).map(|entry| entry.numbers.modified);
        let first = head.push(entry(1, NOWHERE));
        let second = head.push(entry(2, first));
        let frozen = head.freeze();
        let third = head.push(entry(3, second));
        for (position, revision) in [(first, 1), (second, 2), (third, 3)] {
            assert_eq!(at(&head, position), Some(revision));
        }
        assert!(head.pending_bytes() > 0 && head.is_frozen());
        drop(frozen);
        head.thaw();
        // After a checkpoint is complete, its entries are read from the engine, even before the
        // head removes them.
        assert_eq!((at(&head, first), at(&head, second), at(&head, third)), (None, None, Some(3)));
        assert_eq!(head.retire().map(|(position, _)| position), Some(first));
        assert!(head.has_retired(first) && !head.has_retired(second));
        drop(head.freeze());
        head.thaw();
        for position in [second, third] {
            assert_eq!(head.retire().map(|(position, _)| position), Some(position));
        }
        assert_eq!((at(&head, third), head.retire().is_none()), (None, true));
        assert_eq!((at(&head, NOWHERE), at(&head, 99)), (None, None));
    }
}

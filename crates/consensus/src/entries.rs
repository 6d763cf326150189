//! The type [`Entries`]: a reference-counted sequence (*run*) of log entries.
//!
//! The entries of one batch go to the leader's log, its disk, each follower and the state machine.
//! All these receivers share one run. A clone only increments the reference count, and copies no
//! payload.

use std::{
    fmt,
    ops::{Deref, Range},
    sync::Arc,
};

use crate::Entry;

/// An immutable run of entries, in order. It dereferences to a slice. Clones and slices share the
/// memory of the run, so even a small slice keeps the whole run in memory.
#[derive(Clone, Default)]
pub struct Entries {
    /// The memory of the entries. `None` if this run is empty, because it then needs no memory.
    all: Option<Arc<[Entry]>>,
    /// The positions in `all` that belong to this run. Other runs can share the rest of `all`.
    seen: Range<usize>,
    /// The total size of the entries in `seen`.
    size_bytes: usize,
}

fn size_of(entries: &[Entry]) -> usize {
    entries.iter().map(Entry::size_bytes).sum()
}

impl Entries {
    /// The number of entries.
    #[must_use]
    #[inline]
    pub fn len(&self) -> usize {
        self.seen.len()
    }

    /// Whether the run is empty.
    #[must_use]
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.seen.is_empty()
    }

    /// The total size of the entries, for byte limits. The run stores this size, so this call is
    /// cheap.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        self.size_bytes
    }

    /// The entries at these positions. They share the memory of this run.
    ///
    /// # Panics
    /// If the positions are out of range.
    #[must_use]
    pub fn slice(&self, places: Range<usize>) -> Self {
        assert!(
            places.start <= places.end && places.end <= self.len(),
            "a part lies within the whole"
        );
        let start = self.seen.start;
        let is_whole = places.len() == self.len();
        let size_bytes = if is_whole { self.size_bytes } else { size_of(&self[places.clone()]) };
        Self { all: self.all.clone(), seen: start + places.start..start + places.end, size_bytes }
    }

    /// Removes the first `count` entries and returns them.
    ///
    /// # Panics
    /// If the run has fewer than `count` entries.
    #[must_use]
    pub fn split_to(&mut self, count: usize) -> Self {
        if count == self.len() {
            return std::mem::take(self);
        }
        let front = self.slice(0..count);
        self.advance(count);
        front
    }

    /// Drops the first `count` entries.
    ///
    /// # Panics
    /// If the run has fewer than `count` entries.
    pub fn advance(&mut self, count: usize) {
        assert!(count <= self.len(), "no more than the run holds");
        self.size_bytes -= size_of(&self[..count]);
        self.seen.start += count;
    }

    /// Keeps the first `len` entries, or all if there are fewer.
    pub fn truncate(&mut self, len: usize) {
        if len < self.len() {
            self.size_bytes -= size_of(&self[len..]);
            self.seen.end = self.seen.start + len;
        }
    }
}

impl Deref for Entries {
    type Target = [Entry];

    fn deref(&self) -> &[Entry] {
        self.all.as_ref().map_or(&[], |all| &all[self.seen.clone()])
    }
}

impl FromIterator<Entry> for Entries {
    fn from_iter<I: IntoIterator<Item = Entry>>(entries: I) -> Self {
        let mut size_bytes = 0;
        let counted = |entry: Entry| {
            size_bytes += entry.size_bytes();
            entry
        };
        let all: Arc<[Entry]> = entries.into_iter().map(counted).collect();
        Self { seen: 0..all.len(), all: (!all.is_empty()).then_some(all), size_bytes }
    }
}

impl From<Vec<Entry>> for Entries {
    fn from(entries: Vec<Entry>) -> Self {
        if entries.is_empty() { Self::default() } else { entries.into_iter().collect() }
    }
}

impl From<Entry> for Entries {
    fn from(entry: Entry) -> Self {
        let size_bytes = entry.size_bytes();
        Self { all: Some(Arc::new([entry])), seen: 0..1, size_bytes }
    }
}

impl<'a> IntoIterator for &'a Entries {
    type Item = &'a Entry;
    type IntoIter = std::slice::Iter<'a, Entry>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl PartialEq for Entries {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for Entries {}

impl fmt::Debug for Entries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self).finish()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{Ballot, Kind, ProposalId, Slot};

    fn entry(slot: u64) -> Entry {
        let (slot, ballot, id) = (Slot(slot), Ballot::term(1), ProposalId::NONE);
        Entry { slot, ballot, kind: Kind::Command, id, payload: Bytes::from(vec![7; 16]) }
    }

    fn entries(slots: Range<u64>) -> Entries {
        slots.map(entry).collect()
    }

    fn slots(entries: &Entries) -> Vec<u64> {
        assert_eq!(entries.size_bytes(), size_of(entries));
        entries.iter().map(|entry| entry.slot.0).collect()
    }

    #[test]
    fn slices_share_the_memory_of_the_whole_run() {
        let whole = entries(1..6);
        let part = whole.slice(1..4);
        assert_eq!(slots(&part), [2, 3, 4]);
        assert_eq!(slots(&part.slice(1..3)), [3, 4]);
        assert!(std::ptr::eq(&whole[1], &part[0]), "shared, not copied");
        let mut rest = part;
        let front = rest.split_to(1);
        assert_eq!((slots(&front), slots(&rest)), (vec![2], vec![3, 4]));
        rest.truncate(9);
        assert_eq!(slots(&rest), [3, 4]);
        rest.truncate(1);
        assert_eq!(slots(&rest), [3]);
        assert_eq!((slots(&rest.split_to(1)), slots(&rest)), (vec![3], vec![]));
        assert_eq!(slots(&whole), [1, 2, 3, 4, 5], "changes to one run do not affect another");
    }

    #[test]
    fn runs_are_equal_if_their_entries_are() {
        assert_eq!(entries(1..6).slice(1..3), entries(2..4));
        assert_ne!(entries(1..3), entries(2..4));
        assert_eq!(Entries::from(entry(4)), Entries::from(vec![entry(4)]));
        let mut none = entries(1..2);
        none.advance(1);
        assert_eq!((none, Entries::from(Vec::new())), (Entries::default(), Entries::default()));
    }

    #[test]
    #[should_panic(expected = "a part lies within the whole")]
    fn a_slice_out_of_range_is_refused() {
        let _ = entries(1..6).slice(0..3).slice(0..4);
    }
}

//! The newest entries of the log, kept in memory.
//!
//! The durable log begins at [`Log::first`]. It holds all entries of the log, or will hold them
//! soon. This module keeps only the newest entries in memory. If the engine needs older entries, it
//! requests them with `ReadLog`. This effect is asynchronous, so no step waits for a disk.
//! Uncommitted entries are always in memory, because the engine might have to compare or truncate
//! them.
//!
//! Entries are stored in the same [runs](Entries) in which they arrived. A run is a group of
//! entries at consecutive slots. The log usually returns a whole run, without copying its entries.

use std::collections::VecDeque;

use conclave_consensus::{Ballot, Entries, Entry, Slot, SnapshotMeta, mutant};

#[derive(Clone, Debug)]
pub(crate) struct Log {
    /// The lowest slot in the durable log.
    first: Slot,
    /// The slot before the first entry in memory, and the ballot at this slot.
    base: Slot,
    base_ballot: Ballot,
    /// The slot and the ballot of the last entry. If no entry is in memory, they equal `base` and
    /// `base_ballot`.
    last: Slot,
    last_ballot: Ballot,
    runs: VecDeque<Run>,
    /// Total size of the entries in memory. Memory is released only in whole runs, so the actual
    /// memory use can exceed this size by up to one run.
    bytes: usize,
}

/// Entries at successive slots. Never empty.
#[derive(Clone, Debug)]
struct Run {
    first: Slot,
    entries: Entries,
}

/// The position of an entry: the index of its run, and its index in the run.
type EntryIndex = (usize, usize);

impl Log {
    pub(crate) fn new(first: Slot, state: &SnapshotMeta) -> Self {
        let (slot, ballot) = (state.slot, state.ballot);
        Self {
            first,
            base: slot,
            base_ballot: ballot,
            last: slot,
            last_ballot: ballot,
            runs: VecDeque::new(),
            bytes: 0,
        }
    }

    pub(crate) fn first(&self) -> Slot {
        self.first
    }

    /// The lowest slot in memory. If no entry is in memory, this is the slot after the last entry.
    pub(crate) fn cached_from(&self) -> Slot {
        self.base.next()
    }

    /// Returns the slot that a follower's log must reach before the follower can catch up from this
    /// log. A follower with a shorter log needs a snapshot.
    ///
    /// The leader must know the ballot at the returned slot, because the next `Append` contains
    /// this ballot. The leader always knows the ballot at `state`, which is the last slot of the
    /// newest snapshot.
    pub(crate) fn floor(&self, state: Slot) -> Slot {
        let cut = self.first.before();
        let known = cut == state || self.ballot_at(cut).is_some();
        if known { cut } else { self.first }
    }

    pub(crate) fn last(&self) -> Slot {
        self.last
    }

    pub(crate) fn last_ballot(&self) -> Ballot {
        self.last_ballot
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    fn place(&self, slot: Slot) -> Option<EntryIndex> {
        if slot <= self.base || slot > self.last {
            return None;
        }
        let newest = self.runs.len() - 1;
        let first = self.runs[newest].first.0;
        if let Some(place) = slot.0.checked_sub(first) {
            return Some((newest, usize::try_from(place).ok()?)); // usually the newest run
        }
        // `slot` is `distance` slots before the newest run. Each run holds at least one slot, so
        // the run that contains `slot` is at most `distance` runs before the newest run.
        let distance = usize::try_from(first - slot.0).ok()?;
        let (mut low, mut high) = (newest.saturating_sub(distance), newest - 1);
        while low < high {
            let middle = (low + high).div_ceil(2);
            if self.runs[middle].first <= slot { low = middle } else { high = middle - 1 }
        }
        Some((low, usize::try_from(slot.0 - self.runs[low].first.0).ok()?))
    }

    /// The entries from this position to the end of the log.
    fn from(&self, (run, place): EntryIndex) -> impl Iterator<Item = &Entry> {
        let later = self.runs.range(run + 1..).flat_map(|run| &run.entries);
        self.runs[run].entries[place..].iter().chain(later)
    }

    pub(crate) fn get(&self, slot: Slot) -> Option<&Entry> {
        let (run, place) = self.place(slot)?;
        self.runs[run].entries.get(place)
    }

    /// The ballot at a slot, if it is known without reading the log.
    pub(crate) fn ballot_at(&self, slot: Slot) -> Option<Ballot> {
        match slot {
            slot if slot == self.last => Some(self.last_ballot),
            slot if slot == self.base => Some(self.base_ballot),
            Slot(0) => Some(Ballot::default()),
            slot => self.get(slot).map(|entry| entry.ballot),
        }
    }

    /// Searches the entries in memory backwards from `slot`, and returns the highest slot whose
    /// ballot is at most `ballot`. Relies on ballots never decreasing along a log.
    pub(crate) fn last_at_most(&self, slot: Slot, ballot: Ballot) -> Option<Slot> {
        let top = slot.min(self.last);
        let runs = self.runs.partition_point(|run| run.entries[0].ballot <= ballot);
        let fitting = runs.checked_sub(1).map_or(self.base, |run| {
            let Run { first, entries } = &self.runs[run];
            Slot(first.0 - 1 + entries.partition_point(|entry| entry.ballot <= ballot) as u64)
        });
        let found = fitting.min(top);
        (found > self.base || (found == self.base && self.base_ballot <= ballot)).then_some(found)
    }

    /// Appends entries at the end of the log.
    pub(crate) fn append(&mut self, entries: Entries) {
        let Some(first) = entries.first().map(|entry| entry.slot) else { return };
        for entry in &entries {
            assert_eq!(entry.slot, self.last.next(), "a log has no gaps");
            assert!(entry.ballot >= self.last_ballot, "ballots never decrease along a log");
            (self.last, self.last_ballot) = (entry.slot, entry.ballot);
            self.bytes += entry.size_bytes();
        }
        self.runs.push_back(Run { first, entries });
    }

    /// Removes the entry at `slot` and all later entries. Returns the removed entries in slot
    /// order.
    pub(crate) fn truncate_from(&mut self, slot: Slot) -> Vec<Entry> {
        assert!(slot > self.base, "only entries in memory are truncated");
        let (Some(place), Some(ballot)) = (self.place(slot), self.ballot_at(slot.before())) else {
            return Vec::new();
        };
        let removed: Vec<Entry> = self.from(place).cloned().collect();
        (self.last, self.last_ballot) = (slot.before(), ballot);
        self.bytes -= removed.iter().map(Entry::size_bytes).sum::<usize>();
        let (run, kept) = place;
        self.runs.truncate(run + 1);
        self.runs[run].entries.truncate(kept);
        self.runs.pop_back_if(|run| run.entries.is_empty());
        removed
    }

    /// Returns the first entries of `from..=to`, up to a total size of `bytes_max`. The first entry
    /// is included even if it exceeds this size. The requested entries must be in memory.
    pub(crate) fn run(&self, from: Slot, to: Slot, bytes_max: usize) -> Entries {
        let (Some(place), true) = (self.place(from), from <= to) else { return Entries::default() };
        let mut bytes = 0;
        let mut within = |entry: &&Entry| {
            let is_first = bytes == 0;
            bytes += entry.size_bytes();
            entry.slot <= to && (is_first || bytes <= bytes_max)
        };
        let (run, start) = place;
        let came = &self.runs[run].entries;
        let mut count = came[start..].iter().take_while(&mut within).count();
        if start + count == came.len() && run + 1 < self.runs.len() {
            count += self.from((run + 1, 0)).take_while(within).count();
        }
        if count <= came.len() - start {
            came.slice(start..start + count)
        } else {
            self.from(place).take(count).cloned().collect()
        }
    }

    /// The total size of the entries in `from..=to`, which must be in memory.
    pub(crate) fn size_bytes(&self, from: Slot, to: Slot) -> usize {
        let Some((run, mut start)) = self.place(from) else { return 0 };
        let mut bytes = 0;
        for run in self.runs.range(run..) {
            for entry in &run.entries[start..] {
                if entry.slot > to {
                    return bytes;
                }
                bytes += entry.size_bytes();
            }
            start = 0;
        }
        bytes
    }

    /// The first entry in memory.
    pub(crate) fn front(&self) -> Option<&Entry> {
        self.runs.front().and_then(|run| run.entries.first())
    }

    /// Releases the first entry from memory. The durable log keeps it.
    pub(crate) fn release_front(&mut self) {
        let Some(front) = self.runs.front_mut() else { return };
        let Some(entry) = front.entries.first() else { return };
        self.bytes -= entry.size_bytes();
        (self.base, self.base_ballot) = (entry.slot, entry.ballot);
        front.first = self.base.next();
        front.entries.advance(1);
        self.runs.pop_front_if(|run| run.entries.is_empty());
    }

    /// Records that the durable log no longer holds slots below `slot`.
    pub(crate) fn cut_below(&mut self, slot: Slot) {
        self.first = self.first.max(slot);
    }

    /// Makes the log begin directly after the snapshot, and returns the dropped entries.
    ///
    /// - If the entry at the snapshot's last slot has the same ballot as the snapshot, the later
    ///   entries stay. The result is empty.
    /// - If not, all entries are dropped.
    pub(crate) fn reset(&mut self, meta: &SnapshotMeta) -> Vec<Entry> {
        self.first = meta.slot.next();
        // A snapshot that ends below `base` always matches the log, because only committed entries
        // are released from memory.
        let fits = meta.slot < self.base || self.ballot_at(meta.slot) == Some(meta.ballot);
        let fits = fits && !mutant!(DelayedSnapshotForgets);
        if fits {
            while self.base < meta.slot {
                self.release_front();
            }
            return Vec::new();
        }
        let forgotten = self.runs.iter().flat_map(|run| &run.entries).cloned().collect();
        *self = Self::new(self.first, meta);
        forgotten
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use conclave_consensus::{Kind, ProposalId};
    use proptest::prelude::*;

    use super::*;

    fn entry(slot: u64, term: u64) -> Entry {
        let payload = Bytes::from_static(b"0123456789");
        Entry {
            slot: Slot(slot),
            ballot: Ballot::term(term),
            kind: Kind::Command,
            id: ProposalId::NONE,
            payload,
        }
    }

    fn log(terms: &[u64]) -> Log {
        let mut log = Log::new(Slot(1), &SnapshotMeta::default());
        for (slot, term) in (1..).zip(terms) {
            log.append(entry(slot, *term).into());
        }
        log
    }

    #[test]
    fn the_last_slot_of_a_term_is_found() {
        let log = log(&[1, 1, 3, 3, 5]);
        let at = |slot, term| log.last_at_most(Slot(slot), Ballot::term(term));
        assert_eq!(at(5, 5), Some(Slot(5)));
        assert_eq!(at(5, 4), Some(Slot(4)));
        assert_eq!(at(3, 4), Some(Slot(3)));
        assert_eq!(at(5, 2), Some(Slot(2)));
        assert_eq!(at(9, 0), Some(Slot(0)));
    }

    #[test]
    fn the_term_of_the_last_released_entry_stays_known() {
        let mut log = log(&[1, 1, 3]);
        log.release_front();
        log.release_front();
        assert_eq!(log.ballot_at(Slot(2)), Some(Ballot::term(1)));
        assert_eq!(log.ballot_at(Slot(1)), None);
        assert_eq!((log.cached_from(), log.last()), (Slot(3), Slot(3)));
        assert_eq!(log.last_at_most(Slot(3), Ballot::term(0)), None);
        assert_eq!(log.bytes(), entry(3, 3).size_bytes());
    }

    #[test]
    fn a_read_returns_at_least_one_entry() {
        let log = log(&[1; 8]);
        assert_eq!(log.run(Slot(2), Slot(8), 1).len(), 1);
        assert_eq!(log.run(Slot(2), Slot(8), 3 * entry(1, 1).size_bytes()).len(), 3);
        assert_eq!(log.run(Slot(2), Slot(4), usize::MAX).len(), 3);
        assert!(log.run(Slot(9), Slot(9), usize::MAX).is_empty());
    }

    #[test]
    fn later_entries_stay_only_if_the_log_matches_the_snapshot() {
        let meta = |slot, term| SnapshotMeta {
            slot: Slot(slot),
            ballot: Ballot::term(term),
            ..SnapshotMeta::default()
        };
        let mut fits = log(&[1, 1, 2, 2]);
        assert!(fits.reset(&meta(2, 1)).is_empty());
        assert_eq!((fits.first(), fits.last()), (Slot(3), Slot(4)));
        let mut differs = log(&[1, 1, 1, 1]);
        assert_eq!(differs.reset(&meta(2, 2)).len(), 4);
        assert_eq!(
            (differs.last(), differs.last_ballot(), differs.bytes()),
            (Slot(2), Ballot::term(2), 0)
        );
    }

    /// A simple model of the log: a list of entries.
    #[derive(Default)]
    struct Plain {
        base: (u64, u64),
        entries: Vec<Entry>,
    }

    impl Plain {
        fn ballot_at(&self, slot: u64) -> Option<Ballot> {
            match slot.checked_sub(self.base.0 + 1) {
                Some(place) => self.entries.get(place as usize).map(|entry| entry.ballot),
                None if slot == self.base.0 => Some(Ballot::term(self.base.1)),
                None => (slot == 0).then(Ballot::default),
            }
        }

        fn last(&self) -> u64 {
            self.base.0 + self.entries.len() as u64
        }

        fn last_at_most(&self, slot: u64, term: u64) -> Option<Slot> {
            let fits = |slot: &u64| {
                self.ballot_at(*slot).is_some_and(|ballot| ballot <= Ballot::term(term))
            };
            (self.base.0..=slot.min(self.last())).rev().find(fits).map(Slot)
        }
    }

    proptest! {
        #[test]
        fn the_log_behaves_like_a_list_of_entries(
            steps in prop::collection::vec((0..4_u8, 0..9_u64, 0..3_u64), 1..40),
        ) {
            let (mut log, mut plain) =
                (Log::new(Slot(1), &SnapshotMeta::default()), Plain::default());
            for (step, number, raise) in steps {
                let last = plain.last();
                match step {
                    0 | 1 => {
                        let term = log.last_ballot().round + raise;
                        let run: Vec<Entry> = (last + 1..=last + number)
                            .map(|slot| entry(slot, term + u64::from(slot > last + raise)))
                            .collect();
                        plain.entries.extend(run.iter().cloned());
                        log.append(run.into());
                    }
                    2 => {
                        let slot = plain.base.0 + 1 + number * raise;
                        let keep = plain.entries.len().min((slot - plain.base.0 - 1) as usize);
                        assert_eq!(log.truncate_from(Slot(slot)), plain.entries.split_off(keep));
                    }
                    _ => {
                        for gone in plain.entries.drain(..plain.entries.len().min(number as usize))
                        {
                            plain.base = (gone.slot.0, gone.ballot.round);
                            log.release_front();
                        }
                    }
                }
                assert_eq!(
                    (log.last(), log.cached_from()),
                    (Slot(plain.last()), Slot(plain.base.0 + 1))
                );
                assert_eq!(Some(log.last_ballot()), plain.ballot_at(plain.last()));
                assert_eq!(log.bytes(), plain.entries.iter().map(Entry::size_bytes).sum::<usize>());
                assert_eq!(log.front(), plain.entries.first());
                for slot in 0..=plain.last() + 1 {
                    assert_eq!(log.ballot_at(Slot(slot)), plain.ballot_at(slot), "slot {slot}");
                    let found = log.last_at_most(Slot(slot), Ballot::term(number));
                    assert_eq!(found, plain.last_at_most(slot, number), "slot {slot}");
                }
                let runs =
                    plain.entries.iter().enumerate().map(|(place, entry)| (place, entry.slot));
                for ((from, first), width) in runs.zip([1, 2, 7, 30].into_iter().cycle()) {
                    let to = plain.entries.len().min(from + width);
                    let upto = Slot(first.0 + width as u64 - 1);
                    assert_eq!(log.run(first, upto, usize::MAX)[..], plain.entries[from..to]);
                    let few = to.min(from + 3);
                    let bytes = 3 * entry(1, 1).size_bytes();
                    assert_eq!(log.run(first, upto, bytes)[..], plain.entries[from..few]);
                    let sum = plain.entries[from..to].iter().map(Entry::size_bytes).sum::<usize>();
                    assert_eq!(log.size_bytes(first, upto), sum);
                }
            }
        }
    }
}

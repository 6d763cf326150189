//! The log in memory: the last accepted entry of each slot, with gaps.
//!
//! The durable log begins at [`Log::first`]. Every accepted entry at this slot or a later slot is
//! in the durable log, or is about to be written there. This module keeps the newest entries in
//! memory. The engine reads older entries back with `Effect::ReadLog`, which is asynchronous, so no
//! step waits for a disk. Entries that are not known to be chosen are always in memory, because a
//! new leader can ask for them.
//!
//! Entries arrive in [runs](Entries), which are groups of entries at consecutive slots. The log
//! stores these runs, and usually returns them without splitting them. Each run stores the ballot
//! in which it was accepted. Its entries do not carry the ballot, so the log can share them with
//! the state machine. Writes to the disk are numbered, and each run also stores the number of the
//! write that makes it durable. If new entries replace earlier entries, the new entries form a
//! separate run. This run stores the number of the new write. So the late completion of an old
//! write never marks a new entry as durable.

use std::collections::VecDeque;

use conclave_consensus::{Ballot, Entries, Entry, Slot, SnapshotMeta, mutant};

/// Entries at successive slots. Never empty.
#[derive(Clone, Debug)]
struct Run {
    first: Slot,
    /// The entries carry no ballot.
    entries: Entries,
    ballot: Ballot,
    /// The sequence number of the write that stores the entries. Zero if they were in the log at
    /// boot.
    written: u64,
}

impl Run {
    fn last(&self) -> Slot {
        Slot(self.first.0 + self.entries.len() as u64 - 1)
    }

    /// The part of this run within `from..=to`, or `None` if this part is empty.
    fn part(&self, from: Slot, to: Slot) -> Option<Self> {
        let (first, last) = (from.max(self.first), to.min(self.last()));
        if first > last {
            return None;
        }
        let place = |slot: Slot| (slot.0 - self.first.0) as usize;
        let entries = self.entries.slice(place(first)..place(last) + 1);
        Some(Self { first, entries, ..*self })
    }

    /// The entries with their ballot.
    fn with_ballots(&self) -> impl Iterator<Item = Entry> {
        self.entries.iter().map(|entry| Entry { ballot: self.ballot, ..entry.clone() })
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Log {
    /// The lowest slot in the durable log.
    first: Slot,
    /// The slot before the first slot in memory. Every slot up to this one is chosen.
    base: Slot,
    /// The runs of consecutive entries, in slot order. There can be gaps between the runs.
    runs: VecDeque<Run>,
    /// The highest slot with an accepted entry.
    last: Slot,
    /// Total size of the entries in memory.
    bytes: usize,
}

impl Log {
    pub(crate) fn new(first: Slot, base: Slot) -> Self {
        Self { first, base, runs: VecDeque::new(), last: base, bytes: 0 }
    }

    pub(crate) fn first(&self) -> Slot {
        self.first
    }

    /// The slot at which the log in memory begins. This slot can be a gap. If no entry is in
    /// memory, this is the slot after the last entry.
    pub(crate) fn cached_from(&self) -> Slot {
        self.base.next()
    }

    /// The highest slot with an accepted entry.
    pub(crate) fn last(&self) -> Slot {
        self.last
    }

    /// Updates `last` after a change at the end of the log.
    fn note_last(&mut self) {
        self.last = self.runs.back().map_or(self.base, Run::last);
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Counts the runs whose first slot is at or before `slot`.
    fn begun_by(&self, slot: Slot) -> usize {
        // Check the newest run first, because the newest slots are requested most often.
        match self.runs.back() {
            Some(newest) if newest.first <= slot => self.runs.len(),
            _ => self.runs.partition_point(|run| run.first <= slot),
        }
    }

    /// Finds the run that holds `slot`. Returns the index of this run, and the slot's position in
    /// the run.
    fn place(&self, slot: Slot) -> Option<(usize, usize)> {
        let at = self.begun_by(slot).checked_sub(1)?;
        let run = &self.runs[at];
        (slot <= run.last()).then(|| (at, (slot.0 - run.first.0) as usize))
    }

    pub(crate) fn get(&self, slot: Slot) -> Option<&Entry> {
        let (at, place) = self.place(slot)?;
        self.runs[at].entries.get(place)
    }

    /// The ballot in which the entry at `slot` was accepted. `None` if no entry for this slot is in
    /// memory.
    pub(crate) fn ballot_at(&self, slot: Slot) -> Option<Ballot> {
        self.place(slot).map(|(at, _)| self.runs[at].ballot)
    }

    /// Walks upwards from `from` while each slot is in memory and its run satisfies `fits`. Returns
    /// the last such slot, or `from - 1` if there is none.
    fn reach(&self, from: Slot, fits: impl Fn(&Run) -> bool) -> Slot {
        let mut reached = from.before();
        let at = match self.runs.back() {
            // Fast path: most calls ask about the newest run, and there is no later run to check.
            Some(newest) if newest.first <= from => {
                let is_held = from <= newest.last() && fits(newest);
                return if is_held { newest.last() } else { reached };
            }
            _ => match self.place(from) {
                Some((at, _)) => at,
                None => return reached,
            },
        };
        for run in self.runs.range(at..) {
            if run.first > reached.next() || !fits(run) {
                break;
            }
            reached = run.last();
        }
        reached
    }

    /// Walks upwards from `from` while each slot was accepted in `ballot`. Returns the last such
    /// slot, or `from - 1` if there is none.
    pub(crate) fn accepted_to(&self, from: Slot, ballot: Ballot) -> Slot {
        self.reach(from, |run| run.ballot == ballot)
    }

    /// Walks upwards from `from` while each slot is durable. Returns the last such slot, or
    /// `from - 1` if there is none. `durable` is the number of the last durable write.
    pub(crate) fn durable_to(&self, from: Slot, durable: u64) -> Slot {
        self.reach(from, |run| run.written <= durable)
    }

    /// Stores entries that were accepted in `ballot` at successive slots. `written` is the number
    /// of the write that puts them on the disk. Returns the replaced entries.
    pub(crate) fn put(&mut self, entries: Entries, ballot: Ballot, written: u64) -> Vec<Entry> {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else {
            return Vec::new();
        };
        let (first, last) = (first.slot, last.slot);
        assert!(first > self.base, "a slot that left memory is chosen and cannot change");
        self.bytes += entries.size_bytes();
        if first > self.last {
            self.last = last;
            self.runs.push_back(Run { first, entries, ballot, written });
            return Vec::new();
        }
        let mut replaced = Vec::new();
        let mut at = self.begun_by(first);
        if at > 0 && self.runs[at - 1].last() >= first {
            at -= 1;
        }
        let written = if mutant!(LateDurableOfOldTerm) {
            self.runs.get(at).filter(|run| run.first <= last).map_or(written, |run| run.written)
        } else {
            written
        };
        let mut around = Vec::new();
        while let Some(run) = self.runs.get(at).filter(|run| run.first <= last) {
            replaced.extend(run.part(first, last));
            around.extend(run.part(Slot(0), first.before()));
            around.extend(run.part(last.next(), Slot(u64::MAX)));
            self.runs.remove(at);
        }
        around.push(Run { first, entries, ballot, written });
        around.sort_by_key(|run| run.first);
        for run in around.into_iter().rev() {
            self.runs.insert(at, run);
        }
        self.note_last();
        self.bytes -= replaced.iter().map(|run| run.entries.size_bytes()).sum::<usize>();
        replaced.iter().flat_map(|run| &run.entries).cloned().collect()
    }

    /// Removes from memory the entries above `slot` whose ballot satisfies `is_void`. The durable
    /// log keeps them.
    pub(crate) fn forget_above(
        &mut self,
        slot: Slot,
        is_void: impl Fn(Ballot) -> bool,
    ) -> Vec<Entry> {
        let (mut forgotten, mut kept) = (Vec::new(), VecDeque::new());
        while let Some(run) = self.runs.pop_back_if(|run| run.last() > slot) {
            if !is_void(run.ballot) {
                kept.push_front(run);
                continue;
            }
            forgotten.extend(run.part(slot.next(), run.last()));
            if let Some(stays) = run.part(run.first, slot) {
                kept.push_front(stays);
            }
        }
        self.runs.append(&mut kept);
        self.note_last();
        self.bytes -= forgotten.iter().map(|run: &Run| run.entries.size_bytes()).sum::<usize>();
        forgotten.iter().rev().flat_map(|run| &run.entries).cloned().collect()
    }

    /// The entries in `from..=to` in slot order, without the gaps. They carry no ballot.
    pub(crate) fn entries(&self, from: Slot, to: Slot) -> impl Iterator<Item = &Entry> {
        let begun = self.begun_by(from).saturating_sub(1);
        let entries = self.runs.range(begun..).flat_map(|run| &run.entries);
        entries.skip_while(move |entry| entry.slot < from).take_while(move |entry| entry.slot <= to)
    }

    /// Like [`entries`](Self::entries), but each entry carries the ballot in which it was accepted.
    pub(crate) fn accepted(&self, from: Slot, to: Slot) -> impl Iterator<Item = Entry> {
        let begun = self.begun_by(from).saturating_sub(1);
        let entries = self.runs.range(begun..).flat_map(Run::with_ballots);
        entries.skip_while(move |entry| entry.slot < from).take_while(move |entry| entry.slot <= to)
    }

    /// The first entries of [`accepted`](Self::accepted), up to `bytes_max` bytes. This limit
    /// bounds the size of a message. The very first entry is included even if it exceeds the limit.
    pub(crate) fn page(&self, from: Slot, to: Slot, bytes_max: usize) -> Vec<Entry> {
        let mut bytes = 0;
        let within = |entry: &Entry| {
            let is_first = bytes == 0;
            bytes += entry.size_bytes();
            is_first || bytes <= bytes_max
        };
        self.accepted(from, to).take_while(within).collect()
    }

    /// The entries at `from` and the following slots, without ballots. The result includes as many
    /// entries as possible, but it has no gap, no slot after `to`, and at most `bytes_max` bytes.
    /// An entry at `from` is always included, even if it exceeds `bytes_max`.
    pub(crate) fn run(&self, from: Slot, to: Slot, bytes_max: usize) -> Entries {
        let Some((at, place)) = self.place(from) else { return Entries::default() };
        let came = &self.runs[at];
        let ends = self.runs.get(at + 1).is_none_or(|next| next.first > came.last().next());
        let fits = came.last() <= to && came.entries.size_bytes() <= bytes_max;
        if place == 0 && fits && (ends || came.last() == to) {
            return came.entries.clone(); // The whole answer is one run, so it is shared.
        }
        let (mut bytes, mut expected) = (0, from);
        let within = |entry: &&Entry| {
            let is_first = bytes == 0;
            bytes += entry.size_bytes();
            let joins = entry.slot == expected && entry.slot <= to;
            expected = expected.next();
            joins && (is_first || bytes <= bytes_max)
        };
        let unbroken = self.runs.range(at..).flat_map(|run| &run.entries).skip(place);
        let count = unbroken.clone().take_while(within).count();
        if count <= came.entries.len() - place {
            came.entries.slice(place..place + count)
        } else {
            unbroken.take(count).cloned().collect()
        }
    }

    /// The total size of the entries in `from..=to` that are in memory.
    pub(crate) fn size_bytes(&self, from: Slot, to: Slot) -> usize {
        let begun = self.begun_by(from).saturating_sub(1);
        let runs = self.runs.range(begun..).take_while(|run| run.first <= to);
        let size_of = |run: &Run| match (from <= run.first, run.last() <= to) {
            (true, true) => run.entries.size_bytes(),
            _ => run.part(from, to).map_or(0, |part| part.entries.size_bytes()),
        };
        runs.map(size_of).sum()
    }

    /// The oldest run in memory. `None` if this run does not start at `base + 1`, which is the
    /// first slot after the released slots.
    pub(crate) fn front(&self) -> Option<&Entries> {
        self.runs.front().filter(|run| run.first == self.base.next()).map(|run| &run.entries)
    }

    /// Releases from memory the run that [`front`](Self::front) returns. The durable log keeps it.
    pub(crate) fn release_front(&mut self) {
        if let Some(run) = self.runs.pop_front_if(|run| run.first == self.base.next()) {
            self.bytes -= run.entries.size_bytes();
            self.base = run.last();
            self.last = self.last.max(self.base);
        }
    }

    /// Records that the durable log no longer holds slots below `slot`.
    pub(crate) fn cut_below(&mut self, slot: Slot) {
        self.first = self.first.max(slot);
    }

    /// Makes the log begin at the slot after the snapshot's last slot. Entries at later slots stay,
    /// because an acceptor must not forget what it has accepted.
    pub(crate) fn reset(&mut self, meta: &SnapshotMeta) {
        self.first = meta.slot.next();
        self.base = self.base.max(meta.slot);
        let base = self.base;
        while let Some(run) = self.runs.pop_front_if(|run| run.first <= base) {
            self.bytes -= run.entries.size_bytes();
            if let Some(rest) = run.part(base.next(), run.last()) {
                self.bytes += rest.entries.size_bytes();
                self.runs.push_front(rest);
            }
        }
        self.note_last();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use bytes::Bytes;
    use conclave_consensus::{Kind, ProposalId, ReplicaId};
    use proptest::prelude::*;

    use super::*;

    fn entry(slot: u64) -> Entry {
        let payload = Bytes::from_static(b"0123456789");
        let (slot, ballot, id) = (Slot(slot), Ballot::default(), ProposalId::NONE);
        Entry { slot, ballot, kind: Kind::Command, id, payload }
    }

    fn ballot(round: u64) -> Ballot {
        Ballot { config: 0, round, replica: ReplicaId(1) }
    }

    fn log(slots: &[u64]) -> Log {
        let mut log = Log::new(Slot(1), Slot(0));
        slots
            .iter()
            .for_each(|slot| assert_eq!(log.put(entry(*slot).into(), ballot(1), *slot), []));
        log
    }

    fn slots(run: &[Entry]) -> Vec<u64> {
        run.iter().map(|entry| entry.slot.0).collect()
    }

    #[test]
    fn entries_arrive_in_any_order_and_a_read_ends_at_a_gap() {
        let log = log(&[5, 1, 2, 6, 3]);
        assert_eq!((log.last(), log.get(Slot(4))), (Slot(6), None));
        assert_eq!(slots(&log.run(Slot(1), Slot(9), usize::MAX)), [1, 2, 3]);
        assert_eq!(slots(&log.run(Slot(5), Slot(5), usize::MAX)), [5]);
        assert_eq!(slots(&log.run(Slot(1), Slot(9), 1)), [1], "bounded, but never empty");
        assert!(
            log.run(Slot(4), Slot(9), 100).is_empty() && log.run(Slot(9), Slot(9), 100).is_empty()
        );
        assert_eq!(slots(&log.page(Slot(2), Slot(9), usize::MAX)), [2, 3, 5, 6]);
    }

    #[test]
    fn entries_that_arrive_together_are_not_copied() {
        let mut log = Log::new(Slot(1), Slot(0));
        let came: Entries = (1..=4).map(entry).collect();
        log.put(came.clone(), ballot(3), 1);
        for (from, to) in [(1, 4), (1, 9), (2, 3)] {
            let run = log.run(Slot(from), Slot(to), usize::MAX);
            assert!(std::ptr::eq(&run[0], &came[from as usize - 1]), "{from} to {to} is a copy");
        }
        assert_eq!(log.ballot_at(Slot(2)), Some(ballot(3)));
        assert!(
            log.page(Slot(1), Slot(4), usize::MAX).iter().all(|entry| entry.ballot == ballot(3))
        );
    }

    #[test]
    fn a_replacement_is_durable_only_with_its_own_write() {
        let mut log = log(&[1, 2]);
        let durable = |log: &Log, written| log.durable_to(Slot(1), written).0;
        assert_eq!([1, 2, 9].map(|written| durable(&log, written)), [1, 2, 2]);
        assert_eq!(log.put(entry(2).into(), ballot(5), 7), [entry(2)]);
        assert_eq!([6, 7].map(|written| durable(&log, written)), [1, 2]);
        assert_eq!(log.bytes(), 2 * entry(1).size_bytes());
    }

    #[test]
    fn a_snapshot_removes_only_the_entries_that_it_contains() {
        let mut log = log(&[1, 2, 5, 6]);
        log.reset(&SnapshotMeta { slot: Slot(4), ..SnapshotMeta::default() });
        assert_eq!((log.first(), log.cached_from(), log.last()), (Slot(5), Slot(5), Slot(6)));
        log.reset(&SnapshotMeta { slot: Slot(9), ..SnapshotMeta::default() });
        assert_eq!((log.cached_from(), log.last(), log.bytes()), (Slot(10), Slot(9), 0));
        log.put(entry(11).into(), ballot(1), 1);
        assert_eq!(log.last(), Slot(11));
    }

    #[test]
    fn forgetting_void_entries_updates_the_last_slot() {
        let mut log = log(&[1, 2, 3, 4]);
        log.put(entry(3).into(), ballot(9), 9);
        let forgotten = log.forget_above(Slot(1), |accepted_in| accepted_in == ballot(1));
        assert_eq!(slots(&forgotten), [2, 4]);
        assert_eq!((log.last(), log.get(Slot(2))), (Slot(3), None));
    }

    /// A simple model of the log. For each slot, it holds the entry, its ballot, and the number of
    /// its write.
    #[derive(Default)]
    struct Plain {
        base: u64,
        slots: BTreeMap<u64, (Entry, u64)>,
    }

    impl Plain {
        fn last(&self) -> u64 {
            self.slots.keys().next_back().copied().unwrap_or(0).max(self.base)
        }

        fn reach(&self, from: u64, fits: impl Fn(&(Entry, u64)) -> bool) -> Slot {
            let fitting = (from..).take_while(|slot| self.slots.get(slot).is_some_and(&fits));
            Slot(fitting.last().unwrap_or(from - 1))
        }
    }

    /// The entries as the state machine sees them, without ballots.
    fn without_ballots(entries: &[Entry]) -> Vec<Entry> {
        entries.iter().map(|entry| Entry { ballot: Ballot::default(), ..entry.clone() }).collect()
    }

    proptest! {
        #[test]
        fn the_log_behaves_like_a_map_of_slots(
            steps in prop::collection::vec((0..5_u8, 1..14_u64, 1..7_u64, 1..4_u64), 1..40),
        ) {
            let (mut log, mut plain) = (Log::new(Slot(1), Slot(0)), Plain::default());
            for (written, (step, at, count, round)) in (1..).zip(steps) {
                match step {
                    0 | 1 => {
                        let first = plain.base + at;
                        let run: Vec<Entry> = (first..first + count).map(entry).collect();
                        let mut before = Vec::new();
                        for entry in &run {
                            let accepted = Entry { ballot: ballot(round), ..entry.clone() };
                            before.extend(plain.slots.insert(entry.slot.0, (accepted, written)));
                        }
                        let before: Vec<Entry> =
                            before.into_iter().map(|(entry, _)| entry).collect();
                        assert_eq!(
                            log.put(run.into(), ballot(round), written),
                            without_ballots(&before)
                        );
                    }
                    2 => {
                        let goes = |slot: u64, entry: &Entry| {
                            slot > plain.base + at && entry.ballot == ballot(round)
                        };
                        let gone: Vec<u64> = plain
                            .slots
                            .iter()
                            .filter(|(slot, (entry, _))| goes(**slot, entry))
                            .map(|(slot, _)| *slot)
                            .collect();
                        let forgotten = log.forget_above(Slot(plain.base + at), |accepted_in| {
                            accepted_in == ballot(round)
                        });
                        assert_eq!(slots(&forgotten), gone);
                        gone.iter().for_each(|slot| drop(plain.slots.remove(slot)));
                    }
                    3 => {
                        for _ in 0..count {
                            let front: Vec<u64> = log.front().map_or(Vec::new(), |run| slots(run));
                            assert_eq!(
                                front.first().copied(),
                                plain.slots.get(&(plain.base + 1)).map(|(entry, _)| entry.slot.0)
                            );
                            log.release_front();
                            for slot in front {
                                plain.base = slot;
                                plain.slots.remove(&slot);
                            }
                        }
                    }
                    _ => {
                        log.reset(&SnapshotMeta { slot: Slot(at), ..SnapshotMeta::default() });
                        plain.base = plain.base.max(at);
                        plain.slots = plain.slots.split_off(&(plain.base + 1));
                    }
                }
                let all: Vec<Entry> =
                    plain.slots.values().map(|(entry, _)| entry.clone()).collect();
                assert_eq!(
                    (log.last(), log.cached_from()),
                    (Slot(plain.last()), Slot(plain.base + 1))
                );
                assert_eq!(log.bytes(), all.iter().map(Entry::size_bytes).sum::<usize>());
                assert_eq!(log.accepted(Slot(0), Slot(u64::MAX)).collect::<Vec<_>>(), all);
                assert_eq!(
                    log.entries(Slot(0), Slot(u64::MAX)).cloned().collect::<Vec<_>>(),
                    without_ballots(&all)
                );
                for slot in plain.base + 1..=plain.last() + 1 {
                    let known = plain.slots.get(&slot).map(|(entry, _)| entry);
                    assert_eq!(log.ballot_at(Slot(slot)), known.map(|entry| entry.ballot));
                    assert_eq!(
                        log.get(Slot(slot)).map(|entry| entry.slot),
                        known.map(|entry| entry.slot)
                    );
                    let of_round = |(entry, _): &(Entry, u64)| entry.ballot == ballot(round);
                    assert_eq!(
                        log.accepted_to(Slot(slot), ballot(round)),
                        plain.reach(slot, of_round)
                    );
                    assert_eq!(
                        log.durable_to(Slot(slot), written / 2),
                        plain.reach(slot, |(_, at)| *at <= written / 2)
                    );
                    let (to, bytes_max) = (Slot(slot + count), 3 * entry(1).size_bytes());
                    let end = plain.reach(slot, |_| true).min(to);
                    let run: Vec<Entry> = (slot..=end.0).map(entry).collect();
                    assert_eq!(log.run(Slot(slot), to, usize::MAX)[..], run[..]);
                    assert_eq!(log.run(Slot(slot), to, bytes_max)[..], run[..run.len().min(3)]);
                    let between: Vec<Entry> = plain
                        .slots
                        .range(slot..=to.0)
                        .map(|(_, (entry, _))| entry.clone())
                        .collect();
                    assert_eq!(
                        log.page(Slot(slot), to, bytes_max),
                        between[..between.len().min(3)]
                    );
                    let sum = between.iter().map(Entry::size_bytes).sum::<usize>();
                    assert_eq!(log.size_bytes(Slot(slot), to), sum);
                }
            }
        }
    }
}

//! The data that the log keeps in memory: the record of each group, the location of each live
//! entry, and the number of live entries in each segment. An entry is *live* until it is
//! overwritten, or removed from the end or the start of the log. The entries themselves are only on
//! disk.
//!
//! The location of an entry takes 16 bytes. Locations are stored in chunks of 64 slots. A chunk
//! exists only if it has an entry, so large gaps between slots take no memory. Paxos creates such
//! gaps, because it accepts slots in any order.
//!
//! Appends and the replay at boot change this data with the same methods. So a reboot always
//! restores the same data.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use conclave_consensus::{LogState, Slot, SnapshotMeta};

const CHUNK_SLOTS: u64 = 64;

/// The location of an entry's record in the log, and the record's checksum. Each read verifies the
/// checksum.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct RecordLocation {
    pub(super) segment: u32,
    pub(super) offset: u32,
    pub(super) len: u32,
    pub(super) crc: u32,
}

#[derive(Debug)]
struct Chunk {
    present: u64,
    places: [RecordLocation; CHUNK_SLOTS as usize],
}

impl Chunk {
    /// Removes the entries whose bits are set in `bits`.
    fn remove(&mut self, bits: u64, usage: &mut Usage) {
        let mut gone = self.present & bits;
        self.present &= !bits;
        while gone != 0 {
            usage.freed(self.places[gone.trailing_zeros() as usize]);
            gone &= gone - 1;
        }
    }
}

/// For each segment, oldest first: the number and total size of the entries that the log still
/// needs.
#[derive(Debug, Default)]
pub(super) struct Usage {
    oldest: u32,
    live: VecDeque<Live>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Live {
    entries: u64,
    bytes: u64,
}

impl Usage {
    pub(super) fn starting_at(oldest: u32) -> Self {
        Self { oldest, live: VecDeque::new() }
    }

    pub(super) fn begin_segment(&mut self) {
        self.live.push_back(Live::default());
    }

    pub(super) fn end_oldest(&mut self) {
        let gone = self.live.pop_front();
        assert!(
            gone.is_some_and(|live| live.entries == 0),
            "a segment with live entries was released"
        );
        self.oldest += 1;
    }

    /// The oldest segment that the log still needs: the first segment with live entries, or the
    /// active segment.
    pub(super) fn oldest_needed(&self) -> u32 {
        let dead = self.live.iter().take_while(|live| live.entries == 0).count();
        self.oldest
            + u32::try_from(dead.min(self.live.len().saturating_sub(1)))
                .expect("segment numbers are 32 bits")
    }

    /// The size of all live entries, in bytes.
    pub(super) fn live_bytes(&self) -> u64 {
        self.live.iter().map(|live| live.bytes).sum()
    }

    /// The number and the size of the live entries in a segment.
    pub(super) fn live_in(&self, segment: u32) -> (u64, u64) {
        let live = self.live[(segment - self.oldest) as usize];
        (live.entries, live.bytes)
    }

    fn used(&mut self, place: RecordLocation) {
        let live = self.of(place);
        live.entries += 1;
        live.bytes += u64::from(place.len);
    }

    fn freed(&mut self, place: RecordLocation) {
        let live = self.of(place);
        live.entries -= 1;
        live.bytes -= u64::from(place.len);
    }

    fn of(&mut self, place: RecordLocation) -> &mut Live {
        &mut self.live[(place.segment - self.oldest) as usize]
    }
}

#[derive(Debug)]
pub(super) struct GroupLog {
    pub(super) meta: Bytes,
    pub(super) reset: Option<SnapshotMeta>,
    pub(super) first: Slot,
    chunks: BTreeMap<u64, Box<Chunk>>,
}

impl Default for GroupLog {
    fn default() -> Self {
        Self { meta: Bytes::new(), reset: None, first: Slot(1), chunks: BTreeMap::new() }
    }
}

impl GroupLog {
    pub(super) fn last(&self) -> Slot {
        self.chunks.last_key_value().map_or(self.first.before(), |(key, chunk)| {
            Slot(key * CHUNK_SLOTS + u64::from(63 - chunk.present.leading_zeros()))
        })
    }

    pub(super) fn state(&self) -> LogState {
        LogState {
            meta: self.meta.clone(),
            reset: self.reset.clone(),
            first: self.first,
            last: self.last(),
        }
    }

    pub(super) fn place(&self, slot: Slot) -> Option<RecordLocation> {
        let chunk = self.chunks.get(&(slot.0 / CHUNK_SLOTS))?;
        let at = slot.0 % CHUNK_SLOTS;
        (chunk.present >> at & 1 == 1).then(|| chunk.places[at as usize])
    }

    /// The first slot at or after `from` that has an entry.
    pub(super) fn next_held(&self, from: Slot) -> Option<Slot> {
        let (key, at) = (from.0 / CHUNK_SLOTS, from.0 % CHUNK_SLOTS);
        self.chunks.range(key..).find_map(|(chunk_key, chunk)| {
            let wanted = if *chunk_key == key { chunk.present >> at << at } else { chunk.present };
            (wanted != 0)
                .then(|| Slot(chunk_key * CHUNK_SLOTS + u64::from(wanted.trailing_zeros())))
        })
    }

    /// The locations of all live entries, in slot order.
    pub(super) fn places(&self) -> impl DoubleEndedIterator<Item = (Slot, RecordLocation)> + '_ {
        self.chunks.iter().flat_map(|(key, chunk)| {
            (0..CHUNK_SLOTS)
                .filter(|at| chunk.present >> at & 1 == 1)
                .map(move |at| (Slot(key * CHUNK_SLOTS + at), chunk.places[at as usize]))
        })
    }

    /// See [`LogStore::newest_within`](crate::LogStore::newest_within).
    pub(super) fn newest_within(&self, bytes_max: usize) -> (usize, Option<Slot>) {
        let mut bytes = 0;
        for (slot, place) in self.places().rev() {
            if bytes + place.len as usize > bytes_max {
                return (bytes, Some(slot.next()));
            }
            bytes += place.len as usize;
        }
        (bytes, None)
    }

    /// Adds an entry. Ignores an entry whose slot is below `self.first`, the start of the log.
    pub(super) fn put(&mut self, slot: Slot, place: RecordLocation, usage: &mut Usage) {
        if slot < self.first {
            return;
        }
        let key = slot.0 / CHUNK_SLOTS;
        // Most entries belong to the last chunk, which needs no search.
        let chunk = match self.chunks.last_entry().filter(|last| *last.key() == key) {
            Some(last) => last.into_mut(),
            None => self.chunks.entry(key).or_insert_with(|| {
                let places = [RecordLocation::default(); CHUNK_SLOTS as usize];
                Box::new(Chunk { present: 0, places })
            }),
        };
        let at = slot.0 % CHUNK_SLOTS;
        chunk.remove(1 << at, usage);
        chunk.present |= 1 << at;
        chunk.places[at as usize] = place;
        usage.used(place);
    }

    pub(super) fn truncate_from(&mut self, slot: Slot, usage: &mut Usage) {
        let (key, bit) = (slot.0 / CHUNK_SLOTS, slot.0 % CHUNK_SLOTS);
        while let Some(mut last) = self.chunks.last_entry() {
            if *last.key() < key {
                return;
            }
            let bits = if *last.key() == key { u64::MAX << bit } else { u64::MAX };
            last.get_mut().remove(bits, usage);
            if last.get().present != 0 {
                return;
            }
            last.remove();
        }
    }

    pub(super) fn cut_below(&mut self, slot: Slot, usage: &mut Usage) {
        if slot <= self.first {
            return;
        }
        self.first = slot;
        let (key, bit) = (slot.0 / CHUNK_SLOTS, slot.0 % CHUNK_SLOTS);
        while let Some(mut first) = self.chunks.first_entry() {
            if *first.key() > key {
                return;
            }
            let bits = if *first.key() == key { (1 << bit) - 1 } else { u64::MAX };
            first.get_mut().remove(bits, usage);
            if first.get().present != 0 {
                return;
            }
            first.remove();
        }
    }

    /// Makes the log begin right after the snapshot's last slot. The entries after that slot stay
    /// only if `kept` is true. The log stores `kept` in the record of this reset, so that the
    /// replay at boot has the same result.
    pub(super) fn reset(&mut self, meta: SnapshotMeta, kept: bool, usage: &mut Usage) {
        let first = meta.slot.next();
        if kept {
            self.cut_below(first, usage);
        } else {
            self.truncate_from(Slot(0), usage);
            self.first = first;
        }
        self.reset = Some(meta);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(len: u32) -> RecordLocation {
        RecordLocation { segment: 1, offset: 0, len, crc: 0 }
    }

    #[test]
    fn the_index_agrees_with_a_plain_map() {
        let mut usage = Usage::starting_at(1);
        usage.begin_segment();
        let (mut log, mut model) = (GroupLog::default(), BTreeMap::new());
        let (mut first, mut random) = (1, 12345u64);
        for step in 0..20_000u32 {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            let slot = first + (random >> 33) % 300;
            match (random >> 20) % 40 {
                0 => {
                    log.truncate_from(Slot(slot), &mut usage);
                    model.retain(|at, _| *at < slot);
                }
                1 => {
                    log.cut_below(Slot(slot), &mut usage);
                    first = first.max(slot);
                    model.retain(|at, _| *at >= first);
                }
                _ => {
                    log.put(Slot(slot), place(step + 1), &mut usage);
                    model.insert(slot, step + 1);
                }
            }
            assert_eq!(log.last().0, model.last_key_value().map_or(first - 1, |(slot, _)| *slot));
            assert_eq!(log.place(Slot(slot)).map(|place| place.len), model.get(&slot).copied());
            assert_eq!(usage.live_bytes(), model.values().map(|len| u64::from(*len)).sum::<u64>());
        }
        assert!(log.places().map(|(slot, place)| (slot.0, place.len)).eq(model));
    }

    #[test]
    fn gaps_between_slots_take_no_memory() {
        let mut usage = Usage::starting_at(1);
        usage.begin_segment();
        let mut log = GroupLog::default();
        log.put(Slot(1), place(1), &mut usage);
        log.put(Slot(u64::MAX - 1), place(1), &mut usage);
        assert_eq!((log.chunks.len(), log.last()), (2, Slot(u64::MAX - 1)));
    }
}

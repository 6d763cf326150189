//! Appends batches to the log. Each *element* of a batch has the operations of one group. An append
//! encodes the operations as records in a reused buffer, and writes this buffer with one call.
//!
//! An append updates the index in memory before it writes the records. Even so, a reader never
//! finds an entry that is still being written: the append holds the lock on the log's state until
//! the write has ended, and readers need the same lock.

use std::collections::btree_map;

use conclave_consensus::{Ballot, Entry, GroupId, Kind, LogOp, Slot, SnapshotMeta, mutant};
use parking_lot::MutexGuard;

use super::{
    Shared, State, frame,
    index::{GroupLog, RecordLocation},
    record,
    segment::SEGMENT_BYTES_MAX,
};
use crate::{Appended, HOST_GROUP, LogError, disk_space::is_full};

/// Maximum capacity that the reused buffer keeps after a large batch.
const BUFFER_BYTES_KEPT: usize = 4 << 20;
/// Safety margin for the size of a batch element: `element + margin` must fit into half a segment.
/// The log needs the rest of a new segment for its own data:
///
/// * the header,
/// * the groups' records,
/// * copied entries,
/// * the *floor*, which is the number of the oldest segment that is still needed.
const ELEMENT_MARGIN_BYTES: u64 = 128;
/// Maximum number of times that the log switches to the next segment to find enough room for one
/// element.
const ROTATIONS_MAX: u32 = 4;
/// Maximum size of a frame that contains only the *floor*. The floor is the number of the oldest
/// segment that is still needed.
pub(super) const FLOOR_FRAME_BYTES: usize = frame::OVERHEAD_BYTES_MAX + 8;

/// Maximum encoded size of an element.
fn element_bytes_max(ops: &[LogOp]) -> usize {
    frame::OVERHEAD_BYTES_MAX + ops.iter().map(record::size_bytes_max).sum::<usize>()
}

/// While there is no next segment, an append must leave a part of the active segment free. Returns
/// the size of this part for an append of `ops`. A result of `n` means `1/n` of the segment.
///
/// * Commands must leave the most space.
/// * Elections may leave less, because a restarted node needs an election before it serves reads.
/// * `CutBelow` and `Reset` may leave even less, because they let the log release old segments.
///
/// Only [`Shared::append`] ignores this limit. A node uses that method to record its own start.
fn share_left_by(ops: &[LogOp]) -> u64 {
    const COMMANDS: u64 = 64;
    const ELECTIONS: u64 = 128;
    const REMOVALS: u64 = 256;
    let share = |op: &LogOp| match op {
        LogOp::CutBelow(_) | LogOp::Reset(_) => REMOVALS,
        LogOp::Meta(_) => ELECTIONS,
        LogOp::Put(entries) | LogOp::Accept { entries, .. }
            if entries.iter().all(|entry| entry.kind == Kind::Noop) =>
        {
            ELECTIONS
        }
        LogOp::Put(_) | LogOp::Accept { .. } | LogOp::TruncateFrom(_) => COMMANDS,
    };
    ops.iter().map(share).min().unwrap_or(REMOVALS)
}

impl Shared {
    /// Appends the whole batch. On a full disk the log closes, as after any other error.
    pub(super) fn append(&self, batch: &[(GroupId, Vec<LogOp>)]) -> Result<(), LogError> {
        self.with_buffer(|state, buffer| {
            let elements = self.append_elements(state, buffer, batch, |_| u64::MAX)?;
            let is_complete = elements == batch.len() && state.unwritten.is_empty();
            if is_complete { Ok(()) } else { Err(LogError::Full) }
        })
    }

    /// Appends elements until the disk is full.
    pub(super) fn try_append(&self, batch: &[(GroupId, Vec<LogOp>)]) -> Result<Appended, LogError> {
        self.with_buffer(|state, buffer| {
            self.look_for_space(state)?;
            self.scrub_step(state, buffer)?;
            let elements = self.append_elements(state, buffer, batch, share_left_by)?;
            state.is_low |= self.needs_ballast();
            // The log can free old segments only after a sync. If they must go soon, sync here,
            // because there is no guarantee that the caller will sync.
            let may_free = state.floor_lsn > state.durable_upto && state.unwritten.is_empty();
            if may_free && (!state.has_reserve() || state.is_scrubbing()) {
                self.sync_active(state)?;
                self.retire(state)?;
            }
            Ok(Appended { elements, has_reserve: state.has_reserve() })
        })
    }

    /// Runs an append with the reused buffer. An error closes the log.
    fn with_buffer<T>(
        &self,
        append: impl FnOnce(&mut MutexGuard<'_, State>, &mut Vec<u8>) -> Result<T, LogError>,
    ) -> Result<T, LogError> {
        let mut buffer = self.buffer.lock();
        let mut state = self.state.lock();
        state.check()?;
        let result = append(&mut state, &mut buffer);
        self.written_bytes.store(state.stats.bytes, std::sync::atomic::Ordering::Relaxed);
        buffer.clear();
        if buffer.capacity() > BUFFER_BYTES_KEPT {
            buffer.shrink_to(BUFFER_BYTES_KEPT);
        }
        result.map_err(|error| state.fail(error))
    }

    /// Appends elements until the disk is full. Returns the number of appended elements. While
    /// there is no next segment, an element with the operations `ops` must leave
    /// `1 / share_left(ops)` of the active segment free.
    fn append_elements(
        &self,
        state: &mut MutexGuard<'_, State>,
        buffer: &mut Vec<u8>,
        batch: &[(GroupId, Vec<LogOp>)],
        share_left: fn(&[LogOp]) -> u64,
    ) -> Result<usize, LogError> {
        let elements = self.append_what_fits(state, buffer, batch, share_left)?;
        if mutant!(FullDiskIgnored) {
            state.unwritten.clear();
            return Ok(batch.len());
        }
        Ok(elements)
    }

    fn append_what_fits(
        &self,
        state: &mut MutexGuard<'_, State>,
        buffer: &mut Vec<u8>,
        batch: &[(GroupId, Vec<LogOp>)],
        share_left: fn(&[LogOp]) -> u64,
    ) -> Result<usize, LogError> {
        if !state.write_again()? {
            return Ok(0);
        }
        if mutant!(MetaAfterEntries) {
            for (group, meta) in std::mem::take(&mut state.late) {
                let start = frame::begin(buffer, group);
                record::encode_meta(buffer, &meta);
                self.finish_frame(state, buffer, start);
            }
        }
        if state.lacks_groups {
            self.complete_states(state, buffer)?;
        }
        let mut appended = 0;
        'elements: for (group, ops) in batch {
            let size_bytes_max = element_bytes_max(ops);
            state.grow_segments_for(size_bytes_max)?;
            let is_new = !state.groups.contains_key(group);
            let size_bytes_max =
                size_bytes_max + if is_new { record::state_bytes_max(&[], None) } else { 0 };
            let mut rotations = 0;
            while !state.has_room(buffer, size_bytes_max + state.bytes_left(share_left(ops))) {
                // Fail only after `ROTATIONS_MAX` switches to the next segment. A few switches are
                // normal. After the size of segments has grown, up to two prepared segments
                // still have the old size, which can be too small for the element.
                if rotations == ROTATIONS_MAX {
                    return Err(LogError::Misuse("the groups' records leave no room in a segment"));
                }
                if !state.flush(buffer)? || !self.rotate(state, buffer)? {
                    break 'elements;
                }
                rotations += 1;
            }
            self.encode_element(state, buffer, *group, ops)?;
            appended += 1;
        }
        // Copies need space too. So they are the last resort, and never delay an element.
        let is_pinned = !state.has_reserve() && state.usage.oldest_needed() == state.floor;
        if is_pinned && appended == batch.len() && !state.lacks_groups && state.unwritten.is_empty()
        {
            self.empty_oldest(state, buffer)?;
        }
        // If the log no longer needs its oldest segments, record the new *floor*: the number of the
        // oldest segment that is still needed. After the next sync, the log can release the
        // segments below the floor. If a part of the batch did not fit, the log can then reuse one
        // of these segments for that part.
        if state.usage.oldest_needed() > state.floor
            && !state.lacks_groups
            && state.unwritten.is_empty()
            && state.has_room(buffer, FLOOR_FRAME_BYTES)
        {
            self.encode_floor(state, buffer);
        }
        if mutant!(ReclaimedBeforeFloor) {
            state.flush(buffer)?;
            self.retire(state)?;
        }
        state.flush(buffer)?;
        Ok(appended)
    }

    fn encode_element(
        &self,
        state: &mut State,
        buffer: &mut Vec<u8>,
        group: GroupId,
        ops: &[LogOp],
    ) -> Result<(), LogError> {
        let start = frame::begin(buffer, group);
        let empty = buffer.len();
        if !ops.is_empty() {
            state.begin_log(buffer, group);
        }
        for op in ops {
            state.encode_op(buffer, group, op)?;
        }
        if buffer.len() == empty {
            buffer.truncate(start);
        } else {
            self.finish_frame(state, buffer, start);
        }
        Ok(())
    }

    /// Finishes the frame that starts at `start`, and assigns its log sequence number.
    pub(super) fn finish_frame(&self, state: &mut State, buffer: &mut Vec<u8>, start: usize) {
        let stamp = self.stamp(state.active().number);
        frame::finish(buffer, start, stamp, state.next_lsn, state.durable_upto);
        state.next_lsn += 1;
        state.stats.frames += 1;
    }

    /// Records the new floor: the oldest segment that is still needed.
    pub(super) fn encode_floor(&self, state: &mut State, buffer: &mut Vec<u8>) {
        state.floor = state.usage.oldest_needed();
        state.floor_lsn = state.next_lsn;
        let start = frame::begin(buffer, HOST_GROUP);
        record::encode_floor(buffer, state.floor);
        self.finish_frame(state, buffer, start);
    }
}

impl State {
    /// Makes new segments so large that an element of this size fits into half of one. An element
    /// is atomic, so the log cannot split it between segments.
    fn grow_segments_for(&mut self, element_bytes: usize) -> Result<(), LogError> {
        let needed_bytes = 2 * (element_bytes as u64 + ELEMENT_MARGIN_BYTES);
        if needed_bytes > SEGMENT_BYTES_MAX {
            return Err(LogError::Misuse("an element has 512 MiB or more"));
        }
        if needed_bytes > self.segment_bytes {
            self.segment_bytes = needed_bytes.next_power_of_two();
        }
        Ok(())
    }

    pub(super) fn has_room(&self, buffer: &[u8], size_bytes: usize) -> bool {
        self.offset + (buffer.len() + size_bytes) as u64 <= self.active().size_bytes
    }

    fn bytes_left(&self, share: u64) -> usize {
        if self.lacks_next { (self.active().size_bytes / share) as usize } else { 0 }
    }

    /// Writes the buffer and empties it. Returns false if the disk is full. The bytes then wait in
    /// `unwritten`, but their frames already count as appended.
    pub(super) fn flush(&mut self, buffer: &mut Vec<u8>) -> Result<bool, LogError> {
        if buffer.is_empty() {
            return Ok(true);
        }
        match self.active().file.append_at(self.offset, buffer, self.active().size_bytes) {
            Ok(()) => {}
            Err(error) if is_full(&error) => {
                self.unwritten = std::mem::take(buffer);
                return Ok(false);
            }
            Err(error) => return Err(LogError::from_io("write", error)),
        }
        self.offset += buffer.len() as u64;
        self.stats.bytes += buffer.len() as u64;
        buffer.clear();
        Ok(true)
    }

    /// Retries the write of the bytes in `unwritten`. Returns false if the disk is still full.
    pub(super) fn write_again(&mut self) -> Result<bool, LogError> {
        let mut unwritten = std::mem::take(&mut self.unwritten);
        self.flush(&mut unwritten)
    }

    /// Returns the entry at a slot if its bytes are still in `unwritten`. Bytes wait there while
    /// the disk is full.
    pub(super) fn unwritten_entry(
        &self,
        group: GroupId,
        slot: Slot,
    ) -> Result<Option<Entry>, LogError> {
        let place = self.groups.get(&group).and_then(|log| log.place(slot));
        match place.filter(|place| !self.is_written(*place)) {
            Some(place) => self.entry_at(&self.unwritten, slot, place).map(Some),
            None => Ok(None),
        }
    }

    /// Whether a record was already written to its file.
    pub(super) fn is_written(&self, place: RecordLocation) -> bool {
        place.segment < self.active().number || u64::from(place.offset) < self.offset
    }

    /// Whether the log has room for many more appends.
    pub(super) fn has_reserve(&self) -> bool {
        self.unwritten.is_empty() && !self.lacks_next && !self.is_low
    }

    /// The location that the last record of the buffer will have in the log. The record starts at
    /// offset `start` of the buffer.
    pub(super) fn place_of(&self, buffer: &[u8], start: usize) -> RecordLocation {
        let fits = "offsets in a segment are 32 bits";
        RecordLocation {
            segment: self.active().number,
            offset: u32::try_from(self.offset + start as u64).expect(fits),
            len: u32::try_from(buffer.len() - start).expect(fits),
            crc: crc32fast::hash(&buffer[start..]),
        }
    }

    /// If the group is new, writes a record with an empty state before the group's other records.
    /// The group may have had an earlier log, and an old segment may still mark that log as
    /// destroyed. Without the empty state, the next boot would treat the new log as destroyed too.
    fn begin_log(&mut self, buffer: &mut Vec<u8>, group: GroupId) {
        if let btree_map::Entry::Vacant(new) = self.groups.entry(group) {
            let log = new.insert(GroupLog::default());
            record::encode_state(buffer, &log.meta, log.first, log.reset.as_ref());
        }
    }

    fn encode_op(
        &mut self,
        buffer: &mut Vec<u8>,
        group: GroupId,
        op: &LogOp,
    ) -> Result<(), LogError> {
        match op {
            LogOp::Meta(meta) => {
                if mutant!(MetaAfterEntries) {
                    self.late.push((group, meta.clone()));
                    self.groups.entry(group).or_default().meta =
                        bytes::Bytes::copy_from_slice(meta);
                    return Ok(());
                }
                record::encode_meta(buffer, meta);
                // Copy the bytes of `meta`. A clone would share the underlying buffer, and so could
                // keep a much larger allocation alive.
                self.groups.entry(group).or_default().meta = bytes::Bytes::copy_from_slice(meta);
            }
            LogOp::Put(entries) => {
                entries
                    .iter()
                    .for_each(|entry| self.encode_put(buffer, group, entry.ballot, entry));
            }
            LogOp::Accept { ballot, entries } => {
                entries.iter().for_each(|entry| self.encode_put(buffer, group, *ballot, entry));
            }
            LogOp::TruncateFrom(slot) => {
                record::encode_truncate_from(buffer, *slot);
                self.groups.entry(group).or_default().truncate_from(*slot, &mut self.usage);
            }
            LogOp::CutBelow(slot) => {
                record::encode_cut_below(buffer, *slot);
                self.groups.entry(group).or_default().cut_below(*slot, &mut self.usage);
            }
            LogOp::Reset(meta) => {
                let kept = self.keeps_suffix(buffer, group, meta)?;
                record::encode_reset(buffer, meta, kept);
                self.groups.entry(group).or_default().reset(
                    SnapshotMeta::clone(meta),
                    kept,
                    &mut self.usage,
                );
            }
        }
        Ok(())
    }

    fn encode_put(&mut self, buffer: &mut Vec<u8>, group: GroupId, ballot: Ballot, entry: &Entry) {
        let start = buffer.len();
        record::encode_put(buffer, ballot, entry);
        let place = self.place_of(buffer, start);
        let log = self.groups.entry(group).or_default();
        if entry.slot < log.first {
            buffer.truncate(start);
            return;
        }
        log.put(entry.slot, place, &mut self.usage);
    }

    /// Whether a reset to this snapshot keeps the log entries after the snapshot. It keeps them in
    /// two cases:
    ///
    /// * The log's entry at the snapshot's last slot has the snapshot's ballot.
    /// * The log already starts right after the same snapshot.
    fn keeps_suffix(
        &self,
        buffer: &[u8],
        group: GroupId,
        meta: &SnapshotMeta,
    ) -> Result<bool, LogError> {
        let Some(log) = self.groups.get(&group) else { return Ok(false) };
        if let Some(reset) = &log.reset
            && (reset.slot, reset.ballot) == (meta.slot, meta.ballot)
            && log.first == meta.slot.next()
        {
            return Ok(true);
        }
        if mutant!(DelayedSnapshotForgets) {
            return Ok(false);
        }
        let Some(place) = log.place(meta.slot) else { return Ok(false) };
        Ok(self.entry_at(buffer, meta.slot, place)?.ballot == meta.ballot)
    }

    fn entry_at(
        &self,
        buffer: &[u8],
        slot: Slot,
        place: RecordLocation,
    ) -> Result<Entry, LogError> {
        let in_buffer =
            place.segment == self.active().number && u64::from(place.offset) >= self.offset;
        if in_buffer {
            let start = (u64::from(place.offset) - self.offset) as usize;
            let bytes = bytes::Bytes::copy_from_slice(&buffer[start..start + place.len as usize]);
            return record::entry_in(&bytes, 0, bytes.len())
                .ok_or(LogError::Misuse("a record in the buffer does not parse"));
        }
        super::read::read_entry(&self.segments, slot, place)
    }
}

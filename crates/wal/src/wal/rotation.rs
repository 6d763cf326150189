//! Switches to the next segment, and removes old segments.
//!
//! A rotation syncs the active segment and continues in the prepared segment. The new segment
//! starts with the state records of all groups and the *floor*, which is the number of the oldest
//! segment that is still needed. When the record of the floor is durable, the log releases all
//! segments below the floor, in order. The log renames a few released segments, to reuse them.
//! Reuse makes syncs cheaper: the segment's blocks are already allocated and written, so a sync
//! writes no metadata. The log removes the other released segments.

use std::{
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use conclave_consensus::{GroupId, Slot, mutant};
use parking_lot::MutexGuard;

use super::{
    Preparation, Shared, State,
    append::FLOOR_FRAME_BYTES,
    frame,
    index::RecordLocation,
    read, record,
    segment::{self, Segment},
};
use crate::LogError;

/// Interval at which the worker thread checks the free space of the disk. After a failure, the
/// thread also waits this long before the next attempt.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// The state records of all groups may take at most `1 / STATES_SHARE` of a new segment.
const STATES_SHARE: u64 = 4;
/// Copied entries may take at most `1 / COPIED_SHARE` of a new segment.
const COPIED_SHARE: u64 = 4;

/// The full segments should take at most `1 / FULL_SEGMENTS_SHARE` of the usable space. The usable
/// space is the size of the log's files plus the free space.
const FULL_SEGMENTS_SHARE: u64 = 4;

/// Maximum number of released segments that wait for reuse. A checkpoint often releases several
/// segments at once, and each removed one must later be replaced by a file full of zeros.
const SPARES_MAX: usize = 4;
/// The log keeps more than one spare only if the free space is this multiple of a segment.
const AMPLE_SEGMENTS: u64 = 64;

/// The jobs that prepare and remove segments.
#[derive(Debug)]
enum Job {
    Prepare,
    Retire(Arc<Segment>),
}

impl State {
    /// Whether the file of a released segment can become a new segment.
    fn can_reuse(&self, segment: &Segment) -> bool {
        segment.size_bytes == self.segment_bytes && segment.number > self.scrub.condemned
    }

    /// The live entries of all groups in a segment.
    fn entries_in(&self, segment: u32) -> Vec<(GroupId, Slot, RecordLocation)> {
        let all = self
            .groups
            .iter()
            .flat_map(|(group, log)| log.places().map(move |(slot, place)| (*group, slot, place)));
        all.filter(|(.., place)| place.segment == segment).collect()
    }
}

impl Shared {
    /// Switches to the next segment. The buffer must be empty before the call. After the call, the
    /// buffer has the first frames of the new segment. Returns false if the disk has no space for
    /// the segment. In that case, nothing has changed.
    pub(super) fn rotate(
        &self,
        state: &mut MutexGuard<'_, State>,
        buffer: &mut Vec<u8>,
    ) -> Result<bool, LogError> {
        assert!(buffer.is_empty(), "frames of one segment must not reach another");
        self.sync_active(state)?;
        let Some(next) = self.take_prepared(state)? else { return Ok(false) };
        assert_eq!(next.number, state.active().number + 1, "segments are numbered without gaps");
        state.segments.push_back(next);
        state.usage.begin_segment();
        state.offset = segment::HEADER_BYTES as u64;
        state.stats.rotations += 1;
        self.encode_states(state, buffer)?;
        self.copy_laggards(state, buffer)?;
        self.encode_floor(state, buffer);
        self.changed.notify_all();
        Ok(true)
    }

    /// Takes the next segment. If no segment is prepared yet, waits for the worker thread or
    /// prepares a segment here. Returns `None` if the disk is full.
    fn take_prepared(
        &self,
        state: &mut MutexGuard<'_, State>,
    ) -> Result<Option<Arc<Segment>>, LogError> {
        loop {
            // Check again that the log is open, because the worker thread may have closed the log
            // in the meantime.
            state.check()?;
            if let Some(next) = state.prepared.pop_front() {
                state.awaits_next = false;
                return Ok(Some(next));
            }
            state.awaits_next = self.options.preparation == Preparation::Background;
            if state.busy {
                self.changed.wait(state);
                continue;
            }
            match self.run(state, Job::Prepare) {
                Err(LogError::Full) => return Ok(None),
                prepared => prepared?,
            }
        }
    }

    /// Measures the free space, and tries again to prepare a segment if the last attempt failed.
    /// Does nothing if the log has a worker thread, because that thread regularly does both of
    /// these tasks.
    pub(super) fn look_for_space(&self, state: &mut MutexGuard<'_, State>) -> Result<(), LogError> {
        if self.options.preparation == Preparation::Background {
            return Ok(());
        }
        self.measure(state);
        state.check()?;
        if !state.lacks_next {
            return Ok(());
        }
        match self.run(state, Job::Prepare) {
            Err(LogError::Full) => Ok(()),
            prepared => prepared,
        }
    }

    /// Writes the state records of all groups again. This is needed if a power cut has removed some
    /// of them from the active segment. If the segment has too little room, this method does
    /// nothing, and the next rotation writes the records.
    pub(super) fn complete_states(
        &self,
        state: &mut State,
        buffer: &mut Vec<u8>,
    ) -> Result<(), LogError> {
        let states_bytes_max = (state.active().size_bytes / STATES_SHARE) as usize;
        if state.has_room(buffer, states_bytes_max + FLOOR_FRAME_BYTES) {
            self.encode_states(state, buffer)?;
            self.encode_floor(state, buffer);
        }
        Ok(())
    }

    fn encode_states(&self, state: &mut State, buffer: &mut Vec<u8>) -> Result<(), LogError> {
        let groups: Vec<GroupId> = state.groups.keys().copied().collect();
        for group in groups {
            let Some(log) = state.groups.get(&group) else { continue };
            let size_bytes_max =
                frame::OVERHEAD_BYTES_MAX + record::state_bytes_max(&log.meta, log.reset.as_ref());
            if (buffer.len() + size_bytes_max) as u64 > state.active().size_bytes / STATES_SHARE {
                return Err(LogError::Misuse("the groups' records exceed a quarter of a segment"));
            }
            let start = frame::begin(buffer, group);
            record::encode_state(buffer, &log.meta, log.first, log.reset.as_ref());
            self.finish_frame(state, buffer, start);
        }
        state.lacks_groups = false;
        Ok(())
    }

    /// Copies the entries that the log still needs from the oldest segments into the new segment.
    /// Copies only if both conditions hold:
    ///
    /// - Too many segments are in use.
    /// - At most half of their bytes are still needed.
    fn copy_laggards(&self, state: &mut State, buffer: &mut Vec<u8>) -> Result<(), LogError> {
        // All segments except the new segment, which is still empty.
        let used_bytes: u64 =
            state.segments.iter().rev().skip(1).map(|segment| segment.size_bytes).sum();
        let mut left_bytes =
            (state.active().size_bytes / COPIED_SHARE).saturating_sub(FLOOR_FRAME_BYTES as u64);
        loop {
            let oldest = state.usage.oldest_needed();
            let in_use = (state.active().number - oldest) as usize + 1;
            if in_use <= self.options.pinned_segments_max
                || state.usage.live_bytes() > used_bytes / 2
            {
                return Ok(());
            }
            for (group, slot, place) in state.entries_in(oldest) {
                let cost_bytes = (place.len as usize + frame::OVERHEAD_BYTES_MAX) as u64;
                if cost_bytes > left_bytes {
                    return Ok(());
                }
                left_bytes -= cost_bytes;
                self.copy_entry(state, buffer, group, slot, place)?;
            }
        }
    }

    /// Empties the oldest segments into the active one. A full disk needs this: it stops the
    /// writes, so no rotation copies the entries of an idle group. A segment is emptied completely
    /// or not at all, so that each copy gives space back.
    pub(super) fn empty_oldest(
        &self,
        state: &mut State,
        buffer: &mut Vec<u8>,
    ) -> Result<(), LogError> {
        loop {
            let oldest = state.usage.oldest_needed();
            let (entries, bytes) = state.usage.live_in(oldest);
            let cost_bytes = bytes + entries * frame::OVERHEAD_BYTES_MAX as u64;
            if oldest == state.active().number
                || cost_bytes > state.active().size_bytes / COPIED_SHARE
                || !state.has_room(buffer, cost_bytes as usize + FLOOR_FRAME_BYTES)
            {
                return Ok(());
            }
            for (group, slot, place) in state.entries_in(oldest) {
                self.copy_entry(state, buffer, group, slot, place)?;
            }
        }
    }

    pub(super) fn copy_entry(
        &self,
        state: &mut State,
        buffer: &mut Vec<u8>,
        group: GroupId,
        slot: Slot,
        place: RecordLocation,
    ) -> Result<(), LogError> {
        let bytes = read::read_record(&state.segments, slot, place)?;
        let start = frame::begin(buffer, group);
        let at = buffer.len();
        buffer.extend_from_slice(&bytes);
        let copy = state.place_of(buffer, at);
        state.groups.entry(group).or_default().put(slot, copy, &mut state.usage);
        self.finish_frame(state, buffer, start);
        state.stats.entries_copied += 1;
        Ok(())
    }

    /// The slot below which `group` should delete its entries, to free disk space. `None` if the
    /// full segments are within the limit that `FULL_SEGMENTS_SHARE` sets. After each group has
    /// deleted the entries below its slot, the log can release enough old segments to meet the
    /// limit.
    pub(super) fn wanted_cut(&self, group: GroupId) -> Option<Slot> {
        // Measure only the log's own disk. The state store may be on another disk, and a shorter
        // log frees no space there.
        let free_bytes = self.disk.own_space()?.free_bytes;
        let state = self.state.lock();
        let mut left_bytes = (state.size_bytes() + free_bytes) / FULL_SEGMENTS_SHARE;
        let excess = state.segments.iter().rev().skip(1).find(|segment| {
            let fits = segment.size_bytes <= left_bytes;
            left_bytes = left_bytes.saturating_sub(segment.size_bytes);
            !fits
        })?;
        let mut newest_first = state.groups.get(&group)?.places().rev();
        let (last, _) = newest_first.find(|(_, place)| place.segment <= excess.number)?;
        Some(last.next())
    }

    /// Releases all segments below `state.floor`, the oldest segment that is still needed. Does
    /// nothing until the record of this floor is durable. Without a worker thread, also removes or
    /// reuses the released files.
    pub(super) fn retire(&self, state: &mut MutexGuard<'_, State>) -> Result<(), LogError> {
        let durable = state.durable_upto >= state.floor_lsn || mutant!(ReclaimedBeforeFloor);
        if !durable {
            return Ok(());
        }
        while state.segments.front().is_some_and(|segment| segment.number < state.floor) {
            let gone = state.segments.pop_front();
            state.usage.end_oldest();
            state.retired.extend(gone);
            state.stats.segments_freed += 1;
        }
        if state.retired.is_empty() {
            return Ok(());
        }
        if self.options.preparation == Preparation::Background {
            self.changed.notify_all();
            return Ok(());
        }
        while let Some(segment) = state.retired.pop_front() {
            match self.run(state, Job::Retire(segment)) {
                Err(LogError::Full) => break,
                retired => retired?,
            }
        }
        Ok(())
    }

    pub(super) fn work(&self) {
        let mut state = self.state.lock();
        let mut measure_at = Instant::now();
        // After a failure, the thread waits until this time and then tries again.
        let mut rests_until = measure_at;
        loop {
            if state.stop || state.failure.is_some() {
                return;
            }
            let now = Instant::now();
            if measure_at <= now {
                measure_at = now + CHECK_EVERY;
                self.measure(&mut state);
            }
            let job = if state.busy || now < rests_until {
                None
            } else if let Some(segment) = state.retired.pop_front() {
                Some(Job::Retire(segment))
            } else if state.prepared.is_empty() {
                Some(Job::Prepare)
            } else {
                None
            };
            let Some(job) = job else {
                self.changed.wait_until(&mut state, measure_at);
                continue;
            };
            let preparing = matches!(job, Job::Prepare);
            let Err(error) = self.run(&mut state, job) else { continue };
            let is_full = matches!(error, LogError::Full);
            if is_full || (preparing && !segment::is_failed_sync(&error)) {
                // The log can still append to the active segment, so this failure is not fatal. The
                // log now reports that it has no reserve.
                if !is_full {
                    tracing::warn!(%error, "cannot prepare the next segment of the log");
                }
                rests_until = Instant::now() + CHECK_EVERY;
                continue;
            }
            if preparing {
                tracing::error!(%error, "cannot sync the next segment of the log");
            } else {
                tracing::error!(%error, "cannot remove an old segment of the log");
            }
            state.failure = Some(super::Failure::Untold(error));
        }
    }

    /// Checks whether the disk still has its reserve of free space. Once the check has failed, it
    /// passes again only when the free space reaches 125 % of the reserve. Without this margin, the
    /// result could change with every write. Without the reserve, the log keeps only one spare.
    pub(super) fn measure(&self, state: &mut MutexGuard<'_, State>) {
        if let Some(ballast) = &self.ballast
            && let Err(error) = MutexGuard::unlocked(state, || ballast.refill())
        {
            let error = LogError::of_sync("sync of names", error);
            state.failure = Some(super::Failure::Untold(error));
        }
        let space = MutexGuard::unlocked(state, || self.disk.space());
        let is_low = state.is_low;
        state.is_low = space.is_some_and(|space| {
            let more_bytes = if is_low { space.reserve_bytes() / 4 } else { 0 };
            !space.has_room_for(more_bytes)
        });
        state.is_low |= self.needs_ballast();
        // The removal of a spare needs no sync, because a boot removes all spares.
        while state.is_low && state.spares.len() > 1
            || state.spares.first().is_some_and(|(_, spare)| !state.can_reuse(spare))
        {
            let spare = state.spares.remove(0);
            if MutexGuard::unlocked(state, || self.disk.remove(&spare.0)).is_err() {
                state.spares.insert(0, spare);
                break;
            }
        }
    }

    /// Runs a job. The job releases the lock of the log's state while it uses the disk, and holds
    /// the lock again when this method returns.
    ///
    /// # Errors
    /// After [`LogError::Full`], the log can run the same job again later.
    fn run(&self, state: &mut MutexGuard<'_, State>, job: Job) -> Result<(), LogError> {
        state.busy = true;
        let result = match job {
            Job::Prepare => {
                let prepared = self.prepare(state);
                state.lacks_next = prepared.is_err();
                prepared
            }
            Job::Retire(segment) => self.recycle(state, segment),
        };
        state.busy = false;
        self.changed.notify_all();
        result
    }

    fn prepare(&self, state: &mut MutexGuard<'_, State>) -> Result<(), LogError> {
        let last = state.prepared.back().unwrap_or_else(|| state.active()).number;
        let number = last.checked_add(1).ok_or_else(|| {
            let exhausted = io::Error::other("segment numbers are exhausted");
            LogError::from_io("preparation of a segment", exhausted)
        })?;
        let segment_bytes = state.segment_bytes;
        let has_spare = state.spares.last().is_some_and(|(_, spare)| state.can_reuse(spare));
        let spare = if has_spare { state.spares.pop() } else { None };
        // A gentle preparation can take a second on a busy machine. If the log waited for it, all
        // groups would stop, and their leaders would step down.
        let urgent_from = state.offset + segment_bytes / 2;
        let is_urgent = || {
            let state = self.state.lock();
            state.awaits_next || state.offset >= urgent_from
        };
        let segment = MutexGuard::unlocked(state, || {
            let spare = spare.map(|(name, segment)| (name, Arc::clone(&segment.file)));
            segment::create(&*self.disk, self.stamp(number), segment_bytes, spare, &is_urgent)
        })?;
        state.prepared.push_back(Arc::new(segment));
        state.stats.segments_recycled += u64::from(has_spare);
        Ok(())
    }

    /// Renames or removes a released segment. If a reader still uses the segment, its file is not
    /// reused.
    fn recycle(
        &self,
        state: &mut MutexGuard<'_, State>,
        segment: Arc<Segment>,
    ) -> Result<(), LogError> {
        let is_ample = MutexGuard::unlocked(state, || self.disk.own_space())
            .is_some_and(|space| space.has_room_for(AMPLE_SEGMENTS * segment.size_bytes));
        let reusable = state.spares.len() < if is_ample { SPARES_MAX } else { 1 }
            && state.can_reuse(&segment)
            && Arc::strong_count(&segment) == 1;
        let spare = reusable.then(|| segment::spare_name(segment.number));
        let operation = "removal of a segment";
        let recycled = MutexGuard::unlocked(state, || {
            match &spare {
                Some(spare) => self.disk.rename(&segment.name(), spare),
                None => self.disk.remove(&segment.name()),
            }
            .map_err(|error| LogError::from_io(operation, error))?;
            // Sync after each removal or rename. With a single sync at the end, a power cut could
            // undo some of these changes and keep others. That would leave a gap in the segment
            // numbers.
            self.disk.sync_names().map_err(|error| LogError::of_sync(operation, error))
        });
        if let Err(error) = recycled {
            // Try again later. If a copy-on-write file system is full, it can even refuse the
            // removal of a file.
            state.retired.push_front(segment);
            return Err(error);
        }
        state.spares.extend(spare.map(|name| (name, segment)));
        Ok(())
    }
}

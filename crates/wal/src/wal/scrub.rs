//! Removes all files that can contain entries which are no longer live.
//!
//! Such entries stay in a segment until the log releases it, and in a reused file until new frames
//! overwrite them. A *scrub* condemns all present files. The log moves on to new files, copies the
//! live entries there, and removes the condemned files instead of reusing them.
//!
//! The thread that appends does the work, in small steps. If two threads synced one file, only one
//! of them might learn of an error.

use parking_lot::MutexGuard;

use super::{Preparation, Shared, State, Wal, append::FLOOR_FRAME_BYTES, frame};
use crate::LogError;

/// One step copies at most this much, and one more entry.
const STEP_BYTES_MAX: u64 = 2 << 20;

#[derive(Debug, Default)]
pub(super) struct Scrub {
    /// The files of the segments up to this number must go.
    pub(super) condemned: u32,
    /// How much the next step may copy.
    credit_bytes: u64,
}

impl Wal {
    /// Begins to remove the bytes of all entries that are no longer live.
    #[doc(hidden)]
    pub fn begin_scrub(&self) {
        let mut state = self.shared.state.lock();
        let last = state.prepared.back().unwrap_or_else(|| state.active()).number;
        // A running job may be making the next segment from an old file.
        state.scrub.condemned = last.saturating_add(state.busy.into());
    }

    /// Lets the next [`try_append`](crate::LogStore::try_append) copy more live entries, even with
    /// an empty batch. Returns whether the scrub is complete. It waits while the disk is full.
    #[doc(hidden)]
    #[must_use]
    pub fn continue_scrub(&self, bytes: u64) -> bool {
        let mut state = self.shared.state.lock();
        state.scrub.credit_bytes = STEP_BYTES_MAX.min(state.scrub.credit_bytes + bytes);
        let spares = state.spares.iter().map(|(_, segment)| segment);
        let mut files = state.segments.iter().chain(&state.retired).chain(spares);
        !state.busy && files.all(|file| file.number > state.scrub.condemned)
    }
}

impl State {
    pub(super) fn is_scrubbing(&self) -> bool {
        self.segments[0].number <= self.scrub.condemned
    }
}

impl Shared {
    /// Copies some live entries, or switches to the next segment. Leaves the buffer empty.
    pub(super) fn scrub_step(
        &self,
        state: &mut MutexGuard<'_, State>,
        buffer: &mut Vec<u8>,
    ) -> Result<(), LogError> {
        if !state.is_scrubbing() || state.scrub.credit_bytes == 0 || !state.has_reserve() {
            return Ok(());
        }
        let credit_bytes = std::mem::take(&mut state.scrub.credit_bytes);
        let has_room = state.active().number > state.scrub.condemned
            && self.copy_condemned(state, buffer, credit_bytes)?;
        // Appends must not wait for the preparation of a segment.
        let has_next =
            !state.prepared.is_empty() || self.options.preparation == Preparation::Inline;
        if state.flush(buffer)? && !has_room && has_next {
            self.rotate(state, buffer)?;
            state.flush(buffer)?;
        }
        Ok(())
    }

    /// Copies from the oldest needed segment, so that the log hardly grows. Returns false if the
    /// active segment is full.
    fn copy_condemned(
        &self,
        state: &mut State,
        buffer: &mut Vec<u8>,
        mut left_bytes: u64,
    ) -> Result<bool, LogError> {
        let (oldest, mut chosen) =
            (state.usage.oldest_needed().min(state.scrub.condemned), Vec::new());
        let all =
            state.groups.iter().flat_map(|(group, log)| log.places().map(|place| (*group, place)));
        for (group, (slot, place)) in all.filter(|(_, (_, place))| place.segment == oldest) {
            let cost_bytes = u64::from(place.len) + frame::OVERHEAD_BYTES_MAX as u64;
            // An entry from a run with larger segments stays until its group cuts it.
            if left_bytes == 0 || cost_bytes > state.segment_bytes / 2 {
                break;
            }
            left_bytes = left_bytes.saturating_sub(cost_bytes);
            chosen.push((group, slot, place, cost_bytes as usize));
        }
        for (group, slot, place, cost_bytes) in chosen {
            if !state.has_room(buffer, cost_bytes) {
                return Ok(false);
            }
            self.copy_entry(state, buffer, group, slot, place)?;
        }
        Ok(state.has_room(buffer, FLOOR_FRAME_BYTES))
    }
}

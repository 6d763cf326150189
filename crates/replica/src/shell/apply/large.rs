//! Lets only one *large* entry of a node be unsaved at a time.
//!
//! An entry of 2 KB can add hundreds of megabytes, and nothing can interrupt it. After a restart,
//! twenty groups could apply such entries at once. So the groups take turns, and a turn lasts until
//! the group's checkpoint has saved the entry. All other entries wait for no other group.

use std::time::Duration;

use conclave_consensus::Slot;

use super::{ApplyJob, Applying, Shared, clock};

/// An entry is large if it adds more than this part of the memory limit, as a divisor.
const LARGE_SHARE: usize = 64;
const LARGE_BYTES_MIN: usize = 4 << 20;
/// A group without a large entry for this time gets the next turn.
const RARE: Duration = Duration::from_secs(60);

/// The place of a group in [`Shared::large_entries`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LargeEntry {
    None,
    /// The group's next entry is large.
    Next,
    /// The group has applied a large entry in this slot. It applies no more until the entry is
    /// saved.
    Unsaved(Slot),
}

fn large_bytes(shared: &Shared) -> usize {
    LARGE_BYTES_MIN.max(shared.budget.limit_bytes() / LARGE_SHARE)
}

impl Applying {
    /// The size above which the next entry needs a turn. On a full disk, a turn might never end, so
    /// the group takes none.
    pub(super) fn entry_bytes_max(&self, shared: &Shared) -> Option<usize> {
        let needs_turn = self.large == LargeEntry::None && !self.applier.is_postponed();
        (needs_turn && !shared.has_one_group()).then(|| large_bytes(shared))
    }

    pub(super) fn waits_for_large(&self, shared: &Shared) -> bool {
        match self.large {
            LargeEntry::None => false,
            LargeEntry::Next => shared.large_entries.lock().front() != Some(&self.group.id),
            LargeEntry::Unsaved(_) => !self.applier.installs_next(),
        }
    }

    pub(super) fn ask_for_large_turn(&mut self, shared: &Shared) {
        assert_eq!(self.large, LargeEntry::None, "a group has one place in the queue");
        self.large = LargeEntry::Next;
        let (mut queue, now) = (shared.large_entries.lock(), clock::now());
        let is_rare = self.last_large.replace(now).is_none_or(|last| now.since(last) >= RARE);
        let place = if is_rare { queue.len().min(1) } else { queue.len() };
        queue.insert(place, self.group.id);
    }

    /// Starts the checkpoint after a large entry, or ends the turn.
    pub(super) fn save_large(&mut self, shared: &Shared) {
        match self.large {
            LargeEntry::None => {}
            _ if self.applier.is_postponed() => self.end_large_turn(shared),
            LargeEntry::Next => {}
            // The entry can have been refused, or have taken another branch.
            LargeEntry::Unsaved(slot)
                if self.applier.has_saved(slot)
                    || self.applier.pending_bytes() < large_bytes(shared) =>
            {
                self.end_large_turn(shared)
            }
            LargeEntry::Unsaved(_) => match self.applier.checkpoint() {
                Some(job) => self.start_checkpoint(shared, job),
                None if self.applier.is_checkpointing() => {}
                // A new replica writes no checkpoint before it knows the members.
                None => self.end_large_turn(shared),
            },
        }
    }

    pub(super) fn end_large_turn(&mut self, shared: &Shared) {
        if std::mem::replace(&mut self.large, LargeEntry::None) == LargeEntry::None {
            return;
        }
        let mut queue = shared.large_entries.lock();
        queue.retain(|group| *group != self.group.id);
        let next = queue.front().copied();
        drop(queue);
        if let Some(next) = next {
            shared.applies.push(next, ApplyJob::Rested);
        }
    }
}

//! Splits the work of an [`Applier`] into parts, between which other groups can use the thread.

use std::time::Duration;

use conclave_consensus::{Entries, Kind, ProposalId, Slot};
use conclave_storage::{PartLimits, Replies};

use super::{Applier, ApplyWork};
use crate::{Length, pace};

/// A part ends with the entry that reaches this size. The limit for unsaved bytes is checked only
/// between parts.
const PART_BYTES: usize = 1 << 20;

impl Applier {
    /// Whether the next work installs a snapshot.
    pub(crate) fn installs_next(&self) -> bool {
        matches!(self.waiting.front(), Some(ApplyWork::Install { .. }))
    }

    /// Returns the number of entries for the next part, and the length of this part. An entry that
    /// is not short gets its own part. Without `estimates`, all entries count as short.
    ///
    /// The part ends with the entry that reaches `work_max`. A replica reports its reach only
    /// between parts, so the last report would expire during a longer part.
    pub(crate) fn plan_part(
        &self,
        entries_max: usize,
        work_max: usize,
        estimates: bool,
    ) -> (usize, Length) {
        let (mut count, mut bytes, mut cost) = (0, 0, Duration::ZERO);
        if let Some(ApplyWork::Entries(entries)) = self.waiting.front() {
            for entry in entries.iter().take(entries_max) {
                if estimates && entry.kind == Kind::Command {
                    cost = cost.saturating_add(self.machine.cost(entry));
                    match Length::of(cost) {
                        Length::Short => {}
                        length if count == 0 => return (1, length),
                        _ => break,
                    }
                }
                count += 1;
                bytes += entry.payload.len();
                if bytes >= PART_BYTES || pace::work(count, bytes) >= work_max {
                    break;
                }
            }
        }
        (count, Length::Short)
    }

    /// Like [`next_work`](Self::next_work), but returns at most `entries_max` entries. The
    /// remaining entries stay at the front of the queue.
    pub(crate) fn next_part(&mut self, entries_max: usize) -> Option<(ApplyWork, Duration)> {
        let delay = match self.waiting.front()? {
            ApplyWork::Entries(_) if self.is_replaced() => Duration::ZERO,
            ApplyWork::Entries(_) if self.is_saturated() => return None,
            // The installation of a snapshot waits for the running checkpoint, because both write
            // to the state engine. The exception is a checkpoint that was postponed because the
            // disk is full: the installation replaces that checkpoint, and may free disk space.
            ApplyWork::Install { .. } if self.is_checkpointing() && self.postponed.is_none() => {
                return None;
            }
            // The delay before the first part of this batch covered the whole batch, so do not wait
            // again.
            ApplyWork::Entries(_) if self.is_begun => Duration::ZERO,
            ApplyWork::Entries(entries) => self.delay(entries.len()),
            ApplyWork::Install { .. } => Duration::ZERO,
        };
        let work = match self.waiting.front_mut()? {
            ApplyWork::Entries(entries) if entries.len() > entries_max => {
                self.is_begun = true;
                ApplyWork::Entries(entries.split_to(entries_max))
            }
            _ => {
                self.is_begun = false;
                self.waiting.pop_front()?
            }
        };
        Some((work, delay))
    }

    /// Like [`apply`](Self::apply), but stops after about [`PART_BYTES`] of changes, and before an
    /// entry that adds more than `entry_bytes`. The other entries leave `entries`, and return to
    /// the queue.
    pub(crate) fn apply_part(
        &mut self,
        entries: &mut Entries,
        entry_bytes: Option<usize>,
        waits: &dyn Fn(ProposalId) -> bool,
        replies: &mut Replies,
    ) -> bool {
        let limits = PartLimits { bytes: PART_BYTES, entry_bytes };
        let (applied, changed) = self.apply_within(entries, limits, waits, replies);
        if applied < entries.len() {
            self.waiting.push_front(ApplyWork::Entries(entries.slice(applied..entries.len())));
            self.is_begun = true;
            entries.truncate(applied);
        }
        changed
    }

    /// Whether a durable checkpoint contains this slot.
    pub(crate) fn has_saved(&self, slot: Slot) -> bool {
        self.checkpointed >= slot
    }

    pub(crate) fn has_work(&self) -> bool {
        !self.waiting.is_empty()
    }
}

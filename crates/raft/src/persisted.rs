//! Tracks the last slot up to which this replica's log is durable.
//!
//! A completed write makes the log durable up to the last entry of this write. There is one
//! exception: if the log was truncated after the write was issued, the entries that replaced the
//! truncated entries are not durable yet.

use std::collections::VecDeque;

use conclave_consensus::{Slot, mutant};

#[derive(Clone, Debug)]
pub(crate) struct Persisted {
    slot: Slot,
    /// The write batches that contain entries and are not durable yet, in order.
    pending: VecDeque<Write>,
}

/// A batch that makes the log durable up to the slot `upto`. If the log is later truncated, `upto`
/// can decrease.
#[derive(Clone, Debug)]
struct Write {
    /// The number of the batch. Do not rename this field: the state explorer of `conclave-sim`
    /// finds it by name.
    written: u64,
    upto: Slot,
}

impl Persisted {
    pub(crate) fn new(slot: Slot) -> Self {
        Self { slot, pending: VecDeque::new() }
    }

    /// The last slot up to which the log is durable.
    pub(crate) fn slot(&self) -> Slot {
        self.slot
    }

    /// Records that the current batch writes entries up to `last`.
    pub(crate) fn write(&mut self, batch: u64, last: Slot) {
        match self.pending.back_mut() {
            Some(write) if write.written == batch => write.upto = last,
            _ => self.pending.push_back(Write { written: batch, upto: last }),
        }
    }

    /// Records that `batch` and all earlier batches are durable.
    pub(crate) fn complete(&mut self, batch: u64) {
        while let Some(write) = self.pending.pop_front_if(|write| write.written <= batch) {
            self.slot = self.slot.max(write.upto);
        }
    }

    /// Records that `slot` and all earlier slots are durable, because an installed snapshot covers
    /// them.
    pub(crate) fn advance(&mut self, slot: Slot) {
        self.slot = self.slot.max(slot);
    }

    /// Records that the log is truncated above the slot.
    pub(crate) fn truncate_above(&mut self, slot: Slot) {
        self.slot = self.slot.min(slot);
        if mutant!(LateDurableOfOldTerm) {
            return;
        }
        for write in &mut self.pending {
            write.upto = write.upto.min(slot);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_counts_up_to_its_last_entry() {
        let mut persisted = Persisted::new(Slot(2));
        persisted.write(1, Slot(4));
        persisted.write(1, Slot(5));
        persisted.write(2, Slot(7));
        persisted.write(4, Slot(9));
        persisted.complete(1);
        assert_eq!(persisted.slot(), Slot(5));
        persisted.complete(3);
        assert_eq!(persisted.slot(), Slot(7));
        persisted.complete(4);
        assert_eq!(persisted.slot(), Slot(9));
    }

    #[test]
    fn a_write_from_before_a_truncation_does_not_count_for_new_entries() {
        let mut persisted = Persisted::new(Slot(0));
        persisted.write(1, Slot(5));
        persisted.truncate_above(Slot(3));
        persisted.write(2, Slot(6));
        persisted.complete(1);
        assert_eq!(persisted.slot(), Slot(3));
        persisted.complete(2);
        assert_eq!(persisted.slot(), Slot(6));
    }
}

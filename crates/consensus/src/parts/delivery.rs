//! Delivers committed entries to the state machine, and limits how many delivered entries can wait
//! to be applied.

use std::collections::VecDeque;

use crate::{
    Entries, Entry, LogReadId, LogSlice, Settings, Slot, SlotRange, StepError, mutant,
    parts::Outbox,
};

/// Tracks how far a consensus core has delivered entries to the state machine, and how far the
/// state machine has applied them.
///
/// A core delivers entries in slot order, as soon as they are committed *and* durable on this
/// replica. If the next entries are no longer in memory, the core first reads them back from the
/// log.
#[derive(Clone, Debug)]
pub struct Delivery {
    /// The last delivered slot.
    delivered: Slot,
    /// The last applied slot.
    applied: Slot,
    /// One element for each [`Effect::Commit`](crate::Effect::Commit) that is not applied yet: its
    /// last slot and its size in bytes.
    open: VecDeque<(Slot, usize)>,
    open_bytes: usize,
    /// The pending log read, which returns the next entries to deliver.
    read: Option<LogReadId>,
}

impl Delivery {
    /// The state at boot: the state machine has already applied every slot up to `slot`.
    #[must_use]
    pub fn new(slot: Slot) -> Self {
        Self { delivered: slot, applied: slot, open: VecDeque::new(), open_bytes: 0, read: None }
    }

    /// The last delivered slot.
    #[must_use]
    pub fn delivered(&self) -> Slot {
        self.delivered
    }

    /// The last applied slot.
    #[must_use]
    pub fn applied(&self) -> Slot {
        self.applied
    }

    /// The size of the delivered entries that are not applied yet and lie below the slot `below`.
    #[must_use]
    pub fn open_bytes_below(&self, below: Slot) -> usize {
        self.open.iter().take_while(|(last, _)| *last < below).map(|(_, bytes)| bytes).sum()
    }

    /// The last slot that the core can deliver now. The entry in this slot must be committed, and
    /// also durable on this replica. `persisted` is the last durable slot.
    fn last_deliverable(&self, committed: Slot, persisted: Slot, settings: &Settings) -> Slot {
        let window_end = Slot(self.applied.0.saturating_add(settings.apply_window_entries));
        let persisted = if mutant!(AppliedBeyondLog) { committed } else { persisted };
        committed.min(persisted).min(window_end)
    }

    /// Returns the first and the last slot that the core can deliver now, and a byte limit for this
    /// delivery. Returns `None` if there is nothing to deliver, or if the state machine must apply
    /// some entries first.
    ///
    /// `cached_from` is the first slot in memory. If the next entries are no longer in memory, this
    /// method requests them from the log and returns `None`.
    pub fn next(
        &mut self,
        committed: Slot,
        persisted: Slot,
        cached_from: Slot,
        outbox: &mut Outbox,
        settings: &Settings,
    ) -> Option<(Slot, Slot, usize)> {
        let upto = self.last_deliverable(committed, persisted, settings);
        if upto <= self.delivered || self.read.is_some() {
            return None;
        }
        let bytes =
            settings.apply_window_bytes.checked_sub(self.open_bytes).filter(|room| *room > 0)?;
        let from = self.delivered.next();
        if from < cached_from {
            let range = SlotRange { from, to: upto.next().min(cached_from) };
            self.read = Some(outbox.read_log(range, settings));
            return None;
        }
        Some((from, upto, bytes))
    }

    /// Whether [`next`](Self::next) has requested this read of the log.
    #[must_use]
    pub fn awaits(&self, read: LogReadId) -> bool {
        self.read == Some(read)
    }

    /// Handles the result of the log read that [`next`](Self::next) requested. Returns the entries
    /// that the core can deliver now.
    ///
    /// # Errors
    /// [`StepError::Broken`] if the log did not return the requested slots, or no longer has these
    /// slots.
    pub fn read_back(
        &mut self,
        result: LogSlice,
        committed: Slot,
        persisted: Slot,
        settings: &Settings,
    ) -> Result<Vec<Entry>, StepError> {
        self.read = None;
        result.check_from(self.delivered.next())?;
        let LogSlice::Entries(mut entries) = result else {
            return Err(StepError::Broken("the log was cut above the applied slot"));
        };
        let upto = self.last_deliverable(committed, persisted, settings);
        entries.retain(|entry| entry.slot <= upto);
        Ok(entries)
    }

    /// Records that entries are delivered.
    pub fn deliver(&mut self, entries: &Entries) {
        if let Some(last) = entries.last() {
            let bytes = entries.size_bytes();
            self.delivered = last.slot;
            self.open.push_back((last.slot, bytes));
            self.open_bytes += bytes;
        }
    }

    /// Records that the core is installing a snapshot, which covers every slot up to `slot`.
    pub fn skip_to(&mut self, slot: Slot) {
        (self.delivered, self.read) = (slot, None);
    }

    /// Handles the report that every slot up to `slot` is applied.
    ///
    /// # Errors
    /// [`StepError::Broken`] if the slot was never delivered.
    pub fn on_applied(&mut self, slot: Slot) -> Result<(), StepError> {
        if slot > self.delivered {
            return Err(StepError::Broken("a slot was applied that was never delivered"));
        }
        self.advance(slot);
        Ok(())
    }

    /// Records that every slot up to `slot` is applied. A delivered batch counts towards the byte
    /// limit until the state machine has applied all of its entries.
    pub fn advance(&mut self, slot: Slot) {
        self.applied = self.applied.max(slot);
        while let Some((_, bytes)) = self.open.pop_front_if(|(last, _)| *last <= slot) {
            self.open_bytes -= bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{Ballot, Effect, Kind, ProposalId};

    fn entry(slot: u64) -> Entry {
        Entry {
            slot: Slot(slot),
            ballot: Ballot::default(),
            kind: Kind::Noop,
            id: ProposalId::NONE,
            payload: Bytes::new(),
        }
    }

    /// What `delivery` can deliver now if all entries are in memory.
    fn next(
        delivery: &mut Delivery,
        committed: u64,
        persisted: u64,
        settings: &Settings,
    ) -> Option<(u64, u64, usize)> {
        let mut outbox = Outbox::new(Ballot::default());
        let due = delivery.next(Slot(committed), Slot(persisted), Slot(1), &mut outbox, settings);
        due.map(|(from, upto, bytes)| (from.0, upto.0, bytes))
    }

    #[test]
    fn delivery_waits_until_the_state_machine_has_applied_enough() {
        let one = entry(1).size_bytes();
        let settings = Settings {
            apply_window_bytes: 3 * one,
            apply_window_entries: 10,
            ..Settings::default()
        };
        let mut delivery = Delivery::new(Slot(0));
        delivery.deliver(&(1..=2).map(entry).collect());
        assert_eq!(next(&mut delivery, 99, 99, &settings), Some((3, 10, one)));
        delivery.deliver(&(3..=4).map(entry).collect());
        assert_eq!(
            next(&mut delivery, 99, 99, &settings),
            None,
            "the last run may exceed the limit"
        );
        delivery.on_applied(Slot(1)).unwrap();
        assert_eq!(next(&mut delivery, 99, 99, &settings), None);
        delivery.on_applied(Slot(2)).unwrap();
        assert_eq!(next(&mut delivery, 99, 99, &settings), Some((5, 12, one)));
        delivery.on_applied(Slot(4)).unwrap();
        let due = [(99, 99), (9, 99), (99, 9), (4, 99)]
            .map(|(committed, persisted)| next(&mut delivery, committed, persisted, &settings));
        let upto = |last| Some((5, last, 3 * one));
        assert_eq!(due, [upto(14), upto(9), upto(9), None]);
        assert!(delivery.on_applied(Slot(5)).is_err());
    }

    #[test]
    fn entries_that_left_memory_are_read_back() {
        let settings = Settings::default();
        let (mut delivery, mut outbox) = (Delivery::new(Slot(2)), Outbox::new(Ballot::default()));
        let mut due = |delivery: &mut Delivery| {
            delivery.next(Slot(9), Slot(9), Slot(5), &mut outbox, &settings)
        };
        assert_eq!((due(&mut delivery), due(&mut delivery)), (None, None));
        let mut effects = Vec::new();
        outbox.drain(&mut effects);
        let [Effect::ReadLog { id, range, .. }] = effects[..] else { panic!("{effects:?}") };
        assert_eq!(range, SlotRange { from: Slot(3), to: Slot(5) });
        assert!(delivery.awaits(id));
        let result = LogSlice::Entries((3..=4).map(entry).collect());
        let entries = delivery.read_back(result, Slot(3), Slot(9), &settings).unwrap();
        assert_eq!(entries, [entry(3)]);
        assert!(!delivery.awaits(id));
    }
}

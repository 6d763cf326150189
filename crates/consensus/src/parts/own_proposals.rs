//! The slots of a replica's open proposals. A proposal is open until the replica reports its
//! outcome.

use std::collections::VecDeque;

use crate::{Entry, ProposalId, Slot};

/// The slots of the open proposals that this replica has made since its boot. A proposal is open
/// until the replica reports its outcome.
///
/// Usually the entry of a proposal is still in memory, and contains the proposal's id.
/// `OwnProposals` stores the id only if the entry leaves memory before its delivery.
#[derive(Clone, Debug, Default)]
pub struct OwnProposals {
    /// The ranges of slots that have open proposals, in slot order. Each pair is the first and the
    /// last slot of a range.
    runs: VecDeque<(Slot, Slot)>,
    /// The proposals whose entries left memory before their delivery, in slot order.
    released: VecDeque<(Slot, ProposalId)>,
}

impl OwnProposals {
    /// Whether there is no open proposal.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// Whether there is an open proposal at the slot.
    #[must_use]
    pub fn contains(&self, slot: Slot) -> bool {
        self.runs.iter().any(|(first, last)| (*first..=*last).contains(&slot))
    }

    /// Adds proposals at the slots `first..=last`. These slots must be higher than all slots that
    /// were added before. Does nothing if `last` is lower than `first`.
    pub fn add(&mut self, first: Slot, last: Slot) {
        match self.runs.back_mut() {
            _ if last < first => {}
            Some((_, end)) if end.next() == first => *end = last,
            _ => self.runs.push_back((first, last)),
        }
    }

    /// Records that every slot up to `upto` is delivered.
    pub fn delivered(&mut self, upto: Slot) {
        while self.runs.pop_front_if(|(_, last)| *last <= upto).is_some() {}
        if let Some((first, _)) = self.runs.front_mut() {
            *first = (*first).max(upto.next());
        }
        while self.released.pop_front_if(|(slot, _)| *slot <= upto).is_some() {}
    }

    /// Forgets the proposal at one slot.
    pub fn forget(&mut self, slot: Slot) {
        let Some(place) =
            self.runs.iter().position(|(first, last)| (*first..=*last).contains(&slot))
        else {
            return;
        };
        let (first, last) = self.runs[place];
        let parts = [(first, slot.before()), (slot.next(), last)];
        self.runs.remove(place);
        for part in parts.into_iter().rev().filter(|(first, last)| first <= last) {
            self.runs.insert(place, part);
        }
    }

    /// Forgets the proposals at all slots above `slot`.
    pub fn forget_above(&mut self, slot: Slot) {
        while self.runs.pop_back_if(|(first, _)| *first > slot).is_some() {}
        if let Some((_, last)) = self.runs.back_mut() {
            *last = (*last).min(slot);
        }
    }

    /// Stores the proposal id of an entry that leaves memory before its delivery. Stores the id
    /// only if the entry is an open proposal of this replica. A proposal is open until the replica
    /// reports its outcome.
    pub fn release(&mut self, entry: &Entry) {
        if !entry.id.is_none() && self.contains(entry.slot) {
            self.released.push_back((entry.slot, entry.id));
        }
    }

    /// The proposals up to `upto` whose entries are no longer in memory.
    pub fn released(&self, upto: Slot) -> impl Iterator<Item = ProposalId> + '_ {
        self.released.iter().filter(move |(slot, _)| *slot <= upto).map(|(_, id)| *id)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{Ballot, Epoch, Kind, NodeId};

    fn open(proposals: &OwnProposals) -> Vec<u64> {
        (0..20).filter(|slot| proposals.contains(Slot(*slot))).collect()
    }

    #[test]
    fn a_proposal_is_open_until_its_slot_is_delivered_or_forgotten() {
        let mut proposals = OwnProposals::default();
        proposals.add(Slot(1), Slot(3));
        proposals.add(Slot(4), Slot(5));
        proposals.add(Slot(6), Slot(5));
        proposals.add(Slot(8), Slot(11));
        assert_eq!(open(&proposals), [1, 2, 3, 4, 5, 8, 9, 10, 11]);
        proposals.delivered(Slot(1));
        proposals.forget(Slot(4));
        proposals.forget(Slot(7));
        proposals.forget_above(Slot(9));
        assert_eq!(open(&proposals), [2, 3, 5, 8, 9]);
        proposals.delivered(Slot(9));
        assert!(proposals.is_empty());
    }

    #[test]
    fn only_ids_of_open_proposals_are_kept_when_entries_leave_memory() {
        let id = |slot| ProposalId::new(NodeId(1), Epoch(1), slot);
        let entry = |slot| Entry {
            slot: Slot(slot),
            ballot: Ballot::default(),
            kind: Kind::Command,
            id: id(slot),
            payload: Bytes::new(),
        };
        let mut proposals = OwnProposals::default();
        proposals.add(Slot(2), Slot(4));
        (1..=3).for_each(|slot| proposals.release(&entry(slot)));
        proposals.release(&Entry { id: ProposalId::NONE, ..entry(4) });
        assert!(proposals.released(Slot(2)).eq([id(2)]));
        assert!(proposals.released(Slot(9)).eq([id(2), id(3)]));
        proposals.delivered(Slot(2));
        assert!(proposals.released(Slot(9)).eq([id(3)]));
    }
}

//! Joins the proposals of this node's clients into one batch per group.

use std::collections::BTreeMap;

use conclave_consensus::{GroupId, Proposal, Time};

use super::piggyback::Piggyback;
use crate::HostInput;

/// A group's batch is passed to the host when it reaches this size in bytes. A follower forwards
/// the batch as one packet, so the batch must not grow without limit.
const JOINED_BYTES: usize = 1 << 20;

/// Proposals on their way from the mailbox to the host, joined into one batch per group. So the
/// host calls each core only once, even if the proposals of different groups arrive mixed together.
#[derive(Default)]
pub(super) struct Proposals {
    batches: BTreeMap<GroupId, Joined>,
    /// The groups whose batch must not wait for the next wave.
    urgent: Vec<GroupId>,
    commands: usize,
    /// Proposals that wait for a batch. Their groups have no element in `batches`.
    piggyback: Piggyback,
}

/// The total size of several batches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Size {
    pub(super) groups: usize,
    pub(super) commands: usize,
}

#[derive(Default)]
struct Joined {
    batch: Vec<Proposal>,
    bytes: usize,
}

impl Proposals {
    /// Adds proposals to the group's batch, and makes this batch urgent. Removes and returns the
    /// batch if it has reached [`JOINED_BYTES`].
    pub(super) fn add(&mut self, group: GroupId, batch: Vec<Proposal>) -> Option<HostInput> {
        self.urgent.push(group);
        self.join(group, batch)
    }

    /// Like [`add`](Self::add), but for an unhurried proposal, which is not urgent itself.
    pub(super) fn hold(
        &mut self,
        now: Time,
        group: GroupId,
        proposal: Proposal,
    ) -> Option<HostInput> {
        self.piggyback.count(now, group);
        self.join(group, [proposal])
    }

    /// Like [`add`](Self::add), but the proposal can [wait](super::piggyback) for another proposal
    /// of its group.
    pub(super) fn piggyback(
        &mut self,
        now: Time,
        group: GroupId,
        proposal: Proposal,
    ) -> Option<HostInput> {
        if self.batches.contains_key(&group) {
            return self.add(group, vec![proposal]);
        }
        let batch = self.piggyback.add(now, group, proposal)?;
        self.add(group, batch)
    }

    /// Adds proposals to the group's batch. Waiting piggybacked proposals of the group go first.
    /// They make the batch urgent, because they must not wait for a wave.
    fn join(
        &mut self,
        group: GroupId,
        proposals: impl IntoIterator<Item = Proposal>,
    ) -> Option<HostInput> {
        let earlier = self.piggyback.take(group).unwrap_or_default();
        if !earlier.is_empty() {
            self.urgent.push(group);
        }
        let joined = self.batches.entry(group).or_default();
        for proposal in earlier.into_iter().chain(proposals) {
            self.commands += 1;
            joined.bytes += proposal.payload.len();
            joined.batch.push(proposal);
        }
        if joined.bytes >= JOINED_BYTES { self.remove(group) } else { None }
    }

    /// Removes and returns all proposals of a group.
    pub(super) fn remove(&mut self, group: GroupId) -> Option<HostInput> {
        if let Some(batch) = self.piggyback.take(group) {
            return Some(HostInput::Propose { group, batch });
        }
        let Joined { batch, .. } = self.batches.remove(&group)?;
        self.commands -= batch.len();
        Some(HostInput::Propose { group, batch })
    }

    /// Removes and returns an urgent batch.
    pub(super) fn next_urgent(&mut self, now: Time) -> Option<HostInput> {
        while let Some(group) = self.urgent.pop() {
            if let Some(batch) = self.remove(group) {
                return Some(batch);
            }
        }
        let (group, batch) = self.piggyback.take_due(now)?;
        Some(HostInput::Propose { group, batch })
    }

    /// The time at which the task must call [`next_urgent`](Self::next_urgent) again.
    pub(super) fn deadline(&self) -> Option<Time> {
        self.piggyback.deadline()
    }

    /// Removes and returns the batch of the next group.
    pub(super) fn next(&mut self) -> Option<HostInput> {
        self.remove(*self.batches.first_key_value()?.0)
    }

    pub(super) fn size(&self) -> Size {
        Size { groups: self.batches.len(), commands: self.commands }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use conclave_consensus::{Epoch, NodeId, ProposalId};

    use super::*;

    fn proposal(sequence: u64, bytes: usize) -> Vec<Proposal> {
        let id = ProposalId::new(NodeId(1), Epoch(1), sequence);
        vec![Proposal { id, payload: Bytes::from(vec![0; bytes]) }]
    }

    fn told(input: Option<HostInput>) -> Option<(u64, Vec<u64>)> {
        match input? {
            HostInput::Propose { group, batch } => {
                Some((group.0, batch.iter().map(|proposal| proposal.id.sequence & 0xff).collect()))
            }
            other => panic!("{other:?} is not a proposal"),
        }
    }

    #[test]
    fn alternating_proposals_reach_each_core_in_one_step() {
        let mut proposals = Proposals::default();
        for sequence in 0..9 {
            assert!(proposals.add(GroupId(sequence % 3), proposal(sequence, 10)).is_none());
        }
        let mut each = Vec::new();
        while let Some(input) = told(proposals.next()) {
            each.push(input);
        }
        assert_eq!(each, [(0, vec![0, 3, 6]), (1, vec![1, 4, 7]), (2, vec![2, 5, 8])]);
    }

    #[test]
    fn an_urgent_proposal_takes_only_the_held_proposals_of_its_group_along() {
        let mut proposals = Proposals::default();
        for sequence in 1..5 {
            let held = proposal(sequence, 10).remove(0);
            assert!(proposals.hold(Time(0), GroupId(sequence % 2), held).is_none());
        }
        assert!(proposals.next_urgent(Time(0)).is_none());
        assert!(proposals.add(GroupId(1), proposal(5, 10)).is_none());
        assert_eq!(told(proposals.next_urgent(Time(0))), Some((1, vec![1, 3, 5])));
        assert!(proposals.next_urgent(Time(0)).is_none());
        assert_eq!(proposals.size(), Size { groups: 1, commands: 2 });
    }

    #[test]
    fn a_large_batch_is_closed_immediately() {
        let mut proposals = Proposals::default();
        assert!(proposals.add(GroupId(1), proposal(1, JOINED_BYTES - 1)).is_none());
        assert!(proposals.add(GroupId(2), proposal(2, 1)).is_none());
        assert_eq!(told(proposals.add(GroupId(1), proposal(3, 1))), Some((1, vec![1, 3])));
        assert!(proposals.add(GroupId(1), proposal(4, 1)).is_none());
        assert_eq!(proposals.size(), Size { groups: 2, commands: 2 });
        assert_eq!(told(proposals.next()), Some((1, vec![4])));
        assert_eq!(told(proposals.next()), Some((2, vec![2])));
        assert!(proposals.next().is_none());
        assert_eq!(proposals.size(), Size::default());
    }
}

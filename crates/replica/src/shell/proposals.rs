//! Joins the proposals of this node's clients into one batch per group.

use std::collections::BTreeMap;

use conclave_consensus::{GroupId, Proposal};

use crate::HostInput;

/// A group's batch is passed to the host when it reaches this size in bytes. A follower forwards
/// the batch as one packet, so the batch must not grow without limit.
const JOINED_BYTES: usize = 1 << 20;

/// Proposals on their way from the mailbox to the host, joined into one batch per group. So the
/// host calls each core only once, even if the proposals of different groups arrive mixed together.
#[derive(Default)]
pub(super) struct Proposals {
    batches: BTreeMap<GroupId, Joined>,
}

#[derive(Default)]
struct Joined {
    batch: Vec<Proposal>,
    bytes: usize,
}

impl Proposals {
    /// Adds proposals to the group's batch. Removes and returns the batch if it has reached
    /// [`JOINED_BYTES`].
    pub(super) fn add(&mut self, group: GroupId, batch: Vec<Proposal>) -> Option<HostInput> {
        let joined = self.batches.entry(group).or_default();
        joined.bytes += batch.iter().map(|proposal| proposal.payload.len()).sum::<usize>();
        joined.batch.extend(batch);
        if joined.bytes >= JOINED_BYTES { self.remove(group) } else { None }
    }

    /// Removes and returns all proposals of a group.
    pub(super) fn remove(&mut self, group: GroupId) -> Option<HostInput> {
        let Joined { batch, .. } = self.batches.remove(&group)?;
        Some(HostInput::Propose { group, batch })
    }

    /// Removes and returns the batch of the next group.
    pub(super) fn next(&mut self) -> Option<HostInput> {
        self.remove(*self.batches.first_key_value()?.0)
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
    fn a_large_batch_is_closed_immediately() {
        let mut proposals = Proposals::default();
        assert!(proposals.add(GroupId(1), proposal(1, JOINED_BYTES - 1)).is_none());
        assert!(proposals.add(GroupId(2), proposal(2, 1)).is_none());
        assert_eq!(told(proposals.add(GroupId(1), proposal(3, 1))), Some((1, vec![1, 3])));
        assert!(proposals.add(GroupId(1), proposal(4, 1)).is_none());
        assert_eq!(told(proposals.next()), Some((1, vec![4])));
        assert_eq!(told(proposals.next()), Some((2, vec![2])));
        assert!(proposals.next().is_none());
    }
}

//! Orders the candidates after a hint that the leader's process has ended.

use crate::{Membership, NodeId, ReplicaId, Time, Timing};

/// The number of voters that get their turn within one heartbeat interval.
const TURNS_PER_BEAT: u32 = 4;

/// A follower's reason to believe that its leader is gone; see
/// [`Input::Suspect`](crate::Input::Suspect).
///
/// All voters get the hint at almost the same time. To avoid a split vote, they campaign in a fixed
/// order: by replica id, beginning after the leader's id. The order applies for one election
/// timeout. After that, random timeouts decide as usual.
#[derive(Clone, Copy, Debug)]
pub struct Suspicion {
    leader: ReplicaId,
    since: Time,
    timing: Timing,
}

impl Suspicion {
    /// The leader that `replica` suspects after a hint about `node`. `None` unless `replica` is a
    /// voter, and its `leader` is another replica on that node.
    #[must_use]
    pub fn leader_on(
        node: NodeId,
        replica: ReplicaId,
        leader: Option<ReplicaId>,
        membership: &Membership,
    ) -> Option<ReplicaId> {
        let is_there = |leader: &ReplicaId| membership.nodes.get(leader) == Some(&node);
        leader.filter(is_there).filter(|leader| *leader != replica && membership.is_voter(replica))
    }

    /// Begins to suspect `leader`. `since` must not be before the end of a lease promise.
    #[must_use]
    pub fn new(leader: ReplicaId, since: Time, timing: Timing) -> Self {
        Self { leader, since, timing }
    }

    /// The suspected leader.
    #[must_use]
    pub fn leader(&self) -> ReplicaId {
        self.leader
    }

    /// Whether the fixed order still applies.
    #[must_use]
    pub fn holds(&self, now: Time) -> bool {
        now < self.since.after(self.timing.election)
    }

    /// Whether `one` campaigns before `other`. The answer does not depend on the membership, on
    /// which the two replicas may disagree.
    #[must_use]
    pub fn precedes(&self, one: ReplicaId, other: ReplicaId) -> bool {
        (one <= self.leader, one) < (other <= self.leader, other)
    }

    /// The time at which `replica` campaigns. If it `yields`, all other voters go first.
    #[must_use]
    pub fn turn(&self, replica: ReplicaId, membership: &Membership, yields: bool) -> Time {
        let voters = membership.members().filter(|voter| membership.is_voter(*voter));
        let before = |voter| u32::from(yields) + u32::from(self.precedes(voter, replica));
        let turns: u32 = voters.filter(|voter| *voter != self.leader).map(before).sum();
        self.since.after(self.timing.heartbeat / TURNS_PER_BEAT * turns)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_voter_suspects_and_only_another_replica_that_leads_on_the_node() {
        let membership = Membership::of_voters((1..=3).map(|id| (ReplicaId(id), NodeId(10 * id))));
        let suspects = |node, replica, leader: Option<u64>| {
            let leader = leader.map(ReplicaId);
            Suspicion::leader_on(NodeId(node), ReplicaId(replica), leader, &membership)
        };
        assert_eq!(suspects(10, 2, Some(1)), Some(ReplicaId(1)));
        assert_eq!(suspects(30, 2, Some(1)), None, "the leader is on another node");
        assert_eq!(suspects(10, 2, None), None, "there is no leader");
        assert_eq!(suspects(10, 1, Some(1)), None, "the replica leads");
        assert_eq!(suspects(10, 4, Some(1)), None, "the replica has no vote");
    }
}

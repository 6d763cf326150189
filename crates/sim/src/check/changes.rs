//! Checks membership changes against their requests:
//!
//! * An acknowledged change is made exactly once, and as requested.
//! * A change that was definitely refused is never made.
//! * No change is made without a request. The only exception is the change that ends a joint
//!   configuration.
//!
//! [`check_durability`](super::check_durability) and [`check_replay`](super::check_replay) check
//! the same rules for commands. This checker identifies each replica by its node, because a request
//! to add a replica does not contain the new replica's id.

use std::collections::{BTreeMap, BTreeSet};

use conclave_consensus::{Membership, MembershipChange, NodeId, ProposalId, ReplicaId};

use super::Violation;

const NAME: &str = "changes of membership";

/// Records the requested changes and their outcomes.
#[derive(Debug)]
pub struct Changes {
    /// The last chosen configuration.
    membership: Membership,
    asked: BTreeMap<ProposalId, Vec<MembershipChange>>,
    refused: BTreeSet<ProposalId>,
    acknowledged: BTreeSet<ProposalId>,
    made: BTreeSet<ProposalId>,
}

impl Default for Changes {
    fn default() -> Self {
        Self::founded_as(Membership::default())
    }
}

fn broken<T>(what: String) -> Result<T, Violation> {
    Err(Violation::new(NAME, what))
}

impl Changes {
    /// A checker for a group that starts with this configuration.
    #[must_use]
    pub fn founded_as(membership: Membership) -> Self {
        Self {
            membership,
            asked: BTreeMap::new(),
            refused: BTreeSet::new(),
            acknowledged: BTreeSet::new(),
            made: BTreeSet::new(),
        }
    }

    /// Records a requested change.
    pub fn asked(&mut self, id: ProposalId, changes: &[MembershipChange]) {
        self.asked.insert(id, changes.to_vec());
    }

    /// Records a definite refusal. The requester was told that the change will not be made.
    pub fn refused(&mut self, id: ProposalId) {
        self.refused.insert(id);
    }

    /// Records an acknowledgement. The requester was told that the change was made.
    pub fn acknowledged(&mut self, id: ProposalId) {
        self.acknowledged.insert(id);
    }

    /// Checks the next chosen configuration and returns the previous one.
    ///
    /// # Errors
    /// If the configuration does not match the request, or if the requested change was already
    /// made.
    pub fn chosen(
        &mut self,
        id: ProposalId,
        membership: &Membership,
    ) -> Result<Membership, Violation> {
        if id.is_none() {
            // The engine assigns the number of a configuration, so the number is not compared.
            if *membership
                != (Membership { number: membership.number, ..self.membership.after_joint() })
            {
                return broken(format!(
                    "{membership:?}, which was not requested, follows {:?}",
                    self.membership
                ));
            }
        } else {
            let Some(changes) = self.asked.get(&id) else {
                return broken(format!("{id:?} was made, but never requested"));
            };
            if !self.made.insert(id) {
                return broken(format!("{id:?} was made again"));
            }
            if !self.are_made_in(membership, changes) {
                let what = format!(
                    "{id:?} asks for {changes:?} in {:?} and gives {membership:?}",
                    self.membership
                );
                return broken(what);
            }
        }
        Ok(std::mem::replace(&mut self.membership, membership.clone()))
    }

    fn are_made_in(&self, membership: &Membership, changes: &[MembershipChange]) -> bool {
        let (mut voters, mut learners) = (
            on(&self.membership, &self.membership.voters),
            on(&self.membership, &self.membership.learners),
        );
        let before = voters.clone();
        for change in changes {
            let node = |replica: &ReplicaId| self.membership.nodes.get(replica).copied();
            match change {
                MembershipChange::AddVoter(added) => {
                    voters.insert(*added);
                }
                MembershipChange::AddLearner(added) => {
                    learners.insert(*added);
                }
                MembershipChange::Promote(replica) => {
                    let node = node(replica).filter(|node| learners.remove(node));
                    voters.extend(node);
                }
                MembershipChange::SetQuorums(_) => {}
                MembershipChange::Remove(replica) => {
                    let Some(node) = node(replica) else { return false };
                    voters.remove(&node);
                    learners.remove(&node);
                }
            }
        }
        let outgoing = if voters == before { BTreeSet::new() } else { before };
        let stays =
            |(replica, node): (&ReplicaId, &NodeId)| match self.membership.nodes.get(replica) {
                Some(same) => same == node,
                None => !self.membership.nodes.values().any(|taken| taken == node),
            };
        on(membership, &membership.voters) == voters
            && on(membership, &membership.learners) == learners
            && on(membership, &membership.outgoing) == outgoing
            && membership.nodes.iter().all(stays)
    }

    /// Checks the outcomes at the end of the run.
    ///
    /// # Errors
    /// If a refused change was made, if an acknowledged change was not made, or if the group is
    /// still in a joint configuration.
    pub fn end(&self) -> Result<(), Violation> {
        if let Some(id) = self.refused.intersection(&self.made).next() {
            return broken(format!("{id:?} was refused, but made"));
        }
        if let Some(id) = self.acknowledged.difference(&self.made).next() {
            return broken(format!("{id:?} was acknowledged, but not made"));
        }
        if self.membership.is_joint() {
            return broken(format!("the group is still in {:?}", self.membership));
        }
        Ok(())
    }
}

/// The nodes on which these replicas run.
fn on(membership: &Membership, replicas: &BTreeSet<ReplicaId>) -> BTreeSet<NodeId> {
    replicas.iter().filter_map(|replica| membership.nodes.get(replica)).copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use MembershipChange::{AddLearner, AddVoter, Promote, Remove};

    fn id(sequence: u64) -> ProposalId {
        ProposalId { node: NodeId(1), sequence }
    }

    fn three() -> Membership {
        Membership::of_voters((1..=3).map(|id| (ReplicaId(id), NodeId(id))))
    }

    /// A checker that has recorded two requests: `changes` with id 1, and another change with id 2.
    /// Neither change is made yet.
    fn asked(changes: &[MembershipChange]) -> Changes {
        let mut check = Changes::founded_as(three());
        check.asked(id(1), changes);
        check.asked(id(2), &[AddLearner(NodeId(9))]);
        check
    }

    fn made(changes: &[MembershipChange]) -> Membership {
        three().changed(changes, ReplicaId(70_000)).unwrap()
    }

    #[test]
    fn accepts_a_requested_change_through_a_joint_configuration() {
        let changes = [AddVoter(NodeId(4)), AddLearner(NodeId(5)), Remove(ReplicaId(1))];
        let mut check = asked(&changes);
        assert_eq!(
            check.chosen(ProposalId::NONE, &three()),
            Ok(three()),
            "the founding configuration"
        );
        let joint = made(&changes);
        check.chosen(id(1), &joint).unwrap();
        assert!(check.end().is_err(), "still joint");
        check.chosen(ProposalId::NONE, &joint.after_joint()).unwrap();
        let learner = check.membership.clone();
        let promoted = *learner.learners.first().unwrap();
        check.asked(id(3), &[Promote(promoted)]);
        check.chosen(id(3), &learner.changed(&[Promote(promoted)], ReplicaId(0)).unwrap()).unwrap();
        check.chosen(ProposalId::NONE, &check.membership.after_joint()).unwrap();
        check.acknowledged(id(1));
        check.refused(id(2));
        assert_eq!(check.end(), Ok(()));
    }

    #[test]
    fn fires_on_a_change_that_was_not_requested() {
        let learner = [AddLearner(NodeId(4))];
        assert!(asked(&learner).chosen(id(7), &made(&learner)).is_err(), "unknown request");
        assert!(asked(&learner).chosen(ProposalId::NONE, &made(&learner)).is_err());
        assert!(asked(&learner).chosen(id(1), &made(&[AddLearner(NodeId(5))])).is_err());
        assert!(asked(&learner).chosen(id(1), &three()).is_err());
        let voter = [AddVoter(NodeId(4))];
        assert!(
            asked(&voter).chosen(id(1), &made(&voter).after_joint()).is_err(),
            "without a joint configuration"
        );
        let remove = [Remove(ReplicaId(3))];
        let mut other = made(&remove);
        other.nodes.insert(ReplicaId(2), NodeId(8));
        assert!(asked(&remove).chosen(id(1), &other).is_err(), "a replica moved");
    }

    #[test]
    fn fires_on_repeated_changes_refused_changes_and_lost_acknowledged_changes() {
        let none = [Remove(ReplicaId(9))];
        assert!(asked(&none).chosen(id(1), &three()).is_err(), "no such replica");
        let learner = [AddLearner(NodeId(4))];
        let mut check = asked(&learner);
        check.chosen(id(1), &made(&learner)).unwrap();
        assert_eq!(check.end(), Ok(()));
        assert!(check.chosen(id(1), &made(&learner)).is_err());
        check.acknowledged(id(2));
        assert!(check.end().is_err());
        let mut check = asked(&learner);
        check.refused(id(1));
        check.chosen(id(1), &made(&learner)).unwrap();
        assert!(check.end().is_err());
    }
}

//! Membership changes: the operator's request, and the configuration that results from it.
//!
//! A request holds any number of changes, and is accepted or refused as a whole.
//!
//! - A change of the voters or the quorum sizes goes through a *joint* configuration. In this
//!   configuration, each decision needs a quorum of the old voters and a quorum of the new voters
//!   (Ongaro's thesis, section 4.3).
//! - A change that affects only learners takes one step, to a *simple* (not joint) configuration.
//!
//! This module assigns replica ids in ascending order and never reuses them. So if an id below
//! [`Membership::next_replica`] belongs to no member, that replica was removed or never existed. In
//! Raft, a later leader can truncate the entry that added a replica. That leader must not reuse the
//! replica's id. For this reason, each term has its own range of ids: see [`Membership::changed`].
//!
//! Alternatively, the caller can assign the ids, so that a replica knows its id before the group
//! adds it. See [`Membership::with_learner`].

use crate::{MEMBERS_MAX, Membership, NodeId, Quorums, QuorumsError, ReplicaId, mutant};

/// One change of membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MembershipChange {
    /// Adds a learner on the node. The learner receives entries but belongs to no quorum.
    AddLearner(NodeId),
    /// Adds a voter on the node. The voter starts with an empty log. Until it has caught up, the
    /// group tolerates fewer failures. To avoid this risk, add a learner first, and promote it
    /// later.
    AddVoter(NodeId),
    /// Turns a learner into a voter.
    Promote(ReplicaId),
    /// Removes a replica, which can be a voter or a learner.
    Remove(ReplicaId),
    /// Sets the quorum sizes. `None` means majorities. Explicit sizes stay in force until the next
    /// `SetQuorums`. After each request, the sizes must be valid for the resulting number of
    /// voters.
    SetQuorums(Option<Quorums>),
}

/// The reason why a requested membership change is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// The request contains no change.
    #[error("the request contains no change")]
    Nothing,
    /// An earlier change is not complete, because the configuration is still joint. Only one change
    /// can run at a time.
    #[error("another membership change is not complete: wait for its end")]
    Joint,
    /// No member has this id.
    #[error("replica {0} is not a member of the group")]
    UnknownReplica(ReplicaId),
    /// Only a learner can be promoted.
    #[error("replica {0} cannot be promoted, because it is not a learner")]
    NotLearner(ReplicaId),
    /// The node already has a replica of the group. A replica that is being removed still counts,
    /// until its removal is complete.
    #[error("node {0} already has a replica of the group")]
    NodeTaken(NodeId),
    /// The change would remove every voter.
    #[error("the group would have no voter")]
    NoVoters,
    /// No valid id is available for the new replica. Either the current ballot has used all its
    /// ids, or the caller has assigned an id that is too low. See [`Membership::with_learner`].
    #[error(
        "no valid id for the new replica: an id that you assign must be at least 2^63 \
         (`ReplicaId::ASSIGNED_MIN`) and above all earlier ids; with \
         `MembershipChange::AddLearner`, the engine assigns the id, unless its ballot has none left"
    )]
    IdsExhausted,
    /// The group would have more than [`MEMBERS_MAX`] members. Members that are being removed count
    /// too.
    #[error("the group would have more than {MEMBERS_MAX} members")]
    TooManyMembers,
    /// The explicit quorum sizes do not fit the voters.
    #[error(transparent)]
    Quorums(#[from] QuorumsError),
}

impl Membership {
    /// Applies the changes in order, and returns the configuration that the leader must append. The
    /// configuration is joint if the voters or the quorum sizes change.
    ///
    /// The ids of new replicas start at `max(first, next_replica)`.
    ///
    /// - Raft derives `first` from the term. So a later leader cannot reuse a replica's id, even if
    ///   that leader has truncated the entry that added the replica.
    /// - Paxos passes 0 as `first`. Paxos adds a replica only when the entry is chosen, and chosen
    ///   entries are never truncated.
    ///
    /// # Errors
    /// See [`ChangeError`]. A single request cannot replace the member on a node. Remove the old
    /// member first, and add the new member in a later request.
    pub fn changed(
        &self,
        changes: &[MembershipChange],
        first: ReplicaId,
    ) -> Result<Self, ChangeError> {
        if self.is_joint() {
            return Err(ChangeError::Joint);
        }
        if changes.is_empty() {
            return Err(ChangeError::Nothing);
        }
        let mut next = self.clone();
        next.next_replica = self.next_replica.max(first).max(ReplicaId(1));
        for change in changes {
            next.change(*change)?;
        }
        if next.voters.is_empty() {
            return Err(ChangeError::NoVoters);
        }
        if let Some(sizes) = next.quorums {
            sizes.check(next.voters.len())?;
        }
        if next.voters != self.voters || next.quorums != self.quorums {
            next.outgoing = self.voters.clone();
            next.outgoing_quorums = self.quorums;
        }
        next.forget_addresses();
        next.check_size()
    }

    /// Returns the configuration with an additional learner, whose id the caller has assigned.
    ///
    /// The caller must assign each id to one node only, and must add the replicas of a group in the
    /// order of their ids. All ids of the group, including the ids of its first members, must be at
    /// least [`ReplicaId::ASSIGNED_MIN`]. Engines assign only lower ids.
    ///
    /// # Errors
    /// See [`ChangeError`].
    pub fn with_learner(&self, replica: ReplicaId, node: NodeId) -> Result<Self, ChangeError> {
        if self.is_joint() {
            return Err(ChangeError::Joint);
        }
        if replica < self.next_replica.max(ReplicaId::ASSIGNED_MIN) {
            return Err(ChangeError::IdsExhausted);
        }
        let mut next = self.clone();
        next.next_replica = replica;
        let replica = next.allot(node)?;
        next.learners.insert(replica);
        next.check_size()
    }

    fn check_size(self) -> Result<Self, ChangeError> {
        if self.nodes.len() > MEMBERS_MAX { Err(ChangeError::TooManyMembers) } else { Ok(self) }
    }

    fn change(&mut self, change: MembershipChange) -> Result<(), ChangeError> {
        match change {
            MembershipChange::AddLearner(node) => {
                let replica = self.allot(node)?;
                self.learners.insert(replica);
            }
            MembershipChange::AddVoter(node) => {
                let replica = self.allot(node)?;
                self.voters.insert(replica);
            }
            MembershipChange::Promote(replica) => {
                if !self.nodes.contains_key(&replica) {
                    return Err(ChangeError::UnknownReplica(replica));
                }
                if !self.learners.remove(&replica) {
                    return Err(ChangeError::NotLearner(replica));
                }
                self.voters.insert(replica);
            }
            MembershipChange::Remove(replica) => {
                if !self.learners.remove(&replica) && !self.voters.remove(&replica) {
                    return Err(ChangeError::UnknownReplica(replica));
                }
            }
            MembershipChange::SetQuorums(quorums) => self.quorums = quorums,
        }
        Ok(())
    }

    /// Assigns the next replica id to a new member on `node`. Fails if the node still has a member,
    /// even one that is being removed.
    fn allot(&mut self, node: NodeId) -> Result<ReplicaId, ChangeError> {
        if self.nodes.values().any(|taken| *taken == node) {
            return Err(ChangeError::NodeTaken(node));
        }
        let replica = self.next_replica;
        self.next_replica = ReplicaId(replica.0.checked_add(1).ok_or(ChangeError::IdsExhausted)?);
        let replica = if mutant!(ReplicaIdReused) { ReplicaId(node.0) } else { replica };
        self.nodes.insert(replica, node);
        Ok(replica)
    }

    /// The simple configuration that follows this joint configuration: only the new set of voters
    /// remains. If this configuration is not joint, returns a copy of it.
    #[must_use]
    pub fn after_joint(&self) -> Self {
        let mut next = self.clone();
        next.outgoing.clear();
        next.outgoing_quorums = None;
        next.forget_addresses();
        next
    }

    fn forget_addresses(&mut self) {
        let Self { voters, outgoing, learners, nodes, .. } = self;
        nodes.retain(|id, _| voters.contains(id) || outgoing.contains(id) || learners.contains(id));
    }

    /// Whether the replica was removed. Returns false for a replica that was not added yet. Keep
    /// the data of a removed replica until this configuration is *committed*: before that, the
    /// group can still undo the removal.
    #[must_use]
    pub fn has_removed(&self, replica: ReplicaId) -> bool {
        replica < self.next_replica && !self.nodes.contains_key(&replica)
    }
}

#[cfg(test)]
mod tests {
    use super::{ChangeError as E, MembershipChange as C, *};

    fn three() -> Membership {
        Membership::of_voters((1..=3).map(|id| (ReplicaId(id), NodeId(id * 10))))
    }

    fn ids(set: &std::collections::BTreeSet<ReplicaId>) -> Vec<u64> {
        set.iter().map(|id| id.0).collect()
    }

    #[test]
    fn learners_are_added_and_removed_in_one_step() {
        let one = three().changed(&[C::AddLearner(NodeId(40))], ReplicaId(0)).unwrap();
        assert!(!one.is_joint());
        assert_eq!((ids(&one.learners), one.next_replica), (vec![4], ReplicaId(5)));
        let two = one
            .changed(&[C::Remove(ReplicaId(4)), C::AddLearner(NodeId(50))], ReplicaId(0))
            .unwrap();
        assert!(!two.is_joint() && two.has_removed(ReplicaId(4)) && !two.has_removed(ReplicaId(6)));
        assert_eq!(ids(&two.learners), [5], "ids are never reused");
    }

    #[test]
    fn a_change_of_the_voters_is_joint_and_keeps_the_old_ones_until_its_end() {
        let changes = [C::AddVoter(NodeId(40)), C::AddLearner(NodeId(50)), C::Remove(ReplicaId(1))];
        let joint = three().changed(&changes, ReplicaId(0)).unwrap();
        assert_eq!((ids(&joint.voters), ids(&joint.outgoing)), (vec![2, 3, 4], vec![1, 2, 3]));
        assert_eq!(joint.nodes.len(), 5);
        assert_eq!(Membership::decode(&joint.encode()), Ok(joint.clone()));
        let last = joint.after_joint();
        assert_eq!(
            (ids(&last.voters), ids(&last.learners), last.nodes.len()),
            (vec![2, 3, 4], vec![5], 4)
        );
        assert!(last.has_removed(ReplicaId(1)) && !joint.has_removed(ReplicaId(1)));
    }

    #[test]
    fn impossible_changes_are_refused_with_the_reason() {
        let membership = three().changed(&[C::AddLearner(NodeId(40))], ReplicaId(0)).unwrap();
        let refused = |changes: &[C]| membership.changed(changes, ReplicaId(0)).unwrap_err();
        assert_eq!(refused(&[]), E::Nothing);
        assert_eq!(refused(&[C::Promote(ReplicaId(9))]), E::UnknownReplica(ReplicaId(9)));
        assert_eq!(refused(&[C::Promote(ReplicaId(1))]), E::NotLearner(ReplicaId(1)));
        assert_eq!(refused(&[C::Remove(ReplicaId(9))]), E::UnknownReplica(ReplicaId(9)));
        assert_eq!(refused(&[C::Remove(ReplicaId(1)); 2]), E::UnknownReplica(ReplicaId(1)));
        assert_eq!(refused(&[C::AddVoter(NodeId(40))]), E::NodeTaken(NodeId(40)));
        assert_eq!(
            refused(&[C::Remove(ReplicaId(1)), C::AddVoter(NodeId(10))]),
            E::NodeTaken(NodeId(10))
        );
        assert_eq!(refused(&[1, 2, 3].map(|id| C::Remove(ReplicaId(id)))), E::NoVoters);
        let many: Vec<C> = (100..161).map(|node| C::AddLearner(NodeId(node))).collect();
        assert_eq!(refused(&many), E::TooManyMembers);
        let joint = membership.changed(&[C::Promote(ReplicaId(4))], ReplicaId(0)).unwrap();
        assert_eq!(joint.changed(&[C::AddLearner(NodeId(60))], ReplicaId(0)), Err(E::Joint));
    }

    #[test]
    fn a_new_replica_gets_the_next_free_id_of_the_ballot() {
        let membership = three().changed(&[C::AddLearner(NodeId(40))], ReplicaId(200)).unwrap();
        assert_eq!(
            (ids(&membership.learners), membership.next_replica),
            (vec![200], ReplicaId(201))
        );
        let membership = membership.changed(&[C::AddLearner(NodeId(50))], ReplicaId(200)).unwrap();
        assert_eq!(ids(&membership.learners), [200, 201]);
        assert!(membership.has_removed(ReplicaId(100)), "the id of a failed addition");
    }

    #[test]
    fn an_assigned_id_is_above_all_earlier_ones_whatever_the_ballot() {
        let id = |nth| ReplicaId(ReplicaId::ASSIGNED_MIN.0 + nth);
        let three = Membership::of_voters((1..=3).map(|nth| (id(nth), NodeId(nth * 10))));
        let five = three.with_learner(id(5), NodeId(50)).unwrap();
        assert!(five.learners.contains(&id(5)) && five.next_replica == id(6));
        assert!(five.has_removed(id(4)) && !five.has_removed(id(6)), "the fourth was never added");
        assert_eq!(five.with_learner(id(4), NodeId(40)), Err(E::IdsExhausted));
        assert_eq!(five.with_learner(id(6), NodeId(50)), Err(E::NodeTaken(NodeId(50))));
        assert_eq!(three.with_learner(ReplicaId(7), NodeId(70)), Err(E::IdsExhausted));
        let next = five.changed(&[C::Promote(id(5))], ReplicaId(1 << 62)).unwrap();
        assert_eq!(next.next_replica, id(6));
    }

    #[test]
    fn quorum_sizes_must_fit_every_change() {
        let five = Membership::of_voters((1..=5).map(|id| (ReplicaId(id), NodeId(id * 10))));
        let apart = five.clone().with_quorums(Some(Quorums { elect: 3, commit: 2 })).unwrap_err();
        assert_eq!(
            apart.to_string(),
            "elect quorums of 3 and commit quorums of 2 do not always share a voter: their sum \
             must be more than 5"
        );
        let fast = five.with_quorums(Some(Quorums { elect: 4, commit: 2 })).unwrap();
        let six = fast.changed(&[C::AddVoter(NodeId(60))], ReplicaId(0));
        assert_eq!(six, Err(E::Quorums(QuorumsError::Apart { elect: 4, commit: 2, voters: 6 })));
        let four = fast.changed(&[C::Remove(ReplicaId(1))], ReplicaId(0)).unwrap();
        assert!(four.is_joint() && four.outgoing_quorums == four.quorums);
        let two = fast.changed(&[1, 2, 3].map(|id| C::Remove(ReplicaId(id))), ReplicaId(0));
        assert_eq!(two, Err(E::Quorums(QuorumsError::Size { size: 4, voters: 2 })));
        let sizes = Some(Quorums { elect: 5, commit: 2 });
        let joint =
            fast.changed(&[C::SetQuorums(sizes), C::AddVoter(NodeId(60))], ReplicaId(0)).unwrap();
        assert_eq!(Membership::decode(&joint.encode()), Ok(joint.clone()));
        assert_eq!(
            (joint.after_joint().quorums, joint.after_joint().outgoing_quorums),
            (sizes, None)
        );
        let majorities = fast.changed(&[C::SetQuorums(None)], ReplicaId(0)).unwrap();
        assert!(majorities.is_joint() && majorities.voters == majorities.outgoing);
    }

    #[test]
    fn changes_that_cancel_each_other_need_no_joint_configuration() {
        let changes = [C::AddVoter(NodeId(40)), C::Remove(ReplicaId(4))];
        let membership = three().changed(&changes, ReplicaId(0)).unwrap();
        assert!(
            !membership.is_joint()
                && membership.nodes.len() == 3
                && membership.has_removed(ReplicaId(4))
        );
    }
}

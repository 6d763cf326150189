//! How a leader changes the membership (Ongaro's thesis, chapter 4).
//!
//! ```text
//!              appended                 committed: next entry appended at once
//!  C_old ─────────────────▶ C_old,new ────────────────────────────▶ C_new   voters change
//!  C_old ─────────────────────────────────────────────────────────▶ C_new   only learners change
//! ```
//!
//! # Invariants
//!
//! 1. A configuration is in force while its entry is in the log, even if the entry is not committed
//!    yet (section 4.1).
//! 2. Every change of the voters goes through a joint configuration (section 4.3). The engine has
//!    no shortcut for small changes, because a shortcut would need additional safety rules.
//! 3. A leader appends a configuration only after two entries are committed: an entry of its own
//!    term, and the configuration in force. Without this rule, two successive leaders could each
//!    use a different new configuration to count quorums. Ongaro's note of 2015 describes this bug
//!    for single-server changes. Without the rule, several entries could also end the same joint
//!    configuration.
//! 4. Once a joint configuration is committed, any serving leader appends the new configuration.
//!    The leader does so even if it did not begin the change, or if it has no vote in the new
//!    configuration.
//! 5. A leader that appends its own removal continues to lead until the removal is committed
//!    (section 4.2.2). During this time it accepts no proposals and does not count itself for
//!    quorums. Then it tells the voter with the most complete log to start an election, and steps
//!    down. Until the removed leader knows that its removal is committed, it may start new
//!    elections, because its log can be the only complete log. Its own vote does not count in these
//!    elections.
//! 6. A learner can start an election after a candidate with a shorter log has asked for its vote.
//!    This candidate already knows that the learner has become a voter. The rule is needed if a
//!    leader sends its last entries only to the learner and then crashes. In that case, only the
//!    learner can win. Like the removed leader of invariant 5, the learner leads without a vote.
//! 7. A removed replica belongs to no quorum. But the leader still sends entries to it, so that the
//!    replica's host learns of the removal and can destroy the replica. After the removal is
//!    committed, the leader continues to send entries for [`LEAVING_ELECTIONS`] election timeouts.
//!    A removed replica that was unreachable during this time continues to ask for pre-votes. This
//!    does no harm, because replicas that hear from a leader do not answer.
//! 8. Each replica id is assigned only once, even if the entry that assigns it is truncated (see
//!    [`IDS_PER_TERM`]).
//!
//! The first entry of a change contains the id of the request. After this entry is committed, the
//! change can no longer be lost, because a committed joint configuration is always followed by the
//! new configuration. A `Membership` effect reports when the new configuration is in force.

use conclave_consensus::{
    ChangeError, Effect, Kind, Membership, MembershipChange, NodeId, ProposalId, ReplicaId, Slot,
    StepError, Time, mutant,
    parts::{check_promotions, due_promotions},
};

use crate::{
    core::{Leader, Raft, Role},
    progress::Peer,
    wire::{Body, TERM_MAX, TimeoutNow},
};

/// Maximum number of replicas that can be added in one term. In term *t*, the leader assigns only
/// ids from *t* × `IDS_PER_TERM` to (*t* + 1) × `IDS_PER_TERM` − 1. So two leaders never assign the
/// same id, even if the first leader's entry is truncated after the new replica has started.
const IDS_PER_TERM: u64 = 1 << 16;

/// Number of election timeouts for which the leader sends entries to a removed replica after the
/// removal is committed.
const LEAVING_ELECTIONS: u32 = 4;

/// A removed peer that still receives messages, so that it learns of its removal.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Leaving {
    replica: ReplicaId,
    /// The slot of the configuration that removed the peer.
    at: Slot,
    /// The time at which the leader stops sending messages to the peer. `None` until the removal is
    /// committed.
    until: Option<Time>,
}

impl Raft {
    pub(crate) fn reconfigure(
        &mut self,
        id: ProposalId,
        changes: &[MembershipChange],
    ) -> Result<(), StepError> {
        let leader = self.check_change()?;
        if changes.iter().any(|change| matches!(change, MembershipChange::SetQuorums(_))) {
            return Err(StepError::Unsupported("quorums other than majorities"));
        }
        let next = self.next_config(changes)?;
        let matched = |replica| leader.peers.get(replica).map(|peer| peer.matched);
        check_promotions(changes, self.log.last(), matched)?;
        self.wake();
        self.append_membership(id, &next);
        Ok(())
    }

    /// Adds a learner whose id the caller has assigned.
    pub(crate) fn add_assigned(
        &mut self,
        id: ProposalId,
        replica: ReplicaId,
        node: NodeId,
    ) -> Result<(), StepError> {
        self.check_change()?;
        let next = self.members.current().with_learner(replica, node)?;
        self.wake();
        self.append_membership(id, &next);
        Ok(())
    }

    /// Checks that this replica leads, and that it can begin a membership change now.
    fn check_change(&self) -> Result<&Leader, StepError> {
        let Role::Leader(leader) = &self.role else {
            return Err(StepError::NotLeader { leader: self.leader });
        };
        if leader.transfers.is_under_way() {
            return Err(StepError::NotLeader { leader: None });
        }
        let may = self.is_serving() || mutant!(ChangeBeforeOwnTerm);
        if !may {
            return Err(StepError::NotServing);
        }
        let membership = self.members.current();
        if !self.members.is_settled() || membership.is_joint() {
            return Err(StepError::ChangeInProgress);
        }
        Ok(leader)
    }

    fn next_config(&self, changes: &[MembershipChange]) -> Result<Membership, ChangeError> {
        let ids = |term: u64| term.checked_mul(IDS_PER_TERM).ok_or(ChangeError::IdsExhausted);
        let (first, end) = (ids(self.meta.term)?, ids(self.meta.term + 1)?);
        let membership = self.members.current();
        let next = membership.changed(changes, ReplicaId(first))?;
        // `next_replica` may already be above `end`, because callers of `add_assigned` choose their
        // own, higher ids. That alone is not an error. So report `IdsExhausted` only if this change
        // has also assigned a new id.
        let is_beyond = next.next_replica.0 > end && next.next_replica != membership.next_replica;
        if is_beyond { Err(ChangeError::IdsExhausted) } else { Ok(next) }
    }

    /// Enters a new term, and appends a configuration that contains only this replica. After the
    /// next boot, this replica is the only voter. So it becomes the leader and commits every
    /// earlier entry.
    pub(crate) fn become_sole_member(&mut self, node: NodeId) -> Result<(), StepError> {
        if self.meta.term >= TERM_MAX {
            return Err(StepError::Unsupported("a term above the maximum"));
        }
        let membership = self.members.current().sole_member(self.id, node);
        self.become_follower(self.meta.term + 1, None);
        self.append_membership(ProposalId::NONE, &membership);
        Ok(())
    }

    fn append_membership(&mut self, id: ProposalId, membership: &Membership) {
        self.append(Kind::Config, id, membership.encode());
        if !id.is_none() {
            self.own.add(self.log.last(), self.log.last());
        }
    }

    /// Puts a configuration in force. The caller must then append the configuration's entry at slot
    /// `at`.
    pub(crate) fn enter_membership(&mut self, at: Slot, membership: Membership) {
        if let Role::Leader(leader) = &mut self.role {
            for replica in membership.members().filter(|replica| *replica != self.id) {
                leader.peers.add(replica, || Peer::new(at, self.now));
            }
            if mutant!(ReplicaIdReused) {
                leader
                    .protocol
                    .leaving
                    .retain(|leaving| !membership.nodes.contains_key(&leaving.replica));
            }
            for replica in
                leader.peers.replicas().filter(|replica| !membership.nodes.contains_key(replica))
            {
                if leader.protocol.leaving.iter().all(|leaving| leaving.replica != replica) {
                    leader.protocol.leaving.push(Leaving { replica, at, until: None });
                }
            }
        }
        self.members.append(at, membership.clone());
        self.outbox.push(Effect::Membership { config: membership.into(), at, committed: false });
    }

    /// Leaves a joint configuration as soon as it is committed.
    pub(crate) fn leave_joint_if_committed(&mut self) {
        let membership = self.members.current();
        if !membership.is_joint() || !self.members.is_settled() || !self.is_serving() {
            return;
        }
        // Append nothing during a leadership transfer, because the target's log must stay complete.
        // Whichever replica leads after the transfer will leave the joint configuration.
        if matches!(&self.role, Role::Leader(leader) if leader.transfers.is_under_way()) {
            return;
        }
        if mutant!(JointNeverLeft)
            && self
                .log
                .get(self.members.in_force().0)
                .is_none_or(|entry| entry.ballot != self.ballot())
        {
            return;
        }
        let next = membership.after_joint();
        self.append_membership(ProposalId::NONE, &next);
    }

    /// Steps down if this leader has no vote in the committed configuration. First tells another
    /// voter to start an election.
    pub(crate) fn retire_if_removed(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        if self.members.current().is_voter(self.id)
            || !self.members.is_settled()
            || !self.is_serving()
        {
            return;
        }
        let voters = &self.members.current().voters;
        let live =
            leader.peers.iter().filter(|(id, peer)| voters.contains(id) && self.is_active(peer));
        if let Some((successor, _)) = live.max_by_key(|(_, peer)| peer.matched) {
            let message = self.message(successor, Body::TimeoutNow(TimeoutNow {}));
            self.outbox.send(message);
        }
        self.become_follower(self.meta.term, None);
    }

    /// Stops sending messages to removed peers that have had enough time to learn of their removal.
    pub(crate) fn remove_informed_peers(&mut self) {
        let span = self.settings.timing.election * LEAVING_ELECTIONS;
        let (now, committed) = (self.now, self.committed);
        let Role::Leader(leader) = &mut self.role else { return };
        let peers = &mut leader.peers;
        leader.protocol.leaving.retain_mut(|leaving| {
            if committed < leaving.at {
                return true;
            }
            let stays = now < *leaving.until.get_or_insert(now.after(span));
            if !stays {
                peers.remove(leaving.replica);
            }
            stays
        });
    }

    /// Whether this leader may start a membership change or a leadership transfer on its own
    /// initiative. True if the leader is serving and no other change or transfer is under way.
    pub(crate) fn may_start_change(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        self.is_serving()
            && !leader.transfers.is_under_way()
            && self.members.is_settled()
            && !self.members.current().is_joint()
    }

    /// If `promote_within_entries` is set, turns learners into voters once they have caught up.
    pub(crate) fn promote_ready_learners(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        if !self.may_start_change() {
            return;
        }
        let (live, membership) = (leader.live(self.now, &self.settings), self.members.current());
        let changes = due_promotions(live, membership, self.log.last(), &self.settings);
        // If no learner is ready, `changes` is empty, and `next_config` returns an error.
        if let Ok(next) = self.next_config(&changes) {
            self.append_membership(ProposalId::NONE, &next);
        }
    }
}

//! Changes the membership with *stops*: entries that end a configuration (Lampson, *How to Build a
//! Highly Available System Using Consensus*, 1996; Lamport, Malkhi and Zhou, *Reconfiguring a State
//! Machine*, 2010; *Omni-Paxos*, section 6).
//!
//! ```text
//!   configuration c, up to slot s:       proposals ─▶ stop at s, names c + 1 ─▶ stop is chosen
//!   configuration c + 1, from slot s+1:  phase 1 in ballot (c + 1, …) ─▶ proposals ─▶ settled
//! ```
//!
//! Each configuration decides its slots alone, with its own quorums. Quorums of different
//! configurations do not need to intersect. Two other conditions must hold instead. First, as soon
//! as the new configuration can begin, the old configuration decides nothing more. Second, the old
//! configuration remains available until the new configuration holds every earlier decision.
//!
//! # Invariants
//!
//! 1. The *stop* is an entry that holds the next configuration. It is the last entry that a leader
//!    proposes in its ballot, so the old configuration decides nothing beyond it. A later leader of
//!    the old configuration ignores entries that it finds beyond the stop ([`crate::recovery`]).
//! 2. The next configuration comes into force when the stop is chosen, never earlier, so it is
//!    never rolled back. The configuration number is the most significant field of a ballot.
//!    Replicas that know the new configuration refuse ballots of the old configuration.
//! 3. The first leader of the new configuration runs phase 1 among the new members, for all slots
//!    after the stop. Members that lack entries up to the stop catch up like any other replica.
//! 4. The next change can begin as soon as the previous change is *settled*. A change is settled
//!    when a commit quorum of the new configuration durably holds all entries of earlier
//!    configurations. This quorum must also have recorded that the new configuration is in force.
//!    Until the change is settled, the leader does not allow removed replicas to be destroyed.
//!    Without this rule, the only replicas that hold the earlier decisions could be destroyed. Or,
//!    after a power failure, the group could wait for a quorum of replicas that no longer exist.
//! 5. A change of the voters takes two steps. The first step leads to a joint configuration, in
//!    which each decision needs a quorum of the old voters and a quorum of the new voters. Paxos
//!    does not need the joint configuration for safety, but it helps while new voters fetch the
//!    earlier decisions. During this time, the old voters can still lead and supply missing
//!    entries, no matter which replica fails.
//! 6. If the next configuration does not contain the leader, the leader transfers leadership to a
//!    voter that holds every entry up to the stop. Until there is such a voter, the leader
//!    continues to send entries to the other replicas.
//! 7. A removed replica belongs to no quorum. The leader still sends messages to this replica, so
//!    that it learns of its removal. After the removal is settled, the leader keeps sending for
//!    [`LEAVING_ELECTIONS`] election timeouts.
//! 8. The stop contains the ids of new replicas. If the stop is never chosen, a later stop can
//!    contain the same ids. So the ids are valid only after the stop is chosen. This rule ensures
//!    that no two replicas get the same id.
//!
//! A change can need two stops. Only the first stop carries the id of the request. One `Membership`
//! effect reports that a configuration is in force. A second effect, marked as committed, reports
//! that the configuration is settled.

use conclave_consensus::{
    Ballot, ChangeError, Effect, Kind, Membership, MembershipChange, NodeId, ProposalId, ReplicaId,
    Slot, StepError, Time, mutant,
    parts::{check_promotions, due_promotions},
};

use crate::{
    core::{Leader, Paxos, Role},
    wire::{self, Body, ROUND_MAX},
};

/// Number of election timeouts for which the leader keeps sending messages to a removed replica.
/// The count starts when the removal is *settled*, that is, when the group no longer needs the
/// replica.
const LEAVING_ELECTIONS: u32 = 4;

/// A removed peer that still receives messages, so that it learns of its removal.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Leaving {
    replica: ReplicaId,
    /// The time at which the leader stops sending messages to this peer. `None` while the group
    /// still needs the peer, that is, until its removal is *settled*.
    until: Option<Time>,
}

impl Paxos {
    pub(crate) fn reconfigure(
        &mut self,
        id: ProposalId,
        changes: &[MembershipChange],
    ) -> Result<(), StepError> {
        let leader = self.check_change()?;
        let next = self.next_config(changes)?;
        let matched = |replica| leader.peers.get(replica).map(|peer| peer.matched);
        check_promotions(changes, self.log.last(), matched)?;
        self.propose_stop(id, &next);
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
        self.propose_stop(id, &Membership { number: self.members.number() + 1, ..next });
        Ok(())
    }

    /// Checks that this replica leads, and that it can begin a membership change now.
    fn check_change(&self) -> Result<&Leader, StepError> {
        let Role::Leader(leader) = &self.role else {
            return Err(StepError::NotLeader { leader: self.leader });
        };
        if leader.transfers.is_under_way() || leader.protocol.is_over {
            return Err(StepError::NotLeader { leader: None });
        }
        if !self.is_serving() {
            return Err(StepError::NotServing);
        }
        if leader.protocol.stop.is_some()
            || !self.members.is_settled()
            || self.members.current().is_joint()
        {
            return Err(StepError::ChangeInProgress);
        }
        Ok(leader)
    }

    fn next_config(&self, changes: &[MembershipChange]) -> Result<Membership, ChangeError> {
        let next = self.members.current().changed(changes, ReplicaId(0))?;
        Ok(Membership { number: self.members.number() + 1, ..next })
    }

    /// Makes this replica the only member of its group:
    ///
    /// 1. Marks every accepted entry up to the first gap as chosen, and forgets the later entries.
    /// 2. Appends a *stop*: an entry with the next configuration, which contains only this replica.
    /// 3. Marks the stop as chosen in the durable record, so that the next boot starts in the new
    ///    configuration.
    pub(crate) fn become_sole_member(&mut self, node: NodeId) -> Result<(), StepError> {
        let round = self.ballot().round;
        if round >= ROUND_MAX {
            return Err(StepError::Unsupported("a ballot above the maximum"));
        }
        self.chosen_to(self.last_valid());
        self.forget_superseded(self.chosen, |_| true);
        let before = self.last_config();
        let membership = self.members.current().sole_member(self.id, node);
        self.enter_ballot(Ballot { config: before, round: round + 1, replica: self.id });
        let membership = Membership { number: before + 1, ..membership };
        self.append(Kind::Config, ProposalId::NONE, membership.encode());
        self.chosen_to(self.log.last());
        Ok(())
    }

    /// The last slot before the first gap or the first invalid entry. An entry is invalid if its
    /// ballot belongs to a configuration that ended before the entry's slot.
    fn last_valid(&self) -> Slot {
        let (mut last, mut number) = (self.chosen, self.members.number());
        while let Some(entry) = self.log.get(last.next())
            && self.log.ballot_at(entry.slot).is_some_and(|ballot| ballot.config >= number)
        {
            last = entry.slot;
            if entry.kind == Kind::Config
                && let Ok(membership) = Membership::decode(&entry.payload)
            {
                number = membership.number;
            }
        }
        last
    }

    fn propose_stop(&mut self, id: ProposalId, membership: &Membership) {
        self.wake();
        self.append(Kind::Config, id, membership.encode());
        let at = self.log.last();
        if !id.is_none() {
            self.own.add(at, at);
        }
        if let Role::Leader(leader) = &mut self.role {
            leader.protocol.stop = Some(at);
        }
    }

    /// Puts a configuration in force for all slots after `at`. Called when the entry with this
    /// configuration is chosen at slot `at`.
    pub(crate) fn enter_membership(&mut self, at: Slot, membership: Membership) {
        self.members.enter(at, membership.clone());
        self.outbox.push(Effect::Membership {
            config: Box::new(membership),
            at,
            committed: self.members.is_settled(),
        });
        self.begin_config();
    }

    pub(crate) fn enter_membership_of_snapshot(&mut self, at: Slot, membership: Membership) {
        self.members.reset(at, membership.clone());
        self.outbox.push(Effect::Membership {
            config: Box::new(membership),
            at,
            committed: self.members.is_settled(),
        });
        self.begin_config();
    }

    fn begin_config(&mut self) {
        self.forget_neighbours();
        // Make the new configuration durable before this replica reports any further chosen slot.
        self.entered_in = self.write_meta();
        if self.leader.is_some() && matches!(self.role, Role::Follower) {
            self.acknowledges = true;
        }
        let number = self.members.number();
        self.forget_superseded(self.chosen, |accepted_in| accepted_in.config < number);
        let may_campaign =
            self.meta.promise.ballot().config >= number && self.members.current().is_voter(self.id);
        match &mut self.role {
            Role::Leader(leader) => leader.protocol.is_over = true,
            Role::Candidate(_) if !may_campaign => {
                self.become_follower(None);
                self.election_due = self.now;
            }
            Role::Candidate(_) | Role::Follower => {}
        }
    }

    /// Removes from memory the entries above `slot` whose ballot satisfies `is_void`. These entries
    /// can stay on the disk, because the replica ignores them even after a reboot.
    pub(crate) fn forget_superseded(&mut self, slot: Slot, is_void: impl Fn(Ballot) -> bool) {
        for entry in self.log.forget_above(slot, is_void) {
            self.unchosen_bytes -= entry.size_bytes();
            self.stops.remove(&entry.slot);
            self.note_replaced(&entry);
            if entry.slot <= self.persisted {
                self.persisted = entry.slot.before();
            }
        }
        self.received = self.received.min(self.log.last()).max(self.chosen);
    }

    /// Starts an election in the next configuration without delay. Does so only if this leader's
    /// configuration has ended, and the leader is a voter in the next configuration.
    pub(crate) fn campaign_in_next_config(&mut self) {
        let is_over = matches!(&self.role, Role::Leader(leader) if leader.protocol.is_over);
        if is_over && self.members.current().is_voter(self.id) && !self.disk_stalls() {
            self.campaign(true);
        }
    }

    /// Transfers leadership if this leader has no vote in the next configuration. The target must
    /// be a voter that holds every entry of the old configuration.
    pub(crate) fn hand_over_to_next_config(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        if !leader.protocol.is_over {
            return;
        }
        let (voters, at) = (&self.members.current().voters, self.members.at());
        let fits = leader.peers.iter().filter(|(id, peer)| {
            voters.contains(id) && self.is_active(peer) && peer.matched >= at && peer.told >= at
        });
        if let Some((successor, _)) = fits.max_by_key(|(_, peer)| peer.matched) {
            let message =
                self.message(successor, Body::TakeOver(wire::TakeOver { chosen: self.chosen.0 }));
            self.outbox.send(message);
            self.become_follower(None);
            self.heard_until = self.now;
        }
    }

    /// Announces the new leader, and checks whether the group still needs the previous
    /// configuration. If not, the next change can begin.
    pub(crate) fn announce_leadership(&mut self) {
        self.beat_in_new_round();
        self.settle_if_held();
    }

    /// Checks whether a commit quorum of the current configuration holds all entries of earlier
    /// configurations. If so, marks the current configuration as *settled*, and tells all replicas.
    /// The previous configuration is then no longer needed. If the current configuration is joint,
    /// the leader also proposes the final configuration.
    pub(crate) fn settle_if_held(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        if leader.protocol.is_over {
            return;
        }
        if !self.members.is_settled() {
            let held = self.members.current().committed(|replica| {
                if replica == self.id {
                    if self.outbox.durable() >= self.entered_in { self.persisted } else { Slot(0) }
                } else {
                    leader.peers.get(replica).map_or(Slot(0), |peer| peer.matched.min(peer.knows))
                }
            });
            if held.is_some_and(|held| held >= self.members.at()) {
                self.note_settled(self.members.number());
                self.beat();
            }
        }
        self.leave_joint_if_settled();
    }

    /// Records that a configuration is settled: the previous configuration is no longer needed.
    pub(crate) fn note_settled(&mut self, number: u64) {
        if self.members.mark_settled(number) {
            let (membership, at) = (self.members.current().clone(), self.members.at());
            self.outbox.push(Effect::Membership {
                config: Box::new(membership),
                at,
                committed: true,
            });
        }
    }

    /// Proposes the final configuration as soon as the joint configuration is *settled*. A settled
    /// configuration no longer needs the previous configuration.
    fn leave_joint_if_settled(&mut self) {
        let membership = self.members.current();
        if !membership.is_joint() || !self.members.is_settled() || !self.is_serving() {
            return;
        }
        let Role::Leader(leader) = &self.role else { return };
        // This leader proposes nothing during a leadership transfer. Whichever replica leads after
        // the transfer will propose the final configuration.
        if leader.transfers.is_under_way() || leader.protocol.stop.is_some() {
            return;
        }
        if mutant!(JointNeverLeft)
            && self.log.ballot_at(self.members.at()).is_none_or(|ballot| ballot.replica != self.id)
        {
            return;
        }
        let next = Membership { number: membership.number + 1, ..membership.after_joint() };
        self.propose_stop(ProposalId::NONE, &next);
    }

    /// The replicas that the last change removed.
    pub(crate) fn leaving_now(&self) -> Vec<Leaving> {
        self.members.former().map(|replica| Leaving { replica, until: None }).collect()
    }

    /// Stops sending messages to removed peers that have had enough time to learn of their removal.
    pub(crate) fn remove_informed_peers(&mut self) {
        let span = self.settings.timing.election * LEAVING_ELECTIONS;
        let (now, settled) = (self.now, self.members.is_settled());
        let Role::Leader(leader) = &mut self.role else { return };
        let peers = &mut leader.peers;
        leader.protocol.leaving.retain_mut(|leaving| {
            let stays = !settled || now < *leaving.until.get_or_insert(now.after(span));
            if !stays {
                peers.remove(leaving.replica);
            }
            stays
        });
    }

    /// Whether this leader may start a membership change or a leadership transfer on its own
    /// initiative. The leader must be serving, and no other change or transfer may be under way.
    pub(crate) fn may_start_change(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        self.is_serving()
            && !leader.transfers.is_under_way()
            && leader.protocol.stop.is_none()
            && self.members.is_settled()
            && !self.members.current().is_joint()
    }

    /// Turns each learner that has caught up into a voter, if the setting `promote_within_entries`
    /// is set.
    pub(crate) fn promote_ready_learners(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        if !self.may_start_change() {
            return;
        }
        let (live, membership) = (leader.live(self.now, &self.settings), self.members.current());
        let changes = due_promotions(live, membership, self.log.last(), &self.settings);
        // If no learner is ready, `changes` is empty, and `next_config` returns an error.
        if let Ok(next) = self.next_config(&changes) {
            self.propose_stop(ProposalId::NONE, &next);
        }
    }
}

//! Transfers leadership to another voter, as in Ongaro's thesis (section 3.10).
//!
//! During a transfer, the leader accepts no proposals, and waits until the target holds every
//! entry. This keeps the target's phase 1 short. Then the leader tells the target to start an
//! election immediately. [`Transfers`](conclave_consensus::parts::Transfers) limits how long a
//! transfer takes, and how often the leader starts a transfer on its own initiative.

use conclave_consensus::{
    ProposalId, ReplicaId, Slot, StepError, mutant,
    parts::{Transfers, preferred_voter},
};

use crate::{
    core::{Paxos, Role},
    wire::{self, Body},
};

impl Paxos {
    pub(crate) fn transfer(&mut self, id: ProposalId, to: ReplicaId) -> Result<(), StepError> {
        let Role::Leader(leader) = &mut self.role else {
            return Err(StepError::NotLeader { leader: self.leader });
        };
        Transfers::check_target(self.id, to, self.members.current())?;
        if leader.protocol.is_over {
            return Err(StepError::Busy);
        }
        // The target stores the last entries and then its vote, before the leader hears of it.
        let slack = 2 * self.outbox.slack(&self.settings);
        leader.transfers.begin(id, to, self.now.after(slack))?;
        self.wake();
        self.hand_over_if_ready(to);
        Ok(())
    }

    /// If `replica` is the target of the leadership transfer and holds every entry, tells `replica`
    /// to start an election.
    pub(crate) fn hand_over_if_ready(&mut self, replica: ReplicaId) {
        let Role::Leader(leader) = &mut self.role else { return };
        let is_complete =
            leader.peers.get(replica).is_some_and(|peer| peer.matched == self.log.last());
        if leader.transfers.target() == Some(replica) && is_complete {
            leader.lease.give_up();
            let chosen = self.chosen.0;
            let message = self.message(replica, Body::TakeOver(wire::TakeOver { chosen }));
            self.outbox.send(message);
        }
    }

    /// Repeats the request that tells the transfer target to start an election, because the first
    /// request may have been lost.
    pub(crate) fn retry_hand_over(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        if let Some(target) = leader.transfers.target() {
            self.hand_over_if_ready(target);
        }
    }

    pub(crate) fn give_up_late_transfer(&mut self) {
        if let Role::Leader(leader) = &mut self.role {
            self.outbox.extend(leader.transfers.give_up_if_late(self.now));
        }
    }

    /// Transfers leadership to a voter of higher priority, if one is ready to lead.
    pub(crate) fn hand_to_preferred(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        if !self.may_start_change() || !leader.transfers.may_prefer(self.now) {
            return;
        }
        let (live, membership) = (leader.live(self.now, &self.settings), self.members.current());
        if let Some(to) = preferred_voter(live, membership, self.chosen, &self.settings) {
            // This transfer is never refused: no other transfer is under way, and `to` is a voter.
            let _ = self.transfer(ProposalId::NONE, to);
        }
    }

    /// Handles the leader's request to start an election.
    pub(crate) fn on_take_over(&mut self, from: ReplicaId, chosen: Slot) {
        if self.leader != Some(from)
            || !matches!(self.role, Role::Follower)
            || self.fetch.is_installing()
        {
            return;
        }
        self.chosen_to(chosen.min(self.received));
        let votes = self.members.current().is_voter(self.id) || mutant!(TransferToNonVoter);
        if votes {
            if mutant!(TransferBlockedByPreVote) {
                self.look_for_leader();
                return;
            }
            self.campaign(true);
        }
    }
}

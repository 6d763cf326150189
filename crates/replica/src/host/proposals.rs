//! Brings proposals to the leader. The host handles a proposal in one of three ways:
//!
//! - It passes the proposal to this node's core.
//! - It forwards the proposal to the leader's node.
//! - It *parks* the proposal, which then waits until a leader is known.
//!
//! Reads, leadership transfers and membership changes go only to this node's core.

use std::time::Duration;

use conclave_consensus::{
    Ballot, GroupId, Input, MembershipChange, NodeId, Outcome, Proposal, ProposalId, ReadError,
    ReadId, ReadMode, ReplicaId, StepError, Time,
};

use super::{Host, Parked};
use crate::{HostEffect, ProposeError, ReconfigureError};

/// Pause before the retry of a proposal that the leader has refused.
const UNPARK_AFTER: Duration = Duration::from_millis(50);

impl Host {
    /// Proposes the commands of this node's clients. A command that is too large fails here. The
    /// leader would refuse it too, but together with the other clients' commands in its batch.
    pub(super) fn propose_new(&mut self, group: GroupId, mut batch: Vec<Proposal>) {
        let bytes_max = self.groups.get(group).map_or(usize::MAX, |g| g.core.entry_bytes_max());
        for large in batch.extract_if(.., |proposal| proposal.payload.len() > bytes_max) {
            self.fail(large.id, ProposeError::TooLarge);
        }
        if !batch.is_empty() {
            self.propose(group, batch, self.now.after(self.config.parked_for));
        }
    }

    /// Proposes a batch. The batch fails if no leader is found by the time `until`.
    pub(super) fn propose(&mut self, group: GroupId, batch: Vec<Proposal>, until: Time) {
        let Some(g) = self.groups.get_mut(group) else {
            self.fail_all(&batch, ProposeError::NoGroup);
            return;
        };
        let Some(leader) = g.leader else {
            self.park(group, batch, until);
            return;
        };
        if leader == g.core.replica() {
            if let Err(error) = self.propose_here(group, &batch, None) {
                match error {
                    StepError::NotLeader { .. } => self.park(group, batch, until),
                    StepError::TooLarge { .. } => self.fail_all(&batch, ProposeError::TooLarge),
                    _ => self.fail_all(&batch, ProposeError::Busy),
                }
            }
            return;
        }
        // A new leader's announcement can arrive before the core reports this leader. The old
        // leader would then get the batch without a binding, and its outcome would stay unknown.
        match g.addresses.of(leader).filter(|_| !g.in_flight.is_superseded(g.ballot)) {
            Some(to) => self.forward(group, to, batch, until),
            None => self.park(group, batch, until),
        }
    }

    /// Proposes a command for one ballot. The command fails if this node does not lead in that
    /// ballot.
    pub(super) fn propose_in(&mut self, group: GroupId, ballot: Ballot, proposal: Proposal) {
        let id = proposal.id;
        let why = match self.propose_here(group, &[proposal], Some(ballot)) {
            Ok(()) => return,
            Err(StepError::NotLeader { .. }) => ProposeError::LeaderChanged,
            Err(StepError::TooLarge { .. }) => ProposeError::TooLarge,
            Err(_) => ProposeError::Busy,
        };
        self.fail(id, why);
    }

    /// Proposes a batch to this node's core. Cloning the batch is cheap, because the clones share
    /// the payloads.
    pub(super) fn propose_here(
        &mut self,
        group: GroupId,
        batch: &[Proposal],
        only_in: Option<Ballot>,
    ) -> Result<(), StepError> {
        self.step_core(group, Input::Propose { batch: batch.to_vec(), only_in })
            .unwrap_or(Err(StepError::NotLeader { leader: None }))
    }

    pub(super) fn park(&mut self, group: GroupId, batch: Vec<Proposal>, until: Time) {
        let Some(g) = self.groups.get_mut(group) else { return };
        let bytes = bytes_of(&batch);
        if g.parked_count + batch.len() > self.config.parked_max
            || g.parked_bytes + bytes > self.config.parked_bytes_max
        {
            self.fail_all(&batch, ProposeError::Busy);
            return;
        }
        g.parked_count += batch.len();
        g.parked_bytes += bytes;
        g.parked.push_back(Parked { until, batch });
        g.unpark_at = g.leader.map(|_| self.now.after(UNPARK_AFTER));
        self.touched.add(group, g);
    }

    pub(super) fn unpark(&mut self, group: GroupId) {
        let Some(g) = self.groups.get_mut(group) else { return };
        (g.parked_count, g.parked_bytes, g.unpark_at) = (0, 0, None);
        self.touched.add(group, g);
        for parked in std::mem::take(&mut g.parked) {
            self.propose(group, parked.batch, parked.until);
        }
    }

    /// Proposes the waiting (*parked*) batches again when their pause has ended. The retry is
    /// needed because a leader can refuse proposals for a while, for example during a leadership
    /// transfer that later fails. If there is no leader, the batches keep waiting.
    pub(super) fn unpark_if_due(&mut self, group: GroupId) {
        let now = self.now;
        let Some(g) = self.groups.get_mut(group) else { return };
        if g.unpark_at.take_if(|at| *at <= now).is_some() && g.leader.is_some() {
            self.unpark(group);
        }
    }

    /// Reports an error for each proposal that has waited for a leader for too long.
    pub(super) fn drop_overdue(&mut self, group: GroupId) {
        let now = self.now;
        let Some(g) = self.groups.get_mut(group) else { return };
        while let Some(parked) = g.parked.pop_front_if(|parked| parked.until <= now) {
            g.parked_count -= parked.batch.len();
            g.parked_bytes -= bytes_of(&parked.batch);
            self.counters.proposals_failed += parked.batch.len() as u64;
            let failed =
                |p: &Proposal| HostEffect::Failed { id: p.id, why: ProposeError::NoLeader };
            self.effects.extend(parked.batch.iter().map(failed));
        }
        if g.parked.is_empty() {
            g.unpark_at = None;
        }
    }

    pub(super) fn read_barrier(&mut self, group: GroupId, id: ReadId) {
        if let Some(g) = self.groups.get_mut(group) {
            g.reads.insert(id);
        }
        let why = match self.step_core(group, Input::ReadBarrier { id, mode: ReadMode::Follower }) {
            Some(Ok(())) => return,
            Some(Err(StepError::Busy)) => ReadError::Busy,
            _ => ReadError::NoLeader,
        };
        if let Some(g) = self.groups.get_mut(group) {
            g.reads.remove(&id);
        }
        self.effects.push(HostEffect::ReadFailed { group, id, why });
    }

    pub(super) fn transfer(&mut self, group: GroupId, id: ProposalId, to: NodeId) {
        let Some(g) = self.groups.get(group) else {
            self.fail(id, ProposeError::NoGroup);
            return;
        };
        let target = g.addresses.member_on(to);
        let step = target.and_then(|to| self.step_core(group, Input::Transfer { id, to }));
        let why = match step {
            Some(Ok(())) => return,
            // The leader cannot transfer its leadership during a membership change, and there is no
            // leader during an election. The caller can retry soon.
            Some(Err(StepError::Busy | StepError::NotLeader { leader: None })) => {
                ProposeError::Busy
            }
            _ => ProposeError::LeaderChanged,
        };
        // The caller can retry, so do not count this as a failed proposal.
        self.effects.push(HostEffect::Failed { id, why });
    }

    /// Changes the membership through this node's core. Hosts do not forward such requests, because
    /// callers find the leader themselves.
    pub(super) fn reconfigure(
        &mut self,
        group: GroupId,
        id: ProposalId,
        changes: Vec<MembershipChange>,
    ) {
        let result = self.step_core(group, Input::Reconfigure { id, changes });
        self.answer_change(group, id, result);
    }

    /// Adds a learner whose id the caller has assigned; see
    /// [`Membership::with_learner`](conclave_consensus::Membership::with_learner). The host reports
    /// the outcome in the same way as for
    /// [`HostInput::Reconfigure`](crate::HostInput::Reconfigure).
    pub fn add_learner(
        &mut self,
        now: Time,
        group: GroupId,
        id: ProposalId,
        (replica, node): (ReplicaId, NodeId),
    ) {
        self.now = self.now.max(now);
        let result = self.step_core(group, Input::AddLearner { id, replica, node });
        self.answer_change(group, id, result);
    }

    /// Answers the request for a membership change if the core has refused the change. If the core
    /// has accepted the change, the core reports the outcome later.
    fn answer_change(
        &mut self,
        group: GroupId,
        id: ProposalId,
        result: Option<Result<(), StepError>>,
    ) {
        let Some(result) = result else {
            self.effects.push(HostEffect::ChangeRefused { id, why: ReconfigureError::NoGroup });
            return;
        };
        let why = match result {
            // No answer is needed here. The core reports the outcome of an accepted change later.
            // After `Broken`, the group or the whole node stops, which releases the waiting
            // callers.
            Ok(()) | Err(StepError::Broken(_)) => return,
            Err(StepError::NotLeader { leader }) => {
                let node = |leader| self.groups.get(group).and_then(|g| g.addresses.of(leader));
                ReconfigureError::NotLeader { leader: leader.and_then(node) }
            }
            Err(StepError::NotServing) => ReconfigureError::NotServing,
            Err(StepError::ChangeInProgress) => ReconfigureError::InProgress,
            Err(StepError::LearnerNotReady { .. }) => ReconfigureError::LearnerNotReady,
            Err(StepError::Change(why)) => ReconfigureError::Change(why),
            Err(StepError::Busy) => ReconfigureError::Busy,
            // The engine does not support membership changes.
            Err(_) => ReconfigureError::Dropped,
        };
        self.effects.push(HostEffect::ChangeRefused { id, why });
    }

    /// Fails a proposal of this node. Another node that has forwarded a proposal learns the outcome
    /// from the chosen entries.
    pub(super) fn lost(&mut self, id: ProposalId, outcome: Outcome) {
        if id.node == self.config.node {
            let why = match outcome {
                Outcome::Dropped => ProposeError::LeaderChanged,
                Outcome::Unknown => ProposeError::Unknown,
            };
            self.fail(id, why);
        }
    }

    pub(super) fn fail(&mut self, id: ProposalId, why: ProposeError) {
        self.counters.proposals_failed += 1;
        self.effects.push(HostEffect::Failed { id, why });
    }

    fn fail_all(&mut self, batch: &[Proposal], why: ProposeError) {
        for proposal in batch {
            self.fail(proposal.id, why);
        }
    }
}

fn bytes_of(batch: &[Proposal]) -> usize {
    batch.iter().map(|p| p.payload.len()).sum()
}

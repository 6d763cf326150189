//! Accepts proposals, and reports exactly one outcome for each of them.
//!
//! A proposal gets at most one slot. The engine never proposes it at another slot. Either the
//! effect `Commit` delivers the proposal, or the effect `Lost` reports it. If this replica stops
//! leading before that, the proposal is *in doubt*: another replica can hold the entry and can
//! still get it chosen. So the engine reports the outcome later:
//!
//! * The entry of the proposal was chosen at its slot: `Commit` delivers it.
//! * Another entry was chosen at the slot, or the proposal never got a slot: `Dropped`.
//! * A snapshot covers the slot, or nothing was chosen at the slot for two election timeouts:
//!   `Unknown`. The second case occurs if there is no leader, or if a new leader lacks the entry
//!   and gets no new proposals. A replica on a slow disk waits longer.

use bytes::Bytes;
use conclave_consensus::{
    Ballot, Effect, Entry, Kind, Outcome, Proposal, ProposalId, Slot, StepError, mutant,
    parts::Backlog,
};

use crate::core::{Paxos, Role};

/// Batches of proposals that wait until this replica leads again.
#[derive(Clone, Debug, Default)]
pub(crate) struct Waiting {
    batches: Vec<Vec<Proposal>>,
    count: u64,
    bytes: usize,
}

impl Paxos {
    pub(crate) fn propose(
        &mut self,
        batch: Vec<Proposal>,
        only_in: Option<Ballot>,
    ) -> Result<(), StepError> {
        if only_in.is_some_and(|ballot| !self.is_leader() || ballot != self.ballot()) {
            self.drop_proposals(batch);
            return Ok(());
        }
        let Role::Leader(leader) = &self.role else { return self.keep(batch) };
        if leader.transfers.is_under_way()
            || leader.protocol.stop.is_some()
            || leader.protocol.is_over
        {
            // This leader refuses proposals during a leadership transfer, and after it has proposed
            // a *stop*. A stop is the entry that ends a configuration. In both cases the leadership
            // will end soon, so the error is `NotLeader`, not `Busy`.
            return Err(StepError::NotLeader { leader: None });
        }
        self.settings.check_sizes(&batch)?;
        let backlog = Backlog {
            uncommitted_entries: self.log.last().0 - self.chosen.0,
            uncommitted_bytes: self.unchosen_bytes,
            unapplied_entries: self.log.last().0 - self.delivery.applied().0,
        };
        backlog.check_room(&batch, &self.settings)?;
        let from = self.log.last().next();
        let command = |(slot, Proposal { id, payload })| Entry {
            slot: Slot(slot),
            ballot: Ballot::default(),
            kind: Kind::Command,
            id,
            payload,
        };
        self.accept((from.0..).zip(batch).map(command).collect());
        self.own.add(from, self.log.last());
        Ok(())
    }

    /// Proposes a no-op at each slot after the last entry, up to `upto`. This ensures that all
    /// these slots are decided.
    pub(crate) fn propose_noops(&mut self, upto: Slot) {
        let Role::Leader(leader) = &self.role else { return };
        if leader.transfers.is_under_way()
            || leader.protocol.stop.is_some()
            || leader.protocol.is_over
        {
            return;
        }
        let last = self.log.last().0;
        let noop = |slot| Entry {
            slot: Slot(slot),
            ballot: Ballot::default(),
            kind: Kind::Noop,
            id: ProposalId::NONE,
            payload: Bytes::new(),
        };
        self.accept((last + 1..=upto.0).map(noop).collect());
    }

    /// Queues the proposals if this replica is a former leader that is trying to be re-elected. Any
    /// other non-leader refuses the proposals.
    fn keep(&mut self, batch: Vec<Proposal>) -> Result<(), StepError> {
        let waiting = match &mut self.role {
            Role::Candidate(candidate) => candidate.waiting.as_mut(),
            Role::Follower | Role::Leader(_) => None,
        };
        let waiting = waiting.ok_or(StepError::NotLeader { leader: self.leader })?;
        self.settings.check_sizes(&batch)?;
        let count = waiting.count + batch.len() as u64;
        let bytes = waiting.bytes + batch.iter().map(Proposal::size_bytes).sum::<usize>();
        let too_many = count > self.settings.uncommitted_entries_max
            || bytes > self.settings.uncommitted_bytes_max;
        if too_many && !waiting.batches.is_empty() {
            return Err(StepError::Busy);
        }
        waiting.batches.push(batch);
        (waiting.count, waiting.bytes) = (count, bytes);
        Ok(())
    }

    /// Proposes the batches that arrived while this replica tried to be re-elected as the leader.
    /// Drops batches that it cannot propose.
    pub(crate) fn propose_waiting(&mut self, waiting: Option<Waiting>) {
        for batch in waiting.unwrap_or_default().batches {
            if self.propose(batch.clone(), None).is_err() {
                self.drop_proposals(batch);
            }
        }
    }

    pub(crate) fn drop_waiting(&mut self, waiting: Option<Waiting>) {
        waiting
            .unwrap_or_default()
            .batches
            .into_iter()
            .for_each(|batch| self.drop_proposals(batch));
    }

    /// Reports the outcome `Dropped` for proposals that never got a slot.
    fn drop_proposals(&mut self, batch: Vec<Proposal>) {
        for proposal in batch {
            self.outbox.push(Effect::Lost { id: proposal.id, outcome: Outcome::Dropped });
        }
    }

    /// Records that `entry` is no longer in this replica's log. There are two possible reasons:
    ///
    /// - Another entry replaced it.
    /// - It was proposed in a configuration that ended at an earlier slot.
    pub(crate) fn note_replaced(&mut self, entry: &Entry) {
        if entry.id.is_none()
            || !self.own.contains(entry.slot)
            || self.in_doubt.contains_key(&entry.slot)
        {
            return;
        }
        if mutant!(TruncatedReportedDropped) {
            self.outbox.push(Effect::Lost { id: entry.id, outcome: Outcome::Dropped });
            return;
        }
        self.in_doubt.insert(entry.slot, entry.id);
    }

    /// Called when this replica's leadership ends. Starts the timeout after which its undecided
    /// proposals are reported as `Unknown`.
    pub(crate) fn start_doubt_timeout(&mut self) {
        if !self.own.is_empty() {
            // On slow disks, the next election alone can take several election timeouts.
            let election = self.settings.timing.election + self.outbox.slack(&self.settings);
            self.doubt_until = Some(self.now.after(election * 2));
        }
    }

    /// When `doubt_until` has passed, reports the outcome `Unknown` for proposals that are still
    /// undecided.
    ///
    /// If this replica leads again, it reports only the proposals that are no longer in its log. It
    /// has already proposed the others again.
    pub(crate) fn report_doubtful(&mut self) {
        if self.doubt_until.take_if(|until| *until <= self.now).is_none() {
            return;
        }
        let mut lost: Vec<(Slot, ProposalId)> =
            self.in_doubt.split_off(&self.chosen.next()).into_iter().collect();
        lost.iter().for_each(|(slot, _)| self.own.forget(*slot));
        if !self.is_leader() {
            let stands = self.log.entries(self.chosen.next(), self.log.last());
            let own = stands.filter(|entry| self.own.contains(entry.slot));
            lost.extend(own.map(|entry| (entry.slot, entry.id)));
            self.own.forget_above(self.chosen);
        }
        for (_, id) in lost.into_iter().filter(|(_, id)| !id.is_none()) {
            self.outbox.push(Effect::Lost { id, outcome: Outcome::Unknown });
        }
    }

    /// Reports an undecided proposal as `Dropped` if `entries` holds a different entry at the
    /// proposal's slot.
    pub(crate) fn report_decided(&mut self, entries: &[Entry]) {
        let Some(last) = entries.last() else { return };
        self.own.delivered(last.slot);
        if self.in_doubt.is_empty() {
            return;
        }
        for entry in entries {
            if let Some(id) = self.in_doubt.remove(&entry.slot)
                && id != entry.id
            {
                self.outbox.push(Effect::Lost { id, outcome: Outcome::Dropped });
            }
        }
    }

    /// Reports the outcome `Unknown` for undecided proposals up to slot `upto`. A snapshot covers
    /// their slots and does not show which entries were chosen there.
    pub(crate) fn lose_below_snapshot(&mut self, upto: Slot) {
        let mut lost: Vec<ProposalId> = self.own.released(upto).collect();
        let from = self.log.cached_from().max(self.delivery.delivered().next());
        lost.extend(
            self.log
                .entries(from, upto)
                .filter(|entry| {
                    self.own.contains(entry.slot) && !self.in_doubt.contains_key(&entry.slot)
                })
                .map(|entry| entry.id),
        );
        let open = self.in_doubt.split_off(&upto.next());
        lost.extend(std::mem::replace(&mut self.in_doubt, open).into_values());
        self.own.delivered(upto);
        for id in lost.into_iter().filter(|id| !id.is_none()) {
            self.outbox.push(Effect::Lost { id, outcome: Outcome::Unknown });
        }
    }
}

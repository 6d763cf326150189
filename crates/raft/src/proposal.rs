//! Accepts proposals, and reports exactly one outcome for each of them.
//!
//! A proposal either comes back in `Effect::Commit`, or the engine reports `Effect::Lost` with the
//! outcome `Dropped` or `Unknown`. If the entry of a proposal is truncated from this replica's log,
//! the proposal is *in doubt*: another replica can still hold the entry, so the entry can still be
//! chosen. The engine reports the outcome of such a proposal in one of these cases:
//!
//! * The entry of the proposal was chosen at its slot: the proposal comes back in `Commit`.
//! * Another entry was chosen at the proposal's slot: `Dropped`.
//! * An entry of a higher term was chosen at a *lower* slot: `Dropped`. Every later leader holds
//!   the chosen entry (Raft paper, section 5.4.3), and terms never decrease along a log. So the log
//!   of a later leader cannot contain the truncated entry. Usually the chosen entry is the no-op of
//!   a new leader. This one entry decides the outcome of all truncated proposals.
//! * A snapshot covers the proposal's slot, or too many proposals are in doubt: `Unknown`.

use conclave_consensus::{
    Ballot, Effect, Entry, Kind, Outcome, Proposal, ProposalId, Slot, StepError, mutant,
    parts::Backlog,
};

use crate::core::{Raft, Role};

impl Raft {
    pub(crate) fn propose(
        &mut self,
        batch: Vec<Proposal>,
        only_in: Option<Ballot>,
    ) -> Result<(), StepError> {
        if only_in.is_some_and(|ballot| !self.is_leader() || ballot != self.ballot()) {
            for proposal in batch {
                self.outbox.push(Effect::Lost { id: proposal.id, outcome: Outcome::Dropped });
            }
            return Ok(());
        }
        let Role::Leader(leader) = &self.role else {
            return Err(StepError::NotLeader { leader: self.leader });
        };
        if leader.transfers.is_under_way() || !self.members.current().is_voter(self.id) {
            // A leader refuses proposals with `NotLeader`, not `Busy`, in two cases:
            //
            // - A leadership transfer is under way, so another replica will probably lead soon.
            // - The leader is no longer a voter, so it might never learn the outcome of the
            //   proposals.
            return Err(StepError::NotLeader { leader: None });
        }
        self.settings.check_sizes(&batch)?;
        let backlog = Backlog {
            uncommitted_entries: self.log.last().0 - self.committed.0,
            uncommitted_bytes: self.uncommitted_bytes,
            unapplied_entries: self.log.last().0 - self.delivery.applied().0,
        };
        backlog.check_room(&batch, &self.settings)?;
        self.stir();
        let (from, ballot) = (self.log.last().next(), self.ballot());
        let command = |(slot, Proposal { id, payload })| Entry {
            slot: Slot(slot),
            ballot,
            kind: Kind::Command,
            id,
            payload,
        };
        self.append_run((from.0..).zip(batch).map(command).collect());
        self.own.add(from, self.log.last());
        Ok(())
    }

    /// Records which of this replica's proposals are in doubt because their entries were truncated.
    pub(crate) fn note_truncated(&mut self, removed: &[Entry]) {
        let Some(first) = removed.first() else { return };
        for entry in removed {
            if entry.id.is_none() || !self.own.contains(entry.slot) {
                continue;
            }
            if mutant!(TruncatedReportedDropped) {
                self.outbox.push(Effect::Lost { id: entry.id, outcome: Outcome::Dropped });
                continue;
            }
            if (self.in_doubt.len() as u64) < self.settings.uncommitted_entries_max {
                self.in_doubt.insert((entry.slot, entry.ballot), entry.id);
            } else {
                self.outbox.push(Effect::Lost { id: entry.id, outcome: Outcome::Unknown });
            }
        }
        self.own.forget_above(first.slot.before());
    }

    /// Checks the truncated proposals in `in_doubt` against the newly delivered `entries`, and
    /// reports those that can no longer be chosen.
    pub(crate) fn report_decided(&mut self, entries: &[Entry]) {
        let Some(last) = entries.last() else { return };
        self.own.delivered(last.slot);
        if self.in_doubt.is_empty() {
            return;
        }
        for entry in entries {
            while let Some(first) =
                self.in_doubt.first_entry().filter(|first| first.key().0 <= entry.slot)
            {
                let ((_, ballot), id) = first.remove_entry();
                if ballot != entry.ballot {
                    self.outbox.push(Effect::Lost { id, outcome: Outcome::Dropped });
                }
            }
        }
        let outbox = &mut self.outbox;
        self.in_doubt.retain(|(_, ballot), id| {
            let open = *ballot >= last.ballot;
            if !open {
                outbox.push(Effect::Lost { id: *id, outcome: Outcome::Dropped });
            }
            open
        });
    }

    /// Reports `Unknown` for each of this replica's proposals that has no outcome yet and whose
    /// slot is at most `upto`. A snapshot replaces these slots, and does not show which entries
    /// were chosen there.
    pub(crate) fn lose_below_snapshot(&mut self, upto: Slot) {
        let mut lost: Vec<ProposalId> = self.own.released(upto).collect();
        let from = self.log.cached_from().max(self.delivery.delivered().next());
        let in_memory =
            (from.0..=upto.min(self.log.last()).0).filter_map(|slot| self.log.get(Slot(slot)));
        lost.extend(
            in_memory
                .filter(|entry| !entry.id.is_none() && self.own.contains(entry.slot))
                .map(|entry| entry.id),
        );
        while let Some(first) = self.in_doubt.first_entry().filter(|first| first.key().0 <= upto) {
            lost.push(first.remove());
        }
        self.own.delivered(upto);
        for id in lost {
            self.outbox.push(Effect::Lost { id, outcome: Outcome::Unknown });
        }
    }
}

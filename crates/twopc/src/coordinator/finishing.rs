//! Handles the last phase of a transaction. This phase starts with the decision, and ends when
//! every participant has carried out the outcome.

use std::time::Duration;

use bytes::Bytes;

use super::{Answer, Coordinator, Effect, Member, MemberState, Phase, Running, StepError};
use crate::{Listener, Outcome, Patience, TxnId, Unfinished, Vote};

impl Running {
    pub(super) fn votes(&self) -> impl Iterator<Item = Bytes> + '_ {
        self.members.iter().filter_map(|member| match &member.state {
            MemberState::Prepared(vote) => Some(vote.value.clone()),
            MemberState::Asked | MemberState::Free => None,
        })
    }

    /// The participants that must carry out a commit.
    pub(super) fn listeners(&self) -> impl Iterator<Item = Listener> + '_ {
        self.members.iter().filter_map(|member| match &member.state {
            MemberState::Prepared(vote) if !vote.read_only => {
                Some(Listener { id: member.id, receipt: vote.receipt.clone() })
            }
            _ => None,
        })
    }

    fn is_finished(&self) -> bool {
        self.members.iter().all(|member| member.state == MemberState::Free)
    }
}

impl Coordinator {
    /// Sends the outcome to every participant that might hold locks.
    pub(super) fn finish(&mut self, now: Duration, txn: TxnId, outcome: Outcome, recorded: bool) {
        let recorded = recorded && outcome != Outcome::Abort;
        self.enter_phase(now, txn, Phase::Finishing { outcome, recorded });
        self.end_if_finished(now, txn);
    }

    pub(super) fn finished(
        &mut self,
        now: Duration,
        txn: TxnId,
        place: usize,
        was_prepared: bool,
    ) -> Result<(), StepError> {
        let running = self.running.get_mut(&txn).ok_or(StepError::Unknown(txn))?;
        if !matches!(running.phase, Phase::Finishing { .. }) {
            return Err(StepError::Past(txn));
        }
        let member = &mut running.members[place];
        if member.state == MemberState::Free {
            return Err(StepError::Again { from: member.id, txn });
        }
        member.state = MemberState::Free;
        if !was_prepared {
            self.effects.push(Effect::Breach { txn, by: member.id });
        }
        self.end_if_finished(now, txn);
        Ok(())
    }

    fn end_if_finished(&mut self, now: Duration, txn: TxnId) {
        let Some(running) = self.running.get(&txn).filter(|running| running.is_finished()) else {
            return;
        };
        let recorded = matches!(running.phase, Phase::Finishing { recorded: true, .. });
        self.remove(txn);
        if recorded {
            if self.forget.is_empty() {
                self.forget_due = now + self.config.resend_after;
            }
            self.forget.push(txn);
            if self.forget.len() >= self.config.forget_batch {
                self.forget_now();
            }
        }
    }

    pub(super) fn forget_now(&mut self) {
        let txns = std::mem::take(&mut self.forget);
        let floor = self.floor(self.last_epoch);
        self.effects.push(Effect::Forget { txns, floor });
    }

    /// Called when the last allowed attempt to send a request got no answer. Returns whether the
    /// coordinator has dropped the transaction. A transaction in the phase `Voting` or `Deciding`
    /// is never dropped.
    pub(super) fn give_up(&mut self, txn: TxnId) -> bool {
        match self.running.get(&txn).map(|running| &running.phase) {
            Some(Phase::Alone) => self.answer(txn, Answer::Unknown),
            Some(Phase::Finishing { recorded, .. }) => self.left += u64::from(*recorded),
            Some(Phase::Voting { .. } | Phase::Deciding { .. }) | None => return false,
        }
        self.remove(txn);
        true
    }

    pub(super) fn adopt(&mut self, now: Duration, commits: Vec<Unfinished>) {
        for Unfinished { txn, outcome, listeners } in commits {
            if self.running.len() >= self.config.in_flight_max || self.running.contains_key(&txn) {
                continue;
            }
            let held = |Listener { id, receipt }| {
                let vote = Vote { receipt, ..Vote::default() };
                Member { id, part: Bytes::new(), state: MemberState::Prepared(vote) }
            };
            let members = listeners.into_iter().map(held).collect();
            let phase = Phase::Finishing { outcome, recorded: true };
            let running = Running {
                members,
                own: None,
                terms: Bytes::new(),
                patience: Patience::None,
                phase,
                attempts: 0,
                due: now,
            };
            self.running.insert(txn, running);
            self.ask(now, txn);
            self.end_if_finished(now, txn);
        }
    }
}

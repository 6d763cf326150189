//! Handles the first phase of a transaction. This phase starts when the coordinator first asks a
//! participant, and ends with the last vote.

use std::time::Duration;

use bytes::Bytes;

use super::{Answer, Cause, Coordinator, Effect, Member, MemberState, Phase, StepError};
use crate::{OnePhase, Outcome, Patience, Refusal, Request, TxnId, Vote};

impl Coordinator {
    pub(super) fn voted(
        &mut self,
        now: Duration,
        txn: TxnId,
        place: usize,
        vote: Vote,
    ) -> Result<(), StepError> {
        let running = self.running.get_mut(&txn).ok_or(StepError::Unknown(txn))?;
        let member = &mut running.members[place];
        match (&running.phase, &member.state) {
            (Phase::Voting { .. }, MemberState::Asked) => {
                member.state = MemberState::Prepared(vote)
            }
            (Phase::Voting { .. } | Phase::Deciding { .. }, _) => {
                return Err(StepError::Again { from: member.id, txn });
            }
            (Phase::Finishing { outcome, .. }, _) => {
                // The transaction is already decided. Send the outcome now, so that the participant
                // does not have to ask the log for it.
                let request = Request::Finish { outcome: outcome.clone(), receipt: vote.receipt };
                self.effects.push(Effect::Ask { to: member.id, txn, request });
                return Err(StepError::Past(txn));
            }
            (Phase::Alone, _) => return Err(StepError::Past(txn)),
        }
        let in_turn = running.patience == Patience::InTurn;
        if !self.decide_if_prepared(now, txn) && in_turn {
            self.ask_next(now, txn);
        }
        Ok(())
    }

    fn ask_next(&mut self, now: Duration, txn: TxnId) {
        if let Some(running) = self.running.get_mut(&txn) {
            running.attempts = 0;
            self.ask(now, txn);
        }
    }

    /// If all participants are prepared, asks the log to decide. Returns whether all are prepared.
    pub(super) fn decide_if_prepared(&mut self, now: Duration, txn: TxnId) -> bool {
        let Some(running) = self.running.get_mut(&txn) else { return false };
        let is_prepared = |member: &Member| matches!(member.state, MemberState::Prepared(_));
        if !matches!(running.phase, Phase::Voting { .. })
            || !running.members.iter().all(is_prepared)
        {
            return false;
        }
        let outcome = if running.own.is_some() {
            None
        } else {
            let votes: Vec<Bytes> = running.votes().collect();
            match self.rule.0.outcome(&running.terms, &votes) {
                Outcome::Abort => {
                    self.abort(now, txn, Cause::Votes(votes));
                    return true;
                }
                commit => Some(commit),
            }
        };
        running.members.iter_mut().for_each(|member| member.part = Bytes::new());
        if mutant!(ReadsCommitUnasked)
            && running.listeners().next().is_none()
            && let Some(outcome) = outcome
        {
            running.phase =
                Phase::Deciding { outcome: None, uncertain: false, cause: Cause::Resolved };
            return self.decided(now, txn, crate::Decision { outcome, own: None }).is_ok();
        }
        let deciding = Phase::Deciding { outcome, uncertain: false, cause: Cause::Resolved };
        self.enter_phase(now, txn, deciding);
        true
    }

    pub(super) fn refused(
        &mut self,
        now: Duration,
        txn: TxnId,
        place: usize,
        why: Refusal,
    ) -> Result<(), StepError> {
        let running = self.running.get_mut(&txn).ok_or(StepError::Unknown(txn))?;
        if !matches!(running.phase, Phase::Voting { .. } | Phase::Alone) {
            return Err(StepError::Past(txn));
        }
        let member = &mut running.members[place];
        member.state = MemberState::Free;
        let by = member.id;
        // In a one-phase commit, the refusals `Late` and `EpochLate` do not prove an abort. The
        // participant may have committed the transaction and then forgotten it.
        let forgot =
            matches!(why, Refusal::Late | Refusal::EpochLate) && running.phase == Phase::Alone;
        if why == Refusal::EpochLate {
            self.lose_epoch(now, txn);
        }
        if forgot {
            self.answer(txn, Answer::Unknown);
            self.remove(txn);
        } else {
            self.abort(now, txn, Cause::Refused { by, why });
        }
        Ok(())
    }

    pub(super) fn decided_alone(&mut self, txn: TxnId, result: OnePhase) -> Result<(), StepError> {
        let running = self.running.get(&txn).ok_or(StepError::Unknown(txn))?;
        if running.phase != Phase::Alone {
            return Err(StepError::Past(txn));
        }
        let votes = vec![result.value];
        let answer = match result.outcome {
            Outcome::Abort => Answer::Aborted(Cause::Votes(votes)),
            Outcome::Commit(path) => Answer::Committed { path, votes },
        };
        self.answer(txn, answer);
        self.remove(txn);
        Ok(())
    }

    pub(super) fn cancel(&mut self, now: Duration, txn: TxnId) -> Result<(), StepError> {
        match self.running.get(&txn).ok_or(StepError::Unknown(txn))?.phase {
            Phase::Voting { .. } => self.abort(now, txn, Cause::Cancelled),
            Phase::Deciding { outcome: None, .. } => self.record_abort(now, txn, Cause::Cancelled),
            _ => return Err(StepError::Past(txn)),
        }
        Ok(())
    }

    /// Aborts a transaction that is certainly not committed: the coordinator has not asked the log
    /// yet, or the log has refused. The abort needs no record, because the log treats an unknown
    /// transaction as aborted.
    pub(super) fn abort(&mut self, now: Duration, txn: TxnId, cause: Cause) {
        self.answer(txn, Answer::Aborted(cause));
        self.finish(now, txn, Outcome::Abort, false);
    }
}

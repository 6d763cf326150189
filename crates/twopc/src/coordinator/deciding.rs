//! Handles the second phase of a transaction. This phase starts with the last vote, and ends when
//! the decision log has decided.

use std::time::Duration;

use super::{Answer, Cause, Coordinator, Phase, Running, StepError};
use crate::{Decision, LogRefusal, Outcome, Proposal, TxnId, Verdict};

impl Running {
    /// Builds the request that asks the log to decide this transaction.
    pub(super) fn proposal(&self, txn: TxnId, floor: TxnId) -> Proposal {
        let verdict = match &self.phase {
            Phase::Deciding { outcome: Some(outcome), .. } => Verdict::Outcome(outcome.clone()),
            _ => Verdict::LastAgent {
                part: self.own.clone().unwrap_or_default(),
                terms: self.terms.clone(),
                votes: self.votes().collect(),
            },
        };
        Proposal { txn, floor, listeners: self.listeners().collect(), verdict }
    }
}

impl Coordinator {
    /// Handles the log's decision. This decision is final, even if it differs from the proposal.
    pub(super) fn decided(
        &mut self,
        now: Duration,
        txn: TxnId,
        decision: Decision,
    ) -> Result<(), StepError> {
        let running = self.running.get_mut(&txn).ok_or(StepError::Unknown(txn))?;
        let Phase::Deciding { cause, .. } = &running.phase else {
            return Err(StepError::Past(txn));
        };
        let answer = match (&decision.outcome, decision.own) {
            (Outcome::Commit(path), own) => Answer::Committed {
                path: path.clone(),
                votes: running.votes().chain(own).collect(),
            },
            // `own` is the log's own vote. The log has a vote only if it took part in the
            // transaction, and then it has computed the outcome from the votes. So report the votes
            // as the cause of the abort.
            (Outcome::Abort, Some(own)) => {
                Answer::Aborted(Cause::Votes(running.votes().chain([own]).collect()))
            }
            (Outcome::Abort, None) => Answer::Aborted(cause.clone()),
        };
        let recorded = running.listeners().next().is_some();
        running.own = None;
        self.answer(txn, answer);
        self.finish(now, txn, decision.outcome, recorded);
        Ok(())
    }

    /// Called if the log refused to decide, or did not answer. An earlier request may have recorded
    /// a commit, or may still record one. This method reports an abort only if both cases are
    /// impossible.
    pub(super) fn undecided(
        &mut self,
        now: Duration,
        txn: TxnId,
        why: Option<LogRefusal>,
    ) -> Result<(), StepError> {
        let running = self.running.get_mut(&txn).ok_or(StepError::Unknown(txn))?;
        let Phase::Deciding { outcome, uncertain, .. } = &mut running.phase else {
            return Err(StepError::Past(txn));
        };
        // No further answer to the last request will come. So schedule the retry after the normal
        // pause, without the extra wait of `decide_resend_after`.
        let due = running.due.min(now + self.config.pause(running.attempts));
        self.due.remove(&(running.due, txn));
        self.due.insert((due, txn));
        running.due = due;
        let Some(why) = why else {
            *uncertain = true;
            return Ok(());
        };
        let ended = why == LogRefusal::EpochEnded;
        if ended && mutant!(ShutOutSaysAborted) {
            *uncertain = false;
        }
        if !*uncertain {
            self.abort(now, txn, Cause::Log(why));
        } else if ended {
            // The log has no decision now, but an earlier request may have recorded a commit. After
            // the epoch ended, another coordinator may have completed this commit and removed it
            // from the log. So the outcome stays unknown.
            self.answer(txn, Answer::Unknown);
            self.remove(txn);
        } else if *outcome != Some(Outcome::Abort) {
            self.record_abort(now, txn, Cause::Log(why));
        }
        if ended {
            self.lose_epoch(now, txn);
        }
        Ok(())
    }

    /// Changes the proposal to an abort. If an earlier request has already recorded a commit, the
    /// commit remains final.
    pub(super) fn record_abort(&mut self, now: Duration, txn: TxnId, cause: Cause) {
        let outcome = Some(Outcome::Abort);
        self.enter_phase(now, txn, Phase::Deciding { outcome, uncertain: true, cause });
    }
}

//! The interface of a participant in a transaction.

use std::{error::Error, time::Duration};

use bytes::Bytes;

use crate::{BoxFuture, Outcome, Patience, Refusal, Rule, TxnId, Vote};

/// Anything that can prepare a transaction: a shard, a database, a queue.
///
/// The coordinator can repeat a call while an earlier call for the same transaction is still
/// running. Calls can also arrive late or in another order. So an implementation must use the
/// transaction's id to recognise repeated and late calls.
/// [`ResourceManager`](crate::ResourceManager) does all of this for a store that has a log and
/// locks. An adapter for an external database must itself follow these rules:
///
/// 1. `prepare` returns a vote only when the promise is durable. The participant holds every lock,
///    including shared ones, until `finish`.
/// 2. Only `finish` ends a promise, never a timeout or a heuristic. A participant that stays
///    prepared for a long time must get the outcome from the decision log. It can call
///    [`DecisionLog::resolve`](crate::DecisionLog::resolve) itself. Or it can list the transaction
///    in [`in_doubt`](Self::in_doubt), so that the application asks the log.
/// 3. A participant never takes part in a transaction twice. If the participant has already
///    committed the transaction, it refuses `prepare` and `commit_one_phase` with
///    [`Refusal::Late`]. For `commit_one_phase`, it may instead repeat its first answer. To
///    recognise the transaction after a crash, the participant must write the transaction's id and
///    the changes in the same durable step.
/// 4. `finish` succeeds and changes nothing if the transaction is already finished. The same holds
///    for an abort of a transaction that was never prepared. An abort can even arrive after the
///    commit: the log removes finished commits, and answers a late `resolve` with an abort.
pub trait Participant: Send + Sync {
    /// Takes the locks, does all work that can still be undone, and promises to carry out the
    /// outcome, whether it is a commit or an abort.
    ///
    /// # Errors
    /// [`ParticipantError::Refused`] if the participant refuses to prepare.
    /// [`ParticipantError::Unavailable`] if it is unknown whether the participant is prepared.
    fn prepare(
        &self,
        txn: TxnId,
        part: Bytes,
        patience: Patience,
    ) -> BoxFuture<'_, Result<Vote, ParticipantError>>;

    /// Carries out the outcome durably and releases the locks. `receipt` comes from the
    /// participant's [vote](Vote::receipt). It is empty if the caller does not have this value, for
    /// example because the caller found the transaction with [`in_doubt`](Self::in_doubt).
    ///
    /// # Errors
    /// [`ParticipantError::NotPrepared`] if the outcome is a commit, but the participant is not
    /// prepared for it. This means that the participant has lost its durable promise. An operator
    /// must then repair the data. After [`ParticipantError::Unavailable`] the coordinator repeats
    /// the call.
    fn finish(
        &self,
        txn: TxnId,
        outcome: Outcome,
        receipt: Bytes,
    ) -> BoxFuture<'_, Result<(), ParticipantError>>;

    /// Carries out a transaction that has no other participant. The participant takes the locks,
    /// applies the [`Rule`](crate::Rule) to its own vote, and commits in one durable step.
    ///
    /// # Errors
    /// [`ParticipantError::Refused`] if the transaction has changed nothing, and will change
    /// nothing later. After [`ParticipantError::Unavailable`] the coordinator repeats the call, and
    /// the participant must not carry out the transaction twice.
    fn commit_one_phase(
        &self,
        txn: TxnId,
        terms: Bytes,
        part: Bytes,
        patience: Patience,
    ) -> BoxFuture<'_, Result<OnePhase, ParticipantError>>;

    /// Like [`commit_one_phase`](Self::commit_one_phase), but gets the coordinator's rule as an
    /// argument. The default implementation ignores this argument. That is correct if the
    /// participant has its own copy of the rule, or if the rule is always
    /// [`AllPrepared`](crate::AllPrepared).
    ///
    /// # Errors
    /// The same errors as [`commit_one_phase`](Self::commit_one_phase).
    fn commit_one_phase_by<'a>(
        &'a self,
        rule: &'a dyn Rule,
        txn: TxnId,
        terms: Bytes,
        part: Bytes,
        patience: Patience,
    ) -> BoxFuture<'a, Result<OnePhase, ParticipantError>> {
        let _ = rule;
        self.commit_one_phase(txn, terms, part, patience)
    }

    /// Returns up to `limit` transactions that have been in the prepared state for longer than
    /// `prepared_for`. The participant measures this time with its own clock. For each of these
    /// transactions, the application asks the decision log for the outcome and calls
    /// [`finish`](Self::finish).
    ///
    /// Implement this method. Without it, a transaction keeps its locks for ever if its coordinator
    /// dies before the decision. A participant that asks the log by itself returns an empty list.
    ///
    /// The default implementation returns no transaction. It fails if `limit` is 0, so that a
    /// caller can recognise it and warn.
    ///
    /// # Errors
    /// [`ParticipantError::Unavailable`].
    fn in_doubt(
        &self,
        prepared_for: Duration,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<TxnId>, ParticipantError>> {
        let _ = prepared_for;
        Box::pin(std::future::ready(match limit {
            0 => Err(ParticipantError::Unavailable(Box::new(InDoubtMissing))),
            _ => Ok(Vec::new()),
        }))
    }
}

/// The error of the default implementation of [`Participant::in_doubt`].
#[doc(hidden)]
#[derive(Debug, thiserror::Error)]
#[error("it does not implement `in_doubt`")]
pub struct InDoubtMissing;

/// The result of a transaction that a single participant decided.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct OnePhase {
    /// The outcome that the rule chose from the participant's vote.
    pub outcome: Outcome,
    /// The vote's value.
    pub value: Bytes,
}

/// Why a participant did not carry out a request.
#[derive(Debug, thiserror::Error)]
pub enum ParticipantError {
    /// The participant refuses to take part and holds no locks.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The caller told the participant to commit a transaction, but the participant is not prepared
    /// for this commit.
    #[error("the participant is not prepared for this commit")]
    NotPrepared,
    /// The participant does not answer. It is unknown whether the participant has carried out the
    /// request.
    #[error("the participant does not answer: {}", with_causes(.0.as_ref()))]
    Unavailable(Box<dyn Error + Send + Sync>),
}

/// The text of an error and of all its causes. Many error types of other libraries do not include
/// their causes in their text.
pub(crate) fn with_causes(error: &(dyn Error + Send + Sync + 'static)) -> String {
    let causes = std::iter::successors(error.source(), |&cause| cause.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

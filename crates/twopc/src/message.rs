//! The messages between coordinator and participant.

use bytes::Bytes;

use crate::{OnePhase, Outcome, Patience, Refusal, Vote};

/// A participant's answer.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Reply {
    /// The reply to [`Request::Prepare`]: the participant is prepared.
    Prepared(Vote),
    /// The reply to [`Request::CommitOnePhase`]: the participant has decided by itself.
    Alone(OnePhase),
    /// The reply to [`Request::Prepare`] or [`Request::CommitOnePhase`]: the participant refuses to
    /// take part in the transaction.
    Refused(Refusal),
    /// The reply to [`Request::Finish`]: the participant has carried out the outcome.
    Finished,
    /// The coordinator asked the participant to commit a transaction, but the participant is not
    /// prepared for this commit.
    NotPrepared,
    /// The participant does not answer. It is unknown whether the participant has carried out the
    /// request. The program that runs the coordinator does not have to send this reply, because the
    /// coordinator repeats the request anyway.
    Unavailable,
}

/// A coordinator's request to a participant.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Request {
    /// Promise to carry out the outcome, whether it is a commit or an abort. See
    /// [`Participant::prepare`](crate::Participant::prepare).
    Prepare {
        /// The participant's part.
        part: Bytes,
        /// What the participant does if other transactions hold the locks.
        patience: Patience,
    },
    /// Carry out the transaction as its only participant. See
    /// [`Participant::commit_one_phase`](crate::Participant::commit_one_phase).
    CommitOnePhase {
        /// The data that the [`Rule`](crate::Rule) needs to evaluate the vote. See
        /// [`Transaction::terms`](crate::Transaction::terms).
        terms: Bytes,
        /// The transaction's only part.
        part: Bytes,
        /// What the participant does if other transactions hold the locks.
        patience: Patience,
    },
    /// Carry out the outcome. See [`Participant::finish`](crate::Participant::finish).
    Finish {
        /// The outcome.
        outcome: Outcome,
        /// The `receipt` field of the participant's [vote](Vote::receipt). Empty if the coordinator
        /// does not have this value.
        receipt: Bytes,
    },
}

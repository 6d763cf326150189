//! The interface of the log that records the outcome of each transaction.

use std::error::Error;

use bytes::Bytes;

use crate::participant::with_causes;
use crate::{BoxFuture, Epoch, Outcome, ParticipantId, Refusal, TxnId};

/// The log that decides the outcome of transactions. The first decision that the log records for a
/// transaction is final. If the log is replicated, the protocol does not block when a coordinator
/// is lost.
///
/// [`Decisions`](crate::Decisions) implements these rules in memory, for use with a write-ahead
/// log. Other implementations must follow the rules themselves:
///
/// 1. The log makes a decision durable before it returns the decision, even if an earlier call has
///    already put the decision into memory.
/// 2. An *epoch* is a number that the log assigns to a coordinator. The log records a commit only
///    while the epoch of the transaction is *live*, which means that it has not ended. A
///    transaction below the epoch's [floor](Proposal::floor) can no longer commit.
/// 3. The log keeps a decision until the epoch's floor is above the transaction, or until the epoch
///    has ended. The log also keeps a commit until all of its [listeners](Proposal::listeners) have
///    carried it out.
/// 4. A transaction that the log does not know counts as aborted (*presumed abort*), and stays
///    aborted.
pub trait DecisionLog: Send + Sync {
    /// Assigns a new epoch, and ends the earlier epochs of the same `owner`. A coordinator calls
    /// this method when it starts. So its requests from before a restart can no longer commit
    /// anything.
    ///
    /// # Errors
    /// See [`LogError`].
    fn open<'a>(&'a self, owner: &'a [u8]) -> BoxFuture<'a, Result<Epoch, LogError>>;

    /// Records a decision, unless the transaction already has one. Returns the final decision,
    /// which can differ from the proposed decision.
    ///
    /// If the log has [its own part](Verdict::LastAgent) in the transaction, it can wait for locks
    /// as long as necessary. During this wait:
    ///
    /// - A repeated call joins the same wait and returns the same decision.
    /// - A proposal of [`Outcome::Abort`] ends the wait, and the log records the abort at once. The
    ///   coordinator sends this proposal when its caller gives up.
    ///
    /// # Errors
    /// See [`LogError`]. [`LogError::Refused`] means that this call has recorded nothing, and will
    /// record nothing later. But an earlier call may have recorded a decision.
    fn decide(&self, proposal: Proposal) -> BoxFuture<'_, Result<Decision, LogError>>;

    /// Returns the outcome of a transaction to a blocked participant. If there is no decision yet,
    /// records an abort.
    ///
    /// There is one exception: if a call of [`decide`](Self::decide) is already waiting for locks,
    /// `resolve` should wait for that call and return its decision.
    ///
    /// # Errors
    /// See [`LogError`]. [`LogRefusal::EpochEnded`] means that another log has assigned the epoch.
    /// Only that log knows the outcome.
    fn resolve(&self, txn: TxnId) -> BoxFuture<'_, Result<Decision, LogError>>;

    /// Removes transactions that every participant has carried out. If the call is lost,
    /// [`unfinished`](Self::unfinished) reports these transactions again.
    ///
    /// # Errors
    /// See [`LogError`].
    fn forget(&self, txns: Vec<TxnId>, floor: TxnId) -> BoxFuture<'_, Result<(), LogError>>;

    /// Ends an epoch. The epoch's uncommitted transactions can no longer commit.
    ///
    /// # Errors
    /// See [`LogError`].
    fn end(&self, epoch: Epoch) -> BoxFuture<'_, Result<(), LogError>>;

    /// Returns committed transactions that a participant may still have to carry out. Each of them
    /// belongs to the caller's epoch `own`, or to an epoch that has ended. The list is in ascending
    /// order and has at most `limit` items. It contains only ids that are greater than `after`.
    ///
    /// A coordinator calls this method when it starts, and regularly after that. It takes over the
    /// returned transactions with [`Input::Adopt`](crate::coordinator::Input::Adopt).
    ///
    /// # Errors
    /// See [`LogError`].
    fn unfinished(
        &self,
        own: Epoch,
        after: TxnId,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<Unfinished>, LogError>>;
}

/// A coordinator's request to record a decision.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Proposal {
    /// The transaction to decide.
    pub txn: TxnId,
    /// The lowest transaction of the epoch that may still need a decision. Every lower transaction
    /// is already decided, or the coordinator will never ask the log to decide it.
    pub floor: TxnId,
    /// The participants that must carry out a commit before the log can remove it. Read-only
    /// participants are not included.
    ///
    /// If the list is empty and the log has no part of its own, no participant has anything to
    /// write. Then the log does not have to record the commit. But if the log has already recorded
    /// an abort, it must report that abort.
    pub listeners: Vec<Listener>,
    /// The decision, or the data from which the log itself makes the decision.
    pub verdict: Verdict,
}

/// A participant that must carry out a commit.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Listener {
    /// The participant.
    pub id: ParticipantId,
    /// Data from the participant's [vote](crate::Vote::receipt). The participant gets this data
    /// back with the outcome.
    pub receipt: Bytes,
}

impl From<ParticipantId> for Listener {
    fn from(id: ParticipantId) -> Self {
        Self { id, receipt: Bytes::new() }
    }
}

/// A decision, or the data that the log needs to make the decision.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Verdict {
    /// Every participant is prepared, and the coordinator's [`Rule`](crate::Rule) chose this
    /// outcome from their votes.
    Outcome(Outcome),
    /// The log itself also has a part in the transaction, and every other participant is prepared.
    /// The log takes the locks of its part and applies the coordinator's [`Rule`](crate::Rule). The
    /// log then stores the outcome and the changes of its part in one write. If the log refuses its
    /// part, it records nothing and returns [`LogRefusal::OwnPart`].
    ///
    /// While the log waits for locks, the other participants hold their locks. To prevent a
    /// deadlock, the log must come last in the [lock order](crate::Patience::InTurn). For example,
    /// always use the participant with the highest id as the log.
    LastAgent {
        /// The log's own part.
        part: Bytes,
        /// The data for the rule: [`Transaction::terms`](crate::Transaction::terms).
        terms: Bytes,
        /// The votes of the other participants, in the order of
        /// [`Transaction::parts`](crate::Transaction::parts). The log appends the vote of its own
        /// part.
        votes: Vec<Bytes>,
    },
}

/// The final decision about a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Decision {
    /// The outcome.
    pub outcome: Outcome,
    /// The value of the log's own vote, if the log took part in the transaction.
    pub own: Option<Bytes>,
}

/// A commit that some participants might not have carried out yet.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Unfinished {
    /// The transaction.
    pub txn: TxnId,
    /// The outcome.
    pub outcome: Outcome,
    /// The participants that must carry out the commit.
    pub listeners: Vec<Listener>,
}

/// Why a log refuses a request. A refused request never has an effect.
#[derive(Clone, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum LogRefusal {
    /// The epoch has ended, and the log has no decision for the transaction. This does not prove an
    /// abort, because the log removes a commit once all participants have carried it out.
    #[error("the decision log has ended the epoch of this coordinator")]
    EpochEnded,
    /// The maximum number of epochs or unfinished decisions is reached.
    #[error("the decision log is full")]
    Full,
    /// The proposal contains a part for the log itself, but this log cannot carry out such a part.
    #[error("this decision log cannot have its own part in a transaction")]
    NoOwnPart,
    /// The log was also a participant of the transaction, and refused its own part.
    #[error("the coordinator's own part was refused: {0}")]
    OwnPart(Refusal),
}

/// Why the log gave no result.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// The log refused the request.
    #[error(transparent)]
    Refused(#[from] LogRefusal),
    /// The log does not answer. It is unknown whether the log has carried out the request.
    #[error("the decision log does not answer: {}", with_causes(.0.as_ref()))]
    Unavailable(Box<dyn Error + Send + Sync>),
}

//! Transactions, votes and outcomes.

use std::{
    fmt,
    hash::{Hash, Hasher},
    sync::Arc,
};

use bytes::Bytes;

use crate::ParticipantId;

/// A transaction for the coordinator. The caller defines what the byte strings mean. The protocol
/// never interprets them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Transaction {
    /// The participants, and the part of the transaction that each of them carries out. Each
    /// participant occurs only once.
    pub parts: Vec<(ParticipantId, Bytes)>,
    /// The part that the [decision log](crate::DecisionLog) itself carries out, as the *last
    /// agent*. The log writes these changes together with the decision. Compared with an ordinary
    /// participant, this saves one round trip and one record. Not every log can act as the last
    /// agent.
    pub own: Option<Bytes>,
    /// The data that the [`Rule`] needs to evaluate the votes, such as a tree of comparisons. Empty
    /// if the rule needs none.
    pub terms: Bytes,
    /// Whether the transaction is allowed to wait for locks.
    pub patience: Patience,
}

/// Whether an attempt waits for locks that other transactions hold. Use `None` for the first
/// attempts. After a few [`Conflict`](Refusal::Conflict) refusals, use `InTurn`. With `InTurn`, the
/// attempt gets the locks if it can wait long enough.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Patience {
    /// If other transactions hold the locks, the participant refuses the attempt. The coordinator
    /// asks all participants at the same time.
    #[default]
    None,
    /// The attempt waits in a queue, first come, first served. The coordinator asks the
    /// participants one after the other, in ascending order of their ids. All waiting attempts use
    /// the same order, so there is no deadlock.
    InTurn,
}

/// The outcome of a transaction. The protocol itself interprets only `Abort`. A transaction without
/// a recorded outcome counts as aborted.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Outcome {
    /// No participant changed anything.
    Abort,
    /// Every participant commits. The bytes say which branch of the transaction to carry out, for
    /// example `then` or `else`. They are empty if the transaction has only one branch.
    Commit(Bytes),
}

/// A participant's promise that it can carry out either outcome: commit the transaction or abort
/// it. The participant holds its locks and can keep this promise even after a crash.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Vote {
    /// Data for the [`Rule`] and for the caller, such as the results of comparisons and reads. The
    /// caller gets its answer as soon as the outcome is decided, before the participant carries out
    /// the outcome. So this field must contain everything that the caller needs from this
    /// participant.
    pub value: Bytes,
    /// Whether the participant only read data. A read-only participant holds its locks until it
    /// gets the outcome, but has nothing to write. So the recorded decision does not list it.
    pub read_only: bool,
    /// Data that the participant gets back together with the outcome. For example, the data can be
    /// the transaction's name in a foreign database. This data is stored with the decision, so it
    /// survives a crash of the coordinator. Usually empty.
    pub receipt: Bytes,
}

/// A participant's refusal to take part in a transaction. The participant is not prepared and holds
/// no locks, and the transaction is aborted.
#[derive(Clone, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Refusal {
    /// Other transactions hold or wait for the locks. A new attempt can succeed.
    #[error("locked by another transaction")]
    Conflict,
    /// The participant rejects its part permanently. The bytes contain the participant's reason. If
    /// these bytes are text, [`Display`](fmt::Display) writes this text.
    #[error("{}", text_of(.0))]
    Rejected(Bytes),
    /// The maximum number of prepared or waiting transactions is reached.
    #[error("the participant has too many transactions")]
    Full,
    /// The participant has already finished this transaction, or the transaction is so old that the
    /// participant no longer knows whether it took part. In both cases the participant refuses,
    /// because it must never take part in a transaction twice.
    #[error("the participant no longer takes part in this transaction")]
    Late,
    /// The participant has forgotten the transaction's epoch, because it has seen too many newer
    /// epochs. The coordinator then gets a new epoch from the decision log.
    #[error("the participant no longer takes part in transactions of this epoch")]
    EpochLate,
}

fn text_of(reason: &[u8]) -> &str {
    let is_text = |text: &&str| {
        !text.is_empty() && text.chars().all(|letter| !letter.is_control() || letter == '\n')
    };
    std::str::from_utf8(reason).ok().filter(is_text).unwrap_or("the participant rejects its part")
}

/// Turns the votes of all participants into an outcome. The result must depend only on the
/// arguments. The coordinator, the last agent or a single participant can evaluate the rule, and
/// all must get the same result.
///
/// ```
/// use bytes::Bytes;
/// use conclave_twopc::{Outcome, Rule};
///
/// /// An etcd transaction. Each vote is one byte: 1 if the participant's compares hold.
/// /// If not all of them hold, the transaction takes the else-branch.
/// struct Branch;
///
/// impl Rule for Branch {
///     fn outcome(&self, _terms: &Bytes, votes: &[Bytes]) -> Outcome {
///         let holds = votes.iter().all(|vote| vote[..] == [1]);
///         Outcome::Commit(Bytes::from_static(if holds { b"then" } else { b"else" }))
///     }
/// }
/// ```
pub trait Rule: Send + Sync {
    /// The outcome of a transaction with these [terms](Transaction::terms). `votes` are in the
    /// order of [`Transaction::parts`]. If the decision log takes part, its vote is last. The rule
    /// is evaluated only when every participant is prepared.
    fn outcome(&self, terms: &Bytes, votes: &[Bytes]) -> Outcome;
}

/// Wraps a `Rule`, so that a containing type can derive `PartialEq` and `Hash`. All values of this
/// type are equal and have the same hash.
#[derive(Clone)]
pub(crate) struct Judge(pub(crate) Arc<dyn Rule>);

impl PartialEq for Judge {
    fn eq(&self, _other: &Self) -> bool {
        true
    }
}

impl Eq for Judge {}

impl Hash for Judge {
    fn hash<H: Hasher>(&self, _state: &mut H) {}
}

impl fmt::Debug for Judge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Rule")
    }
}

/// The simplest rule: always commit. It does not need to check the votes, because a rule runs only
/// after every participant has prepared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AllPrepared;

impl Rule for AllPrepared {
    fn outcome(&self, _terms: &Bytes, _votes: &[Bytes]) -> Outcome {
        Outcome::Commit(Bytes::new())
    }
}

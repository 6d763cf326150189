//! What transactions across stores need from the node on which they run.

use std::{fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_commit::twopc::{BoxFuture, TxnId};
use conclave_consensus::NodeId;
use conclave_kv::Reader;

/// A node's access to its own replicas, and to the other members of the cluster. A number names
/// each store.
pub trait Node: Send + Sync {
    /// Applies a command through this node's replica of a store, and returns the reply of the state
    /// machine. For a client's command, the store checks the client's permissions. An empty command
    /// only prepares the store for its first transaction.
    ///
    /// # Errors
    /// [`CallError::Unreachable`] if this node does not serve the store. A deleted store still
    /// serves the commands of [members](Sender::Member).
    fn apply_here<'a>(
        &'a self,
        store: u64,
        sender: &'a Sender,
        command: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, CallError>>;

    /// Lets another member call [`apply_here`](Self::apply_here).
    ///
    /// # Errors
    /// The error of that member, [`CallError::Unreachable`] or [`CallError::Lost`].
    fn apply_at<'a>(
        &'a self,
        member: u64,
        store: u64,
        sender: &'a Sender,
        command: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, CallError>>;

    /// Lets another member call [`Across::running`](crate::Across::running). `None` if the member
    /// does not answer.
    fn running_at(&self, member: u64, txns: Vec<TxnId>) -> BoxFuture<'_, Option<Running>>;

    /// The other members with a replica of a store, in the order in which this node should ask
    /// them.
    fn elsewhere(&self, store: u64) -> Vec<u64>;

    /// Whether a store is deleted. Must return true only if the deletion is certain, and not
    /// because this node's list of stores is old.
    fn is_deleted(&self, store: u64) -> BoxFuture<'_, bool>;

    /// Whether the data of a deleted store is removed. Must return true only if the removal is
    /// certain.
    fn is_removed(&self, store: u64) -> BoxFuture<'_, bool>;

    /// The state of this node's replica of a store, even if the store is deleted.
    fn reader(&self, store: u64) -> Option<Reader>;

    /// Waits until this node's replica of a store has applied all entries that were committed
    /// before the call. Gives up after a limited time.
    fn catch_up(&self, store: u64) -> BoxFuture<'_, ()>;

    /// This node's replicas that have [unfinished transactions](Reader::is_in_transactions).
    fn in_transactions(&self) -> Vec<Replica>;

    /// Completes when [`in_transactions`](Self::in_transactions) may contain a new replica.
    fn transactions_begin(&self) -> BoxFuture<'_, ()>;
}

/// The settings of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Config {
    /// The id of the node.
    pub member: NodeId,
    /// The election timeout of the stores. The timeouts of the recovery are derived from it.
    pub election_timeout: Duration,
    /// Maximum time for a client's transaction, with all its attempts.
    pub request_timeout: Duration,
    /// A transaction manager ends if no transaction uses it for this long.
    pub idle_max: Duration,
}

/// A node's replica of a store.
#[derive(Clone, Debug)]
pub struct Replica {
    /// The id of the store.
    pub store: u64,
    /// The state that the replica has applied.
    pub reader: Reader,
    /// Whether this replica leads the store.
    pub leads: bool,
    /// Whether this replica leads the store, or knows another leader.
    pub has_leader: bool,
}

/// The sender of a command. A store checks the sender's permissions.
#[derive(Clone, PartialEq, Eq)]
pub enum Sender {
    /// A member of the cluster on its own behalf. A member has all permissions.
    Member,
    /// A client that names no user.
    Anonymous,
    /// A client with this token.
    Token(Bytes),
    /// A client whose certificate has this common name.
    Certificate(Arc<str>),
}

impl fmt::Debug for Sender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Member => f.write_str("Member"),
            Self::Anonymous => f.write_str("Anonymous"),
            // A token is a secret.
            Self::Token(_) => f.write_str("Token(..)"),
            Self::Certificate(name) => f.debug_tuple("Certificate").field(name).finish(),
        }
    }
}

/// Transactions that a node still coordinates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Running {
    /// Transactions for which the coordinator knows no outcome yet.
    pub undecided: Vec<TxnId>,
    /// Decided transactions. The coordinator is sending their outcomes to the stores.
    pub decided: Vec<TxnId>,
}

/// The cause of an error. This crate passes the cause on to its caller.
pub type Reason = Box<dyn std::error::Error + Send + Sync>;

/// Why a command has no reply from its store. An error describes only this copy of the command. A
/// step of two-phase commit can have earlier copies.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The member cannot be reached, or does not serve the store. The command had no effect.
    #[error("no member with a replica of the store answers")]
    Unreachable,
    /// The member that serves the store has refused the command. The command had no effect.
    #[error("{0}")]
    Refused(Reason),
    /// The store is deleted, but its data may still exist. The command had no effect. Only the
    /// command of a client gets this error.
    #[error("the store is deleted")]
    Deleted,
    /// The store is deleted, and its data is removed. The command had no effect.
    #[error("the data of the store is removed")]
    Removed,
    /// The connection to the member broke. The command can still take effect.
    #[error("the connection to the member that serves this store was lost")]
    Lost,
    /// No member has answered in time. The command can still take effect.
    #[error("the store did not answer in time")]
    Timeout,
    /// The command has failed in another way, and can still take effect.
    #[error("{0}")]
    Open(Reason),
}

impl CallError {
    /// Whether the command may have taken effect, or can take effect later.
    #[must_use]
    pub fn is_open(&self) -> bool {
        matches!(self, Self::Lost | Self::Timeout | Self::Open(_))
    }
}

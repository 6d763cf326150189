//! Defines how transactions across stores reach the replicas of this node.
//!
//! These transactions identify a store by id, not by name. A deleted store must still learn the
//! outcomes of its transactions, and by then its name can belong to a new store.

use std::sync::Arc;

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use conclave_kv::Reader;

use super::{BoxFuture, ServedStore};

/// Finds the replicas of stores by the ids of the stores.
pub trait Replicas: Send + Sync {
    /// The name of a store, even if the store is deleted. `None` if this node does not know the
    /// store.
    fn name(&self, store: u64) -> Option<String>;

    /// This node's replica of a store, even if the store is deleted.
    fn replica(&self, store: u64) -> Option<Arc<dyn Replica>>;

    /// The other members with a replica of a store, in the order in which this node should ask
    /// them.
    fn elsewhere(&self, store: u64) -> Vec<u64>;

    /// Whether a store is deleted. Returns true only after a read barrier on the catalog has
    /// confirmed the deletion.
    fn is_deleted(&self, store: u64) -> BoxFuture<'_, bool>;

    /// Whether the data of a deleted store is removed. Returns true only after a read barrier on
    /// the catalog has confirmed the removal.
    fn is_removed(&self, store: u64) -> BoxFuture<'_, bool>;

    /// This node's replicas whose stores may have unfinished transactions. A transaction is
    /// unfinished in a store in two cases. In the first case, the store's part is prepared and has
    /// no outcome yet. In the second case, the store has decided to commit, but does not know yet
    /// that all other stores have applied the commit.
    fn in_transactions(&self) -> Vec<Arc<dyn Replica>>;

    /// Completes when [`in_transactions`](Self::in_transactions) may contain a new replica.
    fn transactions_begin(&self) -> BoxFuture<'_, ()>;
}

/// This node's replica of a store.
pub trait Replica: Send + Sync {
    /// The id of the store.
    fn store_id(&self) -> u64;

    /// The backend for clients. `None` if this node does not serve the store to clients now, for
    /// example because the store is deleted.
    fn backend(&self) -> Option<Arc<dyn ServedStore>>;

    /// Whether commands should go through this replica. They should not while the replica arrives
    /// or leaves, because it would lose their replies.
    fn takes_commands(&self) -> bool;

    /// Replicates a command that comes from a member, not from a client. Returns the reply of the
    /// state machine. Retries for a limited time, but only if the failed attempt certainly had no
    /// effect.
    ///
    /// # Errors
    /// The errors of etcd.
    fn propose(&self, command: Bytes) -> BoxFuture<'_, Result<Bytes, EtcdError>>;

    /// Waits until this node has applied all entries that were committed before the call. Gives up
    /// when the replica ends, or after the request timeout.
    fn catch_up(&self) -> BoxFuture<'_, ()>;

    /// The reader of the store's state. The state contains only the entries that this node has
    /// applied.
    fn reader(&self) -> &Reader;

    /// Whether this node leads the store.
    fn leads(&self) -> bool;

    /// Whether this node [leads](Self::leads) the store, or knows that another node is the leader.
    fn has_leader(&self) -> bool;
}

//! What the tasks that move and delete stores need from the node on which they run.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use conclave_catalog::{self as catalog, Changed, Command, Move, Refusal};
use conclave_consensus::{GroupId, Membership, MembershipChange, NodeId, ReplicaId, Status};
use conclave_kv::{Reader, stores::Seal};
use futures::future::BoxFuture;
use tokio::time::Instant;

/// A node's access to the catalog, to its own replicas, and to the other members of the cluster.
pub trait Node: Send + Sync {
    /// The settings of the node.
    fn config(&self) -> Config;

    /// The time since 1970 by this node's clock.
    fn unix_time(&self) -> Duration;

    /// Changes the catalog. Returns after this node has applied the change, or after a timeout.
    fn change(&self, command: Command) -> BoxFuture<'_, Result<Changed, Error>>;

    /// Calls [`catalog::plan`], which can take some milliseconds. Returns no moves if it fails.
    fn plan(&self, catalog: &catalog::Reader) -> BoxFuture<'_, Vec<Move>>;

    /// This node's replica of a store, even if the store is deleted.
    fn replica(&self, group: GroupId) -> Option<Arc<dyn Replica>>;

    /// Stops serving the clients of a store until the given time, or longer if the removal of the
    /// replica has begun by then. Completes when their earlier proposals have their replies.
    fn suspend(&self, group: GroupId, until: Instant) -> BoxFuture<'_, ()>;

    /// Lets another member call [`seal_here`](crate::seal_here). Can wait forever.
    fn seal_at(&self, member: NodeId, group: GroupId, seal: Seal) -> BoxFuture<'_, Option<bool>>;

    /// Lets another member call [`prepare_removal`](crate::prepare_removal). Can wait forever.
    fn prepare_removal_at(&self, member: NodeId, group: GroupId) -> BoxFuture<'_, ()>;

    /// Asks the node of a replica whether this replica passes a read barrier, and has found
    /// no damage. Can wait forever.
    fn is_healthy_at(&self, group: GroupId, replica: catalog::Replica) -> BoxFuture<'_, bool>;

    /// Uploads the last changes of a sealed store. Returns false if the store has an archive that
    /// still lacks them after some seconds.
    fn archive_end(&self, _group: GroupId) -> BoxFuture<'_, bool> {
        Box::pin(async { true })
    }
}

/// A node's replica of a store.
pub trait Replica: Send + Sync {
    /// The state that the replica has applied.
    fn reader(&self) -> &Reader;

    /// The membership that the replica has applied. `None` unless the replica leads now, and has
    /// led for at least `span`.
    fn membership_if_led_for(&self, span: Duration) -> BoxFuture<'_, Option<Membership>>;

    /// The status of the consensus engine. `None` if the replica has stopped.
    fn status(&self) -> BoxFuture<'_, Option<Status>>;

    /// Proposes a command in the name of the member, and returns the reply of the state machine.
    /// Retries until the deadline, but only if the command certainly had no effect.
    fn propose(&self, command: Bytes, deadline: Instant)
    -> BoxFuture<'_, Result<Bytes, EtcdError>>;

    /// Whether the replica leads, and no change of the membership is in progress.
    fn is_settled(&self) -> BoxFuture<'_, bool>;

    /// Adds a learner to the group.
    fn add_learner(&self, id: ReplicaId, node: NodeId) -> BoxFuture<'_, Result<(), Reason>>;

    /// Changes the membership of the group.
    fn reconfigure(&self, changes: Vec<MembershipChange>) -> BoxFuture<'_, Result<(), Reason>>;
}

/// The settings of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Config {
    /// The id of the node.
    pub member: NodeId,
    /// The election timeout of the stores.
    pub election_timeout: Duration,
    /// Maximum time to seal a store, with all attempts.
    pub request_timeout: Duration,
    /// If a node does not answer for this long, its replicas move to other nodes. `None` means
    /// never.
    pub repair_after: Option<Duration>,
    /// Minimum time between the deletion of a store and the removal of its data.
    pub retention: Duration,
    /// If a deleted store may still be in a transaction, the removal of its data is postponed by
    /// this time.
    pub purge_pause: Duration,
}

/// The cause of an error. This crate logs the cause, or passes it on to its caller.
pub type Reason = Box<dyn std::error::Error + Send + Sync>;

/// Why a task has not changed the catalog, or does not know whether it has.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The catalog has refused a change.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// One of etcd's errors, for example because the catalog has no leader.
    #[error(transparent)]
    Etcd(#[from] EtcdError),
    /// The catalog no longer has the store.
    #[error("there is no such store")]
    NotFound,
    /// The store was restored in the meantime.
    #[error("the store is not deleted")]
    NotDeleted,
    /// A transaction across stores still needs the data of the store.
    #[error("the store has unfinished transactions across stores")]
    InTransactions,
    /// The store does not say whether a transaction needs its data.
    #[error("the store does not answer")]
    Silent,
    /// The store can never answer again, and the request does not force its removal.
    #[error("the store has lost its quorum")]
    QuorumLost,
    /// The archive lacks the last changes, and the request does not force the removal.
    #[error("the archive lacks the last changes of the store")]
    NotArchived,
}

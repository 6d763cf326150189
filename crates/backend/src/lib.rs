#![doc = include_str!("../README.md")]
//!
//! The services do not take part in consensus. A service proposes a command and gets the state
//! machine's reply, or it waits for a read barrier and then reads the store. A program with its own
//! store implements [`Backend`]. The node implements the further roles of [`ServedStore`] too.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod awaited;
mod change;
mod feature;
pub mod fitness;
mod foreign;
mod replicas;
mod served;
mod standing;
mod stores;

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::Member;
use conclave_kv::Reader;
pub use conclave_replica::Room;
use thiserror::Error;

pub use self::change::{Add, Change, Replace, Update};
pub use self::feature::FeatureError;
pub use self::foreign::ForeignBackend;
pub use self::replicas::{Replica, Replicas};
pub use self::served::{Capacity, Coordination, Hosting, ReplicaProgress, ServedStore};
pub use self::standing::{Stage, Standing};
pub use self::stores::{
    CatalogView, NewStore, NodeAdmin, NodeChange, NodeHealth, NodeList, NodeState, OnlyDefault,
    StoreAdmin, StoreChange, StoreError, Stores, Uploads,
};
pub use conclave_auth::SimpleTokens;
use conclave_datadir::identity::Identity;
use conclave_metrics::BackendMetrics;

use crate::awaited::AwaitedKeys;

/// The future that a method of a trait object returns.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The least that the services need from a store.
pub trait Backend: Send + Sync {
    /// Replicates an encoded command of `conclave_kv`. Returns the state machine's reply after this
    /// member has applied the command. If the caller drops the future, the reply is lost, but the
    /// command can still take effect.
    ///
    /// # Errors
    /// See [`ProposeError`]. The error says whether the command can still take effect.
    fn propose(&self, command: Bytes) -> BoxFuture<'_, Result<Bytes, ProposeError>>;

    /// Waits until [`reader`](Self::reader) shows every write that any member acknowledged up to
    /// the time `now - age`. Here, `now` is the time of this call. With an `age` of zero, a read
    /// after the barrier is linearizable.
    ///
    /// # Errors
    /// See [`BarrierError`].
    fn read_barrier(&self, age: Duration) -> BoxFuture<'_, Result<(), BarrierError>>;

    /// The reader of this member's copy of the store. The copy contains the effects of every
    /// command that this member has applied.
    fn reader(&self) -> &Reader;

    /// The ids of this member and its cluster.
    fn identity(&self) -> Identity;

    /// The replica's consensus state. The services call this method often, so it must be cheap: a
    /// few atomic loads, and no lock that is held for long.
    fn raft(&self) -> RaftStatus;

    /// The cluster's members, ordered by id.
    fn members(&self) -> Vec<Member>;

    /// Asks the leader to change the membership. Returns the id of the affected member as soon as
    /// [`members`](Self::members) shows the change.
    ///
    /// # Errors
    /// The errors of etcd.
    fn change_members(&self, change: Change) -> BoxFuture<'_, Result<u64, EtcdError>>;

    /// Transfers leadership from this member, which must be the leader, to the member `to`.
    ///
    /// # Errors
    /// The errors of etcd.
    fn move_leader(&self, to: u64) -> BoxFuture<'_, Result<(), EtcdError>>;

    /// Asks the leader to renew a lease. Returns the lease's time to live in seconds, or `None` if
    /// the lease does not exist.
    ///
    /// # Errors
    /// The errors of etcd.
    fn renew_lease(&self, id: i64) -> BoxFuture<'_, Result<Option<i64>, EtcdError>>;

    /// The remaining time to live of a lease in seconds, by the leader's clock. `None` if the lease
    /// does not exist.
    ///
    /// # Errors
    /// The errors of etcd.
    fn lease_left(&self, id: i64) -> BoxFuture<'_, Result<Option<i64>, EtcdError>>;

    /// The requests that wait until a key of the store changes.
    fn awaited_keys(&self) -> &AwaitedKeys;

    /// The size of this member's data on disk.
    fn storage(&self) -> StorageStatus;

    /// The node's metrics for `/metrics`. The services add their own metrics.
    fn metrics(&self) -> BackendMetrics;
}

/// The consensus state of a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RaftStatus {
    /// The replica's current term, or its ballot number under Multi-Paxos.
    pub term: u64,
    /// The leader's member id, if known.
    pub leader: Option<u64>,
    /// The last log position that is known to be committed.
    pub committed_index: u64,
    /// The last log position that this member has applied.
    pub applied_index: u64,
    /// Whether this member is a learner.
    pub is_learner: bool,
}

/// The size of a member's data on disk, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StorageStatus {
    /// Space that the files occupy in the file system.
    pub size_bytes: u64,
    /// The part of `size_bytes` that holds live data.
    pub in_use_bytes: u64,
}

/// Why a command got no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum ProposeError {
    /// A queue is full; the command has no effect.
    #[error("too many requests")]
    Overloaded,
    /// There is no leader; the command has no effect.
    #[error("no leader")]
    NoLeader,
    /// The command was not chosen and never will be.
    #[error("the proposal was dropped")]
    Dropped,
    /// The command exceeds the maximum size of a log entry.
    #[error("the command is too large")]
    TooLarge,
    /// The leader was lost before it answered; the command may still take effect.
    #[error("the proposal's outcome is unknown")]
    Unknown,
    /// The node is stopping; the command may still take effect.
    #[error("the node is stopping")]
    Stopped,
}

/// Why a read barrier failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum BarrierError {
    /// A queue is full.
    #[error("too many requests")]
    Overloaded,
    /// There is no leader, or the leader cannot confirm its leadership.
    #[error("no leader")]
    NoLeader,
    /// The leader changed during the wait.
    #[error("the leader changed")]
    LeaderChanged,
    /// The node is stopping.
    #[error("the node is stopping")]
    Stopped,
}

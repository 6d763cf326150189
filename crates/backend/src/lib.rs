#![doc = include_str!("../README.md")]
//!
//! The services do not take part in consensus. A service proposes a command and gets the state
//! machine's reply, or it waits for a read barrier and then reads the store. The node implements
//! [`Backend`] with a replica's handle. Tests implement the trait with only a state machine,
//! without consensus.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod awaited;
mod change;
mod feature;
#[doc(hidden)]
pub mod fitness;
mod replicas;
mod standing;
mod stores;

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

#[doc(hidden)]
pub use self::standing::{Stage, Standing};
use bytes::Bytes;
use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::Member;
use conclave_fair::Budget;
use conclave_kv::Reader;
use conclave_kv::feature::Feature;
pub use conclave_replica::Room;
use thiserror::Error;

pub use self::change::{Add, Change, Replace, Update};
pub use self::feature::FeatureError;
pub use self::replicas::{Replica, Replicas};
#[doc(hidden)]
pub use self::stores::NodeSurvey;
pub use self::stores::OnlyDefault;
pub use self::stores::{
    NewStore, NodeChange, NodeList, NodeState, StoreChange, StoreError, Stores,
};
pub use conclave_auth::SimpleTokens;
use conclave_datadir::identity::Identity;
use conclave_metrics::{BackendMetrics, NewerMetrics};

use crate::awaited::AwaitedKeys;

/// The future that a method of a trait object returns.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The part of a node that the services use.
pub trait Backend: Send + Sync {
    /// Replicates an encoded command of `conclave_kv`. Returns the state machine's reply after this
    /// member has applied the command. If the caller drops the future, the reply is lost, but the
    /// command can still take effect.
    ///
    /// # Errors
    /// See [`ProposeError`]. The error says whether the command can still take effect.
    fn propose(&self, command: Bytes) -> BoxFuture<'_, Result<Bytes, ProposeError>>;

    /// Has no effect, because the services do not call this method.
    #[deprecated(since = "0.1.1", note = "reads are never delayed")]
    fn read_delay(&self) -> Option<Duration> {
        None
    }

    /// Waits until [`reader`](Self::reader) shows every write that any member acknowledged up to
    /// the time `now - age`. Here, `now` is the time of this call. With an `age` of zero, a read
    /// after the barrier is linearizable.
    ///
    /// # Errors
    /// See [`BarrierError`].
    fn read_barrier(&self, age: Duration) -> BoxFuture<'_, Result<(), BarrierError>>;

    /// An upper bound for how far this member's copy of the store lags behind. For example, two
    /// seconds means that the copy contains every write that any member acknowledged at least two
    /// seconds ago. `None` if the bound is unknown. The default implementation returns `None`.
    fn state_age(&self) -> Option<Duration> {
        None
    }

    /// The reader of this member's copy of the store. The copy contains the effects of every
    /// command that this member has applied.
    fn reader(&self) -> &Reader;

    /// The ids of this member and its cluster.
    fn identity(&self) -> Identity;

    /// The `cluster_id` in the headers of this store. Only clients see it. A store that can
    /// continue another past has an id of its own. The method must be cheap.
    #[doc(hidden)]
    fn shown_cluster_id(&self) -> u64 {
        self.identity().cluster_id ^ self.reader().timeline()
    }

    /// The replica's consensus state. The services call this method often, so it must be cheap: a
    /// few atomic loads, and no lock that is held for long.
    fn raft(&self) -> RaftStatus;

    /// The `term` of [`raft`](Self::raft). The services need it for every answer.
    fn term(&self) -> u64 {
        self.raft().term
    }

    /// The `is_learner` of [`raft`](Self::raft). The services need it for every request.
    fn is_learner(&self) -> bool {
        self.raft().is_learner
    }

    /// Whether this member has just started and does not know yet if it is a learner. Calls wait
    /// meanwhile. The default is false.
    fn is_joining(&self) -> bool {
        false
    }

    /// Whether the replica has had no leader since its start. Calls that require a leader wait
    /// meanwhile. The default is false.
    fn awaits_first_leader(&self) -> bool {
        false
    }

    /// Whether no read barrier has succeeded since the start of the replica. Its state can then be
    /// of any age. The default is false.
    fn awaits_first_barrier(&self) -> bool {
        false
    }

    /// How far the replica has come since its start.
    #[doc(hidden)]
    fn standing(&self) -> Standing {
        Standing::CURRENT
    }

    /// Whether the backend writes the checkpoints that its state machine asks for. Otherwise,
    /// nobody can wait for the removal of compacted data.
    #[doc(hidden)]
    fn writes_checkpoints(&self) -> bool {
        false
    }

    /// Stops the node, because a task that it needs has panicked.
    #[doc(hidden)]
    fn task_panicked(&self, _name: &'static str) {}

    /// Whether calls that require a leader must fail now. By default, they fail whenever the
    /// replica knows no leader.
    fn is_leaderless(&self) -> bool {
        self.raft().leader.is_none()
    }

    /// Whether this backend has left its clients to other replicas. A backend that returns true
    /// promises that [`ProposeError::Stopped`] means that the command had no effect. The server
    /// then sends the call to another replica. The default is false.
    fn has_left(&self) -> bool {
        false
    }

    /// The tokens that the store has issued since the start of the replica. By default, the server
    /// collects the tokens itself, beginning with its first call to the store.
    fn tokens(&self) -> Option<Arc<SimpleTokens>> {
        None
    }

    /// Asks the other members for the token with this digest, and adds the token to
    /// [`tokens`](Self::tokens) if they know it. The default implementation does nothing.
    fn search_token(&self, _digest: Bytes) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }

    /// The error to send to a client whose command has timed out.
    fn late(&self, _waited: Duration) -> EtcdError {
        match self.raft().leader {
            Some(_) => EtcdError::Timeout,
            None => EtcdError::TimeoutDueToConnectionLost,
        }
    }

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

    /// Call this before you propose a command that older versions do not know. Returns `Ok` after
    /// every member has confirmed that it supports the feature. The first use of a feature needs an
    /// answer from every member; later calls return immediately.
    ///
    /// The default implementation refuses every feature that the store does not use yet.
    ///
    /// # Errors
    /// See [`FeatureError`]. The text of the error is for the client.
    fn require(&self, feature: Feature) -> BoxFuture<'_, Result<(), FeatureError>> {
        let is_in_use = self.reader().feature_level() >= feature.level();
        let outcome = if is_in_use { Ok(()) } else { Err(EtcdError::NotCapable.into()) };
        Box::pin(std::future::ready(outcome))
    }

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

    /// Like [`lease_left`](Self::lease_left), for several leases. The result is shorter than `ids`
    /// if the leader does not answer. The default implementation calls `lease_left` for one lease
    /// after the other.
    fn leases_left(&self, ids: &[i64]) -> BoxFuture<'_, Vec<Option<i64>>> {
        let ids = ids.to_vec();
        Box::pin(async move {
            let mut left = Vec::with_capacity(ids.len());
            for id in ids {
                let Ok(seconds) = self.lease_left(id).await else { break };
                left.push(seconds);
            }
            left
        })
    }

    /// The id of the store, which is also the id of its consensus group. By default, this is the id
    /// of the store `default`.
    fn store_id(&self) -> u64 {
        conclave_catalog::DEFAULT.0
    }

    /// The memory budget of the node. The account of this store has the id
    /// [`store_id`](Self::store_id). By default, the server creates a budget from its settings.
    fn budget(&self) -> Option<Budget> {
        None
    }

    /// The maximum size of the store in bytes, if the store has its own quota. Otherwise,
    /// `--quota-backend-bytes` applies.
    fn quota_bytes(&self) -> Option<u64> {
        None
    }

    /// Completes when this member stops serving the store, for example because the store is
    /// deleted. The server then ends the store's streams and drops this backend. For the store
    /// `default`, the future never completes, because that store runs as long as the server.
    fn stopped(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }

    /// The requests that wait until a key of the store changes.
    fn awaited_keys(&self) -> &AwaitedKeys;

    /// The size of this member's data on disk.
    fn storage(&self) -> StorageStatus;

    /// Whether the disks of this member have enough free space for new commands. The services call
    /// this method for every command, so it must be cheap. By default, there is always enough
    /// space.
    fn room(&self) -> Room {
        Room::Enough
    }

    /// Whether too many other members have almost full disks. If so, new data would soon fail to
    /// reach a quorum. The services call this method for every command, so it must be cheap. The
    /// default is false.
    fn others_are_full(&self) -> bool {
        false
    }

    /// A member whose disk this store would fill, if possible this member. The method must be
    /// cheap.
    #[doc(hidden)]
    fn outgrown_member(&self) -> Option<u64> {
        None
    }

    /// If this store's keys need this much memory, another member with a replica has no memory for
    /// more. The services call this method for every command, so it must be cheap. By default,
    /// there is no limit.
    fn others_keys_bytes_max(&self) -> Option<u64> {
        None
    }

    /// The node's metrics for `/metrics`. The services add their own metrics.
    fn metrics(&self) -> BackendMetrics;

    /// The metrics for `/metrics` that were added after Conclave's first release. By default, there
    /// are none.
    fn newer_metrics(&self) -> NewerMetrics {
        NewerMetrics::default()
    }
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

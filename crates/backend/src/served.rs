//! Defines what the services need from a store beyond [`Backend`], in one trait for each role.
//!
//! No method has a default, so the compiler finds a missing one.
//! [`ForeignBackend`](crate::ForeignBackend) adds these roles to a plain [`Backend`].

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use conclave_fair::Budget;

use crate::{Backend, BoxFuture, FeatureError, Room, SimpleTokens, Standing};

/// A store in all its roles, as the services use it. Each type with these roles has this trait.
pub trait ServedStore: Backend + ReplicaProgress + Hosting + Capacity + Coordination {}

impl<T: Backend + ReplicaProgress + Hosting + Capacity + Coordination> ServedStore for T {}

/// How far a replica has come, and whether it has a leader.
pub trait ReplicaProgress {
    /// An upper bound for how far this member's copy of the store lags behind. For example, two
    /// seconds means that the copy contains every write that any member acknowledged at least two
    /// seconds ago. `None` if the bound is unknown.
    fn state_age(&self) -> Option<Duration>;

    /// The `term` of [`Backend::raft`]. The services need it for every answer.
    fn term(&self) -> u64;

    /// The `is_learner` of [`Backend::raft`]. The services need it for every request.
    fn is_learner(&self) -> bool;

    /// Whether this member has just started and does not know yet if it is a learner. Calls wait
    /// meanwhile.
    fn is_joining(&self) -> bool;

    /// Whether the replica has had no leader since its start. Calls that require a leader wait
    /// meanwhile.
    fn awaits_first_leader(&self) -> bool;

    /// Whether no read barrier has succeeded since the start of the replica. Its state can then be
    /// of any age.
    fn awaits_first_barrier(&self) -> bool;

    /// How far the replica has come since its start.
    fn standing(&self) -> Standing;

    /// Whether calls that require a leader must fail now.
    fn is_leaderless(&self) -> bool;

    /// The error to send to a client whose command has timed out.
    fn late(&self, waited: Duration) -> EtcdError;

    /// Lets all members pass on only `room` further writes, because this member's watches cannot
    /// take more. The limit ends with the next call, or after a second.
    fn limit_writes(&self, room: u64);
}

/// Which store a replica belongs to, and how its node runs it.
pub trait Hosting {
    /// The id of the store, which is also the id of its consensus group.
    fn store_id(&self) -> u64;

    /// The `cluster_id` in the headers of this store. Only clients see it. A store that can
    /// continue another past has an id of its own. The method must be cheap.
    fn shown_cluster_id(&self) -> u64;

    /// Whether this backend has left its clients to other replicas. A backend that returns true
    /// promises that [`Stopped`](crate::ProposeError::Stopped) means that the command had no
    /// effect. The server then sends the call to another replica.
    fn has_left(&self) -> bool;

    /// Completes when this member stops serving the store, for example because the store is
    /// deleted. The server then ends the store's streams and drops this backend. For the store
    /// `default`, the future never completes, because that store runs as long as the server.
    fn stopped(&self) -> BoxFuture<'_, ()>;

    /// Whether the backend writes the checkpoints that its state machine asks for. Otherwise,
    /// nobody can wait for the removal of compacted data.
    fn writes_checkpoints(&self) -> bool;

    /// Stops the node, because a task that it needs has panicked.
    fn task_panicked(&self, name: &'static str);
}

/// How much memory and disk space a store can use.
pub trait Capacity {
    /// The memory budget of the node. The account of this store has the id [`Hosting::store_id`].
    /// With `None`, the server creates a budget from its settings.
    fn budget(&self) -> Option<Budget>;

    /// The maximum size of the store in bytes, if the store has its own quota. Otherwise,
    /// `--quota-backend-bytes` applies.
    fn quota_bytes(&self) -> Option<u64>;

    /// Whether the disks of this member have enough free space for new commands. The services call
    /// this method for every command, so it must be cheap.
    fn room(&self) -> Room;

    /// Whether too many other members have almost full disks. If so, new data would soon fail to
    /// reach a quorum. The services call this method for every command, so it must be cheap.
    fn others_are_full(&self) -> bool;

    /// A member whose disk this store would fill, if possible this member. The method must be
    /// cheap.
    fn outgrown_member(&self) -> Option<u64>;

    /// If this store's keys need this much memory, another member with a replica has no memory for
    /// more. The services call this method for every command, so it must be cheap.
    fn others_keys_bytes_max(&self) -> Option<u64>;
}

/// What a replica learns from the other members: features, tokens and the deadlines of leases.
pub trait Coordination {
    /// Raises the store to [`LEVEL_BASE`](conclave_kv::feature::LEVEL_BASE). Call this before you
    /// propose a command that the store's level does not allow. If the cluster is below this level,
    /// every member must answer.
    ///
    /// # Errors
    /// See [`FeatureError`]. The text of the error is for the client.
    fn require_base_level(&self) -> BoxFuture<'_, Result<(), FeatureError>>;

    /// The tokens that the store has issued since the start of the replica. With `None`, the server
    /// collects the tokens itself.
    fn tokens(&self) -> Option<Arc<SimpleTokens>>;

    /// Asks the other members for the token with this digest, and adds the token to
    /// [`tokens`](Self::tokens) if they know it.
    fn search_token(&self, digest: Bytes) -> BoxFuture<'_, ()>;

    /// Like [`Backend::lease_left`], for several leases. The result is shorter than `ids` if the
    /// leader does not answer.
    fn leases_left(&self, ids: &[i64]) -> BoxFuture<'_, Vec<Option<i64>>>;
}

//! Defines why a store cannot be used or changed, and the gRPC code of each reason.

use conclave_api::errors::EtcdError;
use conclave_catalog::{AmendError, PlaceError, PoolError, Refusal};
use thiserror::Error;
use tonic::Status;

use crate::FeatureError;

/// Why a store cannot be used or changed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The catalog has no store with this name or id.
    #[error("etcdserver: there is no store {0:?}")]
    NotFound(String),
    /// The request needs a deleted store, but the store with this name or id is not deleted.
    #[error("etcdserver: the store {0:?} is not deleted")]
    NotDeleted(String),
    /// The store still waits for the snapshot from which it is created.
    #[error(
        "etcdserver: the store {store:?} has not received its snapshot: if its creation has \
         failed, remove it with `conclave store purge {id}`"
    )]
    Incomplete {
        /// The store's name.
        store: String,
        /// The store's id.
        id: u64,
    },
    /// Several stores have this name or id.
    #[error(
        "etcdserver: {0:?} is the name or id of several stores: use another name or id from \
         `conclave store list`"
    )]
    Ambiguous(String),
    /// The data of a deleted store must stay, because a transaction across stores needs it.
    #[error(
        "etcdserver: the store {0:?} has unfinished transactions across stores: start all members, \
         and try again"
    )]
    InTransactions(String),
    /// The data of a deleted store must stay, because the store does not say whether a transaction
    /// across stores needs it.
    #[error(
        "etcdserver: the store {0:?} does not answer: start the members with its replicas, or \
         remove these members if they are lost"
    )]
    Silent(String),
    /// A deleted store can never answer again, and the request does not force its removal.
    #[error(
        "etcdserver: the store {0:?} has lost its quorum, so other stores may abort their parts of \
         committed transactions: save the output of `conclave txn list`, and then use --force"
    )]
    QuorumLost(String),
    /// A deleted store cannot return, because too many of its replicas are lost.
    #[error(
        "etcdserver: the deleted store {0:?} has lost its quorum, so it cannot return: use \
         `conclave archive rewind URL --store={0} --at=latest --force`, or `conclave store replace \
         {0} FILE --force`"
    )]
    Dead(String),
    /// The data of a deleted store must stay, because the archive lacks its last changes.
    #[error(
        "etcdserver: the archive lacks the last changes of the store {0:?}: check the bucket and \
         try again, or use --force to lose these changes"
    )]
    NotArchived(String),
    /// The store exists, but this member does not serve it. Another member may serve the store.
    #[error("etcdserver: this member does not serve the store {0:?} now")]
    NotServed(String),
    /// The request would create, change or delete the store `default`. This store always exists,
    /// and the nodes' flags determine its settings.
    #[error("etcdserver: the store \"default\" cannot be created, changed or deleted")]
    Default,
    /// The node is being removed from the cluster, so its settings cannot change.
    #[error("etcdserver: this member is being removed from the cluster")]
    Leaving,
    /// A store cannot be created from a snapshot while an operator has stopped the moves of
    /// replicas. The new store would begin with one replica and could not get more.
    #[error(
        "etcdserver: while the moves are stopped, the store would have only one replica: first \
         run `conclave node resume-moves`"
    )]
    MovesStopped,
    /// The catalog has recorded a change, but the store has not followed it in time. The store
    /// follows the change as soon as it has a leader. Do not repeat the request.
    #[error(
        "etcdserver: the catalog has recorded that the store {store:?} is {change}, but the \
         store's replicas have not confirmed this yet: check that their members are running"
    )]
    Unconfirmed {
        /// The name of the store.
        store: String,
        /// `created`, `deleted` or `restored`.
        change: &'static str,
    },
    /// The snapshot for a new store cannot be used.
    #[error("etcdserver: cannot create the store: {0}")]
    Snapshot(String),
    /// A replaced store cannot return under the name of its successor. The fields are its id and
    /// this name.
    #[error(
        "etcdserver: the store {0} was replaced, so the revisions of {1} would go back: undelete \
         it with another --new-name, save a snapshot of it, and run `conclave store replace {1} \
         FILE`"
    )]
    Replaced(u64, String),
    /// The cluster has too few nodes for the chosen number of replicas.
    #[error("etcdserver: {0}")]
    Place(PlaceError),
    /// The catalog refused a change.
    #[error("etcdserver: {0}")]
    Refused(Refusal),
    /// The catalog refused new settings.
    #[error("etcdserver: {0}")]
    Settings(AmendError),
    /// Some members do not support stores yet.
    #[error(transparent)]
    Feature(#[from] FeatureError),
    /// One of etcd's errors, for example because the catalog has no leader.
    #[error(transparent)]
    Etcd(#[from] EtcdError),
    /// A pool cannot take a store, or cannot spare a node.
    #[error("etcdserver: {0}")]
    Pool(PoolError),
}

impl From<PlaceError> for StoreError {
    fn from(error: PlaceError) -> Self {
        Self::Place(error)
    }
}

impl From<PoolError> for StoreError {
    fn from(error: PoolError) -> Self {
        Self::Pool(error)
    }
}

impl From<Refusal> for StoreError {
    fn from(error: Refusal) -> Self {
        Self::Refused(error)
    }
}

impl From<AmendError> for StoreError {
    fn from(error: AmendError) -> Self {
        match error {
            AmendError::Refused(refusal) => Self::Refused(refusal),
            error => Self::Settings(error),
        }
    }
}

impl From<StoreError> for Status {
    fn from(error: StoreError) -> Self {
        let text = error.to_string();
        match error {
            StoreError::NotFound(_) | StoreError::Refused(Refusal::NotFound) => {
                Self::not_found(text)
            }
            StoreError::NotServed(_) | StoreError::Refused(Refusal::Outdated) => {
                Self::unavailable(text)
            }
            StoreError::Snapshot(_)
            | StoreError::Settings(AmendError::Weight | AmendError::Retention | AmendError::Pool)
            | StoreError::Refused(
                Refusal::Name(_) | Refusal::ClientNames | Refusal::ReplicaCount | Refusal::Invalid,
            ) => Self::invalid_argument(text),
            // In this API, `AlreadyExists` means that a request was applied.
            StoreError::Unconfirmed { .. } => Self::already_exists(text),
            StoreError::Refused(Refusal::TooMany(_)) => Self::resource_exhausted(text),
            // The code for `Refusal::Exists` follows etcd. If a member, user or lease already
            // exists, etcd returns `FailedPrecondition`.
            StoreError::Default
            | StoreError::NotDeleted(_)
            | StoreError::Replaced(..)
            | StoreError::Incomplete { .. }
            | StoreError::Ambiguous(_)
            | StoreError::InTransactions(_)
            | StoreError::Silent(_)
            | StoreError::NotArchived(_)
            | StoreError::QuorumLost(_)
            | StoreError::Dead(_)
            | StoreError::Settings(_)
            | StoreError::Leaving
            | StoreError::MovesStopped
            | StoreError::Place(_)
            | StoreError::Pool(_)
            | StoreError::Refused(Refusal::Exists | Refusal::DomainInUse) => {
                Self::failed_precondition(text)
            }
            StoreError::Feature(error) => error.into(),
            StoreError::Etcd(error) => error.into(),
        }
    }
}

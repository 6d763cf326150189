//! Keeps what a group knows about the stores of its cluster.
//!
//! - The *catalog* is the group that lists all stores. The catalog's first replicas are its
//!   *founders*. The founders are recorded in the store `default`. Only the first
//!   [`command::found_catalog`] has an effect.
//! - When a store other than `default` is deleted, its group is *sealed* ([`command::seal`]). From
//!   then on, all replicas refuse the commands of clients. So no node can write to the store, even
//!   if the node has not learned of the deletion yet. The leases of a sealed store can still end.
//!
//! This data is replicated state, like the registered nodes. Checkpoints and snapshots contain it,
//! but the history and its hashes do not.
//!
//! [`command::found_catalog`]: crate::command::found_catalog
//! [`command::seal`]: crate::command::seal

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

pub use conclave_api::conclave::kv::v1::{CatalogFounder, Seal};
use conclave_api::{
    conclave::kv::v1::command::{FeatureOperation, Operation},
    errors::EtcdError,
};
use conclave_consensus::{MEMBERS_MAX, mutant};
use conclave_storage::{StateError, StateView};
use parking_lot::Mutex;

use crate::{
    command::{AnyOperation, KvError},
    feature::Feature,
    following::{self, Follower, Following, Restore},
    layout::damaged,
    reader::Reader,
};

/// The error for commands to a sealed store. Clients then ask another member, which may already
/// know that the store was deleted.
const SEALED: EtcdError = EtcdError::Stopped;

/// The data that a group has about the stores of its cluster.
#[derive(Debug, Default)]
pub(crate) struct Stores {
    pub(crate) founders: Vec<CatalogFounder>,
    pub(crate) seal: Option<Seal>,
    pub(crate) follower: Follower,
    /// The number of changes since the store was opened or replaced by a snapshot.
    pub(crate) version: u64,
}

impl Stores {
    /// Loads the founders and the seal from a checkpoint's record.
    pub(crate) fn load(
        founders: Vec<CatalogFounder>,
        seal: Option<Seal>,
        feature_level: u32,
    ) -> Result<Self, StateError> {
        if !founders.is_empty() && !are_valid(&founders) {
            return Err(damaged("the founders of the catalog are invalid"));
        }
        if (!founders.is_empty() || seal.is_some()) && feature_level < Feature::Stores.level() {
            return Err(damaged("there is data about stores below their feature level"));
        }
        Ok(Self { founders, seal, follower: Default::default(), version: 0 })
    }

    /// Loads whether the store follows another cluster.
    pub(crate) fn with_follower(self, view: &dyn StateView) -> Result<Self, StateError> {
        Ok(Self { follower: Follower::load(view)?, ..self })
    }

    /// Records the catalog's founders (its first replicas). If the catalog already has founders,
    /// nothing changes.
    pub(crate) fn found_catalog(&mut self, founders: Vec<CatalogFounder>) -> Result<(), KvError> {
        if !are_valid(&founders) {
            return Err(KvError::Malformed);
        }
        if self.founders.is_empty() {
            self.founders = founders;
            self.version += 1;
        }
        Ok(())
    }

    /// Seals or unseals the store. A sealed store refuses its clients. `seal` replaces the current
    /// seal only if `seal` has a higher version. A seal takes its version from the store's entry in
    /// the catalog. So the seal of a deletion has no effect if it arrives after the store was
    /// restored.
    pub(crate) fn set_seal(&mut self, seal: Seal) {
        if mutant!(OldSealWins) {
            self.seal = None;
        }
        if self.seal.is_none_or(|last| last.version < seal.version) {
            self.seal = Some(seal);
            self.version += 1;
        }
    }

    pub(crate) fn is_sealed(&self) -> bool {
        self.seal.is_some_and(|seal| seal.deleted)
    }

    /// Returns an error if the store must refuse this operation because it is sealed or follows.
    /// Call this before the operation has any effect.
    pub(crate) fn check(&self, operation: &AnyOperation) -> Result<(), EtcdError> {
        if self.is_sealed() && is_of_client(operation) {
            return Err(SEALED);
        }
        if self.follower.refuses(operation) { Err(following::REFUSED) } else { Ok(()) }
    }
}

/// Whether this operation comes from a client, and not from a member of the cluster.
fn is_of_client(operation: &AnyOperation) -> bool {
    match operation {
        AnyOperation::Basic(operation) => match operation {
            Operation::Put(_)
            | Operation::DeleteRange(_)
            | Operation::Txn(_)
            | Operation::Compaction(_)
            | Operation::LeaseGrant(_)
            | Operation::LeaseRevoke(_) => true,
            Operation::RegisterNode(_)
            | Operation::UnregisterNode(_)
            | Operation::ExpireLeases(_)
            | Operation::CheckpointLeases(_) => false,
        },
        AnyOperation::Feature(operation) => {
            matches!(operation, FeatureOperation::ChangeAuth(_) | FeatureOperation::Follow(_))
        }
    }
}

fn are_valid(founders: &[CatalogFounder]) -> bool {
    (1..=MEMBERS_MAX).contains(&founders.len())
        && founders.is_sorted_by(|a, b| a.replica < b.replica)
}

/// Whether this error means that the store is sealed or follows. Both states can end.
pub(crate) fn is_refusal(error: EtcdError) -> bool {
    error == SEALED || error == following::REFUSED
}

/// Whether the store is sealed, what it follows, and its timeline. Readers can check these without
/// locking the state.
#[derive(Debug, Default)]
pub(crate) struct SealFront(AtomicBool, Mutex<Option<Following>>, AtomicU64);

impl SealFront {
    /// Copies the seal status from `stores` to this flag, which readers check without a lock. The
    /// caller must hold the lock of the state.
    pub(crate) fn show(&self, stores: &Stores) {
        self.0.store(stores.is_sealed(), Ordering::Release);
        *self.1.lock() = stores.follower.following().cloned();
        self.2.store(stores.follower.restore().map_or(0, |of| of.timeline), Ordering::Release);
    }
}

impl Reader {
    /// Whether the store [follows](following) another cluster. This never waits for a command.
    #[must_use]
    pub fn is_following(&self) -> bool {
        self.shared.seal.1.lock().is_some()
    }

    /// What the store knows about its source. `None` if the store does not [follow](following).
    #[must_use]
    pub fn following(&self) -> Option<Following> {
        self.shared.seal.1.lock().clone()
    }

    /// The restore that has filled the store while it ran, if there was one.
    #[doc(hidden)]
    #[must_use]
    pub fn restore(&self) -> Option<Restore> {
        self.shared.state.peek().stores.follower.restore()
    }

    /// The timeline of this [restore](Self::restore), or 0. Takes no lock.
    #[doc(hidden)]
    #[must_use]
    pub fn timeline(&self) -> u64 {
        self.shared.seal.2.load(Ordering::Acquire)
    }

    /// The catalog's founders (its first replicas), by ascending id. Empty if the catalog does not
    /// exist yet.
    #[must_use]
    pub fn catalog_founders(&self) -> Vec<CatalogFounder> {
        self.shared.state.peek().stores.founders.clone()
    }

    /// Whether the store refuses the commands of clients, because it was deleted. Takes no lock.
    #[must_use]
    pub fn is_sealed(&self) -> bool {
        self.shared.seal.0.load(Ordering::Acquire)
    }

    /// The store's current [`Seal`], which says whether the store is deleted and must refuse its
    /// clients. `None` if the store was never deleted.
    #[must_use]
    pub fn seal(&self) -> Option<Seal> {
        self.shared.state.peek().stores.seal
    }
}

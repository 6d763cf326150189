//! Defines the features that add new commands to the log. For each feature, this module also
//! defines the level that a group needs to use it.
//!
//! A replica skips commands that it does not know. If only some replicas know a command, the states
//! of the replicas diverge. So a group has a replicated *feature level*, and a feature's commands
//! have no effect until the group has reached that feature's level.
//! [`command::raise_feature_level`] raises the level. The proposer must first make sure that
//! members with older versions of Conclave can no longer take part in the group.
//!
//! # To add a feature
//!
//! 1. Add the feature to [`Feature`], with the next level, and raise [`LEVEL`]. Also raise the
//!    version of the peer protocol (`VERSION_MAX` in `conclave-transport`). The format number of
//!    the data directory is computed from the level.
//! 2. Add the feature's commands to `feature_operation` in `kv.proto`, and to `needed_level` in
//!    this file.
//! 3. Below the feature's level, a replica must treat every entry as the older version does. That
//!    version skips an unknown command. But it *runs* a known command that has unknown fields, and
//!    ignores only these fields. So a new field of an old command must have no effect below the
//!    level.
//! 4. If the feature needs a new layout of the stored state, write this layout only after the group
//!    has reached the feature's level.
//!
//! [`command::raise_feature_level`]: crate::command::raise_feature_level

use conclave_api::{conclave::kv::v1::command::FeatureOperation, errors::EtcdError};

use crate::command::{AnyOperation, KvError};

/// The level at which the log of the store `default` begins. This never changes, because it decides
/// how a stored log replays.
pub const LEVEL_FIRST: u32 = 1;
/// The level that every admitted member supports. The lower levels exist only in stored data: a
/// group that needs one of their features rises to this level in one step.
pub const LEVEL_BASE: u32 = 8;
/// The highest feature level that this version of Conclave supports.
pub const LEVEL: u32 = 8;

/// A feature whose commands older versions do not know.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Feature {
    /// Users, roles and permissions.
    Users,
    /// Alarms, and the quota that raises them.
    Alarms,
    /// Several stores in one cluster.
    Stores,
    /// Transactions across stores.
    Transactions,
    /// Settings and authorities of stores, and stores that follow another cluster.
    Tenants,
    /// A `cluster_id` of its own for each new or restored store.
    Timelines,
    /// Revoked keys of operators and nodes, and the addresses in the credentials of stores.
    Revocations,
    /// Pools, and the balance by the size and the load of stores.
    Pools,
}

impl Feature {
    /// The lowest feature level at which a group can use this feature.
    #[must_use]
    pub const fn level(self) -> u32 {
        match self {
            Self::Users => 2,
            Self::Alarms => 3,
            Self::Stores => 4,
            Self::Transactions => 5,
            Self::Tenants => 6,
            Self::Timelines => 7,
            Self::Revocations | Self::Pools => 8,
        }
    }
}

/// The lowest feature level at which an operation has an effect.
fn needed_level(operation: &FeatureOperation) -> u32 {
    match operation {
        // Older versions skip the command `Mark`. This does no harm, because the command changes
        // nothing.
        FeatureOperation::RaiseFeatureLevel(_) | FeatureOperation::Mark(_) => LEVEL_FIRST,
        FeatureOperation::ChangeAuth(_) => Feature::Users.level(),
        FeatureOperation::ChangeAlarm(_) => Feature::Alarms.level(),
        FeatureOperation::FoundCatalog(_) | FeatureOperation::Seal(_) => Feature::Stores.level(),
        FeatureOperation::TransactionStep(_) => Feature::Transactions.level(),
        FeatureOperation::Follow(_) => Feature::Tenants.level(),
        // An operation that is not listed above never has an effect, at any level.
        _ => u32::MAX,
    }
}

/// Refuses a command if the group's feature level is too low for it. Replicas that run an older
/// version skip the command, and the newer replicas refuse it here. So the command has no effect on
/// any replica.
pub(crate) fn check(operation: &AnyOperation, level: u32) -> Result<(), KvError> {
    match operation {
        AnyOperation::Feature(operation) if needed_level(operation) > level => {
            Err(EtcdError::NotCapable.into())
        }
        _ => Ok(()),
    }
}

//! Does the regular work for all stores on this node except `default`. Each kind of work has its
//! own module: [`compaction`](super::compaction), [`hash_checks`](super::hash_checks) and
//! [`backups`](super::backups). Each module runs one task for all stores.

use std::sync::Arc;

use conclave_store::backups::BackupCounts;
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use super::{NodeStores, catalog_backups::SavedList, hash_checks::HashChecks, usage::Usage};

/// The data that the tasks of this module keep between two passes.
#[derive(Default)]
pub(super) struct Maintenance {
    pub(super) usage: Mutex<Usage>,
    pub(super) hash_checks: HashChecks,
    pub(super) repairs: Arc<crate::replicas::Repairs>,
    pub(super) backups: BackupCounts,
    pub(super) list: Arc<tokio::sync::Mutex<SavedList>>,
}

impl NodeStores {
    /// Starts the tasks of this module. They run until they are aborted.
    pub(super) fn begin_maintenance(self: &Arc<Self>) -> [JoinHandle<()>; 3] {
        [
            tokio::spawn(Arc::clone(self).compact_stores()),
            tokio::spawn(Arc::clone(self).compare_stores()),
            tokio::spawn(Arc::clone(self).save_stores()),
        ]
    }
}

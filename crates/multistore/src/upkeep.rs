//! Does the regular work for all stores on this node except `default`. Each kind of work has its
//! own module: [`compacting`](super::compacting), [`comparing`](super::comparing) and
//! [`saving`](super::saving). Each module runs one task for all stores.

use std::sync::Arc;

use conclave_store::backups::BackupCounts;
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use super::{NodeStores, comparing::Comparisons, listing::SavedList, usage::Usage};

/// The data that the tasks of this module keep between two passes.
#[derive(Default)]
pub(super) struct Upkeep {
    pub(super) usage: Mutex<Usage>,
    pub(super) comparisons: Comparisons,
    pub(super) backups: BackupCounts,
    pub(super) list: Arc<tokio::sync::Mutex<SavedList>>,
}

impl NodeStores {
    /// Starts the tasks of this module. They run until they are aborted.
    pub(super) fn begin_upkeep(self: &Arc<Self>) -> [JoinHandle<()>; 3] {
        [
            tokio::spawn(Arc::clone(self).compact_stores()),
            tokio::spawn(Arc::clone(self).compare_stores()),
            tokio::spawn(Arc::clone(self).save_stores()),
        ]
    }
}

//! Compacts the histories of the stores on this node automatically, with the same rules as for the
//! store `default` ([`compaction`](conclave_store::compaction)).
//!
//! One task serves all stores, so that thousands of idle stores cost almost nothing. An unchanged
//! store is compacted only once.

use std::{collections::HashMap, sync::Arc};

use conclave_consensus::GroupId;
use conclave_store::compaction::{Schedule, compact};
use tokio::time::sleep;

use super::NodeStores;

impl NodeStores {
    /// Compacts each store that this node leads whenever a compaction is due. Runs until the task
    /// is aborted.
    pub(super) async fn compact_stores(self: Arc<Self>) {
        let Some(retention) = self.node.config.auto_compaction else { return };
        let patience = self.node.config.request_timeout();
        let mut schedules: HashMap<GroupId, Schedule> = HashMap::new();
        let interval = Schedule::new(retention, 0).interval();
        loop {
            sleep(interval).await;
            let mut before = std::mem::take(&mut schedules);
            let mut due = Vec::new();
            for (store, hosted) in self.active() {
                let (id, revision) = (hosted.group.id(), hosted.group.reader.revision());
                let schedule = match before.remove(&id) {
                    Some(mut schedule) => {
                        let is_leader = hosted.group.role().serving;
                        if let Some(revision) = schedule.tick(revision, is_leader) {
                            due.push((store, hosted, revision));
                        }
                        schedule
                    }
                    None => Schedule::new(retention, revision),
                };
                schedules.insert(id, schedule);
            }
            // Compact one store after the other. If the node compacted all stores at the same time,
            // the disks would have to remove the old data of all stores at once.
            for (store, hosted, revision) in due {
                match compact(&hosted.group, revision, patience).await {
                    Ok(()) => {
                        if let Some(schedule) = schedules.get_mut(&hosted.group.id()) {
                            schedule.completed(revision);
                        }
                        tracing::debug!(store = store.name, revision, "compacted the history");
                    }
                    Err(error) => {
                        tracing::warn!(
                            store = store.name,
                            revision,
                            %error,
                            "cannot compact the history yet"
                        );
                    }
                }
            }
        }
    }
}

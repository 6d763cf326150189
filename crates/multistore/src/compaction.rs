//! Compacts the histories of the stores on this node automatically, with the same rules as for the
//! store `default` ([`compaction`](conclave_store::compaction)). A store's own retention overrides
//! the flags of the node.
//!
//! One task serves all stores, so that thousands of idle stores cost almost nothing. An unchanged
//! store is compacted only once.

use std::{collections::HashMap, pin::pin, sync::Arc, time::Duration};

use conclave_catalog::{Reader, State, Store};
use conclave_config::AutoCompaction;
use conclave_consensus::GroupId;
use conclave_store::compaction::{Schedule, compact};
use futures::{
    StreamExt as _,
    future::{AbortHandle, abortable},
    stream::FuturesUnordered,
};
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep},
};

use super::NodeStores;

/// Maximum number of compactions at the same time. Further stores wait in the order of their
/// arrival, so that the disks need not remove the old data of all stores at once.
const COMPACTIONS_MAX: usize = 2;

impl NodeStores {
    /// Compacts each store that this node leads whenever a compaction is due. Runs until the task
    /// is aborted.
    pub(super) async fn compact_stores(self: Arc<Self>) {
        let reader = &self.catalog().await.reader;
        let turns = Semaphore::new(COMPACTIONS_MAX);
        let mut schedules = FuturesUnordered::new();
        let mut running: HashMap<u64, (AutoCompaction, AbortHandle)> = HashMap::new();
        loop {
            let (version, began) = (reader.version(), Instant::now());
            running.retain(|group, (retention, handle)| {
                let store = reader.store(GroupId(*group));
                if store.and_then(|store| self.retention_of(reader, &store)) != Some(*retention) {
                    handle.abort();
                }
                !handle.is_aborted()
            });
            for store in reader.stores() {
                let Some(retention) = self.retention_of(reader, &store) else { continue };
                running.entry(store.group).or_insert_with(|| {
                    let (work, handle) = abortable(self.compact_store(store, retention, &turns));
                    schedules.push(work);
                    (retention, handle)
                });
            }
            let mut change = pin!(self.catalog_change(version, began));
            loop {
                tokio::select! {
                    biased;
                    () = &mut change => break,
                    Some(_) = schedules.next() => {}
                }
            }
        }
    }

    /// The history that a store keeps, or `None` if this node does not compact the store.
    fn retention_of(&self, catalog: &Reader, store: &Store) -> Option<AutoCompaction> {
        store.replica_at(self.place).filter(|_| store.state() == State::Active)?;
        let own = catalog.settings(GroupId(store.group)).and_then(|settings| settings.retention);
        match own.map(|kept| (kept.seconds, kept.revisions)) {
            None => self.node.config.auto_compaction,
            Some((0, 0)) => None,
            Some((0, revisions)) => i64::try_from(revisions).ok().map(AutoCompaction::Revisions),
            Some((seconds, _)) => Some(AutoCompaction::Periodic(Duration::from_secs(seconds))),
        }
    }

    async fn compact_store(&self, store: Arc<Store>, retention: AutoCompaction, turns: &Semaphore) {
        let patience = self.node.config.request_timeout();
        let interval = Schedule::new(retention, 0).interval();
        let mut schedule: Option<Schedule> = None;
        loop {
            sleep(interval).await;
            let hosted = self.hosted.read().get(&GroupId(store.group)).cloned();
            let Some(hosted) = hosted else { continue };
            let newest = hosted.group.reader.revision();
            let Some(schedule) = &mut schedule else {
                schedule = Some(Schedule::new(retention, newest));
                continue;
            };
            let Some(revision) = schedule.tick(newest, hosted.group.role().serving) else {
                continue;
            };
            let _turn = turns.acquire().await;
            let store = &store.name;
            match compact(&hosted.group, revision, patience).await {
                Ok(()) => {
                    schedule.completed(revision);
                    tracing::debug!(store, revision, "compacted the history");
                }
                Err(error) => {
                    tracing::warn!(store, revision, %error, "cannot compact the history yet");
                }
            }
        }
    }
}

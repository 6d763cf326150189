//! Ends a store whose place a restored store takes.
//!
//! The member seals the old store before it reads its last revision. The new store begins above
//! this revision. So no revision, and no fencing token, occurs twice under the store's name.

use std::{sync::Arc, time::Duration};

use conclave_backend::StoreError;
use conclave_catalog::{Command, State, Store};
use conclave_consensus::{GroupId, NodeId};
use conclave_datadir::snapshot_file::SnapshotFile;
use conclave_kv::{
    snapshot_file::{ImportError, read_compaction, summarize},
    stores::Seal,
};
use conclave_tasks::purge_time;
use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::{
    task::spawn_blocking,
    time::{sleep, timeout},
};

use super::unusable;
use crate::{NodeStores, PAUSE};

/// The distance between the last revision of a sealed store and the first revision of the new one.
/// A sealed store still ends leases and prepared transactions, and a client may see these
/// revisions. Its watch must then resume below the compaction, so that it reads all keys again.
const MARGIN: i64 = 1_000_000;
/// Maximum time to wait for one member.
const ATTEMPT_MAX: Duration = Duration::from_secs(2);

/// Finds the revision of a snapshot. This reads the whole snapshot, so it comes before the seal.
pub(super) async fn read_revision(
    mut snapshot: SnapshotFile,
) -> Result<(i64, SnapshotFile), StoreError> {
    let read = move || -> Result<(i64, SnapshotFile), ImportError> {
        let compacted = read_compaction(&mut snapshot.database)?.unwrap_or(0);
        let own = summarize(&mut snapshot.database)?.revision.max(compacted);
        Ok((own, snapshot))
    };
    spawn_blocking(read).await.map_err(unusable)?.map_err(unusable)
}

/// The number to add to the revision `own` of a snapshot, so that it continues a sealed store.
pub(super) fn bump_above(last: i64, own: i64) -> u64 {
    last.saturating_sub(own).max(0).saturating_add(MARGIN).unsigned_abs()
}

fn silent(store: &Store) -> StoreError {
    unusable(format!(
        "the store {:?} does not answer: start the members with its replicas, or add --force if \
         they are lost",
        store.name
    ))
}

impl NodeStores {
    pub(super) async fn to_replace(&self, id: u64, name: &str) -> Result<Arc<Store>, StoreError> {
        let entry = self.current_catalog().await?.and_then(|all| all.reader.store(GroupId(id)));
        let entry = entry.filter(|store| store.name == name && !store.awaits_snapshot);
        entry.ok_or_else(|| StoreError::NotFound(id.to_string()))
    }

    /// Deletes and seals a store, and returns its last revision. With `is_forced`, the result is
    /// `None` if the store does not answer.
    pub(super) async fn end_store(
        &self,
        store: &Store,
        is_forced: bool,
    ) -> Result<Option<i64>, StoreError> {
        let mut store = store.clone();
        if store.state() == State::Active {
            if !is_forced && self.sealed_revision(&store).await.is_none() {
                return Err(silent(&store));
            }
            let delete = Command::Delete { group: store.group, purge_at: purge_time(self) };
            store = self.change_entry(&store.name, delete).await?;
        }
        match self.sealed_revision(&store).await {
            None if !is_forced => Err(silent(&store)),
            last => Ok(last),
        }
    }

    /// Lets a store that was active serve again, after its replacement has failed. The catalog
    /// refuses this if the new store has become active after all.
    pub(super) async fn put_back(&self, store: &Store) {
        if store.state() == State::Active
            && let Ok(store) = self.activate(store, &store.name).await
        {
            // Without this confirmation, the store's leader lifts the seal.
            let _ = self.confirm_active(store, "restored").await;
        }
    }

    /// Writes the state of the entry to the store's log, and returns the revision after that.
    async fn sealed_revision(&self, store: &Store) -> Option<i64> {
        let seal = Seal { version: store.version, deleted: store.state() == State::Deleted };
        let ask = |member| {
            timeout(ATTEMPT_MAX, self.revision_after(NodeId(member), GroupId(store.group), seal))
        };
        let asking = async {
            loop {
                let mut answers = FuturesUnordered::new();
                for replica in store.replicas.iter().chain(&store.leaving) {
                    answers.push(ask(replica.node));
                }
                while let Some(answer) = answers.next().await {
                    if let Ok(Some(revision)) = answer {
                        return revision;
                    }
                }
                sleep(PAUSE).await;
            }
        };
        timeout(self.node.config.request_timeout(), asking).await.ok()
    }
}

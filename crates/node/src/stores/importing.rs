//! Creates a store from a snapshot.
//!
//! 1. This node adds the store to the catalog, with a single replica on this node. The new catalog
//!    entry marks the store as deleted, so no client can use the store yet.
//! 2. The node creates the replica's log, which begins after the last slot of the snapshot. Then
//!    the node writes the snapshot to the replica's state.
//! 3. The node makes the store active, in the same way as it restores a deleted store. The replica
//!    then starts as after a restart. The catalog's leader and the store's leader add the other
//!    replicas.
//!
//! If the node stops before the last step, it removes the entry after its next start. The catalog's
//! leader or an operator can also remove the entry. The node then destroys the incomplete replica.

use std::{fs::File, path::Path, sync::Arc};

use conclave_api::errors::EtcdError;
use conclave_catalog::{Command, DEFAULT_NAME, Refusal, Store, check_name, check_replicas};
use conclave_consensus::{Ballot, GroupId, Slot, SnapshotMeta};
use conclave_kv::{feature::Feature, snapshot_file::import_at_level};
use tokio::task::spawn_blocking;

use super::{NodeStores, requests::purge_time};
use crate::{
    backend::{NewStore, StoreError},
    snapshot_file::{HashCheck, SnapshotFile},
};

/// The name of the snapshot in error messages.
const SNAPSHOT: &str = "the snapshot";

fn unusable(error: impl ToString) -> StoreError {
    StoreError::Snapshot(error.to_string())
}

impl NodeStores {
    pub(super) async fn create_from_snapshot(
        &self,
        request: NewStore,
        snapshot: File,
        revision_bump: u64,
    ) -> Result<Store, StoreError> {
        let NewStore { name, engine, quota_bytes, client_names, replica_count } = request;
        if name == DEFAULT_NAME {
            return Err(StoreError::Default);
        }
        check_name(&name).map_err(Refusal::Name)?;
        check_replicas(replica_count)?;
        let check = || SnapshotFile::of(snapshot, Path::new(SNAPSHOT), HashCheck::Required);
        let snapshot = spawn_blocking(check).await.map_err(unusable)?.map_err(unusable)?;
        self.node.features.require(Feature::Stores).await?;
        // Refuse the import if the store needs several replicas but an operator has stopped all
        // moves of replicas. The store starts with one replica on this node, and the catalog's
        // leader would be unable to add the others.
        let replicas = self.possible_replicas(replica_count).await?;
        if replicas > 1 && self.catalog().await.reader.moves_are_stopped() {
            return Err(StoreError::MovesStopped);
        }
        self.discard_interrupted().await?;
        let create = Command::Create {
            name,
            engine: engine.unwrap_or(self.node.config.engine.into()),
            places: vec![self.place],
            quota_bytes,
            client_names,
            replica_count,
            snapshot_until: purge_time(),
        };
        let Some(store) = self.change(create).await? else {
            return Err(Refusal::Invalid.into());
        };
        let group = GroupId(store.group);
        self.importing.lock().insert(group);
        let imported = self.import(&store, snapshot, revision_bump).await;
        self.importing.lock().remove(&group);
        self.changes.add(&[group]);
        let restored = match imported {
            Ok(()) => match self.activate(&store, &store.name, "created").await {
                Err(StoreError::NotFound(_)) => Err(unusable("it was purged during the import")),
                outcome => outcome,
            },
            Err(error) => Err(error),
        };
        if restored.is_err() {
            // This fails too if the catalog has no quorum. The store then stays incomplete until it
            // is purged, or until this node restarts.
            let _ = self.discard(group).await;
        }
        restored
    }

    /// Writes a snapshot to the log and the state of this node's replica.
    async fn import(
        &self,
        store: &Store,
        mut snapshot: SnapshotFile,
        revision_bump: u64,
    ) -> Result<(), StoreError> {
        let group = GroupId(store.group);
        let meta = SnapshotMeta {
            slot: Slot(1),
            ballot: Ballot::term(1),
            config: store.first_membership(),
            ..SnapshotMeta::default()
        };
        self.handle.begin_log(group, meta.clone()).await.map_err(unusable)?;
        let node = Arc::clone(&self.node);
        let importing = spawn_blocking(move || {
            let state = node.durable.group(group).map_err(unusable)?.state;
            let (database, level) = (&mut snapshot.database, Feature::Stores.level());
            import_at_level(database, &state, meta, revision_bump, level).map_err(unusable)
        });
        importing.await.map_err(unusable)?.map(drop)
    }

    /// Removes the stores that this node was importing when it stopped. Their snapshots are gone.
    ///
    /// Only the first successful call has an effect. Each import calls this method before it adds
    /// its store, so the method never removes the store of a running import.
    pub(super) async fn discard_interrupted(&self) -> Result<(), StoreError> {
        let discard = || async {
            let stores = self.catalog_barrier().await?.reader.stores();
            for store in stores.iter().filter(|of| of.awaits_snapshot && self.has_replica(of)) {
                tracing::warn!(
                    store = store.name,
                    "the import of a store was interrupted: create the store again"
                );
                self.discard(GroupId(store.group)).await?;
            }
            Ok(())
        };
        self.has_discarded.get_or_try_init(discard).await.copied()
    }

    /// Removes the new store from the catalog after its import has failed. This node then destroys
    /// the replica. Has no effect if the store has been active, because clients may have used it.
    pub(super) async fn discard(&self, group: GroupId) -> Result<(), StoreError> {
        loop {
            let entry = self.catalog().await.reader.store(group);
            let Some(store) = entry.filter(|store| store.awaits_snapshot) else { return Ok(()) };
            match self.change(Command::Purge { group: group.0, version: store.version }).await {
                // The entry has changed in the meantime. This node has applied the refused command,
                // so its catalog now shows that change.
                Err(StoreError::Refused(Refusal::Outdated | Refusal::NotFound)) => {}
                // A second copy of the command is harmless.
                Err(StoreError::Etcd(EtcdError::TimeoutDueToLeaderFail)) => {}
                outcome => return outcome.map(drop),
            }
        }
    }
}

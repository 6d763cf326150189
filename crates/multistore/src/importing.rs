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
//! If the import fails or the node stops before the last step, the entry stays *incomplete*. The
//! node removes each of its incomplete entries that belongs to no running import. The catalog's
//! leader or an operator can also remove the entry. The node then destroys the incomplete replica.

mod replacing;

use std::{collections::BTreeSet, fs::File, path::Path, sync::Arc};

use conclave_backend::{NewStore, StoreError};
use conclave_catalog::{
    Command, DEFAULT_NAME, Refusal, SettingsChange, Store, check_name, check_replicas,
};
use conclave_consensus::{Ballot, GroupId, Slot, SnapshotMeta};
use conclave_datadir::snapshot_file::{HashCheck, SnapshotFile};
use conclave_kv::{
    feature::Feature,
    following::{self, Source},
    snapshot_file::import_at_level,
};
use conclave_runtime::utc;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::task::spawn_blocking;

use super::NodeStores;

/// The name of the snapshot in error messages.
const SNAPSHOT: &str = "the snapshot";

fn unusable(error: impl ToString) -> StoreError {
    StoreError::Snapshot(error.to_string())
}

/// The feature at whose level an imported store starts.
fn first_feature(source: Option<&Source>) -> Feature {
    if source.is_some() { Feature::Tenants } else { Feature::Stores }
}

/// The imports that run on this node.
#[derive(Debug, Default)]
pub(super) struct Imports {
    /// An import holds this lock while it adds its store to the catalog. During this time, the
    /// catalog can already list the store, although `groups` does not contain its group yet.
    adding: tokio::sync::Mutex<()>,
    groups: Mutex<BTreeSet<GroupId>>,
}

impl Imports {
    /// Whether an import owns the log and the state of this group.
    pub(super) fn owns(&self, group: GroupId) -> bool {
        self.groups.lock().contains(&group)
    }
}

impl NodeStores {
    pub(super) async fn create_from_snapshot(
        &self,
        request: NewStore,
        snapshot: File,
        revision_bump: u64,
    ) -> Result<Store, StoreError> {
        let NewStore { name, engine, quota_bytes, client_names, replica_count, .. } = request;
        if name == DEFAULT_NAME {
            return Err(StoreError::Default);
        }
        check_name(&name).map_err(Refusal::Name)?;
        check_replicas(replica_count)?;
        let check = || SnapshotFile::of(snapshot, Path::new(SNAPSHOT), HashCheck::Required);
        let snapshot = spawn_blocking(check).await.map_err(unusable)?.map_err(unusable)?;
        let source = Some(request.source).filter(|source| !source.is_empty());
        let source = source.map(Source::decode).transpose().map_err(unusable)?;
        self.node.features.require(first_feature(source.as_ref())).await?;
        // Refuse the import if the store needs several replicas but an operator has stopped all
        // moves of replicas. The store starts with one replica on this node, and the catalog's
        // leader would be unable to add the others.
        let replicas = self.possible_replicas(replica_count).await?;
        if replicas > 1 && self.catalog().await.reader.moves_are_stopped() {
            return Err(StoreError::MovesStopped);
        }
        let replaces = request.settings.origin.as_ref().map_or(0, |origin| origin.replaces);
        let (snapshot, old) = match replaces {
            0 => (snapshot, None),
            id => {
                let (own, snapshot) = replacing::read_revision(snapshot).await?;
                (snapshot, Some((self.to_replace(id, &name).await?, own)))
            }
        };
        let create = Command::Create {
            name,
            engine: engine.unwrap_or(self.node.config.engine.into()),
            places: vec![self.place],
            quota_bytes,
            client_names,
            replica_count,
            snapshot_until: conclave_tasks::purge_time(self),
        };
        let settings = request.settings;
        let Some((old, own)) = old else {
            return self.fill(create, settings, snapshot, revision_bump, source).await;
        };
        self.node.features.require(Feature::Tenants).await?;
        let replaced = async {
            let last = self.end_store(&old, revision_bump > 0).await?.unwrap_or(0);
            let bump = replacing::bump_above(last, own).max(revision_bump);
            self.fill(create, settings, snapshot, bump, source).await
        };
        let replaced = replaced.await;
        if replaced.is_err() {
            self.put_back(&old).await;
        }
        replaced
    }

    /// Runs the three steps of an import.
    async fn fill(
        &self,
        create: Command,
        settings: SettingsChange,
        snapshot: SnapshotFile,
        revision_bump: u64,
        source: Option<Source>,
    ) -> Result<Store, StoreError> {
        let store = self.begin_import_with(create, settings).await?;
        let group = GroupId(store.group);
        let activated = async {
            self.import(&store, snapshot, revision_bump, source).await?;
            match self.activate(&store, &store.name).await {
                Err(StoreError::NotFound(_)) => Err(unusable("it was purged during the import")),
                outcome => outcome,
            }
        };
        let activated = activated.await;
        if activated.is_err() {
            // This fails too if the catalog has no quorum. `discard_interrupted` then tries again.
            let _ = self.discard(group).await;
        }
        self.end_import(group);
        self.confirm_active(activated?, "created").await
    }

    /// Adds an incomplete store to the catalog. The caller owns the store's group until it calls
    /// [`end_import`](Self::end_import).
    #[doc(hidden)]
    pub async fn begin_import(&self, create: Command) -> Result<Store, StoreError> {
        self.begin_import_with(create, SettingsChange::default()).await
    }

    async fn begin_import_with(
        &self,
        create: Command,
        settings: SettingsChange,
    ) -> Result<Store, StoreError> {
        let _adding = self.imports.adding.lock().await;
        let store = self.add_entry(create, settings).await?.ok_or(Refusal::Invalid)?;
        self.imports.groups.lock().insert(GroupId(store.group));
        Ok(store)
    }

    /// Lets this node start or destroy its replica of the group.
    #[doc(hidden)]
    pub fn end_import(&self, group: GroupId) {
        self.imports.groups.lock().remove(&group);
        self.changes.add(&[group]);
    }

    /// Writes a snapshot to the log and the state of this node's replica.
    async fn import(
        &self,
        store: &Store,
        mut snapshot: SnapshotFile,
        revision_bump: u64,
        source: Option<Source>,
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
            let state = node.storage.group(group).map_err(unusable)?.state;
            let (database, level) =
                (&mut snapshot.database, first_feature(source.as_ref()).level());
            import_at_level(database, &state, meta, revision_bump, level).map_err(unusable)?;
            let follow = |source| following::begin(&*state, source, utc::now().as_secs());
            source.map(follow).transpose().map_err(unusable)
        });
        importing.await.map_err(unusable)?.map(drop)
    }

    /// Removes a store from the catalog if the store waits for a snapshot on this node, but its
    /// import no longer runs. Such a store can never get its snapshot.
    #[doc(hidden)]
    pub async fn discard_interrupted(&self, group: GroupId) -> Result<(), StoreError> {
        let entry = self.catalog().await.reader.store(group);
        let Some(store) = entry.filter(|of| of.awaits_snapshot && self.has_replica(of)) else {
            return Ok(());
        };
        drop(self.imports.adding.lock().await);
        if !self.imports.owns(group) && self.discard(group).await? {
            tracing::warn!(
                store = store.name,
                "the import of a store was interrupted: create the store again"
            );
        }
        Ok(())
    }

    /// Removes an incomplete store from the catalog, and returns whether this call has removed it.
    /// Has no effect if the store has been active, because clients may have used it.
    #[doc(hidden)]
    pub async fn discard(&self, group: GroupId) -> Result<bool, StoreError> {
        loop {
            let entry = self.catalog().await.reader.store(group);
            let Some(store) = entry.filter(|store| store.awaits_snapshot) else { return Ok(false) };
            match self.change(Command::Purge { group: group.0, version: store.version }).await {
                // The entry has changed in the meantime. This node has applied the refused command,
                // so its catalog now shows that change.
                Err(StoreError::Refused(Refusal::Outdated | Refusal::NotFound)) => {}
                outcome => return outcome.map(|_| true),
            }
        }
    }
}

//! Creates a store from a snapshot.
//!
//! 1. This node adds the store to the catalog, with a single replica on this node. The new catalog
//!    entry marks the store as deleted, so no client can use the store yet.
//! 2. The node creates the replica's log, which begins after the last slot of the snapshot. Then
//!    the node writes the snapshot to the replica's state.
//! 3. The node starts the replica, and gives the store its other replicas (`replicating`).
//! 4. The node makes the store active, in the same way as it restores a deleted store. A store that
//!    replaces another one takes over its name (`replacing`).
//!
//! If the import fails or the node stops before the last step, the entry stays *incomplete*. The
//! node removes each of its incomplete entries that has neither a running import nor a running
//! replica. The catalog's leader or an operator can also remove the entry. The nodes then destroy
//! the replicas.

mod continuing;
mod replacing;
mod replicating;
mod users;

use std::{collections::BTreeSet, fs::File, path::Path, sync::Arc};

use conclave_backend::{NewStore, StoreError};
use conclave_catalog::{
    Command, DEFAULT_NAME, Refusal, SettingsChange, Store, check_name, check_replicas,
    safety::Redundancy,
};
use conclave_consensus::{Ballot, GroupId, Slot, SnapshotMeta};
use conclave_datadir::{
    large_file::LastHandle,
    snapshot_file::{HashCheck, SnapshotFile},
};
use conclave_kv::{
    feature::Feature,
    following::{self, Source, Users},
    snapshot_file::{import_with_users, members, read_revision, read_users},
};
use conclave_platform::task::spawn_blocking;
use conclave_runtime::utc;
use parking_lot::Mutex;
use prost::Message as _;

pub(crate) use self::replacing::Replacement;
use self::replicating::{add_replicas, nodes_with_room};
use super::NodeStores;

/// The name of the snapshot in error messages.
const SNAPSHOT: &str = "the snapshot";
const NO_ROOM: &str = "too few disks have room for its replicas beside the old store: enlarge them, \
                       or purge deleted stores; with --force, it begins with fewer replicas";

fn unusable(error: impl ToString) -> StoreError {
    StoreError::Snapshot(error.to_string())
}

fn purged() -> StoreError {
    unusable("it was purged during the import")
}

/// The feature at whose level an imported store starts.
fn first_feature(source: Option<&Source>) -> Feature {
    if source.is_some() { Feature::Tenants } else { Feature::Stores }
}

/// Reads from a snapshot on a thread that may block, and gives the snapshot back.
async fn inspect<T: Send + 'static, E: ToString + Send + 'static>(
    mut snapshot: SnapshotFile,
    read: impl FnOnce(&mut SnapshotFile) -> Result<T, E> + Send + 'static,
) -> Result<(T, SnapshotFile), StoreError> {
    let reading = spawn_blocking(move || read(&mut snapshot).map(|found| (found, snapshot)));
    reading.await.map_err(unusable)?.map_err(unusable)
}

/// How a new store differs from its snapshot.
#[derive(Default)]
struct Start {
    revision_bump: u64,
    users: Option<Users>,
    /// The first revision of a store that replaces another one. 0 for a standby.
    first_revision: i64,
}

impl Start {
    /// For a store that replaces `old`.
    async fn after(
        stores: &NodeStores,
        old: &Store,
        request: &NewStore,
        snapshot: SnapshotFile,
        revision_bump: u64,
    ) -> Result<(Self, SnapshotFile), StoreError> {
        let (saved, mut snapshot) = inspect(snapshot, |of| read_users(&mut of.database)).await?;
        let (mut start, mut has_quorum) = (Self { revision_bump, ..Self::default() }, false);
        if request.source.is_empty() {
            let (own, bump);
            (own, snapshot) = inspect(snapshot, |of| read_revision(&mut of.database)).await?;
            let is_forced = revision_bump > 0 || request.is_held;
            (bump, has_quorum) = Replacement::new(stores).bump_above(old, own, is_forced).await?;
            start.revision_bump = bump.max(revision_bump);
            start.first_revision = own.saturating_add_unsigned(start.revision_bump);
        }
        start.users = Some(users::choose(stores, old, request, saved, has_quorum).await?);
        Ok((start, snapshot))
    }

    /// For a store that replaces none.
    async fn alone(
        stores: &NodeStores,
        request: &NewStore,
        snapshot: SnapshotFile,
        mut revision_bump: u64,
    ) -> Result<(Self, SnapshotFile), StoreError> {
        let (of_etcd, mut snapshot) = inspect(snapshot, |of| members(&mut of.database)).await?;
        let catalog = &stores.catalog().await.reader;
        let continues = request.continues.unwrap_or_else(|| {
            revision_bump == 0 && continuing::may_continue(catalog, request, !of_etcd.is_empty())
        });
        if continues && request.source.is_empty() {
            let own;
            (own, snapshot) = inspect(snapshot, |of| read_revision(&mut of.database)).await?;
            revision_bump = Replacement::new(stores).bump_above_name(&request.name, own).await;
        }
        Ok((Self { revision_bump, ..Self::default() }, snapshot))
    }
}

/// The imports that run on this node.
#[derive(Debug, Default)]
pub(super) struct Imports {
    /// An import holds this lock while it adds its store to the catalog. During this time, the
    /// catalog can already list the store, although `groups` does not contain its group yet.
    adding: tokio::sync::Mutex<()>,
    groups: Mutex<BTreeSet<GroupId>>,
    /// The failed imports that the catalog may still list. Their replicas can run.
    failed: Mutex<BTreeSet<GroupId>>,
}

impl Imports {
    /// Whether an import owns the log and the state of this group.
    pub(super) fn owns(&self, group: GroupId) -> bool {
        self.groups.lock().contains(&group)
    }

    pub(super) async fn create_from_snapshot(
        &self,
        stores: &NodeStores,
        mut request: NewStore,
        snapshot: File,
        revision_bump: u64,
    ) -> Result<Store, StoreError> {
        let space = LastHandle(Some(snapshot.try_clone().map_err(unusable)?));
        let NewStore { name, engine, quota_bytes, client_names, replica_count, .. } =
            request.clone();
        if name == DEFAULT_NAME {
            return Err(StoreError::Default);
        }
        check_name(&name).map_err(Refusal::Name)?;
        check_replicas(replica_count)?;
        let size_bytes = snapshot.metadata().map_err(unusable)?.len();
        let check = || SnapshotFile::of(snapshot, Path::new(SNAPSHOT), HashCheck::Required);
        let snapshot = spawn_blocking(check).await.map_err(unusable)?.map_err(unusable)?;
        let source = Some(request.source.clone()).filter(|source| !source.is_empty());
        let source = source.map(Source::decode).transpose().map_err(unusable)?;
        // The entry of the store records its first revision, which needs this level.
        stores.node.features.require_catalog(Feature::Revocations).await?;
        // The store gets all replicas but the first one by a move.
        let replicas = stores.possible_replicas(replica_count).await?;
        if replicas > 1 && stores.catalog().await.reader.moves_are_stopped() {
            return Err(StoreError::MovesStopped);
        }
        stores.begin_timelines().await?;
        let catalog = &stores.catalog().await.reader;
        let replacement = Replacement::new(stores);
        let old = match request.settings.origin.as_ref().map_or(0, |origin| origin.replaces) {
            0 => None,
            id => Some(replacement.to_replace(id, &name).await?),
        };
        if old.is_some() {
            // A successor gets the pool of the old store.
            request.settings.pool = None;
        } else {
            stores.prepare_pool(None, replica_count, &mut request.settings).await?;
        }
        let is_forced = revision_bump > 0;
        if let Some(old) = old.as_ref().filter(|_| !is_forced) {
            let replicas = Redundancy::listed(old, &catalog.nodes()).meant;
            if nodes_with_room(stores, size_bytes).await.len() < replicas {
                return Err(unusable(NO_ROOM));
            }
        }
        let (start, snapshot) = match &old {
            Some(old) => Start::after(stores, old, &request, snapshot, revision_bump).await?,
            None => Start::alone(stores, &request, snapshot, revision_bump).await?,
        };
        if let Some(origin) = &mut request.settings.origin {
            origin.first_revision = start.first_revision;
        }
        let create = Command::Create {
            name,
            engine: engine.unwrap_or(stores.node.config.engine.into()),
            places: vec![stores.place],
            quota_bytes,
            client_names,
            replica_count,
            snapshot_until: conclave_tasks::purge_time(stores),
        };
        let store = self.begin(stores, create, request.settings).await?;
        let group = GroupId(store.group);
        let created = async {
            let imported = import(stores, &store, snapshot, space, start, source).await;
            self.end(stores, group);
            imported?;
            add_replicas(stores, &store, size_bytes).await;
            match old {
                None => stores.confirm_active(take_name(stores, &store).await?, "created").await,
                Some(_) if request.is_held => {
                    catalog.store(group).map(Arc::unwrap_or_clone).ok_or_else(purged)
                }
                Some(_) => replacement
                    .hand_over_names(&[group.0], is_forced)
                    .await?
                    .pop()
                    .ok_or_else(purged),
            }
        };
        let created = created.await;
        // This has no effect on an active store. It fails if the catalog has no quorum.
        // `discard_interrupted` then tries again.
        if created.as_ref().is_err_and(|error| !matches!(error, StoreError::Unconfirmed { .. }))
            && discard(stores, group).await.is_err()
        {
            self.failed.lock().insert(group);
            stores.changes.add(&[group]);
        }
        created
    }

    /// Adds an incomplete store to the catalog. The caller owns the store's group until it calls
    /// [`end`](Self::end).
    pub(crate) async fn begin(
        &self,
        stores: &NodeStores,
        create: Command,
        settings: SettingsChange,
    ) -> Result<Store, StoreError> {
        let _adding = self.adding.lock().await;
        let store = stores.add_entry(create, settings).await?.ok_or(Refusal::Invalid)?;
        self.groups.lock().insert(GroupId(store.group));
        Ok(store)
    }

    /// Lets this node start or destroy its replica of the group.
    pub(crate) fn end(&self, stores: &NodeStores, group: GroupId) {
        self.groups.lock().remove(&group);
        stores.changes.add(&[group]);
    }

    /// Removes a store from the catalog if the store waits for a snapshot on this node, but its
    /// import no longer runs. Such a store can never get its snapshot.
    pub(crate) async fn discard_interrupted(
        &self,
        stores: &NodeStores,
        group: GroupId,
    ) -> Result<(), StoreError> {
        let entry = stores.catalog().await.reader.store(group);
        let is_own = |store: &Store| {
            store.first_replicas().iter().any(|replica| replica.place() == stores.place)
        };
        let Some(store) = entry.filter(|store| store.awaits_snapshot && is_own(store)) else {
            self.failed.lock().remove(&group);
            return Ok(());
        };
        drop(self.adding.lock().await);
        let goes_on = self.owns(group)
            || stores.hosted.read().contains_key(&group) && !self.failed.lock().contains(&group);
        if !goes_on && discard(stores, group).await? {
            tracing::warn!(
                store = store.name,
                "the import of a store was interrupted: create the store again"
            );
        }
        Ok(())
    }
}

/// Makes an imported store active.
async fn take_name(stores: &NodeStores, store: &Store) -> Result<Store, StoreError> {
    match stores.activate(store, &store.name).await {
        Err(StoreError::NotFound(_)) => Err(purged()),
        outcome => outcome,
    }
}

/// Writes a snapshot to the log and the state of this node's replica, and starts the replica.
/// `space` frees the snapshot's file.
async fn import(
    stores: &NodeStores,
    store: &Store,
    mut snapshot: SnapshotFile,
    space: LastHandle,
    start: Start,
    source: Option<Source>,
) -> Result<(), StoreError> {
    let group = GroupId(store.group);
    let meta = SnapshotMeta {
        slot: Slot(1),
        ballot: Ballot::term(1),
        config: store.first_membership(),
        ..SnapshotMeta::default()
    };
    stores.handle.begin_log(group, meta.clone()).await.map_err(unusable)?;
    let node = Arc::clone(&stores.node);
    let importing = spawn_blocking(move || {
        let state = node.storage.group(group).map_err(unusable)?.state;
        let (database, level) = (&mut snapshot.database, first_feature(source.as_ref()).level());
        import_with_users(database, &state, meta, start.revision_bump, level, start.users)
            .map_err(unusable)?;
        drop(space);
        let follow = |source| following::begin(&*state, source, utc::now().as_secs());
        source.map(follow).transpose().map_err(unusable)
    });
    importing.await.map_err(unusable)??;
    let replica = *store.replicas.first().ok_or(Refusal::Invalid)?;
    stores.start_replica(&Arc::new(store.clone()), replica, true).await.map_err(unusable)
}

/// Removes an incomplete store from the catalog, and returns whether this call has removed it.
/// Has no effect if the store has been active, because clients may have used it.
pub(crate) async fn discard(stores: &NodeStores, group: GroupId) -> Result<bool, StoreError> {
    loop {
        let entry = stores.catalog().await.reader.store(group);
        let Some(store) = entry.filter(|store| store.awaits_snapshot) else { return Ok(false) };
        match stores.change(Command::Purge { group: group.0, version: store.version }).await {
            // The entry has changed in the meantime. This node has applied the refused command,
            // so its catalog now shows that change.
            Err(StoreError::Refused(Refusal::Outdated | Refusal::NotFound)) => {}
            outcome => return outcome.map(|_| true),
        }
    }
}

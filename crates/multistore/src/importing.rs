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
    Command, DEFAULT_NAME, Place, Refusal, SettingsChange, Store, check_name, check_replicas,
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
use conclave_replica::Handle;
use conclave_runtime::utc;
use conclave_store::replicated::NodeParts;
use parking_lot::Mutex;
use prost::Message as _;

use self::replicating::{add_replicas, nodes_with_room};
use crate::{
    activation::Activation,
    catalog::Catalog,
    changes::Changes,
    peer_calls::PeerCalls,
    replicas::{Hosted, Runner},
    reports::Reporter,
    settings::Editor,
    tasks::TaskHost,
};

pub(crate) use self::replacing::Replacement;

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
        imports: &Imports,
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
            (bump, has_quorum) = Replacement::new(imports).bump_above(old, own, is_forced).await?;
            start.revision_bump = bump.max(revision_bump);
            start.first_revision = own.saturating_add_unsigned(start.revision_bump);
        }
        start.users = Some(users::choose(imports, old, request, saved, has_quorum).await?);
        Ok((start, snapshot))
    }

    /// For a store that replaces none.
    async fn alone(
        imports: &Imports,
        request: &NewStore,
        snapshot: SnapshotFile,
        mut revision_bump: u64,
    ) -> Result<(Self, SnapshotFile), StoreError> {
        let (of_etcd, mut snapshot) = inspect(snapshot, |of| members(&mut of.database)).await?;
        let catalog = &imports.catalog.group().await.reader;
        let continues = request.continues.unwrap_or_else(|| {
            revision_bump == 0 && continuing::may_continue(catalog, request, !of_etcd.is_empty())
        });
        if continues && request.source.is_empty() {
            let own;
            (own, snapshot) = inspect(snapshot, |of| read_revision(&mut of.database)).await?;
            revision_bump = Replacement::new(imports).bump_above_name(&request.name, own).await;
        }
        Ok((Self { revision_bump, ..Self::default() }, snapshot))
    }
}

/// The imports that run on this node.
pub struct Imports {
    pub(crate) node: Arc<NodeParts>,
    pub(crate) handle: Handle,
    pub(crate) place: Place,
    pub(crate) changes: Arc<Changes>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) hosted: Arc<Hosted>,
    pub(crate) editor: Arc<Editor>,
    pub(crate) runner: Arc<Runner>,
    pub(crate) reporter: Arc<Reporter>,
    pub(crate) tasks: Arc<TaskHost>,
    pub(crate) calls: Arc<PeerCalls>,
    pub(crate) activation: Arc<Activation>,
    /// An import holds this lock while it adds its store to the catalog. During this time, the
    /// catalog can already list the store, although `groups` does not contain its group yet.
    pub(crate) adding: tokio::sync::Mutex<()>,
    pub(crate) groups: Mutex<BTreeSet<GroupId>>,
    /// The failed imports that the catalog may still list. Their replicas can run.
    pub(crate) failed: Mutex<BTreeSet<GroupId>>,
}

impl Imports {
    /// Whether an import owns the log and the state of this group.
    pub(super) fn owns(&self, group: GroupId) -> bool {
        self.groups.lock().contains(&group)
    }

    pub(super) async fn create_from_snapshot(
        &self,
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
        self.node.features.require_base_level().await?;
        // The store gets all replicas but the first one by a move.
        let replicas = self.editor.possible_replicas(replica_count).await?;
        if replicas > 1 && self.catalog.group().await.reader.moves_are_stopped() {
            return Err(StoreError::MovesStopped);
        }
        self.editor.begin_timelines().await?;
        let catalog = &self.catalog.group().await.reader;
        let replacement = Replacement::new(self);
        let old = match request.settings.origin.as_ref().map_or(0, |origin| origin.replaces) {
            0 => None,
            id => Some(replacement.to_replace(id, &name).await?),
        };
        if old.is_some() {
            // A successor gets the pool of the old store.
            request.settings.pool = None;
        } else {
            self.editor.prepare_pool(None, replica_count, &mut request.settings).await?;
        }
        let is_forced = revision_bump > 0;
        if let Some(old) = old.as_ref().filter(|_| !is_forced) {
            let replicas = Redundancy::listed(old, &catalog.nodes()).meant;
            if nodes_with_room(self, size_bytes).await.len() < replicas {
                return Err(unusable(NO_ROOM));
            }
        }
        let (start, snapshot) = match &old {
            Some(old) => Start::after(self, old, &request, snapshot, revision_bump).await?,
            None => Start::alone(self, &request, snapshot, revision_bump).await?,
        };
        if let Some(origin) = &mut request.settings.origin {
            origin.first_revision = start.first_revision;
        }
        let create = Command::Create {
            name,
            engine: engine.unwrap_or(self.node.config.engine.into()),
            places: vec![self.place],
            quota_bytes,
            client_names,
            replica_count,
            snapshot_until: conclave_tasks::purge_time(&*self.tasks),
        };
        let store = self.begin(create, request.settings).await?;
        let group = GroupId(store.group);
        let created = async {
            let imported = import(self, &store, snapshot, space, start, source).await;
            self.end(group);
            imported?;
            add_replicas(self, &store, size_bytes).await;
            match old {
                None => {
                    self.activation.confirm_active(take_name(self, &store).await?, "created").await
                }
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
            && self.discard(group).await.is_err()
        {
            self.failed.lock().insert(group);
            self.changes.add(&[group]);
        }
        created
    }

    /// Adds an incomplete store to the catalog. The caller owns the store's group until it calls
    /// [`end`](Self::end).
    pub async fn begin(
        &self,
        create: Command,
        settings: SettingsChange,
    ) -> Result<Store, StoreError> {
        let _adding = self.adding.lock().await;
        let store = self.editor.add_entry(create, settings).await?.ok_or(Refusal::Invalid)?;
        self.groups.lock().insert(GroupId(store.group));
        Ok(store)
    }

    /// Lets this node start or destroy its replica of the group.
    pub fn end(&self, group: GroupId) {
        self.groups.lock().remove(&group);
        self.changes.add(&[group]);
    }

    /// Removes a store from the catalog if the store waits for a snapshot on this node, but its
    /// import no longer runs. Such a store can never get its snapshot.
    pub async fn discard_interrupted(&self, group: GroupId) -> Result<(), StoreError> {
        let entry = self.catalog.group().await.reader.store(group);
        let is_own = |store: &Store| {
            store.first_replicas().iter().any(|replica| replica.place() == self.place)
        };
        let Some(store) = entry.filter(|store| store.awaits_snapshot && is_own(store)) else {
            self.failed.lock().remove(&group);
            return Ok(());
        };
        drop(self.adding.lock().await);
        let goes_on = self.owns(group)
            || self.hosted.read().contains_key(&group) && !self.failed.lock().contains(&group);
        if !goes_on && self.discard(group).await? {
            tracing::warn!(
                store = store.name,
                "the import of a store was interrupted: create the store again"
            );
        }
        Ok(())
    }

    /// Removes an incomplete store from the catalog, and returns whether this call has removed it.
    /// Has no effect if the store has been active, because clients may have used it.
    pub async fn discard(&self, group: GroupId) -> Result<bool, StoreError> {
        loop {
            let entry = self.catalog.group().await.reader.store(group);
            let Some(store) = entry.filter(|store| store.awaits_snapshot) else { return Ok(false) };
            let purge = Command::Purge { group: group.0, version: store.version };
            match self.catalog.change(purge).await {
                // The entry has changed in the meantime. This node has applied the refused command,
                // so its catalog now shows that change.
                Err(StoreError::Refused(Refusal::Outdated | Refusal::NotFound)) => {}
                outcome => return outcome.map(|_| true),
            }
        }
    }
}

/// Makes an imported store active.
async fn take_name(imports: &Imports, store: &Store) -> Result<Store, StoreError> {
    match imports.activation.activate(store, &store.name).await {
        Err(StoreError::NotFound(_)) => Err(purged()),
        outcome => outcome,
    }
}

/// Writes a snapshot to the log and the state of this node's replica, and starts the replica.
/// `space` frees the snapshot's file.
async fn import(
    imports: &Imports,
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
    imports.handle.begin_log(group, meta.clone()).await.map_err(unusable)?;
    let node = Arc::clone(&imports.node);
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
    imports.runner.start_replica(&Arc::new(store.clone()), replica, true).await.map_err(unusable)
}

//! Implements the trait [`Stores`], which the server for clients uses to find, create and delete
//! stores.

use std::{
    fs::File,
    future::ready,
    io,
    sync::{Arc, atomic::Ordering},
};

use conclave_api::{errors::EtcdError, etcdserverpb::Member};
use conclave_backend::{
    Backend, BoxFuture, NewStore, NodeChange, NodeList, NodeSurvey, Replicas, StoreChange,
    StoreError, Stores, fitness::Verdicts,
};
use conclave_catalog::{
    ClusterChange, Command, DEFAULT_NAME, Node, PlaceError, REPLICAS_DEFAULT, Reader, Refusal,
    State, Store, check_name, check_replicas,
    safety::{Census, Redundancy},
};
use conclave_consensus::{GroupId, NodeId};
use conclave_kv::feature::Feature;
use conclave_metrics::StoresMetrics;
use conclave_store::replicated::ReplicatedBackend;
use conclave_tasks::{purge_time, seal};
use conclave_transport::Stream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::{NodeStores, PAUSE, catalog::CatalogGroup, importing::Replacement};

/// What an operator wants to do with a deleted store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Restore,
    Purge,
}

/// The error for a change that the catalog has recorded, but that the store has not confirmed.
fn unconfirmed(store: &Store, change: &'static str) -> StoreError {
    StoreError::Unconfirmed { store: store.name.clone(), change }
}

impl NodeStores {
    /// The backend of a store, or `None` if this node does not serve the store now.
    fn backend(&self, group: GroupId) -> Option<Arc<ReplicatedBackend>> {
        self.hosted.read().get(&group)?.backend()
    }

    #[doc(hidden)]
    pub fn has_replica(&self, store: &Store) -> bool {
        store.replicas.iter().any(|replica| replica.place() == self.place)
    }

    /// The other members that may serve a store, in the order in which this node asks them.
    pub(super) fn other_servers(&self, store: &Store) -> Vec<u64> {
        let mut members = store.served_elsewhere(self.place.node);
        // An older member has no grade, but reports a slow disk.
        members.sort_by_cached_key(|member| {
            let grade = self.fitness.verdicts.borrow().of(*member, store.group);
            (grade, self.handle.is_yielding(NodeId(*member)))
        });
        // New replicas serve before the catalog shows this. If they are a quorum, they can be the
        // only ones that serve.
        let arriving = store.replicas.iter().filter(|replica| store.arriving.contains(&replica.id));
        if 2 * arriving.clone().count() > store.replicas.len() {
            for replica in arriving {
                if replica.node != self.place.node && !members.contains(&replica.node) {
                    members.push(replica.node);
                }
            }
        }
        members
    }

    /// Returns the catalog, after this node has applied all changes that were acknowledged before
    /// the call. Returns `None` if the cluster has no catalog.
    pub(super) async fn current_catalog(&self) -> Result<Option<&CatalogGroup>, EtcdError> {
        if self.catalog.get().is_none() {
            self.default_barrier().await?;
            if self.default.store.group.reader.catalog_founders().is_empty() {
                return Ok(None);
            }
        }
        self.catalog_barrier().await.map(Some)
    }

    /// Returns a store's entry in the catalog. Fails if the store is deleted.
    async fn entry(&self, name: &str) -> Result<Arc<Store>, StoreError> {
        if name == DEFAULT_NAME {
            return Err(StoreError::Default);
        }
        let catalog = self.current_catalog().await?;
        let found = catalog.and_then(|catalog| catalog.reader.named(name));
        found.ok_or_else(|| StoreError::NotFound(name.to_owned()))
    }

    /// Like [`entry`](Self::entry), for clients. Waits while the name goes to a restored store.
    async fn entry_to_use(&self, name: &str) -> Result<Arc<Store>, StoreError> {
        let entry = self.entry(name).await;
        let (Err(StoreError::NotFound(_)), Some(catalog)) = (&entry, self.catalog.get()) else {
            return entry;
        };
        let settled =
            || (!catalog.reader.awaits_successor(name)).then(|| catalog.reader.named(name));
        match timeout(self.node.config.request_timeout(), self.changes.wait_for(settled)).await {
            Ok(found) => found.map_or(entry, Ok),
            Err(_) => Err(EtcdError::Timeout.into()),
        }
    }

    /// Like [`entry`](Self::entry), for the commands of operators. `conclave store list` also shows
    /// incomplete stores, so "there is no store" would confuse an operator.
    pub(super) async fn entry_to_change(&self, name: &str) -> Result<Arc<Store>, StoreError> {
        let entry = self.entry(name).await;
        if let (Err(StoreError::NotFound(_)), Some(catalog)) = (&entry, self.catalog.get()) {
            let stores = catalog.reader.stores();
            if let Some(store) =
                stores.iter().find(|store| store.awaits_snapshot && store.name == name)
            {
                return Err(StoreError::Incomplete { store: name.to_owned(), id: store.group });
            }
        }
        entry
    }

    /// Changes the entry of a store. The caller has just read this entry. Returns an error if the
    /// store no longer exists.
    pub(super) async fn change_entry(
        &self,
        name: &str,
        command: Command,
    ) -> Result<Store, StoreError> {
        match self.change(command).await {
            Ok(Some(store)) => {
                if let Some(backups) = &self.backups {
                    backups.save_list_before_answer().await;
                }
                Ok(store)
            }
            Ok(None) | Err(StoreError::Refused(Refusal::NotFound)) => {
                Err(StoreError::NotFound(name.to_owned()))
            }
            Err(error) => Err(error),
        }
    }

    async fn create_store(&self, request: NewStore) -> Result<Store, StoreError> {
        let NewStore { name, engine, quota_bytes, client_names, replica_count, .. } = request;
        let mut settings = request.settings;
        if name == DEFAULT_NAME {
            return Err(StoreError::Default);
        }
        check_name(&name).map_err(Refusal::Name)?;
        check_replicas(replica_count)?;
        self.begin_timelines().await?;
        let pool = self.prepare_pool(None, replica_count, &mut settings).await?;
        let engine = engine.unwrap_or(self.node.config.engine.into());
        let deadline = Instant::now() + self.node.config.request_timeout();
        let store = loop {
            let count = self.possible_replicas(replica_count).await?;
            // If the nodes have changed in the meantime, there can be fewer than `count` nodes, and
            // `place` fails. The loop then tries again.
            if let Ok(places) = self.catalog().await.reader.place_in(&name, &pool, count) {
                let create = Command::Create {
                    name: name.clone(),
                    engine,
                    places,
                    quota_bytes,
                    client_names: client_names.clone(),
                    replica_count,
                    snapshot_until: 0,
                };
                match self.add_entry(create, settings.clone()).await {
                    Ok(Some(store)) => break store,
                    Ok(None) | Err(StoreError::Refused(Refusal::Outdated)) => {}
                    Err(error) => return Err(error),
                }
            }
            if Instant::now() >= deadline {
                return Err(EtcdError::Timeout.into());
            }
            sleep(PAUSE).await;
        };
        self.wait_until_served(&store).await.map_err(|_| unconfirmed(&store, "created"))?;
        Ok(store)
    }

    /// Returns the number of replicas for a new store. `chosen` is the number that the operator
    /// asks for, and the cluster must have that many nodes. If `chosen` is 0, the store gets three
    /// replicas, or fewer in a small cluster.
    pub(super) async fn possible_replicas(&self, chosen: u32) -> Result<usize, StoreError> {
        let nodes = self.usable_nodes().await?;
        match chosen as usize {
            0 => Ok(nodes.min(REPLICAS_DEFAULT)),
            replicas if replicas > nodes => Err(PlaceError::TooFewNodes { replicas, nodes }.into()),
            replicas => Ok(replicas),
        }
    }

    /// Returns the number of nodes that can host replicas. After a change of the members, the
    /// catalog's leader updates the catalog's list of nodes with a short delay. So this call waits
    /// until the list is current.
    pub(super) async fn usable_nodes(&self) -> Result<usize, EtcdError> {
        let find = || {
            let nodes = self.catalog.get()?.reader.nodes();
            let members = self.node.members.list();
            let has_started = |member: &&Member| {
                !member.is_learner && self.node.members.incarnation(member.id).is_some()
            };
            let is_listed = |member: &Member| nodes.iter().any(|node| node.id == member.id);
            let is_member = |node: &Node| members.iter().any(|member| member.id == node.id);
            let usable = nodes.iter().filter(|node| node.can_hold()).count();
            let is_current =
                members.iter().filter(has_started).all(is_listed) && nodes.iter().all(is_member);
            (is_current && usable > 0).then_some(usable)
        };
        // Poll at short intervals, because no single notification reports changes of both the
        // members and the catalog. It is rarely necessary to wait here.
        let waiting = async {
            loop {
                if let Some(usable) = find() {
                    return usable;
                }
                sleep(PAUSE).await;
            }
        };
        let patience = self.node.config.request_timeout();
        timeout(patience, waiting).await.map_err(|_| EtcdError::Timeout)
    }

    /// Waits until the store has a leader and this node serves the store. Returns immediately if
    /// this node has no replica of the store.
    async fn wait_until_served(&self, store: &Store) -> Result<(), EtcdError> {
        if !self.has_replica(store) {
            return Ok(());
        }
        let served = async {
            let backend = self.changes.wait_for(|| self.backend(GroupId(store.group))).await;
            let group = &backend.store.group;
            // First wait for a leader. Without a leader, the read barrier would fail, and the loop
            // below would pause before its next attempt.
            let mut role = group.role.clone();
            let _ = role.wait_for(|role| role.leader.is_some()).await;
            while group.read_barrier().await.is_err() {
                sleep(PAUSE).await;
            }
        };
        let patience = self.node.config.request_timeout();
        timeout(patience, served).await.map_err(|_| EtcdError::Timeout)
    }

    async fn delete_store(&self, name: &str) -> Result<Store, StoreError> {
        let entry = self.entry_to_change(name).await?;
        if self.drops_clients(&entry, &[]) {
            self.begin_tombstones().await?;
        }
        let delete = Command::Delete { group: entry.group, purge_at: purge_time(self) };
        let store = self.change_entry(name, delete).await?;
        seal(self, &store).await.map_err(|_| unconfirmed(&store, "deleted"))?;
        Ok(store)
    }

    /// Returns the entry of the only deleted store with this name or id.
    ///
    /// A name can be a number. If one store has this id and another store has this name, a restore
    /// selects the first store. A purge then fails, even if only one of the stores is deleted.
    ///
    /// A purge also accepts a store that waits for its snapshot, but only by its id. Such a store
    /// can disappear at any time, and its name may then lead to an older deleted store.
    pub(super) async fn deleted_entry(
        &self,
        name_or_id: &str,
        purpose: Purpose,
    ) -> Result<Arc<Store>, StoreError> {
        let restores = purpose == Purpose::Restore;
        let catalog = self.current_catalog().await?;
        let mut stores = catalog.map(|catalog| catalog.reader.stores()).unwrap_or_default();
        let id = name_or_id.parse();
        stores.retain(|store| store.name == name_or_id || Ok(store.group) == id);
        let deleted = stores.iter().filter(|store| store.state() == State::Deleted);
        let mut deleted = deleted.filter(|store| !(restores && store.awaits_snapshot));
        if let Some(store) = deleted.clone().find(|store| restores && Ok(store.group) == id) {
            return Ok(Arc::clone(store));
        }
        let is_mixed = stores.iter().any(|store| store.name != name_or_id) && stores.len() > 1;
        if is_mixed && !restores {
            return Err(StoreError::Ambiguous(name_or_id.to_owned()));
        }
        let incomplete = stores.iter().find(|store| store.awaits_snapshot);
        let error = match (deleted.next(), deleted.next(), incomplete) {
            (Some(store), None, _) if !store.awaits_snapshot || Ok(store.group) == id => {
                return Ok(Arc::clone(store));
            }
            (Some(_), Some(_), _) => StoreError::Ambiguous,
            (_, _, Some(store)) => {
                return Err(StoreError::Incomplete { store: store.name.clone(), id: store.group });
            }
            _ if stores.is_empty() => StoreError::NotFound,
            _ => StoreError::NotDeleted,
        };
        Err(error(name_or_id.to_owned()))
    }

    async fn restore_store(
        &self,
        name_or_id: &str,
        new_name: Option<&str>,
    ) -> Result<Store, StoreError> {
        let store = self.deleted_entry(name_or_id, Purpose::Restore).await?;
        if Redundancy::listed(&store, &self.catalog().await.reader.nodes()).is_dead() {
            return Err(StoreError::Dead(store.name.clone()));
        }
        let name = new_name.unwrap_or(&store.name);
        Replacement::new(self).check_return(&store, name).await?;
        let store = self.activate(&store, name).await?;
        self.confirm_active(store, "restored").await
    }

    /// Marks a deleted or an imported store as active in the catalog.
    pub(super) async fn activate(&self, store: &Store, name: &str) -> Result<Store, StoreError> {
        let command = Command::Undelete { group: store.group, name: name.to_owned() };
        self.change_entry(&store.name, command).await
    }

    /// Tells a store that it has become active, and waits until this node serves it. `change` is
    /// the word for this change in [`StoreError::Unconfirmed`].
    pub(super) async fn confirm_active(
        &self,
        store: Store,
        change: &'static str,
    ) -> Result<Store, StoreError> {
        seal(self, &store).await.map_err(|_| unconfirmed(&store, change))?;
        self.wait_until_served(&store).await.map_err(|_| unconfirmed(&store, change))?;
        Ok(store)
    }

    async fn open_store(&self, name: &str) -> Result<Arc<dyn Backend>, StoreError> {
        if name == DEFAULT_NAME {
            return Ok(Arc::clone(&self.default) as _);
        }
        self.entry_to_use(name).await?;
        let find = || {
            let catalog = &self.catalog.get()?.reader;
            if catalog.awaits_successor(name) {
                return None;
            }
            let Some(store) = catalog.named(name) else {
                return Some(Err(StoreError::NotFound(name.to_owned())));
            };
            if !self.has_replica(&store) {
                return Some(Err(StoreError::NotServed(name.to_owned())));
            }
            self.backend(GroupId(store.group)).map(Ok)
        };
        let backend = self.changes.wait_for(find).await?;
        Ok(backend)
    }
}

impl Stores for NodeStores {
    fn running(&self, name: &str) -> Option<Arc<dyn Backend>> {
        if name == DEFAULT_NAME {
            return Some(Arc::clone(&self.default) as _);
        }
        let store = self.catalog.get()?.reader.named(name)?;
        let backend = self.backend(GroupId(store.group))?;
        Some(backend)
    }

    fn id(&self, name: &str) -> Option<u64> {
        Some(self.catalog.get()?.reader.named(name)?.group)
    }

    fn open(&self, name: &str) -> BoxFuture<'_, Result<Arc<dyn Backend>, StoreError>> {
        let name = name.to_owned();
        Box::pin(async move { self.open_store(&name).await })
    }

    fn domain(&self) -> Option<Arc<str>> {
        self.catalog.get()?.reader.domain()
    }

    fn knows_domain(&self) -> bool {
        self.knows_domain.load(Ordering::Acquire) || self.is_alone_without_catalog()
    }

    fn admits(&self, store: &str, client: &[String]) -> bool {
        self.catalog.get().is_none_or(|catalog| catalog.reader.admits(store, client))
    }

    fn is_catalog_damaged(&self) -> bool {
        self.catalog.get().is_none() && self.repairs.has(conclave_catalog::CATALOG)
    }

    fn check_catalog(&self) -> BoxFuture<'_, Result<(), EtcdError>> {
        Box::pin(async { self.catalog_barrier().await.map(drop) })
    }

    fn catalog_version(&self) -> u64 {
        self.catalog.get().map_or(0, |catalog| catalog.reader.version())
    }

    fn catalog_reader(&self) -> Option<&Reader> {
        self.catalog.get().map(|catalog| &catalog.reader)
    }

    fn change_cluster(&self, change: ClusterChange) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(self.set_cluster(change))
    }

    fn upload(
        &self,
        ids: Vec<u64>,
        awaits_keys: bool,
    ) -> BoxFuture<'_, Option<Vec<(u64, String)>>> {
        Box::pin(
            async move { Some(self.archive.as_ref()?.upload_now(self, ids, awaits_keys).await) },
        )
    }

    fn archive_time_ms(&self) -> Option<u64> {
        Some(self.archive.as_ref()?.time_ms())
    }

    fn is_catalog_undecided(&self) -> bool {
        let has_replayed = |catalog: &CatalogGroup| {
            catalog.applied().0 >= self.catalog_tail_end.load(Ordering::Acquire)
        };
        !self.knows_domain() && !self.catalog.get().is_some_and(has_replayed)
    }

    fn is_behind(&self) -> bool {
        !self.was_ready() && self.has_replica_behind()
    }

    fn verdicts(&self) -> Option<&watch::Sender<Verdicts>> {
        Some(&self.fitness.verdicts)
    }

    fn outage(&self) -> Option<&'static str> {
        self.fitness.outage()
    }

    fn is_ready(&self) -> bool {
        Self::is_ready(self, Instant::now())
    }

    fn elsewhere(&self, name: &str) -> Vec<u64> {
        let entry = self.catalog.get().and_then(|catalog| catalog.reader.named(name));
        entry.map(|store| self.other_servers(&store)).unwrap_or_default()
    }

    fn is_starting(&self, name: &str) -> bool {
        let entry = self.catalog.get().and_then(|catalog| catalog.reader.named(name));
        entry.is_some_and(|it| self.has_replica(&it) && !self.has_started(GroupId(it.group)))
    }

    fn find(&self, name: &str) -> BoxFuture<'_, Result<u64, StoreError>> {
        let known = self.catalog.get().and_then(|catalog| catalog.reader.named(name));
        if let Some(store) = known {
            return Box::pin(ready(Ok(store.group)));
        }
        let name = name.to_owned();
        Box::pin(async move { Ok(self.entry_to_use(&name).await?.group) })
    }

    fn replicas(&self) -> Option<&dyn Replicas> {
        Some(self)
    }

    fn tunnel(&self, member: u64) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        Box::pin(self.node.transport.tunnel(NodeId(member)))
    }

    fn metrics(&self) -> BoxFuture<'_, StoresMetrics> {
        Box::pin(self.collect_metrics())
    }

    fn list(&self) -> BoxFuture<'_, Result<Vec<Store>, StoreError>> {
        Box::pin(async move {
            let catalog = self.current_catalog().await?;
            let stores = catalog.map(|catalog| catalog.reader.stores()).unwrap_or_default();
            Ok(stores.iter().map(|store| Store::clone(store)).collect())
        })
    }

    fn create(&self, request: NewStore) -> BoxFuture<'_, Result<Store, StoreError>> {
        Box::pin(self.create_store(request))
    }

    fn create_from(
        &self,
        request: NewStore,
        snapshot: File,
        revision_bump: u64,
    ) -> BoxFuture<'_, Result<Store, StoreError>> {
        Box::pin(self.imports.create_from_snapshot(self, request, snapshot, revision_bump))
    }

    fn replace(&self, ids: Vec<u64>, force: bool) -> BoxFuture<'_, Result<Vec<Store>, StoreError>> {
        Box::pin(async move { Replacement::new(self).hand_over_names(&ids, force).await })
    }

    fn set(&self, name: &str, change: StoreChange) -> BoxFuture<'_, Result<Store, StoreError>> {
        let name = name.to_owned();
        Box::pin(async move { self.set_store(&name, change).await })
    }

    fn delete(&self, name: &str) -> BoxFuture<'_, Result<Store, StoreError>> {
        let name = name.to_owned();
        Box::pin(async move { self.delete_store(&name).await })
    }

    fn undelete(
        &self,
        name_or_id: &str,
        new_name: Option<&str>,
    ) -> BoxFuture<'_, Result<Store, StoreError>> {
        let (name_or_id, new_name) = (name_or_id.to_owned(), new_name.map(str::to_owned));
        Box::pin(async move { self.restore_store(&name_or_id, new_name.as_deref()).await })
    }

    fn purge(&self, name_or_id: &str, force: bool) -> BoxFuture<'_, Result<Store, StoreError>> {
        let name_or_id = name_or_id.to_owned();
        Box::pin(async move { self.purge_store(&name_or_id, force).await })
    }

    fn set_domain(&self, domain: &str) -> BoxFuture<'_, Result<(), StoreError>> {
        let domain = domain.to_owned();
        Box::pin(async move {
            self.node.features.require_catalog(Feature::Stores).await?;
            self.change(Command::SetDomain { domain }).await.map(drop)
        })
    }

    fn nodes(
        &self,
        preview: Option<(u64, NodeChange)>,
    ) -> BoxFuture<'_, Result<NodeList, StoreError>> {
        Box::pin(async { Ok(self.survey_nodes(preview).await?.list) })
    }

    fn survey(
        &self,
        preview: Option<(u64, NodeChange)>,
    ) -> BoxFuture<'_, Result<NodeSurvey, StoreError>> {
        Box::pin(self.survey_nodes(preview))
    }

    fn census(&self, only: Option<u64>) -> BoxFuture<'_, Census> {
        Box::pin(self.take_census(only))
    }

    fn stop_moves(&self, is_stopped: bool) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(async move {
            self.node.features.require_catalog(Feature::Stores).await?;
            self.change(Command::StopMoves { is_stopped }).await.map(drop)
        })
    }

    fn set_node(&self, id: u64, change: NodeChange) -> BoxFuture<'_, Result<Node, StoreError>> {
        Box::pin(self.change_node(id, change))
    }
}

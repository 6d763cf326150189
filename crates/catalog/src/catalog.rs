//! Applies commands to the entries of the catalog.
//!
//! All replicas have the same entries, because the result of a command depends only on the earlier
//! commands.

use std::{
    borrow::Borrow,
    collections::{BTreeMap, BTreeSet},
    hash::{Hash, Hasher},
    mem,
    sync::Arc,
};

use bytes::Bytes;
use conclave_consensus::{GroupId, ReplicaId, mutant};
use rustc_hash::FxHashSet;

use crate::{
    Changed, ClusterSettings, Command, Cost, Encryption, FIRST, Node, Place, REPLICAS_MAX, Refusal,
    Replica, State, Store, StoreSettings, check_domain, check_name, check_replicas,
    clients::{Listed, sort_names},
    layout::Key,
    node::{WEIGHT_MAX, ZONE_BYTES_MAX},
    place::Loads,
    reply::{TOO_MANY_NODES, TOO_MANY_REPLICAS, TOO_MANY_STORES},
    room::Marks,
    timelines::Timelines,
    tombstones::Tombstones,
};

/// Maximum number of stores in a cluster, including deleted stores. The planner of
/// `conclave-hashring` cannot place more stores.
pub const STORES_MAX: usize = conclave_hashring::SLOTS_MAX as usize;
/// Maximum number of nodes in a cluster.
pub const NODES_MAX: usize = conclave_consensus::MEMBERS_MAX;

/// The nodes, the stores and the settings in the catalog.
#[derive(Clone, Debug)]
pub(crate) struct Catalog {
    /// The number of changes to the catalog so far. Each entry records the catalog version of its
    /// last change.
    pub(crate) version: u64,
    /// The version of the catalog after the last removal of a store's entry.
    pub(crate) purged: u64,
    /// The group id for the next new store.
    pub(crate) next_group: u64,
    pub(crate) domain: Option<Arc<str>>,
    pub(crate) moves_are_stopped: bool,
    pub(crate) nodes: BTreeMap<u64, Node>,
    pub(crate) stores: BTreeMap<u64, Arc<Store>>,
    /// The stores that are not deleted, by name. Every request to a store searches this set.
    pub(crate) names: FxHashSet<Named>,
    /// The small stores on each node.
    pub(crate) loads: Loads,
    /// For each [client name](Store::client_names), the stores that allow it.
    pub(crate) listed: Listed,
    /// `None` until the first amendment.
    pub(crate) cluster: Option<ClusterSettings>,
    /// The settings of the stores that have any, by group.
    pub(crate) settings: BTreeMap<u64, Arc<StoreSettings>>,
    /// For the key of each authority, the group of its store.
    pub(crate) owners: BTreeMap<Bytes, u64>,
    /// For each mark, the group of its store.
    pub(crate) homes: BTreeMap<u64, u64>,
    pub(crate) tombstones: Tombstones,
    /// The version of the catalog after the last change of an authority or of its tombstone.
    pub(crate) authorities_version: u64,
    /// The random id of the history in the archive, or 0.
    pub(crate) history: u64,
    /// `None` until [`Amendment::Timelines`](crate::Amendment::Timelines).
    pub(crate) timelines: Option<Timelines>,
    /// `None` until [`Amendment::Encryption`](crate::Amendment::Encryption).
    pub(crate) encryption: Option<Encryption>,
    /// `None` until [`Amendment::Room`](crate::Amendment::Room).
    pub(crate) marks: Option<Marks>,
    /// The costs of the large stores, by group.
    pub(crate) costs: BTreeMap<u64, Cost>,
    /// Whether the catalog needs a checkpoint so that nodes can remove their traces.
    ///
    /// A *trace* is a mark in a node's log that stops a destroyed replica from starting again. A
    /// trace also blocks a new replica of the same store on that node. Nodes remove their traces
    /// after the next checkpoint.
    pub(crate) has_traces: bool,
    /// The entries that have changed since the last checkpoint.
    pub(crate) changed: BTreeSet<Key>,
    /// The stores with changes that are not yet reported to the `CatalogObserver`.
    pub(crate) untold: Vec<GroupId>,
}

impl Default for Catalog {
    fn default() -> Self {
        Self {
            version: 0,
            purged: 0,
            next_group: FIRST.0,
            domain: None,
            moves_are_stopped: false,
            nodes: BTreeMap::new(),
            stores: BTreeMap::new(),
            names: FxHashSet::default(),
            loads: Loads::default(),
            listed: Listed::default(),
            cluster: None,
            settings: BTreeMap::new(),
            owners: BTreeMap::new(),
            homes: BTreeMap::new(),
            tombstones: Tombstones::default(),
            authorities_version: 0,
            history: 0,
            timelines: None,
            encryption: None,
            marks: None,
            costs: BTreeMap::new(),
            has_traces: false,
            changed: BTreeSet::new(),
            untold: Vec::new(),
        }
    }
}

impl Catalog {
    pub(crate) fn apply(&mut self, command: Command) -> Result<Changed, Refusal> {
        self.apply_as(command, false)
    }

    /// With `is_successor`, a new store can have the name of the store that it will replace.
    pub(crate) fn apply_as(
        &mut self,
        command: Command,
        is_successor: bool,
    ) -> Result<Changed, Refusal> {
        match command {
            Command::SetNode(node) => self.set_node(node)?,
            Command::RemoveNode { id } => {
                if self.nodes.remove(&id).is_some() {
                    self.forget_marks(id);
                    self.touch(Key::Node(id));
                }
            }
            Command::SetDomain { domain } => {
                check_domain(&domain)?;
                let domain = Some(Arc::from(domain)).filter(|domain: &Arc<str>| !domain.is_empty());
                if self.domain != domain {
                    if self.domain.is_some() && !self.names.is_empty() {
                        return Err(Refusal::DomainInUse);
                    }
                    self.version += 1;
                    self.domain = domain;
                }
            }
            Command::StopMoves { is_stopped } => {
                if self.moves_are_stopped != is_stopped {
                    self.version += 1;
                    self.moves_are_stopped = is_stopped;
                }
            }
            Command::Create {
                name,
                engine,
                places,
                quota_bytes,
                client_names,
                replica_count,
                snapshot_until,
            } => {
                check_replicas(replica_count)?;
                let awaits_snapshot = snapshot_until > 0;
                let state = if awaits_snapshot { State::Deleted } else { State::Active };
                let store = Store {
                    name,
                    engine: engine.into(),
                    state: state.into(),
                    quota_bytes,
                    purge_at: snapshot_until,
                    client_names: sort_names(client_names)?,
                    awaits_snapshot,
                    replica_count,
                    ..Store::default()
                };
                return self.create(store, &places, is_successor);
            }
            Command::SetQuota { group, quota_bytes } => {
                let store = self.store_in(group, State::Active)?;
                return self.replace(Store { quota_bytes, ..store });
            }
            Command::SetClients { group, client_names } => {
                let store = self.store_in(group, State::Active)?;
                return self.replace(Store { client_names: sort_names(client_names)?, ..store });
            }
            Command::SetReplicas { group, replica_count } => {
                check_replicas(replica_count)?;
                let store = self.store_in(group, State::Active)?;
                return self.replace(Store { replica_count, ..store });
            }
            Command::Delete { group, purge_at } => {
                let store = self.store_in(group, State::Active)?;
                return self.replace(Store { state: State::Deleted.into(), purge_at, ..store });
            }
            Command::Undelete { group, name } => {
                let store = self.store_in(group, State::Deleted)?;
                self.check_new_name(&name)?;
                return self.activate(store, name);
            }
            Command::Purge { group, version } => {
                let store = self.store_in(group, State::Deleted)?;
                if store.version != version {
                    return Err(Refusal::Outdated);
                }
                self.set_cost(group, None);
                self.stores.remove(&group);
                self.uncount(&store);
                self.listed.remove(&store);
                self.bury_names(&store, false);
                self.purge_settings(&store);
                self.purged = self.touch(Key::Store(group));
                self.has_traces = true;
            }
            Command::Move { group, version, places } => {
                return self.move_store(group, version, &places);
            }
            Command::ReportMembers { group, voting, removed } => {
                return self.report_members(group, &voting, &removed);
            }
            Command::ReportDestroyed { group, replica } => {
                let mut store = self.store(group)?;
                self.has_traces = true;
                store.removed.retain(|removed| removed.id != replica);
                return self.replace(store);
            }
        }
        Ok(None)
    }

    fn set_node(&mut self, mut node: Node) -> Result<(), Refusal> {
        if node.id == 0 || node.zone.len() > ZONE_BYTES_MAX || node.weight > WEIGHT_MAX {
            return Err(Refusal::Invalid);
        }
        match self.nodes.get(&node.id) {
            Some(known) if *known == node => return Ok(()),
            None if self.nodes.len() >= NODES_MAX => return Err(TOO_MANY_NODES),
            known if known.map_or(0, |known| known.version) != node.version => {
                return Err(Refusal::Outdated);
            }
            Some(_) | None => {}
        }
        node.version = self.touch(Key::Node(node.id));
        self.nodes.insert(node.id, node);
        Ok(())
    }

    fn create(
        &mut self,
        mut store: Store,
        places: &[Place],
        is_successor: bool,
    ) -> Result<Changed, Refusal> {
        if !is_successor {
            self.check_new_name(&store.name)?;
        }
        if self.stores.len() >= STORES_MAX {
            return Err(TOO_MANY_STORES);
        }
        self.check_places(places)?;
        if mutant!(GroupIdReused) {
            self.next_group = self.stores.last_key_value().map_or(FIRST.0, |(last, _)| last + 1);
        }
        store.group = self.next_group;
        store.place_count = places.len() as u32;
        store.next_replica = ReplicaId::ASSIGNED_MIN.0;
        let next = &mut store.next_replica;
        store.replicas = places.iter().map(|place| new_replica(next, *place)).collect();
        self.next_group += 1;
        self.replace(store)
    }

    fn move_store(
        &mut self,
        group: u64,
        version: u64,
        places: &[Place],
    ) -> Result<Changed, Refusal> {
        let mut store = self.store(group)?;
        self.check_places(places)?;
        // A place is a node's data directory. A place is not free while it still holds a replica
        // that the store's group has removed. The node must destroy that replica first.
        let is_free = |place: &Place| store.removed.iter().all(|removed| removed.place() != *place);
        if store.version != version || !places.iter().all(is_free) {
            return Err(Refusal::Outdated);
        }
        if mutant!(StoreReplicaIdReused) {
            store.next_replica = lowest_unlisted_id(&store);
        }
        let mut known = mem::take(&mut store.replicas);
        known.append(&mut store.leaving);
        for place in places {
            let replica = match known.iter().position(|replica| replica.place() == *place) {
                Some(at) => known.remove(at),
                None => {
                    store.arriving.push(store.next_replica);
                    new_replica(&mut store.next_replica, *place)
                }
            };
            store.replicas.push(replica);
        }
        store.leaving = known;
        store.place_count = places.len() as u32;
        self.replace(store)
    }

    fn report_members(
        &mut self,
        group: u64,
        voting: &[u64],
        gone: &[u64],
    ) -> Result<Changed, Refusal> {
        let mut store = self.store(group)?;
        store.arriving.retain(|id| !voting.contains(id) && !gone.contains(id));
        let is_removed = |replica: &mut Replica| gone.contains(&replica.id);
        let Store { replicas: wanted, leaving, removed, .. } = &mut store;
        removed.extend(wanted.extract_if(.., is_removed));
        removed.extend(leaving.extract_if(.., is_removed));
        // If the data directory of a removed replica is lost, no node will ever send
        // `ReportDestroyed` for this replica. So drop such replicas from the list.
        removed.retain(|replica| self.has(replica.place()));
        self.replace(store)
    }

    /// Records that an entry has changed, and returns the new version of the catalog.
    pub(crate) fn touch(&mut self, key: Key) -> u64 {
        self.version += 1;
        match key {
            Key::Store(group) | Key::Settings(group) => self.untold.push(GroupId(group)),
            Key::BuriedAuthority(_) => self.authorities_version = self.version,
            Key::Node(_) | Key::BuriedName(_) | Key::Cost(_) => {}
        }
        self.changed.insert(key);
        self.version
    }

    fn store(&self, group: u64) -> Result<Store, Refusal> {
        self.stores.get(&group).map(|store| Store::clone(store)).ok_or(Refusal::NotFound)
    }

    pub(crate) fn store_in(&self, group: u64, state: State) -> Result<Store, Refusal> {
        self.store(group).and_then(|store| {
            if store.state() == state { Ok(store) } else { Err(Refusal::NotFound) }
        })
    }

    /// Replaces the entry of a store, unless the new entry is equal to the old entry.
    pub(crate) fn replace(&mut self, mut store: Store) -> Result<Changed, Refusal> {
        let group = store.group;
        if let Some(old) = self.stores.get(&group).cloned() {
            if *old == store {
                return Ok(Some(store));
            }
            self.uncount(&old);
            self.listed.remove(&old);
            if old.state() == State::Active {
                self.names.remove(old.name.as_str());
            }
            if store.founders.is_empty() && store.replicas != old.replicas {
                store.founders.clone_from(&old.replicas);
            }
        }
        store.version = self.touch(Key::Store(group));
        // A new replica may be blocked by the trace of an earlier replica on the same node (see
        // `has_traces`). The node can remove the trace only after this entry is in a checkpoint, so
        // request a checkpoint.
        self.has_traces |= !store.arriving.is_empty();
        self.count(&store);
        self.listed.add(&store);
        let entry = Arc::new(store.clone());
        if store.state() == State::Active {
            self.names.insert(Named(Arc::clone(&entry)));
        }
        if let Some(old) = self.stores.insert(group, entry) {
            self.bury_names(&old, true);
        }
        self.revive_names(&store);
        Ok(Some(store))
    }

    pub(crate) fn check_new_name(&self, name: &str) -> Result<(), Refusal> {
        check_name(name)?;
        if self.names.contains(name) { Err(Refusal::Exists) } else { Ok(()) }
    }

    /// Checks the places for the replicas of a store. There must be at least one place, each node
    /// must exist, and no node may occur twice.
    fn check_places(&self, places: &[Place]) -> Result<(), Refusal> {
        if places.len() > REPLICAS_MAX {
            return Err(TOO_MANY_REPLICAS);
        }
        let nodes: BTreeSet<u64> = places.iter().map(|place| place.node).collect();
        if places.is_empty() || nodes.len() != places.len() {
            return Err(Refusal::Invalid);
        }
        if places.iter().all(|place| self.has(*place)) { Ok(()) } else { Err(Refusal::Outdated) }
    }

    /// Whether the node in `place` still exists and still has the same data directory.
    pub(crate) fn has(&self, place: Place) -> bool {
        self.nodes.get(&place.node).is_some_and(|node| node.place() == place)
    }
}

/// A wrapper that identifies a store by its name.
#[derive(Clone, Debug)]
pub(crate) struct Named(pub(crate) Arc<Store>);

impl Borrow<str> for Named {
    fn borrow(&self) -> &str {
        &self.0.name
    }
}

impl Hash for Named {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.name.hash(state);
    }
}

impl PartialEq for Named {
    fn eq(&self, other: &Self) -> bool {
        self.0.name == other.0.name
    }
}

impl Eq for Named {}

fn new_replica(next: &mut u64, place: Place) -> Replica {
    let id = *next;
    *next += 1;
    Replica { id, node: place.node, incarnation: place.incarnation }
}

/// For the mutant `StoreReplicaIdReused`: the lowest id that none of the store's replicas has.
fn lowest_unlisted_id(store: &Store) -> u64 {
    let lists = [&store.replicas, &store.leaving, &store.removed];
    let is_listed = |id: &u64| lists.iter().any(|list| list.iter().any(|of| of.id == *id));
    (ReplicaId::ASSIGNED_MIN.0..).find(|id| !is_listed(id)).unwrap_or(store.next_replica)
}

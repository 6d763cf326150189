//! Reads the catalog from any thread.

use std::{fmt, sync::Arc};

use conclave_consensus::GroupId;
use parking_lot::RwLock;

use crate::{
    Authority, Choice, FIRST, Node, Place, PlaceError, Store, StoreSettings, Tombstone,
    catalog::Catalog, clients, place, safety::Redundancy,
};

/// Receives notifications about changes. The apply thread calls the observer, so the observer must
/// not block. The observer can read the changed catalog.
pub trait CatalogObserver: Send + Sync + fmt::Debug {
    /// Called after commands have changed the catalog, including commands that are replayed at
    /// startup.
    ///
    /// `stores` has the group ids of all changed stores. It can be empty if only the nodes or the
    /// DNS domain of the stores changed.
    fn changed(&self, stores: &[GroupId]);

    /// Called after a snapshot has replaced the whole catalog.
    fn replaced(&self);

    /// Called after a checkpoint has made earlier changes durable. From then on,
    /// [`Reader::listing`] reports these changes as durable.
    fn checkpointed(&self);
}

/// This node's view of the catalog. The view can be older than the views of other nodes. Clones are
/// cheap and share the data.
#[derive(Clone, Debug)]
pub struct Reader {
    pub(crate) shared: Arc<RwLock<Shared>>,
}

/// The data that the apply thread shares with readers.
#[derive(Debug, Default)]
pub(crate) struct Shared {
    pub(crate) catalog: Catalog,
    /// The version of the catalog in the last checkpoint. After a restart, this node begins with at
    /// least this version.
    pub(crate) durable: u64,
}

/// The state of a group in the catalog of this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Listing {
    /// The group belongs to a store.
    Store {
        /// The store's entry in the catalog.
        store: Arc<Store>,
        /// Whether the last checkpoint contains this version of the entry. If not, a restart can
        /// bring back an older version.
        is_durable: bool,
    },
    /// The group's store has been purged: the catalog has removed the store's entry, and the
    /// store's data must be removed too.
    Purged {
        /// Whether the last checkpoint contains the removal of the store's entry. If not, a restart
        /// can bring the entry back.
        is_durable: bool,
    },
    /// This node's catalog has never contained a store with this group. The store might exist in a
    /// newer version of the catalog.
    Unknown,
}

impl Reader {
    /// The version of the catalog after the last purge, or 0.
    #[must_use]
    pub fn purge_version(&self) -> u64 {
        self.shared.read().catalog.purged
    }

    /// The random id that separates the cluster's history from others in an archive. It is 0 before
    /// the first [`Amendment::History`](crate::Amendment::History).
    #[must_use]
    pub fn history(&self) -> u64 {
        self.shared.read().catalog.history
    }

    /// The version of the catalog: the number of changes that it has had so far.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.shared.read().catalog.version
    }

    /// The version of the last checkpoint.
    #[must_use]
    pub fn durable_version(&self) -> u64 {
        self.shared.read().durable
    }

    /// The group that the next new store gets.
    #[must_use]
    pub fn next_group(&self) -> GroupId {
        GroupId(self.shared.read().catalog.next_group)
    }

    /// The store with this name. `None` if there is no such store, or if the store is deleted.
    #[must_use]
    pub fn named(&self, name: &str) -> Option<Arc<Store>> {
        self.shared.read().catalog.names.get(name).map(|named| Arc::clone(&named.0))
    }

    /// Whether no store has this name now, but a restored store is about to get it.
    #[must_use]
    pub fn awaits_successor(&self, name: &str) -> bool {
        let catalog = &self.shared.read().catalog;
        let mut stores = catalog.stores.values();
        !catalog.names.contains(name) && stores.any(|of| of.name == name && catalog.has_clients(of))
    }

    /// Whether a client can use a store. `client` contains the names in the client's certificate,
    /// and is empty without a certificate.
    ///
    /// - A store that [lists names](Store::client_names) serves only clients with one of these
    ///   names. The same holds for a store that has ever had an authority.
    /// - If one or more stores list a name of the client, the client can use only these stores.
    ///   A tombstone counts like the list of a deleted store.
    /// - If this node does not know the store yet, the result is `true`. The caller must check
    ///   again when the store is known.
    #[must_use]
    pub fn admits(&self, store: &str, client: &[String]) -> bool {
        clients::admits(&self.shared.read().catalog, store, client)
    }

    /// The store to which the names in a certificate of the cluster's authorities lead.
    #[must_use]
    pub fn choice(&self, client: &[String]) -> Choice {
        clients::choice(&self.shared.read().catalog, client)
    }

    /// The active store that has the authority with this key. The result can also be a deleted
    /// store whose name is about to go to a restored store.
    #[must_use]
    pub fn owner(&self, key: &[u8]) -> Option<Arc<Store>> {
        let catalog = &self.shared.read().catalog;
        let store = catalog.stores.get(catalog.owners.get(key)?)?;
        catalog.has_clients(store).then(|| Arc::clone(store))
    }

    /// The settings of a store. `None` if it has only had the defaults, or does not exist.
    #[must_use]
    pub fn settings(&self, group: GroupId) -> Option<Arc<StoreSettings>> {
        self.shared.read().catalog.settings.get(&group.0).cloned()
    }

    /// The authorities of all stores, including deleted stores.
    #[must_use]
    pub fn authorities(&self) -> Vec<Authority> {
        let catalog = &self.shared.read().catalog;
        catalog.settings.values().flat_map(|of| of.authorities.iter().cloned()).collect()
    }

    /// A number that rises when an authority or the tombstone of an authority changes. It is 0
    /// until the first store gets an authority.
    #[must_use]
    pub fn authorities_version(&self) -> u64 {
        self.shared.read().catalog.authorities_version
    }

    /// All tombstones: first the names, then the authorities.
    #[must_use]
    pub fn tombstones(&self) -> Vec<Tombstone> {
        let tombstones = &self.shared.read().catalog.tombstones;
        tombstones.names.values().chain(tombstones.keys.values()).cloned().collect()
    }

    /// Whether the catalog keeps tombstones. It does so from its first
    /// [`Amendment`](crate::Amendment) on.
    #[must_use]
    pub fn keeps_tombstones(&self) -> bool {
        self.shared.read().catalog.cluster.is_some()
    }

    /// Whether a store serves only its own clients. Deleted stores count, because they can return.
    #[must_use]
    pub fn has_protected_store(&self) -> bool {
        let catalog = &self.shared.read().catalog;
        catalog.settings.values().any(|settings| settings.had_authority)
            || catalog.stores.values().any(|store| !store.client_names.is_empty())
    }

    /// Whether a store has this name, even a deleted one. The call looks at all stores.
    #[must_use]
    pub fn knows_name(&self, name: &str) -> bool {
        self.shared.read().catalog.stores.values().any(|store| store.name == name)
    }

    /// Whether only administrators can use the store `default`.
    #[must_use]
    pub fn is_default_closed(&self) -> bool {
        self.shared.read().catalog.cluster.as_ref().is_some_and(|cluster| cluster.default_closed)
    }

    /// The store of a group, even if it is deleted.
    #[must_use]
    pub fn store(&self, group: GroupId) -> Option<Arc<Store>> {
        self.shared.read().catalog.stores.get(&group.0).cloned()
    }

    /// All stores, including deleted ones, ordered by group id.
    #[must_use]
    pub fn stores(&self) -> Vec<Arc<Store>> {
        self.shared.read().catalog.stores.values().cloned().collect()
    }

    /// Whether a store is lost or displaced, and no restored store has taken its place. Only an
    /// operator purges such a store.
    ///
    /// A *lost* store has no voter left, but its entry has the clients and the settings that a
    /// restore needs. A *displaced* store has its data. The cluster has deleted it
    /// [unasked](Store::UNASKED), for a successor that has not become active.
    #[must_use]
    pub fn awaits_restore(&self, store: &Store) -> bool {
        let settings = self.settings(GroupId(store.group));
        let is_replaced = settings.is_some_and(|settings| settings.replaced_by != 0);
        let is_unasked = store.purge_at >= Store::UNASKED;
        let is_lost = || Redundancy::listed(store, &self.nodes()).is_lost();
        !store.awaits_snapshot && !is_replaced && (is_unasked || is_lost())
    }

    /// The state of a group in the catalog, for the [`Steward`](crate::Steward).
    #[must_use]
    pub fn listing(&self, group: GroupId) -> Listing {
        let Shared { catalog, durable } = &*self.shared.read();
        match catalog.stores.get(&group.0) {
            Some(store) => {
                Listing::Store { store: Arc::clone(store), is_durable: store.version <= *durable }
            }
            None if (FIRST.0..catalog.next_group).contains(&group.0) => {
                Listing::Purged { is_durable: catalog.purged <= *durable }
            }
            None => Listing::Unknown,
        }
    }

    /// The nodes, ordered by id.
    #[must_use]
    pub fn nodes(&self) -> Vec<Node> {
        self.shared.read().catalog.nodes.values().cloned().collect()
    }

    /// The domain of the stores, if there is one. A client can choose a store with the host name
    /// `STORE.DOMAIN`.
    #[must_use]
    pub fn domain(&self) -> Option<Arc<str>> {
        self.shared.read().catalog.domain.clone()
    }

    /// Whether an operator has stopped the moves of replicas.
    #[must_use]
    pub fn moves_are_stopped(&self) -> bool {
        self.shared.read().catalog.moves_are_stopped
    }

    /// Chooses the nodes for a new store. Prefers the nodes with the fewest replicas relative to
    /// their weight, and skips draining and lost nodes. The replicas are in different zones if
    /// there are enough zones. The first node should lead the store.
    ///
    /// # Errors
    /// [`PlaceError::TooFewNodes`].
    pub fn place(&self, name: &str, replicas: usize) -> Result<Vec<Place>, PlaceError> {
        self.place_in(name, "", replicas)
    }

    /// Like [`place`](Self::place), for a store of this pool.
    pub fn place_in(
        &self,
        name: &str,
        pool: &str,
        replicas: usize,
    ) -> Result<Vec<Place>, PlaceError> {
        place::place(&self.shared.read().catalog, name, pool, replicas)
    }
}

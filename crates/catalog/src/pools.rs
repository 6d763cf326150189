//! Says which nodes may get the replicas of a store.
//!
//! Each node and each store is in one pool. A new replica goes only to a node of the store's pool,
//! even if the store then lacks a replica. A missing replica can be added later, but nobody can
//! take data back from the machine of another tenant.
//!
//! In a restored cluster, a pool can have no node at all. Its stores use the default pool then.

use std::collections::BTreeMap;

use conclave_consensus::GroupId;

use crate::{
    AmendError, Node, REPLICAS_DEFAULT, Reader, Store,
    catalog::Catalog,
    check_name,
    safety::{Census, Danger, Health, Plan, Redundancy},
};

/// The name of the pool of all nodes and stores that have no other. The catalog and the API use the
/// empty text for it.
pub const DEFAULT_POOL: &str = "default";

/// The pools of the nodes and of the stores. Those of the default pool can be missing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pools {
    /// By node.
    pub of_nodes: BTreeMap<u64, String>,
    /// By group.
    pub of_stores: BTreeMap<u64, String>,
}

impl Pools {
    /// The pool of a node.
    #[must_use]
    pub fn of_node(&self, node: u64) -> &str {
        self.of_nodes.get(&node).map_or("", String::as_str)
    }

    /// The pool whose nodes may get new replicas of a store, in a cluster with these nodes.
    #[must_use]
    pub fn permitted(&self, group: u64, nodes: &[Node]) -> &str {
        let own = self.of_stores.get(&group).map_or("", String::as_str);
        permitted(own, nodes.iter().map(|node| self.of_node(node.id)))
    }
}

/// `present` has the pool of each node.
fn permitted<'a, 'b>(own: &'a str, mut present: impl Iterator<Item = &'b str>) -> &'a str {
    if present.any(|pool| pool == own) { own } else { "" }
}

/// The name of a pool, as operators write it.
#[must_use]
pub fn pool_text(pool: &str) -> &str {
    if pool.is_empty() { DEFAULT_POOL } else { pool }
}

/// Converts the name of a pool to the form of the catalog.
///
/// # Errors
/// [`AmendError::Pool`].
pub fn read_pool(text: &str) -> Result<String, AmendError> {
    if text.is_empty() || text == DEFAULT_POOL {
        return Ok(String::new());
    }
    check_name(text).map_err(|_| AmendError::Pool)?;
    Ok(text.to_owned())
}

/// Why a pool cannot take a store, or cannot spare a node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PoolError {
    /// No node has this pool.
    #[error(
        "no node is in the pool {0}: first run `conclave node set NODE --pool={0}`, or choose a \
         pool from `conclave node list`"
    )]
    Unknown(String),
    /// The pool has fewer usable nodes than the store has replicas.
    #[error(
        "the store needs {replicas} nodes, but only {nodes} of the pool {pool} can take replicas: \
         first run `conclave node set NODE --pool={pool}`"
    )]
    TooSmall {
        /// The name of the pool.
        pool: String,
        /// The number of its usable nodes.
        nodes: usize,
        /// The number of the store's replicas.
        replicas: usize,
    },
    /// Without a node, its pool would be too small for a deleted store.
    #[error(
        "the pool {pool} would be too small for the replicas of the deleted store {store}: first \
         add a node to it, or run `conclave store purge {id}`"
    )]
    NeededByDeleted {
        /// The name of the pool.
        pool: String,
        /// The name of the store.
        store: String,
        /// The id of the store.
        id: u64,
    },
    /// Without a node, its pool would be too small for a store.
    #[error(
        "the pool {pool} would be too small for the {replicas} replicas of the store {store}: \
         first add a node to it, or run `conclave store set {store} --pool=POOL`"
    )]
    Needed {
        /// The name of the pool.
        pool: String,
        /// The name of the store.
        store: String,
        /// The number of the store's replicas.
        replicas: usize,
    },
}

/// Checks that a pool can take a store. `usable` has the pool of each usable node, and `chosen` is
/// the store's [`replica_count`](Store::replica_count).
///
/// # Errors
/// [`PoolError::Unknown`] or [`PoolError::TooSmall`].
pub fn check_pool(usable: &[String], pool: &str, chosen: u32) -> Result<(), PoolError> {
    let wanted = if chosen == 0 { REPLICAS_DEFAULT } else { chosen as usize };
    let replicas = wanted.min(usable.len());
    let nodes = usable.iter().filter(|other| *other == pool).count();
    if nodes == 0 && !pool.is_empty() {
        return Err(PoolError::Unknown(pool.to_owned()));
    }
    if nodes < replicas {
        return Err(PoolError::TooSmall { pool: pool_text(pool).to_owned(), nodes, replicas });
    }
    Ok(())
}

impl Catalog {
    pub(crate) fn pool_of_node(&self, node: u64) -> &str {
        self.marks.as_ref().and_then(|marks| marks.pools.get(&node)).map_or("", String::as_str)
    }

    pub(crate) fn pool_of_store(&self, group: u64) -> &str {
        self.settings.get(&group).map_or("", |settings| &settings.pool)
    }

    fn usable_pools(&self) -> Vec<String> {
        let usable = self.nodes.values().filter(|node| node.is_usable());
        usable.map(|node| self.pool_of_node(node.id).to_owned()).collect()
    }

    /// The nodes that may get new replicas of a store of this pool.
    pub(crate) fn permitted_nodes(&self, pool: &str) -> impl Iterator<Item = &Node> {
        let pool = permitted(pool, self.nodes.keys().map(|node| self.pool_of_node(*node)));
        self.nodes.values().filter(move |node| self.pool_of_node(node.id) == pool)
    }

    pub(crate) fn pools(&self) -> Pools {
        let pooled = self.settings.iter().filter(|(_, settings)| !settings.pool.is_empty());
        Pools {
            of_nodes: self.marks.as_ref().map(|marks| marks.pools.clone()).unwrap_or_default(),
            of_stores: pooled.map(|(group, settings)| (*group, settings.pool.clone())).collect(),
        }
    }
}

#[doc(hidden)]
impl Reader {
    #[must_use]
    pub fn pools(&self) -> Pools {
        self.shared.read().catalog.pools()
    }

    #[must_use]
    pub fn pool_of_node(&self, node: u64) -> String {
        self.shared.read().catalog.pool_of_node(node).to_owned()
    }

    #[must_use]
    pub fn pool_of_store(&self, GroupId(group): GroupId) -> String {
        self.shared.read().catalog.pool_of_store(group).to_owned()
    }

    /// The pool of each node that can get replicas.
    #[must_use]
    pub fn usable_pools(&self) -> Vec<String> {
        self.shared.read().catalog.usable_pools()
    }

    /// Whether a store lacks a voter that a node of its pool could give it.
    #[must_use]
    pub fn awaits_replica(&self, store: &Store) -> bool {
        let listed = Redundancy::listed(store, &self.nodes());
        if listed.missing() == 0 {
            return false;
        }
        let catalog = &self.shared.read().catalog;
        let has_voter = |node: &Node| store.voting().any(|replica| replica.place() == node.place());
        let mut permitted = catalog.permitted_nodes(catalog.pool_of_store(store.group));
        permitted.any(|node| node.can_hold() && !has_voter(node))
    }

    /// Checks that the replicas on a node have another place if the node gets another pool.
    pub fn check_pool_of_node(&self, node: u64, new: &str) -> Result<(), PoolError> {
        let stores = self.stores();
        let nodes = self.nodes();
        let pools = self.pools();
        let old = pools.of_node(node);
        if old == new {
            return Ok(());
        }
        let places = nodes.iter().filter(|other| other.id == node || other.can_hold()).count();
        let stores = stores.iter().map(|store| &**store);
        let census =
            Census::of(stores, &nodes, places, |_, _| Health::Well).in_pools(pools.clone());
        // In a restored cluster, a store waits in the default pool for the first node of its own.
        let is_evicted = |danger: &Danger<'_>| {
            let group = danger.store.group;
            pools.permitted(group, &nodes) == old
                && pools.of_stores.get(&group).is_none_or(|own| own != new)
        };
        let dangers = census.endangered(Plan::Drain(&[node]));
        let evicted = dangers.into_iter().filter(is_evicted).map(|danger| danger.store);
        let Some(needy) = evicted.min_by_key(|store| store.is_deleted) else { return Ok(()) };
        let pool = pool_text(old).to_owned();
        let store = needy.name.clone();
        Err(match needy.is_deleted {
            true => PoolError::NeededByDeleted { pool, store, id: needy.group },
            false => PoolError::Needed { pool, store, replicas: needy.meant },
        })
    }
}

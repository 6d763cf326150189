//! Chooses the nodes for the replicas of a new store. Prefers the nodes with the fewest replicas
//! relative to their weight. Later, [`plan`](crate::plan) moves replicas with the same rules for
//! zones, weights and leaders.

use std::collections::BTreeMap;

use conclave_hashring::KeyHash;

use crate::{Node, Place, Refusal, Store, catalog::Catalog};

/// Why the replicas of a new store cannot be placed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlaceError {
    /// There are fewer nodes than replicas.
    #[error("{replicas} replicas need {replicas} nodes, but only {nodes} can take new replicas")]
    TooFewNodes {
        /// The number of replicas that the store needs.
        replicas: usize,
        /// The number of nodes that can get replicas.
        nodes: usize,
    },
}

/// Checks the number of replicas that an operator chooses for a store. 0 means the default number.
///
/// # Errors
/// [`Refusal::ReplicaCount`].
pub fn check_replicas(count: u32) -> Result<(), Refusal> {
    if matches!(count, 0 | 1 | 3 | 5 | 7) { Ok(()) } else { Err(Refusal::ReplicaCount) }
}

/// Marks a key of [`Loads`] that counts leaders: `(LED, node)` maps to the number of stores that
/// the node should lead. All other keys have the form `(replicas per store, node)` and count
/// replicas.
const LED: u32 = 0;

/// The number of replicas on each node, counted separately for stores with three replicas, five
/// replicas and so on.
#[derive(Clone, Debug, Default)]
pub(crate) struct Loads(BTreeMap<(u32, u64), u32>);

impl Loads {
    /// The keys in [`Loads`] under which this store is counted.
    fn keys(store: &Store) -> impl Iterator<Item = (u32, u64)> {
        let leader = store.replicas.first().map(|replica| (LED, replica.node));
        let replicas = store.replicas.iter();
        replicas.map(|replica| (store.place_count, replica.node)).chain(leader)
    }

    pub(crate) fn add(&mut self, store: &Store) {
        for key in Self::keys(store) {
            *self.0.entry(key).or_default() += 1;
        }
    }

    pub(crate) fn remove(&mut self, store: &Store) {
        for key in Self::keys(store) {
            match self.0.get_mut(&key) {
                Some(load) if *load > 1 => *load -= 1,
                _ => drop(self.0.remove(&key)),
            }
        }
    }
}

/// See [`Reader::place`](crate::Reader::place).
pub(crate) fn place(
    catalog: &Catalog,
    name: &str,
    pool: &str,
    replicas: usize,
) -> Result<Vec<Place>, PlaceError> {
    let available = catalog.nodes.values().filter(|node| node.can_hold()).count();
    let mut nodes = Vec::from_iter(catalog.permitted_nodes(pool).filter(|node| node.can_hold()));
    if available < replicas || nodes.is_empty() {
        return Err(PlaceError::TooFewNodes { replicas, nodes: nodes.len() });
    }
    // In a pool that is too small, the store begins with fewer replicas.
    let replicas = replicas.min(nodes.len());
    // A drained node gets only a replica that has no other place.
    nodes.sort_by_key(|node| node.draining);
    nodes.truncate(replicas.max(nodes.partition_point(|node| !node.draining)));
    let rank = |counted: u32, node: &Node| {
        // Compare nodes by `(load + 1/2) / weight` (Webster's method). This rule favours neither
        // high nor low weights.
        let load = u64::from(catalog.loads.0.get(&(counted, node.id)).copied().unwrap_or(0));
        let relative = ((2 * load + 1) << 32) / u64::from(node.share());
        // Break ties with a hash of the store's name and the node's id. Without the hash, stores
        // that are created at the same time would all get the same nodes.
        (relative, KeyHash::of(&[name.as_bytes(), &node.id.to_le_bytes()].concat()).0)
    };
    let is_crowded =
        |node: &Node| catalog.marks.iter().any(|marks| marks.crowded.contains(&node.id));
    nodes.sort_by_cached_key(|node| (is_crowded(node), rank(replicas as u32, node)));
    let limit = zone_limit(&nodes, replicas);
    let mut used: BTreeMap<&str, usize> = BTreeMap::new();
    nodes.retain(|node| {
        let used = used.entry(&node.zone).or_default();
        *used += 1;
        node.zone.is_empty() || *used <= limit
    });
    nodes.truncate(replicas);
    nodes.sort_by_cached_key(|node| (node.draining, rank(LED, node)));
    Ok(nodes.into_iter().map(Node::place).collect())
}

/// Maximum number of replicas of a store in one zone. The function returns the lowest limit that
/// still allows all replicas to be placed.
pub(crate) fn zone_limit(nodes: &[&Node], replicas: usize) -> usize {
    let mut zones: BTreeMap<&str, usize> = BTreeMap::new();
    for node in nodes {
        *zones.entry(&node.zone).or_default() += 1;
    }
    let alone = zones.remove("").unwrap_or(0);
    let room = |limit: usize| alone + zones.values().map(|size| limit.min(*size)).sum::<usize>();
    (1..replicas).find(|limit| room(*limit) >= replicas).unwrap_or(replicas)
}

//! Keeps what the planner must know beyond the counts of replicas: the pools of nodes, the costs of
//! large stores, and the nodes whose disks stay crowded.
//!
//! These facts are replicated, so that a new leader of the catalog makes the same plan.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    AmendError, NODES_MAX, Reader, Refusal, Store, catalog::Catalog, layout::Key, read_pool,
};

/// A store is *large* from this size on.
pub(crate) const LARGE_BYTES: u64 = 4 << 20;
/// A store is also large if each replica works for a hundredth of the time.
const LARGE_LOAD_US: u64 = 10_000;

/// What one replica of a store needs.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Cost {
    /// The size of the store, as its quota counts it.
    #[prost(uint64, tag = "1")]
    pub bytes: u64,
    /// Microseconds of work in each second.
    #[prost(uint64, tag = "2")]
    pub load_us: u64,
}

impl Cost {
    /// Whether the planner places the store by its cost. It only counts the other stores.
    #[must_use]
    pub fn is_large(self) -> bool {
        self.bytes >= LARGE_BYTES || self.load_us >= LARGE_LOAD_US
    }
}

/// The file system of a node's data directory.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Disk {
    /// The space of all files, including those of other programs.
    #[prost(uint64, tag = "1")]
    pub used_bytes: u64,
    /// The space that the node can still use.
    #[prost(uint64, tag = "2")]
    pub free_bytes: u64,
}

impl Disk {
    /// A disk is *crowded* if this much of it is used.
    pub const CROWDED_PERCENT: u64 = 80;

    /// The size of the disk. Like `df`, it leaves out the blocks that only `root` can use.
    #[must_use]
    pub fn size_bytes(self) -> u64 {
        self.used_bytes.saturating_add(self.free_bytes)
    }

    /// This part of the disk's size.
    #[must_use]
    pub fn percent(self, percent: u64) -> u64 {
        (u128::from(self.size_bytes()) * u128::from(percent) / 100) as u64
    }

    /// See [`Self::CROWDED_PERCENT`].
    #[must_use]
    pub fn is_crowded(self) -> bool {
        self.used_bytes > 0 && self.used_bytes >= self.percent(Self::CROWDED_PERCENT)
    }
}

/// A change of these facts. A missing entry changes nothing.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct RoomChange {
    /// By node. A new member can get its pool before it has started.
    #[prost(btree_map = "fixed64, string", tag = "1")]
    pub pools: BTreeMap<u64, String>,
    /// Whether the disk of a node has been crowded for some time.
    #[prost(btree_map = "fixed64, bool", tag = "2")]
    pub crowded: BTreeMap<u64, bool>,
    /// By group. The catalog keeps only the costs of large stores.
    #[prost(btree_map = "uint64, message", tag = "3")]
    pub costs: BTreeMap<u64, Cost>,
}

/// The pools and the crowded disks. They are no fields of [`Node`](crate::Node), because a pool
/// also belongs to the address of a removed member, and a
/// [`Command::SetNode`](crate::Command::SetNode) in an old log must leave both unchanged.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Marks {
    #[prost(btree_map = "fixed64, string", tag = "1")]
    pub(crate) pools: BTreeMap<u64, String>,
    #[prost(fixed64, repeated, tag = "2")]
    pub(crate) crowded: Vec<u64>,
}

impl Catalog {
    pub(crate) fn change_room(&mut self, change: RoomChange) -> Result<(), AmendError> {
        let mut marks = self.marks.clone().unwrap_or_default();
        // Members that never start would otherwise leave their pools here forever.
        if marks.pools.len() >= 2 * NODES_MAX {
            marks.pools.retain(|node, _| self.nodes.contains_key(node));
        }
        if change.pools.len() > NODES_MAX {
            return Err(Refusal::Invalid.into());
        }
        for (node, pool) in change.pools {
            marks.pools.insert(node, read_pool(&pool)?);
        }
        marks.pools.retain(|_, pool| !pool.is_empty());
        let is_crowded = |node: &u64| match change.crowded.get(node) {
            Some(is_crowded) => *is_crowded,
            None => marks.crowded.contains(node),
        };
        marks.crowded = self.nodes.keys().copied().filter(is_crowded).collect();
        if self.marks.as_ref() != Some(&marks) {
            self.marks = Some(marks);
            self.version += 1;
        }
        for (group, cost) in change.costs {
            self.set_cost(group, Some(cost).filter(|cost| cost.is_large()));
        }
        Ok(())
    }

    pub(crate) fn set_cost(&mut self, group: u64, cost: Option<Cost>) {
        let Some(store) = self.stores.get(&group).cloned() else { return };
        if self.costs.get(&group) == cost.as_ref() {
            return;
        }
        self.uncount(&store);
        match cost {
            Some(cost) => self.costs.insert(group, cost),
            None => self.costs.remove(&group),
        };
        self.count(&store);
        self.touch(Key::Cost(group));
    }

    /// Adds a store to the counts with which new stores are placed. A new store is small, and the
    /// planner compares it only with other small stores.
    pub(crate) fn count(&mut self, store: &Store) {
        if !self.costs.contains_key(&store.group) {
            self.loads.add(store);
        }
    }

    pub(crate) fn uncount(&mut self, store: &Store) {
        if !self.costs.contains_key(&store.group) {
            self.loads.remove(store);
        }
    }

    pub(crate) fn forget_marks(&mut self, node: u64) {
        if let Some(marks) = &mut self.marks {
            marks.pools.remove(&node);
            marks.crowded.retain(|other| *other != node);
        }
    }
}

#[doc(hidden)]
impl Reader {
    /// The costs of the large stores, by group.
    #[must_use]
    pub fn costs(&self) -> BTreeMap<u64, Cost> {
        self.shared.read().catalog.costs.clone()
    }

    /// The nodes whose disks have been crowded for some time.
    #[must_use]
    pub fn crowded(&self) -> BTreeSet<u64> {
        let catalog = &self.shared.read().catalog;
        catalog.marks.iter().flat_map(|marks| marks.crowded.iter().copied()).collect()
    }
}

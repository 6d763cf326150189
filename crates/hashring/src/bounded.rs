//! Consistent hashing with bounded loads (Mirrokni, Thorup & Zadimoghaddam, SODA 2018).
//!
//! A [ring](crate::Ring) on which each node has a maximum load, its *bound*:
//! `⌈(1 + ε) · load · weight / total⌉`. Here `load` is the total load of all nodes, `weight` is the
//! weight of this node, and `total` is the total weight of all nodes. ε is the fraction by which a
//! node's load can exceed its fair share.
//!
//! If a node has reached its bound, further keys go clockwise to the next node with room. The
//! search visits about `1/ε²` nodes, so a smaller ε makes the search slower.
//!
//! Releasing keys or adding a node lowers the bounds, so a node's load can end up above its bound.
//! The node takes no key until its load is below the bound again.
//!
//! This structure is for loads that come and go, such as open requests or connections. The caller
//! remembers the node of each key, and later releases the key.

use crate::{
    hash::KeyHash,
    lookup::{Lookup, TooFewNodes},
    node::{Node, NodeId, NodesError},
    ring::Ring,
};

/// How far a node's load can exceed its fair share of the total load. The unit is one thousandth of
/// the share, and the range is 1 to 10,000.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Excess(u32);

impl Excess {
    /// Creates an `Excess` from a number of thousandths of a node's share. Returns `None` if the
    /// number is not between 1 and 10,000.
    #[must_use]
    pub fn thousandths(excess: u32) -> Option<Self> {
        (1..=10_000).contains(&excess).then_some(Self(excess))
    }
}

impl Default for Excess {
    /// By default, a node's load can exceed its share by one quarter.
    fn default() -> Self {
        Self(250)
    }
}

/// A ring that counts the load of each node. Memory: as much as a [`Ring`], and 8 more bytes per
/// node.
#[derive(Clone, Debug)]
pub struct BoundedRing {
    ring: Ring,
    excess: Excess,
    loads: Vec<u64>,
    load: u64,
    weight: u64,
}

impl BoundedRing {
    /// Creates a ring of these nodes without any load.
    ///
    /// # Errors
    /// Like [`Ring::new`].
    pub fn new(nodes: &[Node], excess: Excess) -> Result<Self, NodesError> {
        let ring = Ring::new(nodes)?;
        Ok(Self { loads: vec![0; nodes.len()], load: 0, weight: total(&ring), ring, excess })
    }

    /// Selects the [node](Lookup::node) for a key, and increases the node's load by one. A call of
    /// [`Self::release`] decreases the load again.
    pub fn take(&mut self, key: KeyHash) -> NodeId {
        let node = self.first(key);
        self.loads[node] += 1;
        self.load += 1;
        self.ring.members()[node].id
    }

    /// The first node clockwise from `key` with room for one more key.
    ///
    /// Some node always has room, because the sum of all bounds exceeds the total load. But that
    /// node may have no point on the ring, if all its points collide with points of other nodes. So
    /// if the clockwise search fails, this method tries every node.
    fn first(&self, key: KeyHash) -> usize {
        let arcs = self.ring.clockwise(key);
        arcs.chain(0..self.loads.len()).find(|node| self.has_room(*node)).unwrap_or(0)
    }

    fn has_room(&self, node: usize) -> bool {
        self.loads[node] < self.bound(node, self.load + 1)
    }

    /// Releases one key that [`Self::take`] placed on the node. Returns false if the node has no
    /// load or does not exist.
    pub fn release(&mut self, id: NodeId) -> bool {
        let Ok(node) = self.ring.members().binary_search_by_key(&id, |node| node.id) else {
            return false;
        };
        let held = self.loads[node] > 0;
        if held {
            self.loads[node] -= 1;
            self.load -= 1;
        }
        held
    }

    /// Adds a node without load.
    ///
    /// # Errors
    /// Like [`Ring::add`].
    pub fn add(&mut self, node: Node) -> Result<(), NodesError> {
        self.ring.add(node)?;
        let at = self.ring.members().partition_point(|other| other.id < node.id);
        self.loads.insert(at, 0);
        self.weight += u64::from(node.weight.thousandths());
        Ok(())
    }

    /// Removes a node and returns its load. The caller must place each key of the removed node
    /// again with [`take`](Self::take).
    ///
    /// # Errors
    /// Like [`Ring::remove`].
    pub fn remove(&mut self, id: NodeId) -> Result<u64, NodesError> {
        let at = self.ring.members().partition_point(|other| other.id < id);
        self.ring.remove(id)?;
        let held = self.loads.remove(at);
        self.load -= held;
        self.weight = total(&self.ring);
        Ok(held)
    }

    /// The load of a node. 0 if the node does not exist.
    #[must_use]
    pub fn load(&self, id: NodeId) -> u64 {
        self.ring
            .members()
            .binary_search_by_key(&id, |node| node.id)
            .map_or(0, |node| self.loads[node])
    }

    /// The maximum load of a node at the current total load. 0 if the node does not exist.
    #[must_use]
    pub fn bound_of(&self, id: NodeId) -> u64 {
        self.ring
            .members()
            .binary_search_by_key(&id, |node| node.id)
            .map_or(0, |node| self.bound(node, self.load))
    }

    /// The total load of all nodes.
    #[must_use]
    pub fn total_load(&self) -> u64 {
        self.load
    }

    fn bound(&self, node: usize, load: u64) -> u64 {
        let weight = u128::from(self.ring.members()[node].weight.thousandths());
        let scaled = u128::from(load) * u128::from(1_000 + self.excess.0) * weight;
        scaled.div_ceil(u128::from(self.weight) * 1_000) as u64
    }
}

impl Lookup for BoundedRing {
    /// The node that [`Self::take`] would select at the current loads.
    fn node(&self, key: KeyHash) -> NodeId {
        self.ring.members()[self.first(key)].id
    }

    /// Fills `out` with the nodes that have room, in clockwise order, and then with the full nodes.
    fn replicas(&self, key: KeyHash, out: &mut [NodeId]) -> Result<(), TooFewNodes> {
        TooFewNodes::check(out.len(), self.loads.len())?;
        let round = || self.ring.clockwise(key).chain(0..self.loads.len());
        let mut filled = 0;
        for node in round().filter(|node| self.has_room(*node)).chain(round()) {
            if filled == out.len() {
                break;
            }
            let id = self.ring.members()[node].id;
            if !out[..filled].contains(&id) {
                out[filled] = id;
                filled += 1;
            }
        }
        Ok(())
    }

    fn nodes(&self) -> usize {
        self.loads.len()
    }

    fn memory_bytes(&self) -> usize {
        size_of::<Self>() - size_of::<Ring>() + self.ring.memory_bytes() + self.loads.len() * 8
    }
}

fn total(ring: &Ring) -> u64 {
    ring.members().iter().map(|node| u64::from(node.weight.thousandths())).sum()
}

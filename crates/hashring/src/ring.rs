//! The hash ring with virtual nodes (Karger et al., *Consistent Hashing and Random Trees*, STOC
//! 1997).
//!
//! Each node has many points on a circle of 2⁶⁴ positions. A key belongs to the first point at or
//! after its hash. A new node takes only the keys directly before its points, and no other key
//! moves. This property is *monotonicity*, the paper's definition of consistency. If a node of
//! average weight has `v` points, loads differ by about `1/√v` of the mean. This property is
//! *balance*.
//!
//! A lookup needs no binary search. The circle is divided into about as many equal arcs as there
//! are points. A small table holds the first point of each arc, and the lookup checks a few points
//! from there. The average cost is constant, because the points are spread randomly.

use crate::{
    hash::{KeyHash, draw, mix},
    lookup::{Lookup, TooFewNodes},
    node::{NODES_MAX, Node, NodeId, NodesError, Weight, check, with, without},
};

/// Default number of points of a node of weight one. Loads are then within about 8 % of the mean.
pub const POINTS_DEFAULT: u32 = 160;
/// Maximum number of points on a ring, for all nodes together.
pub const RING_POINTS_MAX: usize = 1 << 26;

/// A ring of nodes. Memory: 14 to 18 bytes per point, and 24 per node.
#[derive(Clone, Debug)]
pub struct Ring {
    nodes: Vec<Node>,
    ids: Vec<NodeId>,
    points_each: u32,
    /// The points in ascending order.
    points: Vec<u64>,
    /// For each point, the index of its node.
    owners: Vec<u16>,
    /// For each arc, the index of the first point at or after the arc's start.
    arcs: Vec<u32>,
    /// Shift a hash right by this number of bits to get the index of its arc.
    shift: u32,
}

impl Ring {
    /// Creates a ring. A node of weight one gets [`POINTS_DEFAULT`] points.
    ///
    /// # Errors
    /// If there are no nodes or too many, or if two have the same id.
    pub fn new(nodes: &[Node]) -> Result<Self, NodesError> {
        Self::with_points(nodes, POINTS_DEFAULT)
    }

    /// Creates a ring. A node of weight one gets `points_each` points. Other nodes get points in
    /// proportion to their weights, but at least one.
    ///
    /// # Errors
    /// If there are no nodes or too many, if two have the same id, or if there are more than
    /// [`RING_POINTS_MAX`] points.
    pub fn with_points(nodes: &[Node], points_each: u32) -> Result<Self, NodesError> {
        let points = check_points(nodes, points_each)?;
        let mut nodes = nodes.to_vec();
        nodes.sort_unstable_by_key(|node| node.id);
        let mut all: Vec<(u64, u16)> = Vec::with_capacity(points);
        for (index, node) in nodes.iter().enumerate() {
            all.extend(points_on_circle(node, points_each).map(|point| (point, index as u16)));
        }
        // If two nodes have the same point, the node with the lower id gets the point. So the
        // result does not depend on the order in which nodes were added.
        all.sort_unstable();
        all.dedup_by_key(|(point, _)| *point);
        Ok(Self::of_points(nodes, points_each, &all))
    }

    fn of_points(nodes: Vec<Node>, points_each: u32, all: &[(u64, u16)]) -> Self {
        let bits = all.len().next_power_of_two().trailing_zeros().max(1);
        let shift = 64 - bits;
        let mut arcs = vec![0_u32; 1 << bits];
        let mut next = 0;
        for (arc, first) in arcs.iter_mut().enumerate() {
            while next < all.len() && (all[next].0 >> shift) < arc as u64 {
                next += 1;
            }
            *first = next as u32;
        }
        Self {
            ids: nodes.iter().map(|node| node.id).collect(),
            nodes,
            points_each,
            points: all.iter().map(|(point, _)| *point).collect(),
            owners: all.iter().map(|(_, owner)| *owner).collect(),
            arcs,
            shift,
        }
    }

    /// Adds a node.
    ///
    /// # Errors
    /// Like [`Self::with_points`]. After an error the ring is unchanged.
    pub fn add(&mut self, node: Node) -> Result<(), NodesError> {
        let mut nodes = with(&self.nodes, node);
        check_points(&nodes, self.points_each)?;
        nodes.sort_unstable_by_key(|node| node.id);
        let at = self.nodes.partition_point(|other| other.id < node.id) as u16;
        let mut own: Vec<u64> = points_on_circle(&node, self.points_each).collect();
        own.sort_unstable();
        let others = self.points.iter().zip(&self.owners);
        let mut all: Vec<(u64, u16)> =
            others.map(|(point, owner)| (*point, owner + u16::from(*owner >= at))).collect();
        all.extend(own.into_iter().map(|point| (point, at)));
        // The list consists of two sorted parts. The stable sort merges such parts in linear time.
        all.sort();
        all.dedup_by_key(|(point, _)| *point);
        *self = Self::of_points(nodes, self.points_each, &all);
        Ok(())
    }

    /// Removes a node.
    ///
    /// # Errors
    /// If the node does not exist, or if it is the only node.
    pub fn remove(&mut self, id: NodeId) -> Result<(), NodesError> {
        let nodes = without(&self.nodes, id)?;
        if nodes.is_empty() || self.points.len() < count_points(&self.nodes, self.points_each) {
            // Some nodes have points at the same position, and the ring stores only one of these
            // points. Rebuild the ring to restore any point that the removed node was hiding.
            *self = Self::with_points(&nodes, self.points_each)?;
            return Ok(());
        }
        let at = self.nodes.partition_point(|other| other.id < id) as u16;
        let others = self.points.iter().zip(&self.owners).filter(|(_, owner)| **owner != at);
        let all: Vec<(u64, u16)> =
            others.map(|(point, owner)| (*point, owner - u16::from(*owner > at))).collect();
        *self = Self::of_points(nodes, self.points_each, &all);
        Ok(())
    }

    /// The nodes, in the order of their ids.
    #[must_use]
    pub fn members(&self) -> &[Node] {
        &self.nodes
    }

    /// The index of the first point at or after `hash` on the circle.
    #[inline]
    fn point(&self, hash: u64) -> usize {
        let mut at = self.arcs[(hash >> self.shift) as usize] as usize;
        while at < self.points.len() && self.points[at] < hash {
            at += 1;
        }
        if at == self.points.len() { 0 } else { at }
    }

    /// The node of a key, as an index into [`Self::members`].
    #[inline]
    pub(crate) fn owner(&self, key: KeyHash) -> usize {
        usize::from(self.owners[self.point(key.0)])
    }

    /// The nodes clockwise from a key, as indices into [`Self::members`]. A node with several
    /// points occurs several times.
    pub(crate) fn clockwise(&self, key: KeyHash) -> impl Iterator<Item = usize> + '_ {
        let start = self.point(key.0);
        self.owners[start..].iter().chain(&self.owners[..start]).map(|owner| usize::from(*owner))
    }
}

fn points_of(weight: Weight, points_each: u32) -> u32 {
    let points = u64::from(weight.thousandths()) * u64::from(points_each)
        / u64::from(Weight::ONE.thousandths());
    u32::try_from(points).unwrap_or(u32::MAX).max(1)
}

/// The positions of a node's points, in no order.
fn points_on_circle(node: &Node, points_each: u32) -> impl Iterator<Item = u64> + use<> {
    let seed = node.id.seed();
    (0..u64::from(points_of(node.weight, points_each))).map(move |point| draw(mix(point), seed))
}

fn count_points(nodes: &[Node], points_each: u32) -> usize {
    nodes.iter().map(|node| points_of(node.weight, points_each) as usize).sum()
}

/// Checks the nodes, and returns the number of their points.
fn check_points(nodes: &[Node], points_each: u32) -> Result<usize, NodesError> {
    check(nodes, NODES_MAX)?;
    let points = count_points(nodes, points_each);
    if points > RING_POINTS_MAX {
        return Err(NodesError::TooMany { count: points, max: RING_POINTS_MAX });
    }
    Ok(points)
}

impl Lookup for Ring {
    #[inline]
    fn node(&self, key: KeyHash) -> NodeId {
        self.ids[self.owner(key)]
    }

    fn replicas(&self, key: KeyHash, out: &mut [NodeId]) -> Result<(), TooFewNodes> {
        TooFewNodes::check(out.len(), self.nodes.len())?;
        let mut filled = 0;
        for owner in self.clockwise(key) {
            if filled == out.len() {
                break;
            }
            if !out[..filled].contains(&self.ids[owner]) {
                out[filled] = self.ids[owner];
                filled += 1;
            }
        }
        // A node can be missing from the circle, if other nodes own the positions of all its
        // points. Add these nodes at the end.
        for id in &self.ids {
            if filled < out.len() && !out[..filled].contains(id) {
                out[filled] = *id;
                filled += 1;
            }
        }
        Ok(())
    }

    fn nodes(&self) -> usize {
        self.nodes.len()
    }

    fn memory_bytes(&self) -> usize {
        size_of::<Self>()
            + self.nodes.len() * (size_of::<Node>() + size_of::<NodeId>())
            + self.points.len() * 10
            + self.arcs.len() * 4
    }
}

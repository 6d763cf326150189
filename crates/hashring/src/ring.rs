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
//!
//! Adding or removing a node only changes the list of nodes. The next lookup updates the circle,
//! once for all changes.

use std::sync::{Mutex, OnceLock};

use crate::{
    hash::{KeyHash, draw, mix},
    lookup::{Lookup, TooFewNodes},
    node::{NODES_MAX, Node, NodeId, NodesError, Weight, check},
};

/// Default number of points of a node of weight one. Loads are then within about 8 % of the mean.
pub const POINTS_DEFAULT: u32 = 160;
/// Maximum number of points on a ring, for all nodes together.
pub const RING_POINTS_MAX: usize = 1 << 26;

/// A ring of nodes. Memory: 14 to 18 bytes per point, and 32 per node.
#[derive(Debug)]
pub struct Ring {
    nodes: Vec<Node>,
    points_each: u32,
    /// The number of points of all nodes.
    points: usize,
    /// Empty from a change of the nodes until the next lookup.
    circle: OnceLock<Circle>,
    /// The circle from before the change. Its points are already sorted.
    outdated: Mutex<Circle>,
}

#[derive(Clone, Debug, Default)]
struct Circle {
    nodes: Vec<Node>,
    /// The points in ascending order.
    points: Vec<u64>,
    /// For each point, the index of its node.
    owners: Vec<u16>,
    /// For each arc, the index of the first point at or after the arc's start.
    arcs: Vec<u32>,
    /// Shift a hash right by this number of bits to get the index of its arc.
    shift: u32,
}

impl Clone for Ring {
    fn clone(&self) -> Self {
        let (nodes, circle) = (self.nodes.clone(), self.circle().clone().into());
        Self { nodes, circle, outdated: Mutex::default(), ..*self }
    }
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
        check(nodes, NODES_MAX)?;
        let points = at_most(count_points(nodes, points_each), RING_POINTS_MAX)?;
        let mut nodes = nodes.to_vec();
        nodes.sort_unstable_by_key(|node| node.id);
        let circle = Circle::default().updated(&nodes, points_each).into();
        Ok(Self { nodes, points_each, points, circle, outdated: Mutex::default() })
    }

    /// Adds a node.
    ///
    /// # Errors
    /// Like [`Self::with_points`]. After an error the ring is unchanged.
    pub fn add(&mut self, node: Node) -> Result<(), NodesError> {
        at_most(self.nodes.len() + 1, NODES_MAX)?;
        let at = position(&self.nodes, node.id).err().ok_or(NodesError::Twice(node.id))?;
        let points = self.points.saturating_add(count_points(&[node], self.points_each));
        self.points = at_most(points, RING_POINTS_MAX)?;
        self.nodes.insert(at, node);
        self.outdate();
        Ok(())
    }

    /// Removes a node.
    ///
    /// # Errors
    /// If the node does not exist, or if it is the only node.
    pub fn remove(&mut self, id: NodeId) -> Result<(), NodesError> {
        let at = position(&self.nodes, id).map_err(|_| NodesError::Unknown(id))?;
        if self.nodes.len() == 1 {
            return Err(NodesError::Empty);
        }
        self.points -= count_points(&[self.nodes.remove(at)], self.points_each);
        self.outdate();
        Ok(())
    }

    /// The nodes, in the order of their ids.
    #[must_use]
    pub fn members(&self) -> &[Node] {
        &self.nodes
    }

    fn outdate(&mut self) {
        if let Some(circle) = self.circle.take() {
            self.outdated = Mutex::new(circle);
        }
    }

    #[inline]
    fn circle(&self) -> &Circle {
        self.circle.get_or_init(|| {
            let outdated = self.outdated.lock().map(|mut circle| std::mem::take(&mut *circle));
            outdated.unwrap_or_default().updated(&self.nodes, self.points_each)
        })
    }

    /// The node of a key, as an index into [`Self::members`].
    #[inline]
    pub(crate) fn owner(&self, key: KeyHash) -> usize {
        let circle = self.circle();
        usize::from(circle.owners[circle.point(key.0)])
    }

    /// The nodes clockwise from a key, as indices into [`Self::members`]. A node with several
    /// points occurs several times.
    pub(crate) fn clockwise(&self, key: KeyHash) -> impl Iterator<Item = usize> + '_ {
        let circle = self.circle();
        let (before, after) = circle.owners.split_at(circle.point(key.0));
        after.iter().chain(before).map(|owner| usize::from(*owner))
    }
}

impl Circle {
    /// The circle of `nodes`, which are sorted by id. Keeps the points of unchanged nodes.
    fn updated(mut self, nodes: &[Node], points_each: u32) -> Self {
        if self.points.len() < count_points(&self.nodes, points_each) {
            // Some nodes have points at the same position, and the circle stores only one of these
            // points. Compute all points again, because a removed node may have hidden one.
            self = Self::default();
        }
        let find = |nodes: &[Node], node: &Node| {
            position(nodes, node.id).ok().filter(|at| nodes[*at] == *node)
        };
        let mut all: Vec<(u64, u16)> = Vec::with_capacity(count_points(nodes, points_each));
        for (index, node) in nodes.iter().enumerate() {
            if find(&self.nodes, node).is_none() {
                all.extend(points_on_circle(node, points_each).map(|point| (point, index as u16)));
            }
        }
        all.sort_unstable();
        let moved: Vec<_> = self.nodes.iter().map(|node| find(nodes, node)).collect();
        let kept = self.points.into_iter().zip(self.owners);
        all.extend(kept.filter_map(|(point, at)| Some((point, moved[usize::from(at)]? as u16))));
        // The list consists of two sorted parts. The stable sort merges such parts in linear time.
        all.sort();
        // If two nodes have the same point, the node with the lower id gets the point. So the
        // result does not depend on the order in which nodes were added.
        all.dedup_by_key(|(point, _)| *point);
        #[cfg(test)]
        tests::POINTS_PLACED.set(tests::POINTS_PLACED.get() + all.len());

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
        let (points, owners) = all.into_iter().unzip();
        Self { nodes: nodes.to_vec(), points, owners, arcs, shift }
    }

    /// The index of the first point at or after `hash`.
    #[inline]
    fn point(&self, hash: u64) -> usize {
        let mut at = self.arcs[(hash >> self.shift) as usize] as usize;
        while at < self.points.len() && self.points[at] < hash {
            at += 1;
        }
        if at == self.points.len() { 0 } else { at }
    }
}

fn position(nodes: &[Node], id: NodeId) -> Result<usize, usize> {
    nodes.binary_search_by_key(&id, |node| node.id)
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

fn at_most(count: usize, max: usize) -> Result<usize, NodesError> {
    if count > max { Err(NodesError::TooMany { count, max }) } else { Ok(count) }
}

impl Lookup for Ring {
    #[inline]
    fn node(&self, key: KeyHash) -> NodeId {
        self.nodes[self.owner(key)].id
    }

    fn replicas(&self, key: KeyHash, out: &mut [NodeId]) -> Result<(), TooFewNodes> {
        TooFewNodes::check(out.len(), self.nodes.len())?;
        let mut filled = 0;
        for owner in self.clockwise(key) {
            if filled == out.len() {
                break;
            }
            if !out[..filled].contains(&self.nodes[owner].id) {
                out[filled] = self.nodes[owner].id;
                filled += 1;
            }
        }
        // A node can be missing from the circle, if other nodes own the positions of all its
        // points. Add these nodes at the end.
        for Node { id, .. } in &self.nodes {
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
            + self.nodes.len() * 2 * size_of::<Node>()
            + self.circle().points.len() * 10
            + self.circle().arcs.len() * 4
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::{HashRing, Member};

    thread_local!(pub(super) static POINTS_PLACED: Cell<usize> = const { Cell::new(0) });

    #[test]
    fn changes_in_a_loop_place_each_point_once() {
        let mut ring = HashRing::new();
        for (weight, removed) in [(2, 0), (1, 300)] {
            POINTS_PLACED.set(0);
            for node in 0..1_000 {
                let member = Member::new(&node.to_string()).in_zone(["a", "b", "c"][node % 3]);
                ring.insert(member.weighing(Weight::new(weight as f64).unwrap()), node).unwrap();
            }
            (0..removed).for_each(|node| assert_eq!(ring.remove(node), Some(node)));
            assert_eq!(ring.get_n("key", 3).into_iter().map(|node| node % 3).sum::<usize>(), 3);
            let placed = POINTS_PLACED.get() / weight / POINTS_DEFAULT as usize;
            assert!(placed.abs_diff(ring.len()) <= 1, "the points of {placed} nodes");
        }
    }

    #[test]
    fn several_changes_give_the_circle_of_a_new_ring() {
        let mut ring = Ring::with_points(&Node::numbered(9), 8).unwrap();
        for step in 0..300 {
            let (id, weight) = (NodeId(mix(step) % 9), Weight::new((1 + step % 3) as f64).unwrap());
            ring.remove(id).or_else(|_| ring.add(Node::weighing(id, weight))).unwrap();
            if step % 7 == 0 {
                let new = Ring::with_points(ring.members(), 8).unwrap();
                assert_eq!(format!("{:?}", ring.clone()), format!("{new:?}"));
            }
        }
    }
}

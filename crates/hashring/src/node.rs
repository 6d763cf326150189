//! Nodes and their weights.

use std::fmt;

use crate::hash::{KeyHash, mix};

/// Maximum number of nodes in one structure, such as [`Maglev`](crate::Maglev). The index of a node
/// has two bytes, and one value of the index is reserved for "no node".
pub const NODES_MAX: usize = 65_534;

/// The id of a node. Placement depends on this number, never on the node's position in a list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct NodeId(pub u64);

impl NodeId {
    /// The id for a name, such as an address: the XXH3 hash of the name. The probability that two
    /// of 65,534 names have the same hash is one in eight billion. If this happens, the structures
    /// refuse the nodes with [`NodesError::Twice`].
    #[must_use]
    pub fn named(name: &str) -> Self {
        Self(KeyHash::of(name.as_bytes()).0)
    }

    /// The seed of this node for `hash::draw`. The seed is a mix of the id's bits, because an id
    /// can be a small number, and small numbers are bad seeds.
    pub(crate) fn seed(self) -> u64 {
        mix(self.0)
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The share of a node relative to other nodes. The unit is one thousandth of a normal node's
/// share. The range is from 1 to [`Weight::MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Weight(u32);

impl Weight {
    /// The weight of a normal node.
    pub const ONE: Weight = Weight(1_000);
    /// The weight of a million normal nodes.
    pub const MAX: Weight = Weight(1_000_000_000);

    /// A weight relative to a normal node, rounded to thousandths.
    ///
    /// # Errors
    /// If the rounded value is below one thousandth, is above [`Weight::MAX`], or is NaN.
    pub fn new(weight: f64) -> Result<Self, WeightError> {
        let thousandths = (weight * 1_000.0).round();
        if (1.0..=f64::from(Self::MAX.0)).contains(&thousandths) {
            Ok(Self(thousandths as u32))
        } else {
            Err(WeightError(weight))
        }
    }

    /// The weight in thousandths. For a normal node, the result is 1,000.
    #[must_use]
    pub fn thousandths(self) -> u32 {
        self.0
    }
}

impl fmt::Display for Weight {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (f64::from(self.0) / 1_000.0).fmt(f)
    }
}

/// The weight is zero, negative, too large or not a number.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct WeightError(pub f64);

impl fmt::Display for WeightError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "weight {} is not between 0.001 and 1000000", self.0)
    }
}

impl std::error::Error for WeightError {}

/// A node and its weight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize), serde(from = "crate::serial::NodeForm"))]
pub struct Node {
    /// The node's id.
    pub id: NodeId,
    /// The node's weight.
    pub weight: Weight,
}

impl Node {
    /// A node of weight one.
    #[must_use]
    pub fn new(id: NodeId) -> Self {
        Self { id, weight: Weight::ONE }
    }

    /// A node with this weight.
    #[must_use]
    pub fn weighing(id: NodeId, weight: Weight) -> Self {
        Self { id, weight }
    }

    /// Nodes of weight one with the ids 1 to `count`.
    #[must_use]
    pub fn numbered(count: u64) -> Vec<Node> {
        (1..=count).map(|id| Node::new(NodeId(id))).collect()
    }
}

/// Why a structure cannot use a list of nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodesError {
    /// The list is empty.
    Empty,
    /// Two nodes have the same id.
    Twice(NodeId),
    /// The list has more nodes than the structure supports.
    TooMany {
        /// The number of nodes in the list.
        count: usize,
        /// The maximum number of nodes.
        max: usize,
    },
    /// The node to remove does not exist.
    Unknown(NodeId),
    /// The structure does not support weights, and one weight differs from the others.
    Weighted(NodeId),
}

impl fmt::Display for NodesError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Empty => f.write_str("no nodes"),
            Self::Twice(id) => write!(f, "two nodes have the id {id}"),
            Self::TooMany { count, max } => {
                write!(f, "{count} nodes: at most {max} are possible")
            }
            Self::Unknown(id) => write!(f, "node {id} does not exist"),
            Self::Weighted(id) => write!(
                f,
                "node {id} has a different weight, but this structure does not support weights"
            ),
        }
    }
}

impl std::error::Error for NodesError {}

/// Checks the list of nodes against the rules that all structures share.
pub(crate) fn check(nodes: &[Node], max: usize) -> Result<(), NodesError> {
    if nodes.is_empty() {
        return Err(NodesError::Empty);
    }
    if nodes.len() > max {
        return Err(NodesError::TooMany { count: nodes.len(), max });
    }
    let mut ids: Vec<NodeId> = nodes.iter().map(|node| node.id).collect();
    ids.sort_unstable();
    match ids.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(NodesError::Twice(pair[0])),
        None => Ok(()),
    }
}

/// Checks that all weights are equal. Structures that do not support weights need this check.
pub(crate) fn check_alike(nodes: &[Node]) -> Result<(), NodesError> {
    match nodes.iter().find(|node| node.weight != nodes[0].weight) {
        Some(node) => Err(NodesError::Weighted(node.id)),
        None => Ok(()),
    }
}

/// Returns a copy of the list with one more node.
pub(crate) fn with(nodes: &[Node], node: Node) -> Vec<Node> {
    [nodes, &[node]].concat()
}

/// Returns a copy of the nodes without the node `id`, which must be one of them.
pub(crate) fn without(nodes: &[Node], id: NodeId) -> Result<Vec<Node>, NodesError> {
    let rest: Vec<Node> = nodes.iter().copied().filter(|node| node.id != id).collect();
    if rest.len() == nodes.len() { Err(NodesError::Unknown(id)) } else { Ok(rest) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_weights_are_refused() {
        for weight in [0.0, -1.0, 0.000_4, f64::NAN, f64::INFINITY, -f64::INFINITY, 1e7] {
            assert!(Weight::new(weight).is_err(), "{weight}");
        }
        assert_eq!(Weight::new(1.0), Ok(Weight::ONE));
        assert_eq!(Weight::new(0.001).map(Weight::thousandths), Ok(1));
        assert_eq!(Weight::new(1e6), Ok(Weight::MAX));
    }

    #[test]
    fn invalid_lists_are_refused() {
        assert_eq!(check(&[], 9), Err(NodesError::Empty));
        assert_eq!(check(&Node::numbered(3), 2), Err(NodesError::TooMany { count: 3, max: 2 }));
        let twice = [Node::new(NodeId(7)), Node::new(NodeId(1)), Node::new(NodeId(7))];
        assert_eq!(check(&twice, 9), Err(NodesError::Twice(NodeId(7))));
        let mut uneven = Node::numbered(3);
        uneven[2].weight = Weight::MAX;
        assert_eq!(check_alike(&uneven), Err(NodesError::Weighted(NodeId(3))));
    }
}

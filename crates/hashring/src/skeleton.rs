//! Rendezvous hashing through a tree, for many nodes. The tree is Yao & Ravishankar's hierarchy,
//! with weights: virtual nodes are above clusters of real nodes.
//!
//! The nodes are in clusters of about sixteen. Above the clusters is a tree of virtual nodes with
//! eight children each. The tree never changes: each virtual node keeps the weight that its
//! clusters had when the tree was built. A lookup starts at the top. At each level, the lookup
//! selects one of the children by weighted [rendezvous](crate::Rendezvous) hashing. In the last
//! step, the lookup selects one of the nodes in the cluster. A whole lookup draws about 32
//! pseudorandom numbers for 1,000 nodes, and 40 for 4,000.
//!
//! When a node leaves, its keys go to the other nodes of its cluster. A new node takes keys only
//! from its cluster. No other key ever moves. The disadvantage is that load spreads only within
//! clusters: while one of sixteen nodes is gone, the other fifteen have one fifteenth more load. A
//! new node joins the cluster that has lost the largest part of its weight. If no cluster has lost
//! weight, do not add the node, but build a new tree with [`Skeleton::new`]. In a new tree, each
//! node's share of the keys matches its weight again.
//!
//! The cluster that a node joins depends on the order in which nodes were added and removed. So all
//! programs must apply the same changes in the same order, or copy [`Skeleton::clusters`].

use crate::{
    hash::{KeyHash, draw, mix},
    lookup::{Lookup, TooFewNodes},
    node::{NODES_MAX, Node, NodeId, NodesError, check},
    rendezvous::{cannot_win, score},
};

/// Number of nodes per cluster.
const CLUSTER_NODES: usize = 16;
const CHILDREN: usize = 8;
/// Maximum number of clusters that a lookup tries for one key. If a cluster is empty, the lookup
/// selects another one. After this many tries, the first non-empty cluster gets the key.
const DRAWS_MAX: u64 = 64;

/// A cluster of nodes.
#[derive(Clone, Debug, PartialEq)]
pub struct Cluster {
    /// The total weight of the cluster's nodes when the tree was built, in thousandths of a normal
    /// node.
    pub nominal: u64,
    /// The current nodes, in the order of their ids.
    pub nodes: Vec<Node>,
}

impl Cluster {
    fn weight(&self) -> u64 {
        self.nodes.iter().map(|node| u64::from(node.weight.thousandths())).sum()
    }
}

/// A tree of virtual nodes over clusters of real nodes. Memory: about 19 bytes per node. The tree
/// above the clusters takes 3 of these bytes.
#[derive(Clone, Debug)]
pub struct Skeleton {
    clusters: Vec<Cluster>,
    /// The weights in the tree, level by level. The first level has the weights of the clusters.
    /// The next levels have the weights of the virtual nodes above the clusters.
    levels: Vec<Vec<f64>>,
    count: usize,
}

impl Skeleton {
    /// Creates a tree for these nodes. The nodes can be in any order; they are sorted by id.
    ///
    /// # Errors
    /// If there are no nodes or too many, or if two have the same id.
    pub fn new(nodes: &[Node]) -> Result<Self, NodesError> {
        check(nodes, NODES_MAX)?;
        let mut nodes = nodes.to_vec();
        nodes.sort_unstable_by_key(|node| node.id);
        // Nodes with neighbouring ids are often in the same rack. So put them into different
        // clusters: if a rack fails, each cluster loses only a few nodes.
        let count = nodes.len().div_ceil(CLUSTER_NODES);
        let mut clusters = vec![Cluster { nominal: 0, nodes: Vec::new() }; count];
        for (index, node) in nodes.into_iter().enumerate() {
            clusters[index % count].nodes.push(node);
        }
        for cluster in &mut clusters {
            cluster.nominal = cluster.weight();
        }
        Self::from_clusters(clusters)
    }

    /// Creates a copy of a tree from the result of [`Self::clusters`].
    ///
    /// # Errors
    /// If there are no nodes or too many, if two have the same id, or if a cluster's `nominal`
    /// weight is 0. Such a cluster would get no keys.
    pub fn from_clusters(mut clusters: Vec<Cluster>) -> Result<Self, NodesError> {
        let nodes: Vec<Node> =
            clusters.iter().flat_map(|cluster| &cluster.nodes).copied().collect();
        check(&nodes, NODES_MAX)?;
        if clusters.iter().any(|cluster| cluster.nominal == 0) {
            return Err(NodesError::Empty);
        }
        if clusters.len() > NODES_MAX {
            return Err(NodesError::TooMany { count: clusters.len(), max: NODES_MAX });
        }
        for cluster in &mut clusters {
            cluster.nodes.sort_unstable_by_key(|node| node.id);
        }
        // The weights are whole thousandths and their sums are far below 2⁵³, so nothing is
        // rounded.
        let mut levels =
            vec![clusters.iter().map(|cluster| cluster.nominal as f64).collect::<Vec<f64>>()];
        while let Some(below) = levels.last().filter(|below| below.len() > CHILDREN) {
            levels.push(below.chunks(CHILDREN).map(|children| children.iter().sum()).collect());
        }
        Ok(Self { clusters, levels, count: nodes.len() })
    }

    /// All clusters, in the order that [`Self::from_clusters`] needs.
    #[must_use]
    pub fn clusters(&self) -> &[Cluster] {
        &self.clusters
    }

    /// Adds a node to the cluster that has lost the largest fraction of its original (`nominal`)
    /// weight.
    ///
    /// # Errors
    /// If the node already exists, or if there are already [`NODES_MAX`] nodes.
    pub fn add(&mut self, node: Node) -> Result<(), NodesError> {
        if self.find(node.id).is_some() {
            return Err(NodesError::Twice(node.id));
        }
        if self.count == NODES_MAX {
            return Err(NodesError::TooMany { count: NODES_MAX + 1, max: NODES_MAX });
        }
        let filled = |cluster: &Cluster| cluster.weight() as f64 / cluster.nominal as f64;
        let lacking = self.clusters.iter_mut().min_by(|a, b| filled(a).total_cmp(&filled(b)));
        let cluster = lacking.ok_or(NodesError::Empty)?;
        let at = cluster.nodes.partition_point(|other| other.id < node.id);
        cluster.nodes.insert(at, node);
        self.count += 1;
        Ok(())
    }

    /// Removes a node.
    ///
    /// # Errors
    /// If the node does not exist, or if it is the only node.
    pub fn remove(&mut self, id: NodeId) -> Result<(), NodesError> {
        let (cluster, place) = self.find(id).ok_or(NodesError::Unknown(id))?;
        if self.count == 1 {
            return Err(NodesError::Empty);
        }
        self.clusters[cluster].nodes.remove(place);
        self.count -= 1;
        Ok(())
    }

    fn find(&self, id: NodeId) -> Option<(usize, usize)> {
        self.clusters.iter().enumerate().find_map(|(cluster, nodes)| {
            nodes.nodes.binary_search_by_key(&id, |node| node.id).ok().map(|place| (cluster, place))
        })
    }

    /// The cluster that the tree selects for a key. This cluster can be empty.
    fn descend(&self, key: KeyHash) -> usize {
        let mut at = 0;
        for (height, level) in self.levels.iter().enumerate().rev() {
            let mut best = (f64::INFINITY, at * CHILDREN);
            for (child, weight) in level.iter().enumerate().skip(at * CHILDREN).take(CHILDREN) {
                let drawn = draw(key.0, mix(((height as u64 + 1) << 32) | child as u64));
                if cannot_win(drawn, *weight, best.0) {
                    continue;
                }
                let scored = score(drawn, *weight);
                if scored < best.0 {
                    best = (scored, child);
                }
            }
            at = best.1;
        }
        at
    }

    /// Fills `out` with the nodes for a key, best first, and returns their number. Starts with the
    /// nodes of the key's cluster. While `out` has room, rehashes the key to select another
    /// cluster. After `DRAWS_MAX` selections, takes the clusters in order.
    fn fill(&self, key: KeyHash, out: &mut [NodeId]) -> usize {
        let mut filled = 0;
        let drawn = (0..DRAWS_MAX).map(|salt| self.descend(key.again(salt)));
        let mut best: Vec<(f64, NodeId)> = Vec::with_capacity(CLUSTER_NODES);
        for cluster in drawn.chain(0..self.clusters.len()) {
            best.clear();
            let fresh = self.clusters[cluster]
                .nodes
                .iter()
                .filter(|node| !out[..filled].contains(&node.id));
            best.extend(fresh.map(|node| {
                (score(draw(key.0, node.id.seed()), f64::from(node.weight.thousandths())), node.id)
            }));
            best.sort_unstable_by(|a, b| a.0.total_cmp(&b.0).then(a.1.cmp(&b.1)));
            for (_, id) in &best {
                if filled == out.len() {
                    return filled;
                }
                out[filled] = *id;
                filled += 1;
            }
            if filled == out.len() {
                break;
            }
        }
        filled
    }
}

impl Lookup for Skeleton {
    fn node(&self, key: KeyHash) -> NodeId {
        let nodes = &self.clusters[self.descend(key)].nodes;
        let mut best = (f64::INFINITY, None);
        for node in nodes {
            let (drawn, weight) =
                (draw(key.0, node.id.seed()), f64::from(node.weight.thousandths()));
            if cannot_win(drawn, weight, best.0) {
                continue;
            }
            let scored = score(drawn, weight);
            if scored < best.0 {
                best = (scored, Some(node.id));
            }
        }
        best.1.unwrap_or_else(|| {
            let mut one = [NodeId::default()];
            self.fill(key, &mut one);
            one[0]
        })
    }

    /// Returns the nodes in failover order: if the first node leaves, the second node gets the key,
    /// and so on.
    fn replicas(&self, key: KeyHash, out: &mut [NodeId]) -> Result<(), TooFewNodes> {
        TooFewNodes::check(out.len(), self.count)?;
        self.fill(key, out);
        Ok(())
    }

    fn nodes(&self) -> usize {
        self.count
    }

    fn memory_bytes(&self) -> usize {
        size_of::<Self>()
            + self
                .clusters
                .iter()
                .map(|cluster| size_of::<Cluster>() + cluster.nodes.len() * size_of::<Node>())
                .sum::<usize>()
            + self.levels.iter().map(|level| level.len() * 8).sum::<usize>()
    }
}

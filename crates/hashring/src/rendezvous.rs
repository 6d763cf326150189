//! Rendezvous hashing, or highest random weight (Thaler & Ravishankar, *Using Name-Based Mappings
//! to Increase Hit Rates*, 1998; with weights from Schindelhauer & Schomaker, *Weighted Distributed
//! Hash Tables*, SPAA 2005).
//!
//! Every node draws a pseudorandom number for every key, and the node with the best draw gets the
//! key. When a node leaves, each of its keys goes to the second best node, and no other key moves.
//! If the sum of all weights is `W`, a node of weight `w` gets `w/W` of the keys on average. If a
//! key has R replicas, the best R nodes hold them. These nodes keep their relative order when
//! another node joins or leaves. To compare nodes, a lookup converts each draw `u` to the *score*
//! `−ln(u)/w`. The lowest score wins.
//!
//! A lookup visits every node, but computes a logarithm for only a few nodes. If the lowest score
//! so far is `best`, a node with `1 − u ≥ best · w` cannot win, because `−ln(u) ≥ 1 − u`. For many
//! nodes, use [`Skeleton`](crate::Skeleton).

use crate::{
    hash::{KeyHash, draw, ln, unit},
    lookup::{Lookup, TooFewNodes},
    node::{NODES_MAX, Node, NodeId, NodesError, check, check_alike, with, without},
};

/// The nodes for rendezvous hashing. Each node *draws* a pseudorandom number for a key, and the
/// node with the best number gets the key. Memory: 32 bytes per node.
#[derive(Clone, Debug)]
pub struct Rendezvous {
    nodes: Vec<Node>,
    seeds: Vec<u64>,
    weights: Vec<f64>,
    /// Whether all weights are equal. If so, the draws can be compared directly.
    alike: bool,
}

/// The score of a draw. Lower is better.
#[inline]
pub(crate) fn score(draw: u64, weight: f64) -> f64 {
    -ln(unit(draw)) / weight
}

/// Whether the draw certainly cannot beat the score `best`. This check needs no logarithm.
#[inline]
pub(crate) fn cannot_win(draw: u64, weight: f64, best: f64) -> bool {
    1.0 - unit(draw) >= best * weight
}

impl Rendezvous {
    /// Prepares lookups for these nodes, which can be in any order.
    ///
    /// # Errors
    /// If there are no nodes or too many, or if two have the same id.
    pub fn new(nodes: &[Node]) -> Result<Self, NodesError> {
        check(nodes, NODES_MAX)?;
        let mut nodes = nodes.to_vec();
        nodes.sort_unstable_by_key(|node| node.id);
        Ok(Self {
            seeds: nodes.iter().map(|node| node.id.seed()).collect(),
            weights: nodes.iter().map(|node| f64::from(node.weight.thousandths())).collect(),
            alike: check_alike(&nodes).is_ok(),
            nodes,
        })
    }

    /// Adds a node.
    ///
    /// # Errors
    /// Like [`Self::new`]. After an error the nodes are unchanged.
    pub fn add(&mut self, node: Node) -> Result<(), NodesError> {
        *self = Self::new(&with(&self.nodes, node))?;
        Ok(())
    }

    /// Removes a node.
    ///
    /// # Errors
    /// If the node does not exist, or if it is the only node.
    pub fn remove(&mut self, id: NodeId) -> Result<(), NodesError> {
        *self = Self::new(&without(&self.nodes, id)?)?;
        Ok(())
    }

    /// The nodes, in the order of their ids.
    #[must_use]
    pub fn members(&self) -> &[Node] {
        &self.nodes
    }

    fn best_of_equal_weight(&self, key: KeyHash) -> usize {
        // Keep two maxima, one for even indices and one for odd indices. The CPU can then run the
        // two comparisons in parallel.
        let mut best = [(0_u64, 0_usize); 2];
        let (pairs, rest) = self.seeds.as_chunks::<2>();
        let mut index = 0;
        for pair in pairs {
            for (side, seed) in pair.iter().enumerate() {
                let drawn = draw(key.0, *seed);
                if drawn > best[side].0 {
                    best[side] = (drawn, index + side);
                }
            }
            index += 2;
        }
        if let [seed] = rest {
            let drawn = draw(key.0, *seed);
            if drawn > best[0].0 {
                best[0] = (drawn, index);
            }
        }
        let [even, odd] = best;
        if odd.0 > even.0 || (odd.0 == even.0 && odd.1 < even.1) { odd.1 } else { even.1 }
    }

    fn best_weighted(&self, key: KeyHash) -> usize {
        let mut best = (f64::INFINITY, 0);
        for (index, (seed, weight)) in self.seeds.iter().zip(&self.weights).enumerate() {
            let drawn = draw(key.0, *seed);
            if cannot_win(drawn, *weight, best.0) {
                continue;
            }
            let scored = score(drawn, *weight);
            if scored < best.0 {
                best = (scored, index);
            }
        }
        best.1
    }
}

impl Lookup for Rendezvous {
    #[inline]
    fn node(&self, key: KeyHash) -> NodeId {
        let best =
            if self.alike { self.best_of_equal_weight(key) } else { self.best_weighted(key) };
        self.nodes[best].id
    }

    fn replicas(&self, key: KeyHash, out: &mut [NodeId]) -> Result<(), TooFewNodes> {
        TooFewNodes::check(out.len(), self.nodes.len())?;
        if out.is_empty() {
            return Ok(());
        }
        // The nodes with the lowest scores so far, lowest first.
        let mut best: Vec<(f64, NodeId)> = Vec::with_capacity(out.len() + 1);
        for (index, (seed, weight)) in self.seeds.iter().zip(&self.weights).enumerate() {
            let drawn = draw(key.0, *seed);
            if best.len() == out.len() && cannot_win(drawn, *weight, best[out.len() - 1].0) {
                continue;
            }
            let scored = score(drawn, *weight);
            let at = best.partition_point(|(other, _)| *other <= scored);
            best.insert(at, (scored, self.nodes[index].id));
            best.truncate(out.len());
        }
        for (place, (_, id)) in out.iter_mut().zip(best) {
            *place = id;
        }
        // Make sure that `out[0]` is the result of the method `node`. The node with the lowest
        // score can differ from that result: with equal weights, `node` compares draws instead of
        // scores, and two different draws can round to the same score.
        let first = self.node(key);
        if out[0] != first {
            let was = out[0];
            if let Some(place) = out.iter_mut().find(|id| **id == first) {
                *place = was;
            }
            out[0] = first;
        }
        Ok(())
    }

    fn nodes(&self) -> usize {
        self.nodes.len()
    }

    fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.nodes.len() * (size_of::<Node>() + 16)
    }
}

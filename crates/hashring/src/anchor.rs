//! AnchorHash (Mendelson et al., *AnchorHash: A Scalable Consistent Hash*, IEEE/ACM ToN 2021,
//! algorithm 3).
//!
//! Any node can leave at any time, and lookups stay as fast as with a table. Each node has a
//! *bucket*, and there are more buckets than nodes. A bucket with a node is *working*. A bucket
//! without a node is *removed*.
//!
//! A lookup hashes the key to a bucket B. If B is removed, the lookup hashes the key again, but
//! only over the buckets that were working right after B's removal. This repeats until the lookup
//! finds a working bucket. With `a` buckets and `n` nodes, a lookup takes about `1 + ln(a/n)`
//! steps.
//!
//! The keys of a removed node spread evenly over the remaining nodes (*balance*), and no other keys
//! move (*minimal disruption*). Adding a node undoes the last removal: the new node gets the bucket
//! that was removed last.
//!
//! The bucket of a node depends on the order in which nodes were added and removed, so all programs
//! must apply the same changes in the same order. Weights are not supported. If you need weights,
//! give a node several ids, or choose another algorithm.

use std::collections::BTreeMap;

use crate::{
    hash::{KeyHash, draw, mix},
    lookup::{Lookup, TooFewNodes, redraw},
    node::{NODES_MAX, Node, NodeId, NodesError, check, check_alike},
};

/// The part of a bucket that lookups use (the paper's `A` and `K`).
#[derive(Clone, Copy, Debug)]
struct Bucket {
    /// The number of buckets that had a node right after this bucket was removed. 0 if this bucket
    /// has a node.
    removed_at: u16,
    /// The bucket that replaced this bucket in `working`.
    successor: u16,
}

/// Maps keys to nodes with AnchorHash. Memory: 16 bytes per bucket, 2 more bytes per free bucket,
/// and 16 bytes per node.
#[derive(Clone, Debug)]
pub struct Anchor {
    buckets: Vec<Bucket>,
    /// The node of each bucket. A removed bucket keeps the node that it had before its removal.
    ids: Vec<NodeId>,
    /// The paper's `W`: a list that begins with the working buckets.
    working: Vec<u16>,
    /// The paper's `L`: the position of each bucket in `working`.
    place: Vec<u16>,
    /// The removed buckets, in order of removal.
    removed: Vec<u16>,
    bucket_of: BTreeMap<NodeId, u16>,
}

impl Anchor {
    /// Creates one bucket for each of the `n` nodes, and `n / 16 + 1` free buckets. More free
    /// buckets would slow down lookups.
    ///
    /// # Errors
    /// If there are no nodes or too many, if two have the same id, or if weights differ.
    pub fn new(nodes: &[Node]) -> Result<Self, NodesError> {
        Self::with_capacity(nodes, (nodes.len() + nodes.len() / 16 + 1).min(NODES_MAX))
    }

    /// Creates `capacity` buckets. The structure can have at most `capacity` nodes.
    ///
    /// # Errors
    /// If there are no nodes or more than `capacity`, if two have the same id, if weights differ,
    /// or if `capacity` exceeds [`NODES_MAX`].
    pub fn with_capacity(nodes: &[Node], capacity: usize) -> Result<Self, NodesError> {
        check(nodes, capacity)?;
        check_alike(nodes)?;
        if capacity > NODES_MAX {
            return Err(NodesError::TooMany { count: capacity, max: NODES_MAX });
        }
        let mut nodes = nodes.to_vec();
        nodes.sort_unstable_by_key(|node| node.id);
        let (count, all) = (nodes.len() as u16, 0..capacity as u16);
        let mut ids: Vec<NodeId> = nodes.iter().map(|node| node.id).collect();
        let bucket_of = ids.iter().copied().zip(0..).collect();
        ids.resize(capacity, NodeId::default());
        Ok(Self {
            // Build the state that results if every bucket first has a node, and the free buckets
            // are then removed from last to first.
            buckets: all
                .clone()
                .map(|b| Bucket { removed_at: if b < count { 0 } else { b }, successor: b })
                .collect(),
            ids,
            working: all.clone().collect(),
            place: all.clone().collect(),
            removed: all.skip(usize::from(count)).rev().collect(),
            bucket_of,
        })
    }

    /// Adds a node in the bucket that was removed last.
    ///
    /// # Errors
    /// If the node already exists, or no bucket is free.
    pub fn add(&mut self, id: NodeId) -> Result<(), NodesError> {
        if self.bucket_of.contains_key(&id) {
            return Err(NodesError::Twice(id));
        }
        let max = self.buckets.len();
        let bucket = self.removed.pop().ok_or(NodesError::TooMany { count: max + 1, max })?;
        let count = self.bucket_of.len();
        let at = usize::from(bucket);
        self.buckets[at].removed_at = 0;
        self.place[usize::from(self.working[count])] = count as u16;
        self.working[usize::from(self.place[at])] = bucket;
        self.buckets[at].successor = bucket;
        self.ids[at] = id;
        self.bucket_of.insert(id, bucket);
        Ok(())
    }

    /// Removes a node. Nodes can be removed in any order.
    ///
    /// # Errors
    /// If the node does not exist, or if it is the only node.
    pub fn remove(&mut self, id: NodeId) -> Result<(), NodesError> {
        let bucket = *self.bucket_of.get(&id).ok_or(NodesError::Unknown(id))?;
        if self.bucket_of.len() == 1 {
            return Err(NodesError::Empty);
        }
        self.bucket_of.remove(&id);
        let (count, at) = (self.bucket_of.len(), usize::from(bucket));
        self.removed.push(bucket);
        self.buckets[at].removed_at = count as u16;
        let last = self.working[count];
        let hole = self.place[at];
        self.working[usize::from(hole)] = last;
        self.place[usize::from(last)] = hole;
        self.buckets[at].successor = last;
        Ok(())
    }

    #[inline]
    fn bucket(&self, key: KeyHash) -> usize {
        let mut bucket = key.below(self.buckets.len() as u64) as usize;
        loop {
            let removed_at = self.buckets[bucket].removed_at;
            if removed_at == 0 {
                return bucket;
            }
            let again = KeyHash(draw(key.0, mix(bucket as u64)));
            let mut next = again.below(u64::from(removed_at)) as usize;
            while self.buckets[next].removed_at >= removed_at {
                next = usize::from(self.buckets[next].successor);
            }
            bucket = next;
        }
    }
}

impl Lookup for Anchor {
    #[inline]
    fn node(&self, key: KeyHash) -> NodeId {
        self.ids[self.bucket(key)]
    }

    /// The hash of the key selects the first node in `out`. To select each later node, the key is
    /// hashed again.
    fn replicas(&self, key: KeyHash, out: &mut [NodeId]) -> Result<(), TooFewNodes> {
        TooFewNodes::check(out.len(), self.bucket_of.len())?;
        let all: Vec<NodeId> = self.bucket_of.keys().copied().collect();
        redraw(key, &all, out, |key| self.node(key))
    }

    fn nodes(&self) -> usize {
        self.bucket_of.len()
    }

    fn memory_bytes(&self) -> usize {
        size_of::<Self>()
            + self.buckets.len() * (4 + 8 + 2 + 2)
            + self.removed.len() * 2
            + self.bucket_of.len() * 16
    }
}

//! Maglev (Eisenbud et al., *Maglev: A Fast and Reliable Software Network Load Balancer*, NSDI
//! 2016, section 3.4).
//!
//! The structure is a table with a prime number of entries. The nodes take turns to fill the table.
//! Each node has its own permutation of the entries, and takes the next free entry of this
//! permutation. A lookup is one multiplication and one memory access. If two nodes have equal
//! weights, their numbers of entries differ by at most one. With a hundred entries per node, this
//! difference is one percent. In exchange for this good balance, adding or removing a node changes
//! a few more entries than necessary.
//!
//! Heavier nodes get more turns. In one *round*, the heaviest node has one turn. Each other node
//! has `weight / heaviest` turns on average, where `heaviest` is the largest weight.

use crate::{
    hash::{KeyHash, mix},
    lookup::{Lookup, TooFewNodes, redraw},
    node::{NODES_MAX, Node, NodeId, NodesError, check},
};

/// Default number of entries in a table, as in the paper.
pub const MAGLEV_ENTRIES_DEFAULT: u32 = 65_537;
/// Maximum number of entries in a table.
pub const MAGLEV_ENTRIES_MAX: u32 = 1 << 26;

const FREE: u16 = u16::MAX;

/// A filled table. Memory: 2 bytes per entry and 8 per node.
#[derive(Clone, Debug)]
pub struct Maglev {
    ids: Vec<NodeId>,
    entries: Vec<u16>,
}

impl Maglev {
    /// A table of [`MAGLEV_ENTRIES_DEFAULT`] entries. With more than 655 nodes, the table is larger
    /// and has a hundred entries per node.
    ///
    /// # Errors
    /// If there are no nodes or too many, or if two have the same id.
    pub fn new(nodes: &[Node]) -> Result<Self, NodesError> {
        let entries = u32::try_from(nodes.len() * 100).unwrap_or(MAGLEV_ENTRIES_MAX);
        Self::with_entries(nodes, entries.max(MAGLEV_ENTRIES_DEFAULT))
    }

    /// A table whose size is the smallest prime that is at least `entries`.
    ///
    /// Keep the size the same when you rebuild a table. With another size, most keys move to other
    /// nodes.
    ///
    /// # Errors
    /// If there are no nodes, if two have the same id, if there are more nodes than entries, or if
    /// there are more than [`MAGLEV_ENTRIES_MAX`] entries.
    pub fn with_entries(nodes: &[Node], entries: u32) -> Result<Self, NodesError> {
        if entries > MAGLEV_ENTRIES_MAX {
            return Err(NodesError::TooMany {
                count: entries as usize,
                max: MAGLEV_ENTRIES_MAX as usize,
            });
        }
        let size = prime_from(u64::from(entries));
        check(nodes, NODES_MAX.min(size as usize))?;
        let mut nodes = nodes.to_vec();
        nodes.sort_unstable_by_key(|node| node.id);
        Ok(Self { entries: fill(&nodes, size), ids: nodes.iter().map(|node| node.id).collect() })
    }

    /// The entries of the table. Each entry is an index into the list of nodes, which is ordered by
    /// id.
    #[must_use]
    pub fn entries(&self) -> &[u16] {
        &self.entries
    }
}

/// A node's permutation of all entries. In each step, the permutation moves by a fixed number of
/// entries. The permutation reaches every entry, because the number of entries is prime.
struct Walk {
    at: u64,
    skip: u64,
    /// The node's credit, which decides when it takes its next entry. Each round adds the node's
    /// weight to the credit. One entry costs as much credit as the weight of the heaviest node.
    saved: u64,
}

fn fill(nodes: &[Node], size: u64) -> Vec<u16> {
    let mut entries = vec![FREE; size as usize];
    let heaviest = nodes.iter().map(|node| u64::from(node.weight.thousandths())).max().unwrap_or(1);
    let mut walks: Vec<Walk> = nodes
        .iter()
        .map(|node| {
            let seed = node.id.seed();
            Walk { at: seed % size, skip: mix(seed) % (size - 1).max(1) + 1, saved: 0 }
        })
        .collect();
    let mut left = size;
    while left > 0 {
        for (index, (walk, node)) in walks.iter_mut().zip(nodes).enumerate() {
            walk.saved += u64::from(node.weight.thousandths());
            if walk.saved < heaviest || left == 0 {
                continue;
            }
            walk.saved -= heaviest;
            while entries[walk.at as usize] != FREE {
                walk.at = (walk.at + walk.skip) % size;
            }
            entries[walk.at as usize] = index as u16;
            left -= 1;
        }
    }
    entries
}

/// The first prime number that is at least `number`.
fn prime_from(number: u64) -> u64 {
    let prime = |n: u64| n >= 2 && (2..).take_while(|d| d * d <= n).all(|d| !n.is_multiple_of(d));
    (number.max(2)..).find(|n| prime(*n)).unwrap_or(2)
}

impl Lookup for Maglev {
    #[inline]
    fn node(&self, key: KeyHash) -> NodeId {
        let entry = key.below(self.entries.len() as u64) as usize;
        self.ids[usize::from(self.entries[entry])]
    }

    /// The hash of the key selects the first node in `out`. To select each later node, the key is
    /// hashed again.
    fn replicas(&self, key: KeyHash, out: &mut [NodeId]) -> Result<(), TooFewNodes> {
        redraw(key, &self.ids, out, |key| self.node(key))
    }

    fn nodes(&self) -> usize {
        self.ids.len()
    }

    fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.entries.len() * 2 + self.ids.len() * size_of::<NodeId>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_have_a_prime_number_of_entries() {
        assert_eq!([0, 2, 3, 4, 65_536, 65_537].map(prime_from), [2, 2, 3, 5, 65_537, 65_537]);
    }
}

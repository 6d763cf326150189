//! Jump (Lamping & Veach, *A Fast, Minimal Memory, Consistent Hash Algorithm*, 2014).
//!
//! Buckets are numbered from 0, and only the last one can be removed. When the number of buckets
//! grows from `n` to `n + 1`, each key either moves to the new bucket, with probability
//! `1/(n + 1)`, or stays in its bucket. A lookup follows the moves of the key while the number of
//! buckets grows. It does not add the buckets one by one, but directly computes the key's next
//! move. This step is a *jump*. So a lookup takes about `ln n` steps and needs no memory.
//!
//! This code gives the same buckets as the paper's code, so it agrees with implementations in other
//! languages.

use crate::{
    hash::KeyHash,
    lookup::{Lookup, TooFewNodes, redraw},
    node::{NODES_MAX, Node, NodeId, NodesError, check, check_alike},
};

/// The bucket of a key. `buckets` is the number of buckets. If this number is 0, the result is 0.
#[must_use]
#[inline]
pub fn jump(key: KeyHash, buckets: u32) -> u32 {
    let mut state = advance(key.0);
    let (mut bucket, mut next) = (0, (1 << 31) / divisor(state));
    // Each jump multiplies `bucket + 1` by the quotient 2³¹/divisor. This quotient does not depend
    // on the bucket, so the CPU can compute it while the previous jump still runs. The quotient is
    // a fixed-point number with 32 fractional bits.
    while next < u64::from(buckets.min(NEAR)) {
        bucket = next;
        state = advance(state);
        let count = (bucket + 1) << 32;
        let product = u128::from(count) * u128::from((1 << 63) / divisor(state));
        next = (product >> 64) as u64;
        // The quotient was rounded down, so `product` can be slightly too low. If `product` is just
        // below a whole number, its integer part may be wrong. In that case, compute the product as
        // the paper does.
        if (product as u64).checked_add(count).is_none() {
            next = rounded(bucket, divisor(state));
        }
    }
    while next < u64::from(buckets) {
        bucket = next;
        state = advance(state);
        next = rounded(bucket, divisor(state));
    }
    bucket as u32
}

/// Maximum number of buckets for which jumps use fixed-point arithmetic instead of the paper's
/// `f64` arithmetic. Up to this limit, both methods give the same bucket, unless the exact result
/// of a jump's multiplication is a whole number.
const NEAR: u32 = 1 << 20;

#[inline]
fn advance(state: u64) -> u64 {
    state.wrapping_mul(2_862_933_555_777_941_757).wrapping_add(1)
}

#[inline]
fn divisor(state: u64) -> u64 {
    (state >> 33) + 1
}

/// The next bucket, computed as the paper does it.
#[inline]
fn rounded(bucket: u64, divisor: u64) -> u64 {
    ((bucket + 1) as f64 * ((1_u64 << 31) as f64 / divisor as f64)) as u64
}

/// Maps keys to an ordered list of nodes. Memory: 8 bytes per node.
///
/// The node of a key depends on the order of the list, so all programs must have the same list. A
/// node can only be added at the end, and only the last node can be removed.
#[derive(Clone, Debug)]
pub struct Jump {
    nodes: Vec<NodeId>,
}

impl Jump {
    /// Assigns the buckets to these nodes, in the order of the list.
    ///
    /// # Errors
    /// If there are no nodes or too many, if two have the same id, or if weights differ.
    pub fn new(nodes: &[Node]) -> Result<Self, NodesError> {
        check(nodes, NODES_MAX)?;
        check_alike(nodes)?;
        Ok(Self { nodes: nodes.iter().map(|node| node.id).collect() })
    }

    /// Adds a node at the end.
    ///
    /// # Errors
    /// If the node already exists, or if there are already [`NODES_MAX`] nodes.
    pub fn push(&mut self, id: NodeId) -> Result<(), NodesError> {
        if self.nodes.contains(&id) {
            return Err(NodesError::Twice(id));
        }
        if self.nodes.len() == NODES_MAX {
            return Err(NodesError::TooMany { count: NODES_MAX + 1, max: NODES_MAX });
        }
        self.nodes.push(id);
        Ok(())
    }

    /// Removes the last node.
    ///
    /// # Errors
    /// If there is only one node.
    pub fn pop(&mut self) -> Result<NodeId, NodesError> {
        if self.nodes.len() == 1 {
            return Err(NodesError::Empty);
        }
        self.nodes.pop().ok_or(NodesError::Empty)
    }

    /// The nodes in order.
    #[must_use]
    pub fn members(&self) -> &[NodeId] {
        &self.nodes
    }
}

impl Lookup for Jump {
    #[inline]
    fn node(&self, key: KeyHash) -> NodeId {
        self.nodes[jump(key, self.nodes.len() as u32) as usize]
    }

    /// The hash of the key selects the first node in `out`. To select each later node, the key is
    /// hashed again.
    fn replicas(&self, key: KeyHash, out: &mut [NodeId]) -> Result<(), TooFewNodes> {
        redraw(key, &self.nodes, out, |key| self.node(key))
    }

    fn nodes(&self) -> usize {
        self.nodes.len()
    }

    fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.nodes.len() * size_of::<NodeId>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hash::mix;

    /// The code of the paper's figure 1, unchanged.
    fn paper(mut key: u64, buckets: i64) -> i64 {
        let (mut b, mut j) = (-1_i64, 0_i64);
        while j < buckets {
            b = j;
            key = key.wrapping_mul(2_862_933_555_777_941_757).wrapping_add(1);
            j = ((b + 1) as f64 * ((1_i64 << 31) as f64 / ((key >> 33) + 1) as f64)) as i64;
        }
        b
    }

    #[test]
    fn buckets_match_the_paper() {
        for step in 0..20_000_u64 {
            let buckets = 1 + (mix(step ^ 77) % 70_000) as u32;
            let key = mix(step);
            assert_eq!(i64::from(jump(KeyHash(key), buckets)), paper(key, i64::from(buckets)));
        }
        // The number of buckets varies from a few to the maximum.
        for step in 0..20_000_u64 {
            let buckets = 1 + (mix(step ^ 78) as u32 >> (step % 31));
            let key = mix(!step);
            assert_eq!(i64::from(jump(KeyHash(key), buckets)), paper(key, i64::from(buckets)));
        }
        assert_eq!(i64::from(jump(KeyHash(5), u32::MAX)), paper(5, i64::from(u32::MAX)));
        assert_eq!(jump(KeyHash(5), 0), 0);
    }
    /// Each jump computes a product. If the exact product is a whole number, the paper's code can
    /// return the product minus one, because of a rounding error. This crate must then return the
    /// same result as the paper's code.
    ///
    /// In this test, the exact product of each key's second jump is a whole number. The first jump
    /// leads to bucket `count - 1`, and the second jump multiplies `count` by `2³¹/(count · 2ᵏ)`.
    /// The lowest `count` with a rounding error is 49.
    #[test]
    fn rounding_matches_the_paper() {
        let inverse = (0..6).fold(1_u64, |x, _| {
            x.wrapping_mul(2_u64.wrapping_sub(x.wrapping_mul(2_862_933_555_777_941_757)))
        });
        assert_eq!(advance(inverse.wrapping_mul(4)), 5);
        let mut less = 0;
        for (count, bits) in
            (3..200_u64).step_by(2).flat_map(|count| (0..8).map(move |bits| (count, bits)))
        {
            let wanted = count << bits;
            // Find a state of the random number generator with two properties: its first number
            // leads to bucket `count - 1`, and its second number gives the divisor `wanted`.
            let state = (0..)
                .map(|low| ((wanted - 1) << 33) | (mix(low) >> 31))
                .map(|state| (state - 1).wrapping_mul(inverse));
            let first =
                state.into_iter().find(|state| (1 << 31) / divisor(*state) == count - 1).unwrap();
            assert_eq!(divisor(advance(first)), wanted);
            let key = (first.wrapping_sub(1)).wrapping_mul(inverse);
            for buckets in [
                count,
                (1 << (31 - bits)) - 1,
                1 << (31 - bits),
                (1 << (31 - bits)) + 1,
                u64::from(u32::MAX),
            ] {
                let bucket = i64::from(jump(KeyHash(key), buckets as u32));
                assert_eq!(bucket, paper(key, buckets as i64), "{count} · 2^{bits}, {buckets}");
            }
            less += u32::from(rounded(count - 1, wanted) < (1 << 31) >> bits);
        }
        assert!(less > 0, "no product was rounded below a whole number");
    }
}

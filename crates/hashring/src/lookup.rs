//! The common interface of all algorithms. It maps a key to one node, or to several distinct nodes.

use std::fmt;

use crate::{hash::KeyHash, node::NodeId};

/// Maps a key to its node, and to further nodes for replicas.
///
/// Every structure has at least one node, so a lookup always succeeds. Structures built from the
/// same nodes give the same answers on every machine. For some algorithms, the answers also depend
/// on the order in which nodes were added and removed. The documentation of these algorithms says
/// so.
pub trait Lookup {
    /// The node of a key.
    fn node(&self, key: KeyHash) -> NodeId;

    /// Fills `out` with distinct nodes. The first node is the result of [`Self::node`].
    ///
    /// # Errors
    /// If `out` is longer than the number of nodes. In this case, `out` is unchanged.
    fn replicas(&self, key: KeyHash, out: &mut [NodeId]) -> Result<(), TooFewNodes>;

    /// The number of nodes.
    fn nodes(&self) -> usize;

    /// The memory that the structure uses.
    fn memory_bytes(&self) -> usize;
}

/// There are fewer nodes than requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooFewNodes {
    /// The number of nodes that the caller requested.
    pub asked: usize,
    /// The number of nodes that exist.
    pub nodes: usize,
}

impl fmt::Display for TooFewNodes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { asked, nodes } = self;
        write!(f, "{asked} distinct nodes requested, but there are only {nodes}")
    }
}

impl std::error::Error for TooFewNodes {}

impl TooFewNodes {
    pub(crate) fn check(asked: usize, nodes: usize) -> Result<(), Self> {
        if asked > nodes { Err(Self { asked, nodes }) } else { Ok(()) }
    }
}

/// Maximum number of hashes that [`redraw`] tries per requested node. After that, `redraw` fills
/// the rest of `out` from the list of all nodes.
const DRAWS_A_PLACE: u64 = 16;

/// Fills `out` with distinct nodes. The closure `node` returns only one node per key, so this
/// function calls it again with other hashes of the key. The number of calls is limited. If `out`
/// is still not full, the function takes nodes from `all` in order, starting at a position that
/// depends on the key.
pub(crate) fn redraw(
    key: KeyHash,
    all: &[NodeId],
    out: &mut [NodeId],
    node: impl Fn(KeyHash) -> NodeId,
) -> Result<(), TooFewNodes> {
    TooFewNodes::check(out.len(), all.len())?;
    let (mut filled, mut salt) = (0, 0);
    while filled < out.len() && salt < DRAWS_A_PLACE * out.len() as u64 {
        let drawn = node(key.again(salt));
        if !out[..filled].contains(&drawn) {
            out[filled] = drawn;
            filled += 1;
        }
        salt += 1;
    }
    let start = key.again(salt).below(all.len() as u64) as usize;
    for candidate in all[start..].iter().chain(&all[..start]) {
        if filled == out.len() {
            break;
        }
        if !out[..filled].contains(candidate) {
            out[filled] = *candidate;
            filled += 1;
        }
    }
    Ok(())
}

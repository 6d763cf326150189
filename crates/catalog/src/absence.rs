//! Decides when a node that does not answer counts as lost. The replicas of a lost node are rebuilt
//! on other nodes.

use std::time::Duration;

use crate::Node;

/// What the catalog's leader knows about the connection to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Contact {
    /// Whether the node answers now.
    pub answers: bool,
    /// Time since the node's last answer to this leader. If the node has not answered yet, the time
    /// is measured from the moment when this leader first saw the node in the catalog.
    pub silent_for: Duration,
}

/// Finds a node whose [`lost`](Node::lost) flag must change, and returns the node's updated entry.
///
/// A node becomes lost when it has not answered for `repair_after`. No node becomes lost in these
/// cases:
///
/// - `repair_after` is `None`.
/// - At most half of the nodes answer. If so many nodes are silent, the cause is probably the
///   network, not the nodes.
#[must_use]
pub fn next_lost(
    nodes: &[Node],
    contact: impl Fn(u64) -> Contact,
    repair_after: Option<Duration>,
) -> Option<Node> {
    let answering = nodes.iter().filter(|node| contact(node.id).answers).count();
    let has_majority = answering > nodes.len() / 2;
    nodes.iter().find_map(|node| {
        let Contact { answers, silent_for } = contact(node.id);
        let is_late = repair_after.is_some_and(|limit| silent_for >= limit);
        let lost = !answers && (node.lost || (is_late && has_majority));
        (lost != node.lost).then(|| Node { lost, ..node.clone() })
    })
}

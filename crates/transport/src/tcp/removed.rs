//! Remembers which nodes were removed.

use std::collections::VecDeque;

use conclave_consensus::NodeId;

/// Maximum number of removed nodes to remember. If one of them connects, it is told that it was
/// removed. At the limit, the oldest removal is forgotten.
const REMOVED_MAX: usize = 1024;

/// The most recently removed nodes, in the order of their removal.
#[derive(Debug, Default)]
pub(super) struct Removed(VecDeque<NodeId>);

impl Removed {
    pub(super) fn contains(&self, node: NodeId) -> bool {
        self.0.contains(&node)
    }

    pub(super) fn insert(&mut self, node: NodeId) {
        self.forget(node);
        if self.0.len() == REMOVED_MAX {
            self.0.pop_front();
        }
        self.0.push_back(node);
    }

    pub(super) fn forget(&mut self, node: NodeId) {
        self.0.retain(|other| *other != node);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_node_that_was_removed_first_is_forgotten_first() {
        let mut removed = Removed::default();
        let highest = REMOVED_MAX as u64 + 1;
        (2..=highest).rev().for_each(|node| removed.insert(NodeId(node)));
        removed.insert(NodeId(highest));
        removed.insert(NodeId(1));
        assert!(removed.contains(NodeId(1)) && removed.contains(NodeId(highest)));
        assert!(!removed.contains(NodeId(highest - 1)));
        removed.forget(NodeId(1));
        assert!(!removed.contains(NodeId(1)));
    }
}

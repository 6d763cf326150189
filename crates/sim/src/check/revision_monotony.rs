//! Checks that a node's revision never decreases while the node runs. After a boot, a node's
//! revision must not be higher than the highest revision that any node has ever reached.

use std::collections::BTreeMap;

use super::Violation;

/// Records each node's revision, and the highest revision that any node has reached.
#[derive(Debug, Default)]
pub struct RevisionMonotony {
    nodes: BTreeMap<u64, i64>,
    highest: i64,
}

impl RevisionMonotony {
    /// Checks a node's revision after a boot. The node's state can be older than before the
    /// restart, but must not be newer than the highest revision that any node has reached.
    ///
    /// # Errors
    /// If no node has reached this revision.
    pub fn booted(&mut self, node: u64, revision: i64) -> Result<(), Violation> {
        self.nodes.insert(node, revision);
        if revision <= self.highest.max(1) {
            return Ok(());
        }
        let what = format!("node {node} booted at revision {revision}, beyond {}", self.highest);
        Err(Violation::new("revision monotony", what))
    }

    /// Checks a node's revision after the node has applied entries or installed a snapshot.
    ///
    /// # Errors
    /// If the revision decreased.
    pub fn at(&mut self, node: u64, revision: i64) -> Result<(), Violation> {
        let before = self.nodes.insert(node, revision).unwrap_or_default();
        self.highest = self.highest.max(revision);
        if revision >= before {
            return Ok(());
        }
        let what = format!("node {node} went from revision {before} to {revision}");
        Err(Violation::new("revision monotony", what))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fires_on_a_revision_that_goes_back() {
        let mut check = RevisionMonotony::default();
        check.at(1, 5).unwrap();
        assert!(check.at(2, 3).is_ok(), "another node may be behind");
        assert!(check.at(1, 4).is_err());
    }

    #[test]
    fn fires_on_a_boot_at_a_revision_that_no_node_reached() {
        let mut check = RevisionMonotony::default();
        check.at(1, 5).unwrap();
        assert!(check.booted(1, 3).is_ok());
        assert!(check.booted(1, 6).is_err());
    }
}

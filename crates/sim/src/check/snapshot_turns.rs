//! Checks that a node sends snapshots to the waiting nodes in turn, and does not exceed its limit
//! of bytes per second. Without these rules, one node that fetches a large snapshot could keep
//! other nodes waiting, or take the bandwidth that clients need.

use std::collections::{BTreeMap, BTreeSet};

use conclave_consensus::{NodeId, Time};

use super::Violation;

/// Records the order in which one sender serves the nodes that fetch snapshots. In each *turn*, one
/// of these nodes gets one piece of its snapshot.
#[derive(Debug, Default)]
pub struct SnapshotTurns {
    bytes_per_second: Option<u64>,
    /// The time and the size in bytes of the last snapshot piece that any node received.
    last: Option<(Time, usize)>,
    /// For each waiting node, the other nodes that have received a snapshot piece since this node
    /// began to wait.
    passed_by: BTreeMap<NodeId, BTreeSet<NodeId>>,
}

impl SnapshotTurns {
    /// A checker for a node that must serve at most this number of bytes per second. `None` means
    /// no limit.
    #[must_use]
    pub fn new(bytes_per_second: Option<u64>) -> Self {
        Self { bytes_per_second, ..Self::default() }
    }

    /// Checks a turn in which the node `to` gets a snapshot piece of size `bytes`. `now` is the
    /// time on the sender's clock. `waiting` are the nodes that waited for a turn.
    ///
    /// # Errors
    /// If the piece comes too early for the rate limit, or if `to` gets a second turn while another
    /// node is still waiting for one.
    pub fn turn(
        &mut self,
        now: Time,
        to: NodeId,
        waiting: &[NodeId],
        bytes: usize,
    ) -> Result<(), Violation> {
        if let (Some(rate), Some((at, sent))) = (self.bytes_per_second, self.last) {
            let nanos = now.since(at).as_nanos();
            // Add one nanosecond, because the serving node may round down its pause after a piece.
            if (nanos + 1) * u128::from(rate) < sent as u128 * 1_000_000_000 {
                let what = format!(
                    "node {to} gets a piece {nanos} ns after one of {sent} bytes, at a limit of \
                     {rate} bytes per second"
                );
                return Err(Violation::new("snapshot rate", what));
            }
        }
        self.last = Some((now, bytes));
        self.passed_by.retain(|node, _| waiting.contains(node));
        self.passed_by.remove(&to);
        for other in waiting.iter().filter(|other| **other != to) {
            if !self.passed_by.entry(*other).or_default().insert(to) {
                let what = format!("node {to} gets two turns while node {other} waits for one");
                return Err(Violation::new("snapshot turns", what));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn turn(check: &mut SnapshotTurns, ms: u64, to: u64, waiting: &[u64]) -> bool {
        let waiting: Vec<NodeId> = waiting.iter().copied().map(NodeId).collect();
        check.turn(Time(ms * 1_000_000), NodeId(to), &waiting, 100).is_ok()
    }

    #[test]
    fn fires_on_a_second_turn_while_another_node_waits() {
        let mut check = SnapshotTurns::default();
        assert!(turn(&mut check, 0, 1, &[1]));
        assert!(turn(&mut check, 0, 1, &[1, 2]), "node 2 has just begun to wait");
        assert!(turn(&mut check, 0, 2, &[2, 1]));
        assert!(turn(&mut check, 0, 1, &[1, 2]));
        assert!(!turn(&mut check, 0, 1, &[1, 2]));
    }

    #[test]
    fn a_node_that_no_longer_waits_is_not_passed_by() {
        let mut check = SnapshotTurns::default();
        assert!(turn(&mut check, 0, 1, &[1, 2]));
        assert!(turn(&mut check, 0, 1, &[1]));
        assert!(turn(&mut check, 0, 1, &[1, 2]), "it waits anew");
    }

    #[test]
    fn fires_on_more_bytes_than_the_limit() {
        let mut check = SnapshotTurns::new(Some(1_000));
        assert!(turn(&mut check, 0, 1, &[1]));
        assert!(turn(&mut check, 100, 1, &[1]));
        assert!(turn(&mut check, 500, 1, &[1]));
        assert!(!turn(&mut check, 599, 1, &[1]), "idle time is not saved up");
    }
}

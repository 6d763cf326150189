//! The *roster*: the list of members that the group should have. It is part of the replicated
//! state.
//!
//! To change the members, a node proposes a command that changes the roster. The leader then
//! changes the group's membership until it matches the roster ([`upkeep`](crate::upkeep)). So any
//! node can accept a change, and a new leader continues an unfinished change.
//!
//! A removal must wait if too few other members are running. Meanwhile the member still votes and
//! can lead, so the roster keeps its address. A caller can still cancel the removal.
//!
//! The leader makes the removal *final* with a second command, and only then removes the member
//! from the membership. A cancellation succeeds only if it comes before this second command in the
//! log.

use std::collections::BTreeMap;

use conclave_consensus::{Membership, NodeId, Slot};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Roster {
    /// The address and the node id of each member that is not leaving. A node id belongs to one
    /// data directory. So a new directory at the same address counts as a different member.
    pub(crate) listed: BTreeMap<String, u64>,
    /// The nodes that were taken off the list. After the removal of a node is complete, the next
    /// save of the state drops the node from this map.
    leaving: BTreeMap<u64, Leaving>,
    /// The slot of the last change of this roster.
    changed_at: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Leaving {
    address: String,
    is_final: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum RosterChange {
    /// Adds the node at an address. If another node has this address, the new node replaces that
    /// node.
    Put { address: String, node: u64 },
    /// Takes a node off the list, unless it is the only node on the list.
    Remove { node: u64 },
    /// Cancels a removal that is not final yet: puts the leaving node back on the list.
    Keep { node: u64 },
    /// Makes the removals of these nodes final, except for removals that were already cancelled.
    Release { nodes: Vec<u64> },
}

impl Roster {
    pub(crate) fn of(listed: impl IntoIterator<Item = (String, u64)>) -> Self {
        Self { listed: listed.into_iter().collect(), ..Self::default() }
    }

    pub(crate) fn apply(&mut self, change: RosterChange, slot: Slot) {
        self.changed_at = slot.0;
        match change {
            RosterChange::Put { address, node } => self.put(address, node),
            RosterChange::Remove { node } => {
                let address = self.address_of(NodeId(node)).map(str::to_owned);
                if let Some(address) = address.filter(|_| self.listed.len() > 1) {
                    self.listed.remove(&address);
                    self.leaving.insert(node, Leaving { address, is_final: false });
                }
            }
            RosterChange::Keep { node } => {
                if let Some(leaving) = self.leaving.get(&node).filter(|node| !node.is_final) {
                    self.put(leaving.address.clone(), node);
                }
            }
            RosterChange::Release { nodes } => {
                for (node, leaving) in &mut self.leaving {
                    leaving.is_final |= nodes.contains(node);
                }
            }
        }
    }

    fn put(&mut self, address: String, node: u64) {
        if let Some(before) = self.listed.insert(address.clone(), node) {
            self.leaving.insert(before, Leaving { address, is_final: false });
        }
        self.leaving.remove(&node);
    }

    /// Drops the nodes whose removals are complete.
    ///
    /// Replicas call this method at different times. That is safe: the method drops only nodes
    /// whose removal is final, and no `RosterChange` depends on such a node.
    pub(crate) fn forget_removed(&mut self, membership: &Membership) {
        self.leaving.retain(|node, leaving| !leaving.is_final || has(membership, NodeId(*node)));
    }

    /// Whether the node is on the list.
    pub(crate) fn has_node(&self, node: NodeId) -> bool {
        self.address_of(node).is_some()
    }

    /// Whether the node is on the list, or its removal can still be cancelled.
    pub(crate) fn may_stay(&self, node: u64) -> bool {
        self.has_node(NodeId(node)) || self.leaving.get(&node).is_some_and(|node| !node.is_final)
    }

    /// The address of a node on the list.
    pub(crate) fn address_of(&self, node: NodeId) -> Option<&str> {
        let found = self.listed.iter().find(|(_, listed)| **listed == node.0);
        found.map(|(address, _)| address.as_str())
    }

    /// The addresses on the list.
    pub(crate) fn addresses(&self) -> Vec<String> {
        self.listed.keys().cloned().collect()
    }

    /// The leaving nodes whose removals are not final.
    pub(crate) fn undecided(&self) -> Vec<u64> {
        self.leaving.iter().filter(|(_, node)| !node.is_final).map(|(node, _)| *node).collect()
    }

    pub(crate) fn changed_at(&self) -> Slot {
        Slot(self.changed_at)
    }

    /// Returns the nodes that are still leaving, followed by the nodes on the list. An address
    /// occurs twice while one node replaces another.
    pub(crate) fn members(&self, membership: &Membership) -> Vec<(String, NodeId)> {
        self.members_where(|node| has(membership, node))
    }

    /// Like [`members`](Self::members), but includes all leaving nodes. Use it when this node does
    /// not know which removals are complete.
    pub(crate) fn all(&self) -> Vec<(String, NodeId)> {
        self.members_where(|_| true)
    }

    fn members_where(&self, has_replica: impl Fn(NodeId) -> bool) -> Vec<(String, NodeId)> {
        let leaving = self.leaving.iter().filter_map(|(node, Leaving { address, is_final })| {
            (!is_final || has_replica(NodeId(*node))).then_some((address, node))
        });
        let all = leaving.chain(&self.listed);
        all.map(|(address, node)| (address.clone(), NodeId(*node))).collect()
    }
}

/// Whether the node has a replica in the membership.
pub(crate) fn has(membership: &Membership, node: NodeId) -> bool {
    membership.nodes.values().any(|member| *member == node)
}

#[cfg(test)]
mod tests {
    use conclave_consensus::ReplicaId;

    use super::{RosterChange::*, *};

    fn after(changes: impl IntoIterator<Item = RosterChange>) -> Roster {
        let mut roster = Roster::of([("a".to_owned(), 1), ("b".to_owned(), 2)]);
        for change in changes {
            roster.apply(change, Slot(1));
        }
        roster
    }

    #[test]
    fn a_group_always_has_a_member() {
        assert_eq!(after([Remove { node: 2 }, Remove { node: 1 }]).addresses(), ["a"]);
    }

    #[test]
    fn a_replaced_node_leaves_and_a_repeated_change_has_no_effect() {
        let put = || Put { address: "b".to_owned(), node: 3 };
        let roster = after([put(), put()]);
        assert!(roster.has_node(NodeId(3)) && !roster.has_node(NodeId(2)));
        assert_eq!(roster.undecided(), [2]);
    }

    #[test]
    fn the_order_of_the_log_decides_whether_a_removal_is_taken_back() {
        let release = || Release { nodes: vec![2] };
        assert_eq!(
            after([Remove { node: 2 }, Keep { node: 2 }, release()]).addresses(),
            ["a", "b"]
        );
        assert_eq!(after([Remove { node: 2 }, release(), Keep { node: 2 }]).addresses(), ["a"]);
    }

    #[test]
    fn a_node_is_forgotten_only_after_its_removal() {
        let voters = |last| Membership::of_voters((1..=last).map(|id| (ReplicaId(id), NodeId(id))));
        let mut roster = after([Remove { node: 2 }, Release { nodes: vec![2] }]);
        roster.forget_removed(&voters(2));
        assert_eq!(roster.members(&voters(2)).len(), 2);
        roster.forget_removed(&voters(1));
        assert!(roster.leaving.is_empty());
    }
}

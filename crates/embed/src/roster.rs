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
//!
//! To the engine, a *non-voter* is a learner that the leader never promotes. Only the roster tells
//! it from a new member that still catches up. A node keeps its role as long as it is a member.

use std::collections::{BTreeMap, BTreeSet};

use conclave_consensus::{Membership, NodeId, Slot};
use serde::{Deserialize, Serialize, Serializer, ser::SerializeStruct as _};

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub(crate) struct Roster {
    /// The address and the node id of each member that is not leaving. A node id belongs to one
    /// data directory. So a new directory at the same address counts as a different member.
    #[serde(alias = "listed_with_non_voters")]
    pub(crate) listed: BTreeMap<String, u64>,
    /// The nodes that were taken off the list. After the removal of a node is complete, the next
    /// save of the state drops the node from this map.
    leaving: BTreeMap<u64, Leaving>,
    /// The slot of the last change of this roster.
    changed_at: u64,
    /// The listed and the leaving nodes that never vote.
    #[serde(default)]
    non_voters: BTreeSet<u64>,
}

impl Serialize for Roster {
    /// Version 0.2.0 ignores an unknown field, and would promote the non-voters as soon as it
    /// leads. A roster with non-voters therefore has another name for `listed`, which makes it
    /// unreadable for that version. Every other roster has the bytes that 0.2.0 writes.
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (listed, count) =
            if self.has_non_voters() { ("listed_with_non_voters", 4) } else { ("listed", 3) };
        let mut fields = serializer.serialize_struct("Roster", count)?;
        fields.serialize_field(listed, &self.listed)?;
        fields.serialize_field("leaving", &self.leaving)?;
        fields.serialize_field("changed_at", &self.changed_at)?;
        if self.has_non_voters() {
            fields.serialize_field("non_voters", &self.non_voters)?;
        }
        fields.end()
    }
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
    /// Like `Put`, for a node that never votes. It cannot replace the only voter on the list.
    PutNonVoter { address: String, node: u64 },
    /// Takes a node off the list, unless it is the only voter on the list.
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
            RosterChange::Put { address, node } => self.put(address, node, false),
            RosterChange::PutNonVoter { address, node } => self.put(address, node, true),
            RosterChange::Remove { node } => {
                let address = self.address_of(NodeId(node)).map(str::to_owned);
                if let Some(address) = address
                    && self.has_voter_besides(&address)
                {
                    self.listed.remove(&address);
                    self.leaving.insert(node, Leaving { address, is_final: false });
                }
            }
            RosterChange::Keep { node } => {
                if let Some(leaving) = self.leaving.get(&node).filter(|node| !node.is_final) {
                    self.put(leaving.address.clone(), node, self.never_votes(NodeId(node)));
                }
            }
            RosterChange::Release { nodes } => {
                for (node, leaving) in &mut self.leaving {
                    leaving.is_final |= nodes.contains(node);
                }
            }
        }
    }

    fn put(&mut self, address: String, node: u64, never_votes: bool) {
        let has_other_role = self.has_other_role(NodeId(node), never_votes);
        if has_other_role || (never_votes && !self.has_voter_besides(&address)) {
            return;
        }
        if never_votes {
            self.non_voters.insert(node);
        } else {
            self.non_voters.remove(&node);
        }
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
        self.non_voters.retain(|node| {
            self.leaving.contains_key(node) || self.listed.values().any(|listed| listed == node)
        });
    }

    pub(crate) fn never_votes(&self, node: NodeId) -> bool {
        self.non_voters.contains(&node.0)
    }

    pub(crate) fn has_non_voters(&self) -> bool {
        !self.non_voters.is_empty()
    }

    /// Whether the node is a member whose role differs from the given one.
    pub(crate) fn has_other_role(&self, node: NodeId, never_votes: bool) -> bool {
        self.may_stay(node.0) && self.never_votes(node) != never_votes
    }

    /// The nodes on the list that vote, or will vote as soon as they have caught up.
    pub(crate) fn voters(&self) -> impl Iterator<Item = (&String, NodeId)> {
        let listed = self.listed.iter().map(|(address, node)| (address, NodeId(*node)));
        listed.filter(|(_, node)| !self.never_votes(*node))
    }

    pub(crate) fn has_voter_besides(&self, address: &str) -> bool {
        self.voters().any(|(other, _)| other != address)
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
    use crate::machine::{decode, encode};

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

    fn non_voter(address: &str, node: u64) -> RosterChange {
        PutNonVoter { address: address.to_owned(), node }
    }

    #[test]
    fn a_group_always_has_a_voter() {
        let roster =
            after([non_voter("c", 3), Remove { node: 2 }, Remove { node: 1 }, non_voter("a", 4)]);
        assert_eq!(roster.voters().map(|(_, node)| node.0).collect::<Vec<_>>(), [1]);
        assert_eq!(roster.addresses(), ["a", "c"]);
    }

    #[test]
    fn a_member_keeps_its_role() {
        let as_voter = Put { address: "c".to_owned(), node: 3 };
        let cancelled = [Remove { node: 3 }, Keep { node: 3 }];
        let roster =
            after([non_voter("c", 3), as_voter, non_voter("b", 2)].into_iter().chain(cancelled));
        assert_eq!(roster.addresses(), ["a", "b", "c"]);
        assert_eq!(roster.non_voters, [3].into());
    }

    #[test]
    fn version_0_2_0_reads_a_roster_only_while_it_has_no_non_voter() {
        #[derive(Serialize, Deserialize)]
        struct Released {
            listed: BTreeMap<String, u64>,
            leaving: BTreeMap<u64, Leaving>,
            changed_at: u64,
        }
        let mut roster = after([non_voter("c", 3), Remove { node: 3 }, Release { nodes: vec![3] }]);
        let bytes = encode(&roster).unwrap();
        assert!(decode::<Released>(&bytes).is_err());
        assert_eq!(decode::<Roster>(&bytes).unwrap(), roster);

        roster.forget_removed(&Membership::default());
        let bytes = encode(&roster).unwrap();
        assert_eq!(encode(&decode::<Released>(&bytes).unwrap()).unwrap(), bytes);
        assert_eq!(decode::<Roster>(&bytes).unwrap(), roster);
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

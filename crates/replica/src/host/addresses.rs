//! Finds the node of a replica, even if the current membership does not name the replica.
//!
//! # Invariants
//!
//! 1. A replica id is never reused, and never moves to another node. So an old configuration still
//!    names the right node of a removed replica.
//! 2. A replica is *unknown* while no configuration on this node contains it. When the core first
//!    accepts a message from such a replica, the host remembers the sending node, so that it can
//!    send answers there. If a later message of this replica comes from another node, the host
//!    drops the message.
//! 3. The lists of former members and of unknown replicas are bounded. When a list is full, the
//!    host forgets the member that was removed first, or the unknown replica that has been silent
//!    longest.

use std::collections::VecDeque;

use conclave_consensus::{MEMBERS_MAX, Membership, NodeId, ReplicaId};
use smallvec::SmallVec;

/// Maximum length of the list [`Addresses::former`], and also of the list [`Addresses::heard`].
const REMEMBERED_MAX: usize = MEMBERS_MAX;

/// Maps the replicas of one group to their nodes, as far as this host knows them.
#[derive(Debug, Default)]
pub(super) struct Addresses {
    /// Members of the current configuration. The host searches this list for each message. With
    /// many groups, a list on the heap would cost a cache miss each time.
    in_force: SmallVec<(ReplicaId, NodeId), 3>,
    /// Members of earlier configurations.
    former: VecDeque<(ReplicaId, NodeId)>,
    /// Replicas that sent messages but are in no known configuration.
    heard: VecDeque<(ReplicaId, NodeId)>,
}

impl Addresses {
    pub(super) fn new(in_force: Membership) -> Self {
        Self { in_force: in_force.nodes.into_iter().collect(), ..Self::default() }
    }

    /// Records that another configuration is now in force.
    pub(super) fn enter(&mut self, membership: Membership) {
        let before = std::mem::replace(&mut self.in_force, membership.nodes.into_iter().collect());
        for (replica, node) in before {
            remember(&mut self.former, replica, node);
        }
        let Self { in_force, former, heard } = self;
        former.retain(|(replica, _)| find(&*in_force, *replica).is_none());
        heard.retain(|(replica, _)| find(&*in_force, *replica).is_none());
    }

    /// Returns the node of a replica, if the host knows it.
    pub(super) fn of(&self, replica: ReplicaId) -> Option<NodeId> {
        let known = find(&self.in_force, replica);
        known.or_else(|| find(&self.former, replica)).or_else(|| find(&self.heard, replica))
    }

    /// Whether the current or an earlier configuration names the replica.
    pub(super) fn names(&self, replica: ReplicaId) -> bool {
        find(&self.in_force, replica).is_some() || find(&self.former, replica).is_some()
    }

    /// Records that `replica` is on `node`. Call this after the core has accepted a message that
    /// the replica sent from `node`.
    pub(super) fn heard(&mut self, replica: ReplicaId, node: NodeId) {
        if !self.names(replica) {
            remember(&mut self.heard, replica, node);
        }
    }

    /// The nodes of the current membership.
    pub(super) fn nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.in_force.iter().map(|(_, node)| *node)
    }

    /// The replica on `node`, according to the current membership.
    pub(super) fn member_on(&self, node: NodeId) -> Option<ReplicaId> {
        self.in_force.iter().find(|(_, at)| *at == node).map(|(replica, _)| *replica)
    }

    /// Whether any known replica is on `node`.
    pub(super) fn has_node(&self, node: NodeId) -> bool {
        self.in_force.iter().chain(&self.former).chain(&self.heard).any(|(_, at)| *at == node)
    }
}

fn find<'a>(
    list: impl IntoIterator<Item = &'a (ReplicaId, NodeId)>,
    replica: ReplicaId,
) -> Option<NodeId> {
    list.into_iter().find(|(known, _)| *known == replica).map(|(_, node)| *node)
}

fn remember(list: &mut VecDeque<(ReplicaId, NodeId)>, replica: ReplicaId, node: NodeId) {
    if list.back() == Some(&(replica, node)) {
        return;
    }
    list.retain(|(known, _)| *known != replica);
    if list.len() >= REMEMBERED_MAX {
        list.pop_front();
    }
    list.push_back((replica, node));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn membership(members: impl IntoIterator<Item = u64>) -> Membership {
        Membership::of_voters(members.into_iter().map(|id| (ReplicaId(id), NodeId(id * 10))))
    }

    #[test]
    fn a_removed_replica_is_still_reachable() {
        let mut addresses = Addresses::new(membership([1, 2, 3]));
        addresses.enter(membership([1, 2, 4]));
        assert_eq!(addresses.of(ReplicaId(3)), Some(NodeId(30)));
        assert!(addresses.has_node(NodeId(30)) && addresses.member_on(NodeId(30)).is_none());
        addresses.heard(ReplicaId(3), NodeId(99));
        assert_eq!(
            addresses.of(ReplicaId(3)),
            Some(NodeId(30)),
            "a replica id never moves to another node"
        );
    }

    #[test]
    fn unknown_senders_are_limited_and_active_ones_are_kept() {
        let mut addresses = Addresses::default();
        addresses.heard(ReplicaId(1), NodeId(10));
        for id in 2..1_000 {
            addresses.heard(ReplicaId(id), NodeId(7));
            addresses.heard(ReplicaId(1), NodeId(10));
        }
        assert_eq!(addresses.heard.len(), REMEMBERED_MAX);
        assert_eq!(addresses.of(ReplicaId(1)), Some(NodeId(10)));
        assert_eq!(addresses.of(ReplicaId(2)), None);
        addresses.enter(membership([1]));
        assert!(
            !addresses.heard.iter().any(|(replica, _)| *replica == ReplicaId(1)),
            "a member needs no second entry"
        );
    }
}

//! Records which configuration governs which slots of the log. A configuration *governs* a slot if
//! its quorums choose the entry at this slot.
//!
//! If the entry at slot *s* holds a configuration, this entry is the *stop* of the previous
//! configuration. The previous configuration governs the slots up to *s*, and the new configuration
//! governs the slots above *s*. The new configuration is in force as soon as its entry is chosen,
//! and this cannot be undone. This module also keeps the previous configuration, because the leader
//! must inform the removed replicas.
//!
//! A new configuration is *settled* when one of its commit quorums durably holds all entries of
//! earlier configurations. This quorum must also have recorded that the new configuration is in
//! force. From then on, the previous configuration is no longer needed. Before that, the next
//! change cannot begin, and removed replicas cannot be destroyed.

use conclave_consensus::{Membership, ReplicaId, Slot};

#[derive(Clone, Debug)]
pub(crate) struct Members {
    at: Slot,
    current: Membership,
    before: Option<(Slot, Membership)>,
    /// The number of the newest configuration that is known to be *settled*. A settled
    /// configuration no longer needs the previous configuration.
    settled: Option<u64>,
}

impl Members {
    /// Starts with the configuration that was in force at slot `at`. The configuration may have
    /// come into force at a lower slot.
    pub(crate) fn new(at: Slot, membership: Membership) -> Self {
        // A group's first configuration is settled from the start, because there is no previous
        // configuration to take over from.
        let settled = (at == Slot(0)).then_some(membership.number);
        Self { at, current: membership, before: None, settled }
    }

    /// The configuration in force.
    pub(crate) fn current(&self) -> &Membership {
        &self.current
    }

    /// The slot after which the current configuration is in force. If the replica has installed a
    /// snapshot, this slot is only an upper bound: the configuration may have begun earlier.
    pub(crate) fn at(&self) -> Slot {
        self.at
    }

    pub(crate) fn number(&self) -> u64 {
        self.current.number
    }

    pub(crate) fn contains(&self, replica: ReplicaId) -> bool {
        self.current.nodes.contains_key(&replica)
    }

    /// The configuration in force at a slot, if this replica still knows it.
    pub(crate) fn of_state_at(&self, slot: Slot) -> Option<&Membership> {
        if slot >= self.at {
            return Some(&self.current);
        }
        self.before.as_ref().filter(|(at, _)| slot >= *at).map(|(_, membership)| membership)
    }

    /// The replicas that the last change removed.
    pub(crate) fn former(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        let before = self.before.iter().flat_map(|(_, membership)| membership.members());
        before.filter(|replica| !self.contains(*replica))
    }

    /// Puts a configuration in force. Called when its entry, at slot `at`, is chosen.
    pub(crate) fn enter(&mut self, at: Slot, membership: Membership) {
        let before = std::mem::replace(&mut self.current, membership);
        self.before = Some((std::mem::replace(&mut self.at, at), before));
    }

    /// Adopts the configuration of a snapshot whose last slot is `at`.
    pub(crate) fn reset(&mut self, at: Slot, membership: Membership) {
        if membership.number != self.current.number || self.current.nodes.is_empty() {
            self.enter(at, membership);
        }
    }

    pub(crate) fn is_settled(&self) -> bool {
        self.settled.is_some_and(|settled| settled >= self.current.number)
    }

    /// The number of the newest configuration that is known to be *settled*: it no longer needs the
    /// previous configuration. If no such configuration is known, returns 0, because configuration
    /// 0 is always settled.
    pub(crate) fn settled(&self) -> u64 {
        self.settled.unwrap_or(0)
    }

    /// Records that configuration `number` is *settled*: it no longer needs the previous
    /// configuration. Returns true if this call made the current configuration settled.
    pub(crate) fn mark_settled(&mut self, number: u64) -> bool {
        let before = self.is_settled();
        self.settled = self.settled.max(Some(number));
        !before && self.is_settled()
    }
}

#[cfg(test)]
mod tests {
    use conclave_consensus::NodeId;

    use super::*;

    fn membership(voters: u64, number: u64) -> Membership {
        Membership {
            number,
            ..Membership::of_voters((1..=voters).map(|id| (ReplicaId(id), NodeId(id))))
        }
    }

    #[test]
    fn configurations_follow_each_other_and_settle_once() {
        let mut members = Members::new(Slot(0), membership(3, 0));
        assert!(members.is_settled());
        members.enter(Slot(5), membership(2, 1));
        assert!(!members.is_settled() && members.former().eq([ReplicaId(3)]));
        assert_eq!(members.of_state_at(Slot(4)), Some(&membership(3, 0)));
        assert_eq!(members.of_state_at(Slot(5)), Some(&membership(2, 1)));
        assert!(!members.mark_settled(0) && members.mark_settled(1) && !members.mark_settled(1));
        members.enter(Slot(9), membership(1, 2));
        assert!(!members.is_settled() && members.of_state_at(Slot(4)).is_none());
    }
}

//! Keeps the configurations that the log contains, by slot.
//!
//! A configuration is in force as soon as its entry is appended, not when it is applied (thesis,
//! section 4.1). If the entry is truncated, the previous configuration is in force again. So this
//! module keeps the last committed configuration and every later configuration.

use conclave_consensus::{Membership, ReplicaId, Slot, mutant};

#[derive(Clone, Debug)]
pub(crate) struct Members {
    /// The configurations in slot order. The first one is committed, and the last one is in force.
    /// Never empty.
    history: Vec<(Slot, Membership)>,
}

impl Members {
    pub(crate) fn new(at: Slot, membership: Membership) -> Self {
        Self { history: vec![(at, membership)] }
    }

    /// The configuration in force.
    pub(crate) fn current(&self) -> &Membership {
        &self.in_force().1
    }

    /// The configuration in force, and the slot of its entry.
    pub(crate) fn in_force(&self) -> &(Slot, Membership) {
        if mutant!(ConfigActiveOnApply) {
            return self.history.first().unwrap_or(&EMPTY);
        }
        self.history.last().unwrap_or(&EMPTY)
    }

    pub(crate) fn contains(&self, replica: ReplicaId) -> bool {
        self.current().nodes.contains_key(&replica)
    }

    /// The configuration in force at a slot, if this replica still knows it.
    pub(crate) fn at(&self, slot: Slot) -> Option<&Membership> {
        self.history.iter().rev().find(|(at, _)| *at <= slot).map(|(_, membership)| membership)
    }

    /// Whether a replica is allowed to start an election: it must be a voter in the last committed
    /// configuration or in a later configuration. After a leader has appended its own removal, it
    /// can be the only replica with a complete log. So this leader may start elections until the
    /// removal is committed (thesis, section 4.2.2).
    pub(crate) fn may_campaign(&self, replica: ReplicaId) -> bool {
        self.history.iter().any(|(_, membership)| membership.is_voter(replica))
    }

    pub(crate) fn append(&mut self, at: Slot, membership: Membership) {
        self.history.push((at, membership));
    }

    /// Removes the configurations whose entries are at `slot` or later. Returns whether this
    /// changed the configuration in force.
    pub(crate) fn truncate_from(&mut self, slot: Slot) -> bool {
        let before = self.history.len();
        let keep = self.history.partition_point(|(at, _)| *at < slot).max(1);
        self.history.truncate(keep);
        self.history.len() != before
    }

    /// Records that every slot up to `slot` is committed. If this call commits configurations,
    /// returns the newest of them.
    pub(crate) fn commit(&mut self, slot: Slot) -> &[(Slot, Membership)] {
        let committed = self.history.partition_point(|(at, _)| *at <= slot);
        if committed > 1 {
            self.history.drain(..committed - 1);
            return &self.history[..1];
        }
        &[]
    }

    /// Whether every configuration is committed.
    pub(crate) fn is_settled(&self) -> bool {
        self.history.len() == 1
    }

    /// Replaces all configurations up to slot `at` by the configuration of a snapshot. Later
    /// configurations stay only if `keep_suffix` is true, which means that their entries stay in
    /// the log.
    pub(crate) fn reset(&mut self, at: Slot, membership: Membership, keep_suffix: bool) {
        self.history.retain(|(slot, _)| keep_suffix && *slot > at);
        self.history.insert(0, (at, membership));
    }
}

static EMPTY: (Slot, Membership) = (
    Slot(0),
    Membership {
        voters: std::collections::BTreeSet::new(),
        outgoing: std::collections::BTreeSet::new(),
        learners: std::collections::BTreeSet::new(),
        nodes: std::collections::BTreeMap::new(),
        next_replica: ReplicaId(0),
        number: 0,
        quorums: None,
        outgoing_quorums: None,
    },
);

#[cfg(test)]
mod tests {
    use conclave_consensus::NodeId;

    use super::*;

    fn membership(voters: u64) -> Membership {
        Membership::of_voters((1..=voters).map(|id| (ReplicaId(id), NodeId(id))))
    }

    #[test]
    fn a_configuration_is_in_force_until_it_is_truncated() {
        let mut members = Members::new(Slot(0), membership(1));
        members.append(Slot(5), membership(2));
        members.append(Slot(9), membership(3));
        assert_eq!(members.current(), &membership(3));
        assert!(members.truncate_from(Slot(9)));
        assert_eq!(members.current(), &membership(2));
        assert!(!members.truncate_from(Slot(9)));
        assert!(!members.is_settled());
    }

    #[test]
    fn a_commit_reports_the_newest_configuration_once() {
        let mut members = Members::new(Slot(0), membership(1));
        members.append(Slot(5), membership(2));
        assert!(members.commit(Slot(4)).is_empty());
        assert_eq!(members.commit(Slot(7)), [(Slot(5), membership(2))]);
        assert!(members.commit(Slot(8)).is_empty() && members.is_settled());
    }

    #[test]
    fn a_snapshot_replaces_the_membership() {
        let mut members = Members::new(Slot(0), membership(1));
        members.append(Slot(5), membership(2));
        members.append(Slot(9), membership(3));
        members.reset(Slot(7), membership(2), true);
        assert_eq!(members.in_force(), &(Slot(9), membership(3)));
        members.reset(Slot(8), membership(1), false);
        assert_eq!(members.in_force(), &(Slot(8), membership(1)));
    }
}

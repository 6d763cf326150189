//! Checks the invariants of a cluster, and the entries that its replicas deliver.

use std::collections::BTreeSet;

use super::{Agreement, Cluster};
use crate::{Ballot, Entry, Kind, Membership, Outcome, ReplicaId, Slot};

impl Cluster {
    /// Checks an entry that a replica delivers to its state machine.
    pub(super) fn commit(&mut self, id: ReplicaId, entry: &Entry) {
        let agreement = self.engine.agreement;
        let node = self.node(id);
        assert_eq!(entry.slot, node.delivered.next(), "Commit is contiguous");
        node.delivered = entry.slot;
        node.open.remove(&entry.id);
        if entry.kind == Kind::Config {
            node.applied_membership = Membership::decode(&entry.payload).unwrap();
        }
        assert!(node.disk.holds(entry), "committed before it was durable on the replica");
        let names_ballot = entry.ballot != Ballot::default();
        assert_eq!(names_ballot, agreement == Agreement::Prefixes, "the ballot of {entry:?}");
        assert_ne!(
            self.lost.get(&entry.id),
            Some(&Outcome::Dropped),
            "{:?} was reported dropped but is chosen",
            entry.id
        );
        if let Some(before) = self.chosen.get(&entry.slot) {
            assert_eq!(before, entry, "two entries chosen at one slot");
            return;
        }
        let holders: BTreeSet<_> = self
            .nodes
            .iter()
            .filter(|(_, node)| node.disk.holds(entry))
            .map(|(id, _)| *id)
            .collect();
        // A quorum must hold the entry. The quorum can be from the last configuration that was
        // chosen before the entry, or from any later configuration. Later configurations count
        // because a Raft leader uses a configuration as soon as the configuration is in the
        // leader's log.
        let is_config =
            |(slot, entry): (&Slot, &Entry)| (entry.kind == Kind::Config).then_some(*slot);
        let governs = self.chosen.range(..entry.slot).rev().find_map(is_config).unwrap_or_default();
        let mut counts = self.configs.range(governs..).flat_map(|(_, configs)| configs);
        assert!(
            counts.any(|membership| membership.is_commit_quorum(|id| holders.contains(&id))),
            "slot {} chosen before a quorum held it: {holders:?}",
            entry.slot
        );
        self.chosen.insert(entry.slot, entry.clone());
        if entry.kind == Kind::Config && agreement == Agreement::Slots {
            self.may_count(entry.slot, &Membership::decode(&entry.payload).unwrap());
        }
    }

    /// Records that replicas can now use this configuration to count quorums. `at` is the slot of
    /// the configuration's entry.
    pub(super) fn may_count(&mut self, at: Slot, membership: &Membership) {
        let known = self.configs.entry(at).or_default();
        if !known.contains(membership) {
            known.push(membership.clone());
        }
    }

    /// Checks the invariants after any action of a replica.
    pub(super) fn check(&mut self, id: ReplicaId) {
        let status = self.status(id);
        assert!(
            status.applied <= status.committed && status.committed <= status.last,
            "{status:?}"
        );
        let logs_match = self.engine.agreement == Agreement::Prefixes;
        if status.leader == Some(id) {
            let before = self.leaders.insert(status.ballot, id);
            assert!(before.is_none_or(|before| before == id), "two leaders in {:?}", status.ballot);
            if logs_match && before.is_none() {
                let view = &self.nodes[&id].view;
                let lacks = self.chosen.values().find(|entry| !view.holds(entry));
                assert_eq!(lacks, None, "leader {id} lacks a chosen entry");
            }
        }
        if status.serving && self.served.insert(status.ballot) {
            let last = self.last_chosen();
            assert!(status.committed >= last, "leader {id} serves without {last}: {status:?}");
        }
        if logs_match {
            self.check_logs(id);
        }
    }

    /// Compares this replica's log with the other logs. If two logs have the same ballot at a slot,
    /// they must be equal below that slot.
    fn check_logs(&self, id: ReplicaId) {
        let mine = &self.nodes[&id].view.entries;
        for (other, node) in self.nodes.iter().filter(|(other, _)| **other != id) {
            let mut agreed = false;
            for (slot, entry) in mine.iter().rev() {
                let Some(theirs) = node.view.entries.get(slot) else { continue };
                assert!(
                    !agreed || theirs == entry,
                    "logs of {id} and {other} agree above {slot} and differ at it"
                );
                agreed |= theirs.ballot == entry.ballot;
            }
        }
    }

    /// Checks that every proposal of a running replica has an outcome, and that every read has an
    /// answer. Call this method after all faults are repaired.
    pub fn check_outcomes(&self) {
        for (id, node) in self.nodes.iter().filter(|(_, node)| node.core.is_some()) {
            assert!(node.open.is_empty(), "no outcome at {id} for {:?}", node.open);
            assert!(node.reads.is_empty(), "no answer at {id} for {:?}", node.reads);
        }
    }
}

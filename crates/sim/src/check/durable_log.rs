//! Checks three rules about durable entries (Raft, section 5.2: persistent state is updated before
//! responding; thesis, section 3.8):
//!
//! * A log keeps every synced entry across a crash.
//! * A replica applies only entries that are durable in its own log.
//! * A chosen entry is durable on a quorum.
//!
//! The checker records the writes to each log and the completed syncs. The checker distinguishes
//! the *durable* part of a log from the *pending* part, which was written but not synced. A crash
//! can remove the last pending writes, or all of them. A crash must change nothing else. If a log
//! differs in any other way after a restart, it has lost data or accepted damaged data.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use conclave_consensus::{Ballot, Entry, Kind, LogOp, Membership, ReplicaId, Slot};

use super::{MirrorEntry, Violation, log_matching::Mirror};

const NAME: &str = "durable log";

#[derive(Debug, Default)]
struct Durable {
    log: Mirror,
    pending: VecDeque<Vec<LogOp>>,
    /// The ballots of all entries that the log ever held, including entries that it has removed.
    held: BTreeSet<Ballot>,
}

impl Durable {
    fn change(&mut self, ops: &[LogOp]) {
        self.log.change_all(ops);
        for op in ops {
            match op {
                LogOp::Put(_) | LogOp::Accept { .. } => {
                    self.held.extend(op.entries().map(|entry| entry.ballot));
                }
                LogOp::Reset(meta) => drop(self.held.insert(meta.ballot)),
                LogOp::Meta(_) | LogOp::TruncateFrom(_) | LogOp::CutBelow(_) => {}
            }
        }
    }
}

/// The entries that each replica's disk durably holds.
#[derive(Debug, Default)]
pub struct DurableLog {
    asleep: bool,
    replicas: BTreeMap<ReplicaId, Durable>,
    /// The configurations that replicas wrote to their logs, each with its slot and ballot. The
    /// checker uses this list only to find the successor of a joint configuration. A successor is
    /// never joint, so the list omits joint configurations.
    ends: Vec<(Slot, Ballot, Membership)>,
}

impl DurableLog {
    /// An inactive checker, which reports no violation when an entry is applied or chosen.
    #[must_use]
    pub fn asleep() -> Self {
        Self { asleep: true, ..Self::default() }
    }

    /// Records the non-joint configurations that a replica writes to its log.
    /// [`chosen`](Self::chosen) searches them for the successor of a joint configuration.
    ///
    /// Call this method before the write is durable, because a replica uses a configuration without
    /// waiting for the sync.
    pub fn asked(&mut self, op: &LogOp) {
        for entry in op.entries().filter(|entry| entry.kind == Kind::Config) {
            if let Ok(membership) = Membership::decode(&entry.payload)
                && !membership.is_joint()
            {
                let end = (entry.slot, entry.ballot, membership);
                if !self.ends.contains(&end) {
                    self.ends.push(end);
                }
            }
        }
    }

    /// Records operations that a replica appends to its log together. A crash keeps either all of
    /// these operations or none of them.
    pub fn appended(&mut self, replica: ReplicaId, ops: &[LogOp]) {
        if !self.asleep {
            self.replicas.entry(replica).or_default().pending.push_back(ops.to_vec());
        }
    }

    /// Records a sync, which makes all pending writes of the replica durable.
    pub fn synced(&mut self, replica: ReplicaId) {
        let of = self.replicas.entry(replica).or_default();
        for ops in std::mem::take(&mut of.pending) {
            of.change(&ops);
        }
    }

    /// Checks a replica's log after a boot. The replica's state contains all slots before `first`.
    /// `entries` are the log entries from `first` on.
    ///
    /// # Errors
    /// If the log does not consist of the durable entries, followed by a prefix of the pending
    /// writes.
    pub fn booted(
        &mut self,
        replica: ReplicaId,
        first: Slot,
        entries: &[Entry],
    ) -> Result<(), Violation> {
        let of = self.replicas.entry(replica).or_default();
        let mut held = Mirror::beginning_at(first);
        held.put_all(entries.iter().cloned());
        while of.log.differs_above(first, &held).is_some() {
            let Some(ops) = of.pending.pop_front() else { break };
            of.change(&ops);
        }
        if let Some(slot) = of.log.differs_above(first, &held) {
            let (was, is) = (of.log.at(slot), held.at(slot));
            let what = format!(
                "replica {replica} booted with {is:?} at slot {slot}, where {was:?} was durable"
            );
            return Err(Violation::new(NAME, what));
        }
        (of.log, of.pending) = (held, VecDeque::new());
        Ok(())
    }

    /// Forgets the entries of a replica that starts again with an empty disk and the same id. Call
    /// this only in a run that switches on a known bug (a *mutant*). In all other runs, the checker
    /// must remember the entries of a lost disk, because the replica may have acknowledged them to
    /// a leader.
    pub fn forget(&mut self, replica: ReplicaId) {
        self.replicas.remove(&replica);
    }

    /// Whether a commit quorum of `membership` has ever durably held an entry of `ballot`. An entry
    /// counts even if it was replaced later, because the leader may not know about the replacement.
    pub(super) fn has_quorum_in(&self, membership: &Membership, ballot: Ballot) -> bool {
        let holds =
            |replica| self.replicas.get(&replica).is_some_and(|of| of.held.contains(&ballot));
        self.asleep || membership.is_commit_quorum(holds)
    }

    fn holds(&self, replica: ReplicaId, slot: Slot, entry: MirrorEntry) -> bool {
        let log = self.replicas.get(&replica).map(|of| &of.log);
        self.asleep
            || log.is_some_and(|log| {
                slot < log.first() || log.at(slot).is_some_and(|held| held.is(&entry))
            })
    }

    /// Checks an entry that a replica applies.
    ///
    /// # Errors
    /// If the replica's log could still lose the entry.
    pub fn applies(
        &self,
        replica: ReplicaId,
        slot: Slot,
        entry: MirrorEntry,
    ) -> Result<(), Violation> {
        if self.holds(replica, slot, entry) {
            return Ok(());
        }
        let what = format!(
            "replica {replica} applies slot {slot}, which its own log does not hold durably"
        );
        Err(Violation::new(NAME, what))
    }

    /// Checks that a quorum durably holds an entry. Call this when the entry is first known to be
    /// chosen. `membership` is the last configuration at or below the entry's slot, and `since` is
    /// the slot of `membership`.
    ///
    /// Usually, the entry needs a quorum of `membership`. The leader may already use the next
    /// configuration to count acknowledgements. But if `membership` is not joint, each quorum of
    /// the next configuration is also a quorum of `membership`.
    ///
    /// There is an exception if `membership` is joint, because the next configuration then has only
    /// the incoming voters. If a core has written the next configuration to a slot after the entry,
    /// a quorum of the incoming voters is enough.
    ///
    /// This exception never applies to the entry at `since`: a leader writes the next configuration
    /// only after that entry is chosen.
    ///
    /// # Errors
    /// If no commit quorum durably holds the entry.
    pub fn chosen(
        &self,
        slot: Slot,
        entry: MirrorEntry,
        (since, membership): (Slot, &Membership),
    ) -> Result<(), Violation> {
        let holds = |replica| self.holds(replica, slot, entry);
        let after = membership.after_joint();
        let ended = membership.is_joint()
            && slot > since
            && self
                .ends
                .iter()
                .any(|(at, ballot, end)| *at > slot && *ballot >= entry.ballot && *end == after);
        if membership.is_commit_quorum(holds) || (ended && after.is_commit_quorum(holds)) {
            return Ok(());
        }
        let holders: Vec<ReplicaId> =
            membership.members().filter(|replica| holds(*replica)).collect();
        let what = format!(
            "slot {slot} counts as chosen, and only replicas {holders:?} of {membership:?} hold \
             it durably"
        );
        Err(Violation::new(NAME, what))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use conclave_consensus::{MembershipChange, NodeId, ProposalId};

    use super::*;

    const ONE: ReplicaId = ReplicaId(1);

    fn entry(slot: u64, term: u64) -> Entry {
        Entry {
            slot: Slot(slot),
            ballot: Ballot::term(term),
            kind: Kind::Command,
            id: ProposalId::NONE,
            payload: Bytes::from_static(b"a"),
        }
    }

    /// A log in which slots 1 and 2 are durable. Two writes are pending: the first appends slot 3
    /// in the same term, and the second replaces slot 2 in a later term.
    fn check() -> DurableLog {
        let mut check = DurableLog::default();
        check.appended(ONE, &[LogOp::Put(entry(1, 1).into()), LogOp::Put(entry(2, 1).into())]);
        check.synced(ONE);
        check.appended(ONE, &[LogOp::Put(entry(3, 1).into())]);
        check.appended(ONE, &[LogOp::TruncateFrom(Slot(2)), LogOp::Put(entry(2, 2).into())]);
        check
    }

    #[test]
    fn a_boot_may_keep_any_prefix_of_the_pending_writes() {
        for kept in [
            vec![entry(1, 1), entry(2, 1)],
            vec![entry(1, 1), entry(2, 1), entry(3, 1)],
            vec![entry(1, 1), entry(2, 2)],
        ] {
            assert_eq!(check().booted(ONE, Slot(1), &kept), Ok(()));
        }
        assert_eq!(
            check().booted(ONE, Slot(2), &[entry(2, 1)]),
            Ok(()),
            "the state contains slot 1"
        );
    }

    #[test]
    fn fires_on_a_log_that_lost_synced_entries() {
        for kept in [
            vec![],
            vec![entry(1, 1)],
            vec![entry(1, 1), entry(2, 3)],
            vec![entry(1, 1), entry(2, 2), entry(3, 1)],
        ] {
            assert!(check().booted(ONE, Slot(1), &kept).is_err(), "{kept:?}");
        }
    }

    #[test]
    fn fires_on_an_entry_applied_before_it_is_durable() {
        let check = check();
        let applies = |entry: Entry| check.applies(ONE, entry.slot, MirrorEntry::of(&entry));
        assert!(applies(entry(2, 1)).is_ok());
        assert!(applies(entry(3, 1)).is_err());
        assert!(applies(entry(2, 2)).is_err());
    }

    #[test]
    fn fires_on_an_entry_chosen_without_a_quorum_of_disks() {
        let membership = Membership::of_voters((1..=3).map(|id| (ReplicaId(id), NodeId(id))));
        let mut check = check();
        let kept = MirrorEntry::of(&entry(2, 1));
        assert!(check.chosen(Slot(2), kept, (Slot(0), &membership)).is_err());
        check.appended(
            ReplicaId(3),
            &[LogOp::Put(entry(1, 1).into()), LogOp::Put(entry(2, 1).into())],
        );
        assert!(check.chosen(Slot(2), kept, (Slot(0), &membership)).is_err());
        check.synced(ReplicaId(3));
        assert!(check.chosen(Slot(2), kept, (Slot(0), &membership)).is_ok());
        check.forget(ONE);
        assert!(check.chosen(Slot(2), kept, (Slot(0), &membership)).is_err());
    }

    #[test]
    fn fires_on_an_entry_that_only_the_incoming_voters_hold() {
        let three = Membership::of_voters((1..=3).map(|id| (ReplicaId(id), NodeId(id))));
        let swaps: Vec<MembershipChange> =
            (1..=3).map(|id| MembershipChange::Remove(ReplicaId(id))).collect();
        let adds = (4..=6).map(|node| MembershipChange::AddVoter(NodeId(node)));
        let joint = three
            .changed(&swaps.into_iter().chain(adds).collect::<Vec<_>>(), ReplicaId(4))
            .unwrap();
        let end =
            Entry { kind: Kind::Config, payload: joint.after_joint().encode(), ..entry(3, 1) };
        let mut check = DurableLog::default();
        let hold = |check: &mut DurableLog, replicas: std::ops::RangeInclusive<u64>| {
            for replica in replicas.map(ReplicaId) {
                check.appended(
                    replica,
                    &[LogOp::Put(entry(1, 1).into()), LogOp::Put(entry(2, 1).into())],
                );
                check.synced(replica);
            }
        };
        let kept = |slot| MirrorEntry::of(&entry(slot, 1));
        hold(&mut check, 5..=6);
        assert!(check.chosen(Slot(2), kept(2), (Slot(1), &joint)).is_err());
        check.asked(&LogOp::Put(end.into()));
        assert!(
            check.chosen(Slot(2), kept(2), (Slot(1), &joint)).is_ok(),
            "the leader may already use the next configuration"
        );
        assert!(
            check.chosen(Slot(1), kept(1), (Slot(1), &joint)).is_err(),
            "the joint entry itself"
        );
        let late = Entry { slot: Slot(4), ..entry(4, 1) };
        for replica in [5, 6].map(ReplicaId) {
            check.appended(replica, &[LogOp::Put(late.clone().into())]);
            check.synced(replica);
        }
        assert!(
            check.chosen(Slot(4), MirrorEntry::of(&late), (Slot(1), &joint)).is_err(),
            "no end above the entry is known"
        );
        hold(&mut check, 1..=2);
        assert!(check.chosen(Slot(1), kept(1), (Slot(1), &joint)).is_ok());
    }

    #[test]
    fn a_quorum_counts_replicas_that_ever_held_an_entry_of_the_same_ballot() {
        let membership = Membership::of_voters((1..=3).map(|id| (ReplicaId(id), NodeId(id))));
        let mut check = check();
        check.appended(ReplicaId(2), &[LogOp::Put(entry(1, 3).into())]);
        check.synced(ReplicaId(2));
        assert!(
            !check.has_quorum_in(&membership, Ballot::term(1)),
            "a later ballot does not count"
        );
        check.appended(ReplicaId(3), &[LogOp::Put(entry(1, 1).into())]);
        assert!(!check.has_quorum_in(&membership, Ballot::term(1)), "it is not durable");
        check.synced(ReplicaId(3));
        assert!(check.has_quorum_in(&membership, Ballot::term(1)));
        check.appended(
            ReplicaId(3),
            &[LogOp::TruncateFrom(Slot(1)), LogOp::Put(entry(1, 3).into())],
        );
        check.synced(ReplicaId(3));
        check.booted(ReplicaId(3), Slot(1), &[entry(1, 3)]).unwrap();
        assert!(check.has_quorum_in(&membership, Ballot::term(1)), "a replaced entry counts");
        check.forget(ReplicaId(3));
        assert!(!check.has_quorum_in(&membership, Ballot::term(1)));
    }
}

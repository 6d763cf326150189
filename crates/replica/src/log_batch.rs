//! Collects log operations of all groups for one sync, and the work that must wait for that sync.

use std::collections::BTreeMap;

use conclave_consensus::{GroupId, LogOp, Mark, NodeId, SnapshotMeta, mutant};
use conclave_fair::{Queue, Weight};
use conclave_transport::Packet;

use crate::ApplyWork;

/// A group with at most this many waiting bytes is part of every turn. So votes and small writes
/// wait for one sync, however many groups are busy.
const SMALL_BYTES: usize = 32 << 10;

/// Log operations that one sync makes durable, and the work that waits for them.
///
/// # How to drive it
///
/// Add each pending [`HostEffect::Log`](crate::HostEffect::Log) and
/// [`HostEffect::Install`](crate::HostEffect::Install) to the batch, in order. Append the
/// [`operations`](Self::operations) to the log, and sync the log if [`must_sync`](Self::must_sync)
/// returns true. Then [`finish`](Self::finish) empties the batch, and returns the work that had to
/// wait.
///
/// With [`begin_turn`](Self::begin_turn), a batch with many bytes is synced in several steps. So a
/// group with few operations does not wait for the operations of all other groups.
///
/// A log that [runs out of space](conclave_storage::LogStore::try_append) may append only the first
/// operations. In that case, [`split_to`](Self::split_to) moves the appended operations to a
/// separate batch. Sync and finish the separate batch as above, and append the remaining operations
/// later.
#[derive(Debug, Default)]
pub struct LogBatch {
    operations: Vec<(GroupId, Vec<LogOp>)>,
    /// The work that waits for each element of `operations`.
    waiting: Vec<Waiting>,
    /// The first `cuts` elements of `operations` do nothing but remove old entries from the log.
    cuts: usize,
    /// Between turns, this queue has no items. It remembers how much each group has written.
    shares: Queue<GroupId, usize>,
}

/// Work that can start only when one element of a batch is durable.
#[derive(Debug)]
enum Waiting {
    Logged { mark: Option<Mark>, packets: Vec<(NodeId, Packet)> },
    Install(Box<ApplyWork>),
}

/// Work that can start now, because the [`LogBatch`] for which it waited is durable.
#[derive(Debug, Default)]
pub struct Logged {
    /// Packets to send.
    pub packets: Vec<(NodeId, Packet)>,
    /// For each group, the last [`Mark`] whose operations are now durable. Pass it to the host in a
    /// [`HostInput::Logged`](crate::HostInput::Logged). This input also confirms all earlier marks
    /// of the group.
    pub marks: BTreeMap<GroupId, Mark>,
    /// Snapshots to install. Pass each to the [`Applier`](crate::Applier) of its group.
    pub installs: Vec<(GroupId, ApplyWork)>,
}

impl LogBatch {
    /// Adds the operations of a [`HostEffect::Log`](crate::HostEffect::Log).
    ///
    /// Operations that only remove old entries (*cuts*) move to the front of the batch, because
    /// they can free space for the other operations. This reordering is safe, because a cut removes
    /// only entries that are in a durable checkpoint.
    pub fn append(
        &mut self,
        group: GroupId,
        ops: Vec<LogOp>,
        mark: Option<Mark>,
        then: Vec<(NodeId, Packet)>,
    ) {
        let only_cuts = mark.is_none()
            && then.is_empty()
            && ops.iter().all(|op| matches!(op, LogOp::CutBelow(_)));
        let place = if only_cuts { self.cuts } else { self.operations.len() };
        self.cuts += usize::from(only_cuts);
        self.operations.insert(place, (group, ops));
        self.waiting.insert(place, Waiting::Logged { mark, packets: then });
    }

    /// Adds the log operation `Reset` of a [`HostEffect::Install`](crate::HostEffect::Install).
    pub fn install(&mut self, group: GroupId, mark: Mark, meta: SnapshotMeta) {
        self.operations.push((group, vec![LogOp::Reset(Box::new(meta.clone()))]));
        self.waiting.push(Waiting::Install(Box::new(ApplyWork::Install { mark, meta })));
    }

    /// Drops the operations of a group that has ended, and the work that waits for them.
    pub fn remove_group(&mut self, group: GroupId) {
        let (operations, waiting) =
            (std::mem::take(&mut self.operations), std::mem::take(&mut self.waiting));
        let cuts = std::mem::take(&mut self.cuts);
        for (place, (element, waiting)) in operations.into_iter().zip(waiting).enumerate() {
            if element.0 != group {
                self.cuts += usize::from(place < cuts);
                self.operations.push(element);
                self.waiting.push(waiting);
            }
        }
    }

    /// Whether nothing was added since the last [`finish`](Self::finish).
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.operations.is_empty()
    }

    /// The operations to append, in order.
    #[must_use]
    pub fn operations(&self) -> &[(GroupId, Vec<LogOp>)] {
        &self.operations
    }

    /// Chooses operations for the next sync, and moves them to the front. Returns how many elements
    /// of `operations` it has chosen. Together, the chosen elements have about `bytes_max` bytes.
    ///
    /// If the batch is larger than `bytes_max`, the groups get equal shares of successive turns.
    /// The operations of one group keep their order.
    #[must_use]
    pub fn begin_turn(&mut self, bytes_max: usize) -> usize {
        self.begin_weighted_turn(bytes_max, |_| Weight::DEFAULT)
    }

    pub(crate) fn begin_weighted_turn(
        &mut self,
        bytes_max: usize,
        weight: impl Fn(GroupId) -> Weight,
    ) -> usize {
        if self.operations.iter().map(size_bytes).sum::<usize>() <= bytes_max {
            return self.operations.len();
        }
        let sizes: Vec<usize> = self.operations.iter().map(size_bytes).collect();
        let mut totals: BTreeMap<GroupId, usize> = BTreeMap::new();
        for ((group, _), bytes) in self.operations.iter().zip(&sizes) {
            *totals.entry(*group).or_default() += bytes;
        }
        let mut is_left = vec![false; sizes.len()];
        for (place, (group, _)) in self.operations.iter().enumerate().skip(self.cuts) {
            if totals[group] > SMALL_BYTES.min(bytes_max / 8) {
                is_left[place] = true;
                self.shares.push(*group, weight(*group), sizes[place] as u64, place);
            }
        }
        let mut bytes = 0;
        while bytes < bytes_max
            && let Some((_, place)) = self.shares.pop()
        {
            is_left[place] = false;
            bytes += sizes[place];
        }
        let chosen = sizes.len() - self.shares.len();
        totals.keys().for_each(|group| self.shares.retain_of(*group, |_| false));
        let elements = self.operations.drain(..).zip(self.waiting.drain(..));
        let mut elements: Vec<_> = is_left.into_iter().zip(elements).collect();
        // The sort is stable, so each group keeps its order.
        elements.sort_by_key(|(is_left, _)| *is_left);
        (self.operations, self.waiting) = elements.into_iter().map(|(_, element)| element).unzip();
        chosen
    }

    /// Removes the given number of elements from the front of [`operations`](Self::operations).
    /// Returns them as a separate batch, with the work that waits for them.
    #[must_use]
    pub fn split_to(&mut self, elements: usize) -> Self {
        if elements == self.operations.len() {
            return std::mem::take(self);
        }
        let cuts = self.cuts.min(elements);
        self.cuts -= cuts;
        Self {
            operations: self.operations.drain(..elements).collect(),
            waiting: self.waiting.drain(..elements).collect(),
            cuts,
            shares: Queue::new(),
        }
    }

    /// Whether the log must be synced after these operations. True if a core or a snapshot
    /// installation waits for them to be durable.
    #[must_use]
    pub fn must_sync(&self) -> bool {
        self.waiting.iter().any(|waiting| match waiting {
            Waiting::Logged { mark, .. } => mark.is_some(),
            Waiting::Install(_) => !mutant!(SwitchedBeforeReset),
        })
    }

    /// Empties the batch and returns the work that waited for the sync.
    pub fn finish(&mut self) -> Logged {
        let mut logged = Logged::default();
        self.cuts = 0;
        for ((group, _), waiting) in self.operations.drain(..).zip(self.waiting.drain(..)) {
            match waiting {
                Waiting::Logged { mark, packets } => {
                    logged.marks.extend(mark.map(|mark| (group, mark)));
                    logged.packets.extend(packets);
                }
                Waiting::Install(work) => logged.installs.push((group, *work)),
            }
        }
        logged
    }
}

/// The size of the log entries in an element. Operations without log entries are small, so they do
/// not count.
pub(crate) fn size_bytes((_, ops): &(GroupId, Vec<LogOp>)) -> usize {
    let entries = ops.iter().map(|op| match op {
        LogOp::Put(entries) | LogOp::Accept { entries, .. } => entries.size_bytes(),
        _ => 0,
    });
    entries.sum()
}

#[cfg(test)]
mod tests {
    use conclave_consensus::{Ballot, Entry, Kind, ProposalId, Slot};

    use super::*;

    fn mark(sequence: u64) -> Mark {
        Mark { sequence, ..Mark::default() }
    }

    #[test]
    fn one_sync_completes_the_last_mark_of_each_group() {
        let mut batch = LogBatch::default();
        batch.append(GroupId(1), Vec::new(), None, Vec::new());
        assert!(!batch.must_sync(), "nothing waits");
        for (group, sequence) in [(1, 1), (2, 5), (1, 2)] {
            let packet = Packet::Response { id: sequence, body: "promised".into() };
            let then = vec![(NodeId(group), packet)];
            batch.append(GroupId(group), Vec::new(), Some(mark(sequence)), then);
        }
        assert!(batch.must_sync() && batch.operations().len() == 4);
        let logged = batch.finish();
        assert_eq!(logged.marks, BTreeMap::from([(GroupId(1), mark(2)), (GroupId(2), mark(5))]));
        assert_eq!(logged.packets.len(), 3);
        assert!(batch.is_empty() && !batch.must_sync() && batch.finish().packets.is_empty());
    }

    #[test]
    fn operations_that_were_not_appended_keep_their_order_and_their_work() {
        let mut batch = LogBatch::default();
        for sequence in 1..=4 {
            let packet = Packet::Response { id: sequence, body: "accepted".into() };
            let op = LogOp::CutBelow(Slot(sequence));
            batch.append(GroupId(1), vec![op], Some(mark(sequence)), vec![(NodeId(2), packet)]);
        }
        let mut sent = Vec::new();
        for (appended, last) in [(0, None), (3, Some(3)), (1, Some(4))] {
            let mut first = batch.split_to(appended);
            assert_eq!(first.must_sync(), appended > 0);
            let logged = first.finish();
            assert_eq!(logged.marks.get(&GroupId(1)).map(|mark| mark.sequence), last);
            sent.extend(logged.packets.into_iter().map(|(_, packet)| packet));
        }
        let ids = sent.iter().map(|packet| match packet {
            Packet::Response { id, .. } => *id,
            other => panic!("{other:?}"),
        });
        assert_eq!(ids.collect::<Vec<_>>(), [1, 2, 3, 4]);
        assert!(batch.is_empty());
    }

    #[test]
    fn a_group_with_few_bytes_does_not_wait_for_a_group_with_many() {
        const MIB: usize = 1 << 20;
        let entry = |slot, bytes| Entry {
            slot: Slot(slot),
            ballot: Ballot::term(1),
            kind: Kind::Command,
            id: ProposalId::NONE,
            payload: vec![0; bytes].into(),
        };
        let mut batch = LogBatch::default();
        let mut add = |group, slot, bytes| {
            let ops = vec![LogOp::Put(entry(slot, bytes).into())];
            batch.append(GroupId(group), ops, Some(mark(slot)), Vec::new());
        };
        (1..=9).for_each(|slot| add(1, slot, MIB));
        (1..=2).for_each(|slot| add(2, slot, 10));
        batch.append(GroupId(1), vec![LogOp::CutBelow(Slot(1))], None, Vec::new());
        let mut turns = Vec::new();
        while !batch.is_empty() {
            let elements = batch.begin_turn(3 * MIB);
            let marks = batch.split_to(elements).finish().marks;
            let marks = marks.into_iter().map(|(group, mark)| (group.0, mark.sequence));
            turns.push(marks.collect::<Vec<_>>());
        }
        assert_eq!(turns, [vec![(1, 3), (2, 2)], vec![(1, 6)], vec![(1, 9)]]);
    }

    #[test]
    fn busy_groups_share_the_turns_by_bytes_and_a_small_write_is_in_the_next_turn() {
        let zeros = bytes::Bytes::from(vec![0; 1 << 20]);
        let mut batch = LogBatch::default();
        let mut add = |group, bytes| {
            let (ballot, payload) = (Ballot::term(1), zeros.slice(..bytes));
            let entry =
                Entry { slot: Slot(1), ballot, kind: Kind::Command, id: ProposalId::NONE, payload };
            batch.append(GroupId(group), vec![LogOp::Put(entry.into())], None, Vec::new());
        };
        (0..200).for_each(|nth| add(10 + nth % 20, 1 << 20));
        (0..80).for_each(|_| add(2, 1 << 17));
        add(1, 100);
        let mut written = [0; 30];
        while written[29] < 5 {
            let elements = batch.begin_turn(4 << 20);
            batch
                .split_to(elements)
                .operations()
                .iter()
                .for_each(|(id, _)| written[id.0 as usize] += 1);
            assert_eq!(written[1], 1);
        }
        assert!((32..=48).contains(&written[2]), "{written:?}");
    }

    #[test]
    fn cuts_do_not_wait_behind_operations_that_need_space() {
        let mut batch = LogBatch::default();
        let cut = |slot| (GroupId(1), vec![LogOp::CutBelow(Slot(slot))]);
        let truncation = |slot| (GroupId(1), vec![LogOp::TruncateFrom(Slot(slot))]);
        let mut add = |(group, ops), mark| batch.append(group, ops, mark, Vec::new());
        add(truncation(9), Some(mark(1)));
        add(cut(3), None);
        add(truncation(8), Some(mark(2)));
        add(cut(4), None);
        assert_eq!(batch.operations(), [cut(3), cut(4), truncation(9), truncation(8)]);
        assert!(!batch.split_to(1).must_sync());
        batch.append(GroupId(1), cut(5).1, None, Vec::new());
        assert_eq!(batch.operations(), [cut(4), cut(5), truncation(9), truncation(8)]);
        assert_eq!(batch.split_to(3).finish().marks[&GroupId(1)], mark(1));
        batch.append(GroupId(1), cut(6).1, None, Vec::new());
        assert_eq!(batch.operations(), [cut(6), truncation(8)]);
        assert_eq!(batch.finish().marks[&GroupId(1)], mark(2));
    }

    #[test]
    fn the_operations_of_other_groups_remain_after_a_removal() {
        let mut batch = LogBatch::default();
        let cut = |group| (GroupId(group), vec![LogOp::CutBelow(Slot(group))]);
        for group in [1, 2, 1, 2] {
            batch.append(GroupId(group), cut(group).1, None, Vec::new());
            batch.append(GroupId(group), cut(group).1, Some(mark(group)), Vec::new());
        }
        batch.remove_group(GroupId(1));
        batch.append(GroupId(3), cut(3).1, None, Vec::new());
        assert_eq!(batch.operations(), [cut(2), cut(2), cut(3), cut(2), cut(2)]);
        assert_eq!(batch.finish().marks, BTreeMap::from([(GroupId(2), mark(2))]));
    }

    #[test]
    fn a_snapshot_waits_until_the_log_names_it() {
        let mut batch = LogBatch::default();
        let meta = SnapshotMeta { slot: Slot(7), ..SnapshotMeta::default() };
        batch.install(GroupId(3), mark(1), meta.clone());
        let reset = (GroupId(3), vec![LogOp::Reset(Box::new(meta))]);
        assert!(batch.must_sync() && batch.operations() == [reset]);
        let logged = batch.finish();
        assert!(matches!(
            logged.installs[..],
            [(GroupId(3), ApplyWork::Install { ref meta, .. })] if meta.slot == Slot(7)
        ));
    }
}

//! Simulates the disk of a replica in memory.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::{Ballot, Entry, LogOp, LogSlice, Slot, SlotRange, SnapshotMeta};

/// The disk of a replica, with the log and the last checkpoint.
#[derive(Clone, Debug)]
pub struct Disk {
    /// The state that the core stores in addition to its log, for example its term and its vote.
    pub meta: Bytes,
    /// The log.
    pub entries: BTreeMap<Slot, Entry>,
    /// The lowest slot that the log still holds.
    pub first: Slot,
    /// The last durable checkpoint.
    pub state: SnapshotMeta,
}

impl Disk {
    /// A disk with an empty log and this initial checkpoint.
    pub(super) fn new(state: SnapshotMeta) -> Self {
        Self { meta: Bytes::new(), entries: BTreeMap::new(), first: Slot(1), state }
    }

    pub(super) fn apply(&mut self, op: &LogOp) {
        match op {
            LogOp::Meta(meta) => self.meta = meta.clone(),
            LogOp::Put(_) | LogOp::Accept { .. } => {
                self.entries.extend(op.entries().map(|entry| (entry.slot, entry)));
            }
            LogOp::TruncateFrom(slot) => drop(self.entries.split_off(slot)),
            LogOp::CutBelow(slot) => {
                self.entries = self.entries.split_off(slot);
                self.first = self.first.max(*slot);
            }
            LogOp::Reset(meta) => {
                let fits =
                    self.entries.get(&meta.slot).is_some_and(|entry| entry.ballot == meta.ballot);
                let suffix = self.entries.split_off(&meta.slot.next());
                self.entries = if fits { suffix } else { BTreeMap::new() };
                self.first = meta.slot.next();
                self.state = SnapshotMeta::clone(meta);
            }
        }
    }

    pub(super) fn read(&self, range: SlotRange, bytes_max: u32) -> LogSlice {
        if range.from < self.first {
            return LogSlice::Compacted;
        }
        let mut bytes = 0;
        let fits = |entry: &Entry| {
            bytes += entry.size_bytes();
            bytes <= bytes_max as usize || bytes == entry.size_bytes()
        };
        let run = self.entries.range(range.from..range.to).map(|(_, entry)| entry.clone());
        LogSlice::Entries(run.take_while(fits).collect())
    }

    /// Whether the log or the checkpoint contains this entry. The ballots are compared only if
    /// `entry` has a ballot, because Paxos delivers entries without a ballot.
    pub(super) fn holds(&self, entry: &Entry) -> bool {
        let same = |held: &Entry| {
            (held.kind, held.id, &held.payload) == (entry.kind, entry.id, &entry.payload)
                && (held.ballot == entry.ballot || entry.ballot == Ballot::default())
        };
        self.state.slot >= entry.slot || self.entries.get(&entry.slot).is_some_and(same)
    }
}

//! Defines a fixed sequence of appends and syncs that covers all features of the log. Also computes
//! the expected content of the log after each element of a batch.

use bytes::Bytes;
use conclave_consensus::{
    Ballot, Entry, GroupId, Kind, LogOp, Membership, NodeId, ProposalId, ReplicaId, Slot,
    SnapshotMeta,
};
use conclave_sim::{disk::SimDisk, rng::Rng};
use conclave_storage::{
    HOST_GROUP, LogError, LogStore, MemoryLog, Preparation, Wal, WalOptions,
    conformance::{LogContents, log_contents},
};

/// A group that appends entries in every round.
const BUSY: GroupId = GroupId(1);
/// A group that also truncates its log and installs snapshots.
const CHANGING: GroupId = GroupId(2);
/// A group that stops writing. A silent group must not keep old segments in use.
const SILENT: GroupId = GroupId(9);

/// An element of a batch: operations of one group that the log appends atomically.
pub(crate) type Element = (GroupId, Vec<LogOp>);

/// The batches to append. Each batch has a flag that says whether to sync the log after the batch.
pub(crate) struct Workload {
    segment_bytes: u64,
    batches: Vec<(Vec<Element>, bool)>,
    /// The expected content of the log before the first element and after each element.
    history: Vec<LogContents>,
}

/// The progress of a run: the number of synced elements, and the number of elements whose append
/// has started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Reached {
    pub(crate) synced: usize,
    pub(crate) begun: usize,
}

impl Workload {
    /// Creates a workload of `rounds` rounds, each with two batches. The batches write entries and
    /// `Meta` records. They also contain the operations `CutBelow`, `TruncateFrom` and `Reset`. The
    /// workload forces the log to start new segments, to reuse old segments, and to copy entries
    /// out of old segments.
    pub(crate) fn new(segment_bytes: u64, rounds: u64) -> Self {
        let large = (segment_bytes / 4) as usize;
        let mut batches = vec![(
            vec![
                (HOST_GROUP, vec![LogOp::Meta(Bytes::from_static(b"host"))]),
                (
                    SILENT,
                    vec![LogOp::Meta(Bytes::from_static(b"silent")), put(1, 1, 20), put(3, 1, 30)],
                ),
            ],
            true,
        )];
        for round in 1..=rounds {
            let payload_bytes = if round % 5 == 0 { large } else { 9 };
            let first = vec![
                put(2 * round - 1, round, 60),
                put(2 * round, round, payload_bytes),
                LogOp::CutBelow(Slot((2 * round).saturating_sub(5))),
            ];
            let mut second = vec![put(round + 1, round, 100), put(round + 2, round, 10)];
            match round % 6 {
                2 => second.insert(0, LogOp::TruncateFrom(Slot(round))),
                4 => second.push(LogOp::CutBelow(Slot(round.saturating_sub(2)))),
                5 => second.push(LogOp::Reset(Box::new(snapshot(round + 1, round - round % 2)))),
                _ => {}
            }
            let meta = LogOp::Meta(Bytes::from(format!("round {round}")));
            batches.push((vec![(BUSY, first), (CHANGING, second)], round % 3 != 0));
            batches.push((vec![(BUSY, vec![meta])], round % 2 == 0));
        }
        if let Some(last) = batches.last_mut() {
            last.1 = true;
        }
        let model = MemoryLog::new();
        let mut history = vec![log_contents(&model)];
        for element in batches.iter().flat_map(|(batch, _)| batch) {
            model.append(std::slice::from_ref(element)).unwrap();
            history.push(log_contents(&model));
        }
        Self { segment_bytes, batches, history }
    }

    /// Opens the log on a disk.
    pub(crate) fn open(&self, disk: &SimDisk) -> Result<Wal, LogError> {
        let options = WalOptions {
            log_id: 0x1234_5678_9abc_def0,
            segment_bytes: self.segment_bytes,
            pinned_segments_max: 3,
            preparation: Preparation::Inline,
            observer: None,
        };
        Wal::open(disk.mount(), options)
    }

    /// All elements, in order.
    pub(crate) fn elements(&self) -> Vec<Element> {
        self.batches.iter().flat_map(|(batch, _)| batch.clone()).collect()
    }

    /// The number of elements before the last batch. If the last batch is on the disk, the log
    /// knows that these earlier elements were synced. So the log must report any damage in them.
    pub(crate) fn proven(&self) -> usize {
        self.len() - self.batches.last().map_or(0, |(batch, _)| batch.len())
    }

    /// The number of elements.
    pub(crate) fn len(&self) -> usize {
        self.history.len() - 1
    }

    /// Runs the workload to its end or to the first error.
    pub(crate) fn run(&self, log: &Wal) -> Reached {
        let mut reached = Reached { synced: 0, begun: 0 };
        for (batch, sync) in &self.batches {
            reached.begun += batch.len();
            if log.append(batch).is_err() {
                return reached;
            }
            if *sync {
                if log.sync().is_err() {
                    return reached;
                }
                reached.synced = reached.begun;
            }
        }
        reached
    }

    /// Runs the workload on an empty disk until the power fails inside operation `cut_at`. The
    /// power can also fail while the log opens.
    pub(crate) fn run_until_cut(&self, cut_at: u64, seed: u64) -> (SimDisk, Reached) {
        let disk = SimDisk::new(Rng::new(seed));
        disk.cut_in(cut_at);
        let reached =
            self.open(&disk).map_or(Reached { synced: 0, begun: 0 }, |log| self.run(&log));
        (disk, reached)
    }

    /// The number of elements that the log contains. `None` if the log lacks a synced element, or
    /// if its content is not a prefix of the workload.
    pub(crate) fn position(&self, log: &Wal, reached: Reached) -> Option<usize> {
        let contents = log_contents(log);
        (reached.synced..=reached.begun).rev().find(|count| self.history[*count] == contents)
    }
}

fn put(slot: u64, round: u64, payload_bytes: usize) -> LogOp {
    let entry = Entry {
        slot: Slot(slot),
        ballot: Ballot::term(round),
        kind: Kind::Command,
        id: ProposalId { node: NodeId(slot << 32), sequence: slot },
        payload: Bytes::from(vec![(slot * 31 + round) as u8; payload_bytes]),
    };
    LogOp::Put(entry.into())
}

fn snapshot(slot: u64, round: u64) -> SnapshotMeta {
    SnapshotMeta {
        slot: Slot(slot),
        ballot: Ballot::term(round),
        config: Membership::of_voters([(ReplicaId(1), NodeId(7))]),
        generation: slot,
    }
}

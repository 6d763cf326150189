//! Records the effects of applied entries, for an archive of the log.
//!
//! A [`Trace`] depends only on the entries and on the state before them. So a replay must produce
//! the same trace, even if it applies the entries in other batches.

use std::sync::Arc;

use bytes::Bytes;
use conclave_consensus::Slot;
use conclave_storage::{SnapshotSource, StateView};
use conclave_twopc::{Listener, TxnId};
use crc32fast::Hasher;

use crate::{Machine, execution::Execution, head::Head, layout::Numbers, snapshot};

/// The effects of consecutive entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Trace {
    /// The revision after the entries.
    pub revision: i64,
    /// The wrapping sum of a checksum of each change of a key. Archives contain this number, so its
    /// calculation must never change.
    pub hash: u64,
    /// The steps of transactions across stores, in the order of their effect.
    pub steps: Vec<Step>,
}

/// A step of a transaction across stores. A repeated or refused command is no step. A part that
/// only reads has no steps.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Step {
    /// The slot at which the step took effect. For a step that has waited for locks, this is the
    /// slot of the entry that released the locks.
    pub slot: Slot,
    /// The transaction. Its epoch names the anchor.
    pub txn: TxnId,
    /// What has happened.
    pub kind: StepKind,
    /// For a decision, the other stores that must carry it out.
    pub parts: Vec<u64>,
    /// The branch that the transaction takes. Empty for [`StepKind::Prepared`].
    pub path: Bytes,
}

/// The kind of a [`Step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[non_exhaustive]
pub enum StepKind {
    /// The store has prepared its part. The transaction can still abort.
    Prepared,
    /// The anchor has decided to commit, and has carried out its own part.
    Decided,
    /// The store has committed its part.
    Finished,
}

impl Trace {
    /// Adds the changes from the position `from` on to the hash.
    pub(crate) fn add_changes(&mut self, head: &Head, from: u64) {
        for change in (from..head.end()).filter_map(|at| head.get(at)) {
            let Numbers { created, modified, version, lease } = change.numbers;
            let numbers = [created, modified, version, lease, change.key().len() as i64];
            let mut hasher = Hasher::new();
            hasher.update(numbers.map(i64::to_le_bytes).as_flattened());
            hasher.update(change.key());
            hasher.update(change.value());
            self.hash = self.hash.wrapping_add(hasher.finalize().into());
        }
    }
}

impl Execution<'_> {
    pub(crate) fn trace_step(
        &mut self,
        kind: StepKind,
        txn: TxnId,
        parts: &[Listener],
        path: &[u8],
    ) {
        if let Some(trace) = self.trace {
            let parts = parts.iter().map(|part| part.id.0).collect();
            let path = Bytes::copy_from_slice(path);
            trace.steps.push(Step { slot: self.slot, txn, kind, parts, path });
        }
    }
}

impl Machine {
    /// Begins to record the effects of entries. The caller must
    /// [take the trace](Self::take_trace) regularly, because it has no size limit.
    pub fn begin_trace(&mut self) {
        self.trace = Some(Trace::default());
    }

    /// Returns the effects since the last call, or since [`begin_trace`](Self::begin_trace).
    pub fn take_trace(&mut self) -> Trace {
        let trace = self.trace.as_mut().map(std::mem::take).unwrap_or_default();
        let state = self.shared.state.peek();
        Trace { revision: state.readable, ..trace }
    }

    /// The snapshot of a store's checkpoint. `None` if the view has no checkpoint.
    #[must_use]
    pub fn snapshot_of(view: Arc<dyn StateView>) -> Option<Box<dyn SnapshotSource>> {
        Some(Box::new(snapshot::source(view)?))
    }
}

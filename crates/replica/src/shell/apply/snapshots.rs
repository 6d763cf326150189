//! Opens, receives and installs the snapshots of a group, in the group's turns.

use std::collections::VecDeque;

use conclave_consensus::{Mark, SnapshotMeta};
use conclave_platform::thread::{Work, charge};
use conclave_storage::{SnapshotSink, SnapshotSource, StateError};

use super::{ApplyResults, Applying};
use crate::{
    ArrivedPiece, Fatal, GroupEnd, HostInput, Length, SnapshotReceiver,
    isolation::{self, IsolatedTransfer},
    shell::shared::{Shared, ShellInput},
};

/// It is long work to finish or to install a snapshot with more pieces.
const MEDIUM_PIECES_MAX: u64 = 8;

/// The snapshot that a group fetches.
#[derive(Debug, Default)]
pub(super) struct Arriving {
    receiver: SnapshotReceiver,
    /// The pieces to store. The host requests only a few pieces in advance.
    pieces: VecDeque<ArrivedPiece>,
    is_large: bool,
}

impl Arriving {
    pub(super) fn add(&mut self, piece: ArrivedPiece) {
        self.is_large = piece.after.pieces >= MEDIUM_PIECES_MAX;
        self.pieces.push_back(piece);
    }

    pub(super) fn forget(&mut self, fetch: u64) {
        self.pieces.retain(|piece| piece.fetch != fetch);
        self.receiver.forget(fetch);
    }

    /// The length of the work for the next piece, if there is one.
    pub(super) fn next_length(&self) -> Option<Length> {
        Some(if self.pieces.front()?.last { self.whole_length() } else { Length::Medium })
    }

    /// The length of work that goes through the whole snapshot.
    pub(super) fn whole_length(&self) -> Length {
        if self.is_large { Length::Long } else { Length::Medium }
    }
}

impl Applying {
    pub(super) fn snapshot(&self) -> Option<Box<dyn SnapshotSource>> {
        if !self.group.is_isolated {
            return self.applier.snapshot();
        }
        let open = || self.applier.snapshot();
        let source = if self.is_usable() { isolation::run(true, open).flatten() } else { None };
        Some(Box::new(IsolatedTransfer(source?)))
    }

    pub(super) fn store_piece(&mut self, results: &mut ApplyResults) {
        let Self { group, arriving, applier, .. } = self;
        let Some(piece) = arriving.pieces.pop_front() else { return };
        charge(Work::State, || piece.body.len());
        let mut open = |generation| -> Result<Box<dyn SnapshotSink>, StateError> {
            let sink = isolation::run(group.is_isolated, || applier.receive(generation));
            let sink = sink.ok_or(StateError::Closed)??;
            Ok(if group.is_isolated { Box::new(IsolatedTransfer(sink)) } else { sink })
        };
        results.inputs.push(ShellInput::Host(arriving.receiver.store(group.id, piece, &mut open)));
    }

    pub(super) fn install(
        &mut self,
        shared: &Shared,
        mark: Mark,
        meta: &SnapshotMeta,
        results: &mut ApplyResults,
    ) {
        let group = self.group.id;
        match self.applier.install(meta) {
            Ok(()) => {}
            Err(source) if self.group.is_isolated => {
                return self.fail(results, GroupEnd::State(source));
            }
            Err(source) => {
                self.has_failed = true;
                return shared.halt(Fatal::State { group, source });
            }
        }
        tracing::info!(%group, slot = %meta.slot, "snapshot installed");
        self.group.gate.applied(meta.slot);
        self.record_installation(shared, meta.slot);
        self.count_postponed(shared);
        results.inputs.push(ShellInput::Host(HostInput::Installed { group, mark }));
        self.end_if_removed(results);
    }
}

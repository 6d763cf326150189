//! The `catchup` thread reads the log and transfers snapshots, so that slow work does not delay
//! other threads.
//!
//! The thread also loads the data of groups that were not used for some time.
//!
//! Reading the log and storing received pieces have priority: the thread serves at most one piece
//! of a snapshot before it looks for other jobs again.

use std::sync::{Arc, mpsc};

use conclave_consensus::{GroupId, LogReadId, NodeId, SlotRange};
use conclave_storage::{Job, LogStore, StateError};
use conclave_transport::Packet;

use super::{GroupEnd, apply::ApplyJob, clock, ending::Ending, shared::Shared};
use crate::{
    Applier, ArrivedPiece, HostInput, PieceRequest, SnapshotTransfers, SnapshotTurn, isolation,
};

#[derive(Debug)]
pub(super) enum CatchupJob {
    ReadLog { group: GroupId, id: LogReadId, range: SlotRange, bytes_max: u32 },
    Store { group: GroupId, piece: ArrivedPiece },
    Forget { group: GroupId, fetch: u64 },
    Serve { to: NodeId, group: GroupId, request: PieceRequest },
    Load { group: GroupId, job: Box<dyn Job> },
    End { ending: Ending, applier: Box<Applier> },
}

pub(super) fn run(shared: &Arc<Shared>, log: &dyn LogStore, serve_bytes_per_second: Option<u64>) {
    let mut jobs = Vec::new();
    let mut transfers = SnapshotTransfers::new(serve_bytes_per_second);
    loop {
        let wait = transfers.next_deadline().map(|at| at.since(clock::now()));
        if !shared.catchups.take(wait, &mut jobs) {
            return;
        }
        for job in jobs.drain(..) {
            match job {
                CatchupJob::ReadLog { group, id, range, bytes_max } => {
                    match log.read(group, range, bytes_max as usize) {
                        Ok(result) => shared.send_to_host(HostInput::LogRead { group, id, result }),
                        Err(error) => return shared.halt(error.into()),
                    }
                }
                CatchupJob::Store { group, piece } => {
                    let mut open = |generation| {
                        let (answer, sink) = mpsc::sync_channel(1);
                        shared.applies.push(ApplyJob::Receive { group, generation, answer });
                        // `recv` fails if the shell is stopping.
                        sink.recv().unwrap_or(Err(StateError::Closed))
                    };
                    shared.send_to_host(transfers.store(group, piece, &mut open));
                }
                CatchupJob::Forget { group, fetch } => transfers.forget(group, fetch),
                CatchupJob::Serve { to, group, request } => {
                    if let Some(confirmation) = transfers.ask(to, group, request) {
                        shared.transport().send(to, &mut vec![confirmation]);
                    }
                }
                CatchupJob::Load { group, job } => {
                    let failure = match isolation::run(true, || job.run()) {
                        Some(loaded) => loaded.err().map(GroupEnd::State),
                        None => Some(GroupEnd::Panicked("state machine")),
                    };
                    shared.applies.push(ApplyJob::Loaded { group, failure });
                }
                CatchupJob::End { ending, applier } => {
                    isolation::run(ending.group.is_isolated, || {
                        // Drop the group's snapshot transfers first, because they use the state of
                        // the applier.
                        transfers.remove_group(ending.group.id);
                        drop(applier);
                    });
                    ending.finish();
                }
            }
        }
        serve(shared, &mut transfers);
    }
}

/// Serves a piece of a snapshot if one is due.
fn serve(shared: &Shared, transfers: &mut SnapshotTransfers) {
    let began = clock::now();
    let mut open = |group| {
        let (answer, source) = mpsc::sync_channel(1);
        shared.applies.push(ApplyJob::Snapshot { group, answer });
        source.recv().ok().flatten()
    };
    let Some(SnapshotTurn { to, packet: Some(packet), error }) = transfers.serve(began, &mut open)
    else {
        return;
    };
    if let Packet::SnapshotPiece { group, fetch, after, body, last } = &packet {
        if let Some(error) = error {
            tracing::warn!(%group, %error, "snapshot cannot be read");
        }
        tracing::debug!(
            %group,
            %to,
            fetch,
            piece = after.pieces,
            bytes = body.len(),
            last,
            took = ?clock::now().since(began),
            "snapshot piece served"
        );
    }
    shared.transport().send(to, &mut vec![packet]);
}

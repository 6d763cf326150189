//! The `catchup` thread reads the log and serves snapshots. It never waits for a state machine.
//!
//! Each read and each piece has about 1 MiB, and a group has only a few reads at a time. The thread
//! does all waiting reads, serves one piece, and looks for jobs again. So all groups take turns.

use std::{collections::BTreeMap, time::Duration};

use conclave_consensus::{GroupId, LogReadId, NodeId, SlotRange, Time};
use conclave_fair::Resource;
use conclave_storage::{LogStore, SnapshotSource};
use conclave_transport::Packet;

use super::{
    apply::{ApplyJob, Applying},
    clock,
    ending::Ending,
    shared::Shared,
    upkeep::Chore,
};
use crate::{HostInput, PieceRequest, SnapshotTransfers, SnapshotTurn, isolation};

/// The thread logs a warning if a piece takes this long. By default, a fetch gives up then.
const SLOW_PIECE: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) enum CatchupJob {
    ReadLog { group: GroupId, id: LogReadId, range: SlotRange, bytes_max: u32 },
    Serve { to: NodeId, group: GroupId, request: PieceRequest },
    Opened { group: GroupId, source: Option<Box<dyn SnapshotSource>> },
    End { ending: Ending, state: Box<Applying> },
}

/// The answers to [`ApplyJob::OpenSnapshot`] that no transfer has taken yet.
type Opened = BTreeMap<GroupId, Option<Box<dyn SnapshotSource>>>;

pub(super) fn run(shared: &Shared, log: &dyn LogStore, serve_bytes_per_second: Option<u64>) {
    let (mut jobs, mut opened) = (Vec::new(), Opened::new());
    let mut transfers = SnapshotTransfers::new(serve_bytes_per_second);
    loop {
        let wait = transfers.next_deadline().map(|at| at.since(clock::now()));
        if !shared.catchups.take(wait, &mut jobs) {
            return;
        }
        for job in jobs.drain(..) {
            match job {
                CatchupJob::ReadLog { group, id, range, bytes_max } => {
                    let began = clock::now();
                    match log.read(group, range, bytes_max as usize) {
                        Ok(result) => shared.send_to_host(HostInput::LogRead { group, id, result }),
                        Err(error) => return shared.halt(error.into()),
                    }
                    add_work(shared, group, Resource::Log, began);
                }
                CatchupJob::Serve { to, group, request } => {
                    if let Some(confirmation) = transfers.ask(to, group, request) {
                        shared.send(to, &mut vec![confirmation]);
                    }
                }
                CatchupJob::Opened { group, source } => {
                    if transfers.resume(group) {
                        opened.insert(group, source);
                    }
                }
                CatchupJob::End { ending, state } => {
                    isolation::run(ending.group.is_isolated, || {
                        // Drop the group's snapshot transfers first, because they use its state.
                        transfers.remove_group(ending.group.id);
                        opened.remove(&ending.group.id);
                        drop(state);
                    });
                    ending.finish();
                }
            }
        }
        serve(shared, &mut transfers, &mut opened);
        // An open checkpoint keeps old files, and becomes too old for later fetches.
        if transfers.waiting().next().is_none() {
            opened.clear();
        }
    }
}

fn add_work(shared: &Shared, group: GroupId, resource: Resource, began: Time) {
    shared.groups.read(group, |of| of.account.add_work(resource, clock::now().since(began)));
}

/// Serves a piece of a snapshot if one is due.
fn serve(shared: &Shared, transfers: &mut SnapshotTransfers, opened: &mut Opened) {
    let began = clock::now();
    while let Some(group) = transfers.pause_unopened(began, |group| opened.contains_key(&group)) {
        shared.applies.push(group, ApplyJob::OpenSnapshot);
    }
    let mut open = |group| opened.remove(&group).flatten();
    let Some(SnapshotTurn { to, packet: Some(packet), error }) = transfers.serve(began, &mut open)
    else {
        return;
    };
    if let Packet::SnapshotPiece { group, fetch, after, body, last } = &packet {
        add_work(shared, *group, Resource::Snapshots, began);
        let took = clock::now().since(began);
        if took >= SLOW_PIECE {
            tracing::warn!(
                %group,
                piece = after.pieces,
                ?took,
                "a piece of a snapshot took long to read; lagging replicas have waited for it"
            );
        }
        if let Some(error) = error {
            tracing::warn!(%group, %error, "snapshot cannot be read");
        } else if body.is_empty() && after.pieces == 0 {
            // The checkpoint is too old for the other node, and an idle group might never write a
            // newer one.
            shared.applies.push(*group, ApplyJob::Chore(Chore::Checkpoint));
        }
        tracing::debug!(
            %group,
            %to,
            fetch,
            piece = after.pieces,
            bytes = body.len(),
            last,
            ?took,
            "snapshot piece served"
        );
    }
    shared.send(to, &mut vec![packet]);
}

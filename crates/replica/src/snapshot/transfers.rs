//! The snapshots that a node sends and receives, for all of its groups.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use conclave_consensus::{GroupId, NodeId, Time};
use conclave_storage::{SnapshotSink, SnapshotSource, StateError};
use conclave_transport::Packet;

use super::{
    ArrivedPiece, PieceRequest, Served, SnapshotReceiver, SnapshotServer, budget::Budget,
    serve::PIECE_BYTES, turns::Turns,
};
use crate::HostInput;

/// This node keeps data for each node that fetches a snapshot from it. At this interval, it drops
/// the data of idle fetches.
const SWEEP_EVERY: Duration = Duration::from_secs(30);

/// The snapshots that a node sends and receives, for all of its groups.
///
/// Nodes that fetch snapshots are served in turn, and share one limit for bytes per second.
///
/// # How to drive it
///
/// Pass on each [`HostEffect`](crate::HostEffect) about pieces: `StorePiece` to
/// [`store`](Self::store), `ForgetFetch` to [`forget`](Self::forget), and `ServePiece` to
/// [`ask`](Self::ask). Call [`serve`](Self::serve) whenever the time from
/// [`next_deadline`](Self::next_deadline) is reached. Each call sends at most one piece, so other
/// work can run between two pieces.
#[derive(Debug)]
pub struct SnapshotTransfers {
    piece_bytes: usize,
    budget: Budget,
    turns: Turns,
    /// One server for each group whose snapshot is being fetched by other nodes.
    servers: BTreeMap<GroupId, SnapshotServer>,
    swept: Time,
    receivers: BTreeMap<GroupId, SnapshotReceiver>,
}

/// The result of one call of [`SnapshotTransfers::serve`], which serves one waiting node.
#[derive(Debug)]
pub struct SnapshotTurn {
    /// The node that was served.
    pub to: NodeId,
    /// The piece or refusal to send. `None` if the node needs no answer, or if another call of
    /// [`SnapshotTransfers::serve`] is necessary to answer the node's request.
    pub packet: Option<Packet>,
    /// The error, if the checkpoint cannot be read. In this case, `packet` is a refusal.
    pub error: Option<StateError>,
}

impl SnapshotTransfers {
    /// Creates an empty set of transfers. The node will send at most `bytes_per_second`, in pieces
    /// of about 1 MiB. `None` means no limit.
    #[must_use]
    pub fn new(bytes_per_second: Option<u64>) -> Self {
        Self {
            piece_bytes: PIECE_BYTES,
            budget: Budget::new(bytes_per_second),
            turns: Turns::default(),
            servers: BTreeMap::new(),
            swept: Time(0),
            receivers: BTreeMap::new(),
        }
    }

    /// Changes the size of the pieces.
    #[must_use]
    pub fn with_piece_bytes(self, piece_bytes: usize) -> Self {
        Self { piece_bytes, ..self }
    }

    /// Stores a received piece of a snapshot, and returns the result for the host. See
    /// [`SnapshotReceiver::store`].
    pub fn store(
        &mut self,
        group: GroupId,
        piece: ArrivedPiece,
        open: &mut dyn FnMut(u64) -> Result<Box<dyn SnapshotSink>, StateError>,
    ) -> HostInput {
        self.receivers.entry(group).or_default().store(group, piece, open)
    }

    /// Drops the stored pieces of a snapshot that this node was fetching.
    pub fn forget(&mut self, group: GroupId, fetch: u64) {
        if let Some(receiver) = self.receivers.get_mut(&group) {
            receiver.forget(fetch);
        }
    }

    /// Ends all transfers of a group, and drops their data.
    pub fn remove_group(&mut self, group: GroupId) {
        self.turns.remove_group(group);
        self.servers.remove(&group);
        self.receivers.remove(&group);
    }

    /// Queues another node's request for a piece. If a request for the same piece is still queued,
    /// returns an empty packet to send back. The packet tells the requesting node that this source
    /// is still alive, so that the requesting node does not switch to another source.
    pub fn ask(&mut self, to: NodeId, group: GroupId, request: PieceRequest) -> Option<Packet> {
        let PieceRequest { fetch, have, .. } = request;
        self.turns.ask(to, group, request).then(|| Packet::SnapshotPiece {
            group,
            fetch,
            after: have,
            body: Bytes::new(),
            last: false,
        })
    }

    /// The time at which the caller must next call [`serve`](Self::serve). `None` if there is
    /// nothing to do before the next request.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        let sweep = (!self.servers.is_empty()).then(|| self.swept.after(SWEEP_EVERY));
        let serve = (!self.turns.is_empty()).then(|| self.budget.free_at());
        sweep.into_iter().chain(serve).min()
    }

    /// The nodes that wait for a piece of a snapshot from this node.
    pub fn waiting(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.turns.nodes()
    }

    /// If the next request needs a checkpoint that is not open yet, lets the request wait until
    /// [`resume`](Self::resume), and returns its group.
    pub(crate) fn pause_unopened(
        &mut self,
        now: Time,
        is_open: impl Fn(GroupId) -> bool,
    ) -> Option<GroupId> {
        self.sweep(now);
        self.turns.pause_next_if(|to, group, request| {
            !is_open(group)
                && !self.servers.get(&group).is_some_and(|server| server.has_stream(to, request))
        })
    }

    /// Continues the paused requests of a group. Returns whether there were any.
    pub(crate) fn resume(&mut self, group: GroupId) -> bool {
        self.turns.resume(group)
    }

    fn sweep(&mut self, now: Time) {
        if now.since(self.swept) >= SWEEP_EVERY {
            self.swept = now;
            self.servers.retain(|_, server| {
                server.sweep();
                !server.is_idle()
            });
        }
    }

    /// Serves the next node, if a node is waiting and the limit for bytes per second allows another
    /// piece. `open` returns the last checkpoint of a group.
    pub fn serve(
        &mut self,
        now: Time,
        open: &mut dyn FnMut(GroupId) -> Option<Box<dyn SnapshotSource>>,
    ) -> Option<SnapshotTurn> {
        self.sweep(now);
        if now < self.budget.free_at() {
            return None;
        }
        let (to, group, request) = self.turns.next()?;
        let PieceRequest { fetch, have, .. } = request;
        let server =
            self.servers.entry(group).or_insert_with(|| SnapshotServer::new(self.piece_bytes));
        let (served, error) = match server.serve(to, request, &mut || open(group)) {
            Ok(served) => (served, None),
            Err(error) => (Served::Gone, Some(error)),
        };
        let (after, body, last) = match served {
            Served::Piece { after, body, last } => (after, body, last),
            Served::Gone => (have, Bytes::new(), true),
            Served::Nothing => return Some(SnapshotTurn { to, packet: None, error }),
            Served::Later => {
                self.turns.wait_on(to, group, request);
                return Some(SnapshotTurn { to, packet: None, error });
            }
        };
        self.budget.spend(now, body.len());
        let packet = Some(Packet::SnapshotPiece { group, fetch, after, body, last });
        Some(SnapshotTurn { to, packet, error })
    }
}

//! Serves the last checkpoint of a group in pieces to replicas that request it.

use std::collections::VecDeque;

use bytes::Bytes;
use conclave_consensus::{NodeId, Slot, mutant};
use conclave_storage::{SnapshotSource, StateError};
use conclave_transport::SnapshotPrefix;

use super::{BYTES_INFLIGHT_MAX, Chain, PIECES_INFLIGHT_MAX, REPLAY_BYTES};

/// Maximum number of streams of a group. Each stream sends the snapshot to one replica. If one more
/// replica starts to fetch, the server drops the stream that it has used least recently.
const STREAMS_MAX: usize = 4;
/// A stream passes to a later fetch of its node only until this many sweeps have happened. After
/// that, a node that cannot use the stream's checkpoint gets the newest one.
const SWEEPS_TO_PASS_ON: u8 = 2;
/// Target size of a piece.
pub(super) const PIECE_BYTES: usize = 1 << 20;

/// A request for a piece.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PieceRequest {
    /// The id that the requesting node gave to its fetch.
    pub fetch: u64,
    /// The snapshot must contain this slot.
    pub at_least: Slot,
    /// The index of the requested piece.
    pub piece: u64,
    /// Describes the pieces that the requesting node has stored. The snapshot must start with these
    /// pieces.
    pub have: SnapshotPrefix,
}

/// The result of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Served {
    /// The requested piece.
    Piece {
        /// Describes all pieces of the snapshot that come before this piece.
        after: SnapshotPrefix,
        /// The piece.
        body: Bytes,
        /// Whether this is the last piece.
        last: bool,
    },
    /// The server is still checking that its snapshot starts with the pieces that the requesting
    /// node already has. Call [`SnapshotServer::serve`] again with the same request.
    Later,
    /// The request cannot be served: the last checkpoint does not contain the required slot, or
    /// does not start with the given prefix.
    Gone,
    /// The node already has the piece, or has requested too many pieces. The node gets no answer.
    Nothing,
}

/// Serves the last checkpoint of a group in pieces to replicas that request it. At most 4 replicas
/// can fetch at a time. For each of them, the server keeps some pieces in memory: the requested
/// pieces (about 4 MiB, at most 8 pieces), and one piece that is read in advance.
#[derive(Debug)]
pub struct SnapshotServer {
    piece_bytes: usize,
    streams: Vec<Stream>,
}

impl Default for SnapshotServer {
    fn default() -> Self {
        Self::new(PIECE_BYTES)
    }
}

impl SnapshotServer {
    /// Creates a server with pieces of about this size. The default is 1 MiB.
    #[must_use]
    pub fn new(piece_bytes: usize) -> Self {
        Self { piece_bytes, streams: Vec::new() }
    }

    /// Answers a request. `open` returns the last checkpoint. The server calls `open` if it has no
    /// stream for the request: at the start of a fetch, or after it has dropped the stream.
    ///
    /// # Errors
    /// If the checkpoint cannot be read.
    pub fn serve(
        &mut self,
        to: NodeId,
        request: PieceRequest,
        open: &mut dyn FnMut() -> Option<Box<dyn SnapshotSource>>,
    ) -> Result<Served, StateError> {
        let found = self.streams.iter().position(|stream| stream.can_serve(to, request));
        let mut stream = match found {
            Some(at) => self.streams.remove(at),
            None => {
                self.streams.retain(|s| s.to != to);
                let stream =
                    open().map(|source| Stream::open(to, request, source, self.piece_bytes));
                let Some(stream) = stream.transpose()?.flatten() else { return Ok(Served::Gone) };
                stream
            }
        };
        let served = stream.serve(request, self.piece_bytes)?;
        if served != Served::Gone {
            if self.streams.len() >= STREAMS_MAX {
                self.streams.remove(0);
            }
            self.streams.push(stream);
        }
        Ok(served)
    }

    /// Whether the server can answer this request without opening a checkpoint.
    pub(super) fn has_stream(&self, to: NodeId, request: PieceRequest) -> bool {
        self.streams.iter().any(|stream| stream.can_serve(to, request))
    }

    /// Whether no replica is fetching.
    pub(super) fn is_idle(&self) -> bool {
        self.streams.is_empty()
    }

    /// The nodes that are fetching. The least recently served node comes first.
    #[cfg(test)]
    pub(super) fn askers(&self) -> Vec<u64> {
        self.streams.iter().map(|stream| stream.to.0).collect()
    }

    /// Drops the streams that have had no request since the last call. Call this method regularly.
    pub fn sweep(&mut self) {
        self.streams.retain_mut(|stream| {
            stream.sweeps = stream.sweeps.saturating_add(1);
            std::mem::take(&mut stream.asked)
        });
    }
}

/// The data that the server keeps for one fetch.
#[derive(Debug)]
struct Stream {
    to: NodeId,
    fetch: u64,
    /// The open checkpoint. The server closes it after the last piece, because the state engine
    /// cannot remove old data while a checkpoint is open.
    source: Option<Box<dyn SnapshotSource>>,
    /// Describes all pieces before `ahead`.
    chain: Chain,
    /// The next piece. The server reads it in advance to know whether the previous piece is the
    /// last one.
    ahead: Option<Bytes>,
    /// Whether the server has verified that the receiver's pieces are the start of this snapshot.
    proved: bool,
    /// Pieces that were sent and can be requested again.
    kept: VecDeque<Kept>,
    kept_bytes: usize,
    /// Whether the receiver has requested a piece since the last call of [`SnapshotServer::sweep`].
    asked: bool,
    sweeps: u8,
}

#[derive(Debug)]
struct Kept {
    after: SnapshotPrefix,
    body: Bytes,
    last: bool,
}

impl Stream {
    /// Opens a stream for a request. Returns `None` if the checkpoint does not match the request.
    fn open(
        to: NodeId,
        request: PieceRequest,
        mut source: Box<dyn SnapshotSource>,
        piece_bytes: usize,
    ) -> Result<Option<Self>, StateError> {
        let slot = source.meta().slot;
        if slot < request.at_least || (request.have.pieces > 0 && !is_of(request.have, slot)) {
            return Ok(None);
        }
        let Some(ahead) = source.next(piece_bytes)? else { return Ok(None) };
        Ok(Some(Self {
            to,
            fetch: request.fetch,
            source: Some(source),
            chain: Chain::new(slot),
            ahead: Some(ahead),
            proved: false,
            kept: VecDeque::new(),
            kept_bytes: 0,
            asked: true,
            sweeps: 0,
        }))
    }

    /// A stream serves its fetch, and also a later fetch of the same node while it still has its
    /// first piece. If that piece takes a minute to read, the fetch that asked for it has ended
    /// long before. With a new stream for each fetch, the node would never get a piece.
    fn can_serve(&self, to: NodeId, request: PieceRequest) -> bool {
        let can_begin = request.have.pieces == 0
            && self.sweeps < SWEEPS_TO_PASS_ON
            && self.kept.front().is_some_and(|kept| kept.after.pieces == 0)
            && self.chain.prefix().slot >= request.at_least.0;
        self.to == to && (self.fetch == request.fetch || can_begin)
    }

    fn serve(&mut self, request: PieceRequest, piece_bytes: usize) -> Result<Served, StateError> {
        let PieceRequest { fetch, piece, have, .. } = request;
        self.fetch = fetch;
        self.asked = true;
        if have.pieces > self.chain.prefix().pieces {
            // The receiver got some pieces from another source, or from this source before a
            // restart. So check that these pieces are the start of this snapshot.
            self.proved = false;
        }
        if !self.proved {
            self.forget_before(u64::MAX);
            let mut bytes = 0;
            while self.chain.prefix().pieces < have.pieces {
                if bytes >= REPLAY_BYTES {
                    return Ok(Served::Later);
                }
                let Some((_, body, _)) = self.next(piece_bytes)? else { return Ok(Served::Gone) };
                bytes += body.len();
            }
        }
        let first = self.kept.front().map_or(self.chain.prefix(), |kept| kept.after);
        if have.pieces < first.pieces {
            return Ok(Served::Nothing);
        }
        self.forget_before(have.pieces);
        let here = self.kept.front().map_or(self.chain.prefix(), |kept| kept.after);
        if !is_same(have, here) {
            return Ok(Served::Gone);
        }
        self.proved = true;
        while self.chain.prefix().pieces <= piece && self.has_room() {
            let Some((after, body, last)) = self.next(piece_bytes)? else { break };
            self.kept_bytes += body.len();
            self.kept.push_back(Kept { after, body, last });
        }
        let served = self.kept.iter().find(|kept| kept.after.pieces == piece);
        Ok(served.map_or(Served::Nothing, |Kept { after, body, last }| Served::Piece {
            after: *after,
            body: body.clone(),
            last: *last,
        }))
    }

    /// Returns the piece that was read in advance, and reads the next piece.
    fn next(
        &mut self,
        piece_bytes: usize,
    ) -> Result<Option<(SnapshotPrefix, Bytes, bool)>, StateError> {
        let Some(body) = self.ahead.take() else { return Ok(None) };
        if let Some(source) = &mut self.source {
            self.ahead = source.next(piece_bytes)?;
        }
        let last = self.ahead.is_none();
        if last {
            self.source = None;
        }
        let after = self.chain.prefix();
        self.chain.add(&body);
        Ok(Some((after, body, last)))
    }

    fn has_room(&self) -> bool {
        self.kept.is_empty()
            || (self.kept_bytes < BYTES_INFLIGHT_MAX
                && (self.kept.len() as u64) < PIECES_INFLIGHT_MAX)
    }

    fn forget_before(&mut self, piece: u64) {
        while let Some(kept) = self.kept.pop_front_if(|kept| kept.after.pieces < piece) {
            self.kept_bytes -= kept.body.len();
        }
    }
}

/// Whether the receiver's pieces come from a checkpoint at this slot.
fn is_of(have: SnapshotPrefix, slot: Slot) -> bool {
    have.slot == slot.0 || mutant!(SnapshotsMixed)
}

/// Compares a receiver's prefix with a prefix of this snapshot. All empty prefixes are equal.
fn is_same(have: SnapshotPrefix, here: SnapshotPrefix) -> bool {
    if mutant!(SnapshotsMixed) {
        return have.pieces == here.pieces;
    }
    have == here || (have.pieces == 0 && here.pieces == 0)
}

//! Transfers a snapshot between two disks. The sender cuts the snapshot into pieces, and the
//! receiver puts the pieces together.
//!
//! # Why a transfer can be continued safely
//!
//! The pieces of a snapshot form a *chain*. Each piece comes with a [`SnapshotPrefix`], which
//! describes everything before the piece: the slot of the snapshot, the number of earlier pieces,
//! and a hash of all their bytes. A receiver accepts a piece only if this prefix describes exactly
//! the pieces that are already stored. So pieces of two snapshots are never mixed, even if a piece
//! is late or comes from another sender.
//!
//! With each request, a receiver sends the prefix that it has stored. A *source* (a sending node)
//! continues the transfer only if its own snapshot starts with the same bytes. So the source that
//! sent the stored pieces can continue, even after a restart. Another source can continue if it has
//! an identical checkpoint. If a source does not remember that it has sent these pieces, it first
//! verifies the prefix: it reads the same number of pieces from its own disk.
//!
//! Replicas take their checkpoints at different slots, so another source rarely has an identical
//! checkpoint. If no source has an identical checkpoint, the transfer starts again. A source can
//! always continue its own transfer of a checkpoint, because it reads the same bytes each time.
//!
//! # Invariants
//!
//! 1. The stored pieces are always the first pieces of one and the same snapshot.
//! 2. A source keeps sent pieces in memory until the receiver has stored them. The number and total
//!    size of these pieces are limited. Requests beyond the limit get no answer, and the receiver
//!    repeats them.
//! 3. To verify a prefix, a source reads about [`REPLAY_BYTES`] at a time, and serves other
//!    requests in between.

mod budget;
mod receive;
mod serve;
mod transfers;
mod turns;

use conclave_consensus::Slot;
use conclave_transport::SnapshotPrefix;
use xxhash_rust::xxh3::Xxh3;

pub use receive::{ArrivedPiece, SnapshotReceiver};
pub use serve::{PieceRequest, Served, SnapshotServer};
pub use transfers::{SnapshotTransfers, SnapshotTurn};

/// Maximum number of pieces that a fetch has requested, but not stored yet.
pub(crate) const PIECES_INFLIGHT_MAX: u64 = 8;
/// Maximum number of bytes that a fetch has requested, but not stored yet. If a single piece is
/// longer than this limit, the fetch requests one piece at a time.
pub(crate) const BYTES_INFLIGHT_MAX: usize = 4 << 20;
/// A source must verify that the receiver's stored pieces belong to the source's own snapshot. For
/// this check, the source reads about this many bytes in each step.
pub(crate) const REPLAY_BYTES: usize = 8 << 20;

/// Computes the [`SnapshotPrefix`] of successive pieces.
#[derive(Clone)]
pub(crate) struct Chain {
    hasher: Xxh3,
    prefix: SnapshotPrefix,
}

impl Chain {
    pub(crate) fn new(slot: Slot) -> Self {
        Self {
            hasher: Xxh3::new(),
            prefix: SnapshotPrefix { slot: slot.0, ..SnapshotPrefix::default() },
        }
    }

    /// The number of pieces so far, and the hash of all these pieces.
    pub(crate) fn prefix(&self) -> SnapshotPrefix {
        self.prefix
    }

    pub(crate) fn add(&mut self, body: &[u8]) {
        self.hasher.update(&(body.len() as u64).to_le_bytes());
        self.hasher.update(body);
        self.prefix.pieces += 1;
        self.prefix.digest = self.hasher.digest128();
    }
}

impl std::fmt::Debug for Chain {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.prefix.fmt(f)
    }
}

#[cfg(test)]
mod tests;

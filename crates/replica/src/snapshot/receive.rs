//! Assembles a snapshot from the received pieces. Meanwhile, the replica keeps using its current
//! state.

use bytes::Bytes;
use conclave_consensus::{GroupId, Slot, mutant};
use conclave_storage::{SnapshotSink, StateError};
use conclave_transport::SnapshotPrefix;

use super::Chain;
use crate::HostInput;

/// A piece to store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ArrivedPiece {
    /// The id of the fetch. When piece 0 of a new fetch arrives, the receiver drops the data of the
    /// older fetch.
    pub fetch: u64,
    /// The generation number of the state that the pieces will form. Each fetch gets a higher
    /// number.
    pub generation: u64,
    /// Describes all pieces of the snapshot that come before this piece.
    pub after: SnapshotPrefix,
    /// The piece.
    pub body: Bytes,
    /// Whether this is the last piece.
    pub last: bool,
}

/// Receives the snapshots of a group, one at a time.
#[derive(Debug, Default)]
pub struct SnapshotReceiver {
    building: Option<Building>,
}

#[derive(Debug)]
struct Building {
    fetch: u64,
    sink: Box<dyn SnapshotSink>,
    chain: Chain,
    bytes: u64,
}

impl SnapshotReceiver {
    /// Stores a piece if it directly follows the pieces that are already stored, and returns the
    /// result for the host. `open` takes a generation number and creates the sink for the new
    /// state. If the piece is invalid or the disk is full, all data of the fetch is dropped.
    pub fn store(
        &mut self,
        group: GroupId,
        piece: ArrivedPiece,
        open: &mut dyn FnMut(u64) -> Result<Box<dyn SnapshotSink>, StateError>,
    ) -> HostInput {
        let fetch = piece.fetch;
        self.try_store(group, piece, open).unwrap_or_else(|error| {
            tracing::warn!(%group, fetch, %error, "cannot receive a snapshot");
            HostInput::SnapshotBroken { group, fetch }
        })
    }

    /// Drops the data that was stored for the fetch with this id.
    pub fn forget(&mut self, fetch: u64) {
        self.building.take_if(|building| building.fetch == fetch);
    }

    fn try_store(
        &mut self,
        group: GroupId,
        piece: ArrivedPiece,
        open: &mut dyn FnMut(u64) -> Result<Box<dyn SnapshotSink>, StateError>,
    ) -> Result<HostInput, StateError> {
        let ArrivedPiece { fetch, generation, after, body, last } = piece;
        let mut building = match self.building.take() {
            Some(building) if building.fetch == fetch => building,
            older if after.pieces == 0 => {
                // Dropping the older fetch deletes its data. Do this before the new fetch starts.
                drop(older);
                let sink = open(generation)?;
                tracing::info!(%group, fetch, slot = after.slot, generation, "fetching a snapshot");
                Building { fetch, sink, chain: Chain::new(Slot(after.slot)), bytes: 0 }
            }
            other => {
                self.building = other;
                return Ok(HostInput::SnapshotBroken { group, fetch });
            }
        };
        if !building.continues(after) {
            self.building = Some(building);
            return Ok(HostInput::PieceStrange { group, fetch, piece: after.pieces });
        }
        building.chain.add(&body);
        building.bytes += body.len() as u64;
        building.sink.piece(body)?;
        let bytes = building.bytes;
        if last {
            let meta = building.sink.finish()?;
            tracing::info!(%group, fetch, slot = meta.slot.0, bytes, "snapshot fetched");
            return Ok(HostInput::SnapshotStored { group, fetch, meta });
        }
        let have = building.chain.prefix();
        tracing::debug!(%group, fetch, piece = after.pieces, bytes, "snapshot piece stored");
        self.building = Some(building);
        Ok(HostInput::PieceStored { group, fetch, have })
    }
}

impl Building {
    fn continues(&self, after: SnapshotPrefix) -> bool {
        if mutant!(SnapshotsMixed) {
            return after.pieces == self.chain.prefix().pieces;
        }
        after == self.chain.prefix()
    }
}

//! Transfers a checkpoint to another replica in pieces. The first piece has a header. The last
//! piece has a trailer, which proves that nothing is missing.
//!
//! Every state machine uses this format. Only two things depend on the state machine: the layout of
//! the key-value pairs, and the *record*. The record is the metadata that the state machine stores
//! with a checkpoint. `kv.proto` in `conclave-api` documents the encoding.

use std::{fmt, iter::Peekable, sync::Arc};

use bytes::Bytes;
use conclave_consensus::{Ballot, Membership, ReplicaId, Slot, SnapshotMeta, mutant};
use crc32fast::Hasher;
use prost::Message;

use crate::{Checkpoint, Scan, SnapshotSink, SnapshotSource, StateBuilder, StateError, StateView};

/// Maximum slot and maximum ballot round in a snapshot. The receiving replica starts from the
/// snapshot's slot and round, and keeps increasing both. `PieceSink` refuses numbers above this
/// limit, so that slots and rounds never overflow.
const NUMBER_MAX: u64 = 1 << 62;
/// Maximum number of bytes that a key-value pair needs in a piece, in addition to its key and
/// value.
const PAIR_OVERHEAD_BYTES: usize = 24;

#[derive(Clone, PartialEq, prost::Message)]
struct Piece {
    #[prost(message, optional, tag = "1")]
    header: Option<Header>,
    #[prost(message, repeated, tag = "2")]
    pairs: Vec<Pair>,
    #[prost(message, optional, tag = "3")]
    trailer: Option<Trailer>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Header {
    #[prost(uint32, tag = "1")]
    format: u32,
    #[prost(uint64, tag = "2")]
    slot: u64,
    #[prost(uint64, tag = "3")]
    ballot_config: u64,
    #[prost(uint64, tag = "4")]
    ballot_round: u64,
    #[prost(uint64, tag = "5")]
    ballot_replica: u64,
    #[prost(bytes = "bytes", tag = "6")]
    config: Bytes,
    #[prost(bytes = "bytes", tag = "7")]
    record: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Pair {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Trailer {
    #[prost(uint64, tag = "1")]
    pairs: u64,
    #[prost(uint32, tag = "2")]
    crc: u32,
}

/// Sends a checkpoint in pieces.
pub struct PieceSource {
    meta: SnapshotMeta,
    /// Keeps the state unchanged during the transfer.
    _view: Arc<dyn StateView>,
    pairs: Peekable<Scan<'static>>,
    /// The content of the header: the format and the record. `None` after the header was sent.
    header: Option<(u32, Result<Bytes, StateError>)>,
    done: bool,
    tally: Tally,
}

impl fmt::Debug for PieceSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PieceSource")
            .field("meta", &self.meta)
            .field("done", &self.done)
            .finish_non_exhaustive()
    }
}

impl PieceSource {
    /// Creates a source that sends the checkpoint of `view`. `pairs` are the keys and values to
    /// send, and `format` is the version of their layout. `record` is the state machine's record
    /// for the receiver. If `record` is an error, the first call of `next` returns this error.
    ///
    /// Returns `None` if there is no checkpoint. Also returns `None` if the checkpoint is at slot
    /// 0, because no replica needs such a checkpoint.
    #[must_use]
    pub fn new(
        view: Arc<dyn StateView>,
        format: u32,
        record: Result<Bytes, StateError>,
        pairs: Scan<'static>,
    ) -> Option<Self> {
        let meta = view.checkpoint()?.meta;
        (meta.slot > Slot(0)).then(|| Self {
            meta,
            _view: view,
            pairs: pairs.peekable(),
            header: Some((format, record)),
            done: false,
            tally: Tally::default(),
        })
    }
}

impl SnapshotSource for PieceSource {
    fn meta(&self) -> SnapshotMeta {
        self.meta.clone()
    }

    fn next(&mut self, bytes_max: usize) -> Result<Option<Bytes>, StateError> {
        if self.done {
            return Ok(None);
        }
        let mut piece = Piece::default();
        let mut size_bytes = 0;
        if let Some((format, record)) = self.header.take() {
            let SnapshotMeta { slot, ballot, config, .. } = &self.meta;
            let header = Header {
                format,
                slot: slot.0,
                ballot_config: ballot.config,
                ballot_round: ballot.round,
                ballot_replica: ballot.replica.0,
                config: config.encode(),
                record: record?,
            };
            size_bytes += header.encoded_len();
            piece.header = Some(header);
        }
        loop {
            match self.pairs.peek() {
                None => {
                    piece.trailer = Some(self.tally.trailer());
                    self.done = true;
                    break;
                }
                Some(Ok((key, value))) => {
                    size_bytes += key.len() + value.len() + PAIR_OVERHEAD_BYTES;
                    if size_bytes > bytes_max && !piece.pairs.is_empty() {
                        break;
                    }
                }
                Some(Err(_)) => {}
            }
            if let Some(pair) = self.pairs.next() {
                let (key, value) = pair?;
                self.tally.add(&key, &value);
                piece.pairs.push(Pair { key, value });
            }
        }
        Ok(Some(piece.encode_to_vec().into()))
    }
}

/// Counts and hashes the key-value pairs of a transfer, for the trailer in the last piece.
#[derive(Default)]
struct Tally {
    pairs: u64,
    hasher: Hasher,
}

impl Tally {
    fn add(&mut self, key: &[u8], value: &[u8]) {
        self.pairs += 1;
        for bytes in [key, value] {
            self.hasher.update(&(bytes.len() as u32).to_le_bytes());
            self.hasher.update(bytes);
        }
    }

    fn trailer(&self) -> Trailer {
        Trailer { pairs: self.pairs, crc: self.hasher.clone().finalize() }
    }
}

/// Checks the format and the state machine's record of a received snapshot.
pub type HeaderCheck = fn(format: u32, record: &[u8]) -> Result<(), StateError>;

/// Receives a checkpoint in pieces. After an invalid piece, or a piece out of order, the sink
/// refuses all further pieces.
pub struct PieceSink {
    builder: Option<Box<dyn StateBuilder>>,
    checkpoint: Option<Checkpoint>,
    generation: u64,
    check: HeaderCheck,
    tally: Tally,
    complete: bool,
}

impl fmt::Debug for PieceSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PieceSink")
            .field("pairs", &self.tally.pairs)
            .field("complete", &self.complete)
            .finish_non_exhaustive()
    }
}

impl PieceSink {
    /// Creates a sink that builds a state from the pieces. The new state gets the number
    /// `generation`. The sink calls `check` before it builds anything.
    #[must_use]
    pub fn new(builder: Box<dyn StateBuilder>, generation: u64, check: HeaderCheck) -> Self {
        Self {
            builder: Some(builder),
            checkpoint: None,
            generation,
            check,
            tally: Tally::default(),
            complete: false,
        }
    }

    fn take(&mut self, bytes: Bytes, builder: &mut dyn StateBuilder) -> Result<(), StateError> {
        let piece = Piece::decode(bytes).map_err(|_| damaged("a snapshot piece is malformed"))?;
        if self.complete {
            return Err(damaged("a snapshot has data after its trailer"));
        }
        match (piece.header, &self.checkpoint) {
            (Some(header), None) => self.checkpoint = Some(self.read(header)?),
            (None, Some(_)) => {}
            (Some(_), Some(_)) => return Err(damaged("a snapshot has two headers")),
            (None, None) => return Err(damaged("a snapshot has no header")),
        }
        let tally = &mut self.tally;
        builder.add(&mut piece.pairs.into_iter().map(|Pair { key, value }| {
            tally.add(&key, &value);
            (key, value)
        }))?;
        if let Some(trailer) = piece.trailer {
            let whole = trailer == self.tally.trailer() || mutant!(SnapshotsMixed);
            if !whole {
                return Err(damaged("a snapshot does not match its trailer"));
            }
            self.complete = true;
        }
        Ok(())
    }

    fn read(&self, header: Header) -> Result<Checkpoint, StateError> {
        if header.slot == 0 || header.slot > NUMBER_MAX || header.ballot_round > NUMBER_MAX {
            return Err(damaged("a snapshot has an invalid slot or ballot"));
        }
        (self.check)(header.format, &header.record)?;
        let ballot = Ballot {
            config: header.ballot_config,
            round: header.ballot_round,
            replica: ReplicaId(header.ballot_replica),
        };
        let config = Membership::decode(&header.config)
            .map_err(|_| damaged("a snapshot has an invalid membership"))?;
        let generation = self.generation;
        let meta = SnapshotMeta { slot: Slot(header.slot), ballot, config, generation };
        Ok(Checkpoint { meta, record: header.record })
    }
}

impl SnapshotSink for PieceSink {
    fn piece(&mut self, bytes: Bytes) -> Result<(), StateError> {
        let mut builder =
            self.builder.take().ok_or_else(|| damaged("this snapshot was refused before"))?;
        self.take(bytes, &mut *builder)?;
        self.builder = Some(builder);
        Ok(())
    }

    fn finish(self: Box<Self>) -> Result<SnapshotMeta, StateError> {
        match (self.builder, self.checkpoint) {
            (Some(builder), Some(checkpoint)) if self.complete => {
                let meta = checkpoint.meta.clone();
                builder.finish(checkpoint)?;
                Ok(meta)
            }
            _ => Err(damaged("a snapshot is incomplete")),
        }
    }
}

fn damaged(why: &str) -> StateError {
    StateError::Damaged(why.to_owned())
}

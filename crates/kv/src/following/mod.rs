//! Lets a store follow another cluster, its *source*, until an operator *promotes* the store.
//!
//! A store follows from its first checkpoint on, or never. A program outside the cluster reads the
//! source, and proposes [`Batch`]es.
//!
//! # Rules
//!
//! 1. The store refuses the writes of clients, and its leases do not expire.
//! 2. The store applies the revision `r` as a whole, and only on top of `r - 1`. It skips the
//!    revisions that it has already. So a repeated batch and a second program do no harm.
//! 3. Only a batch that closes a *gap* can leave out revisions. Such a batch also compacts these
//!    revisions, and ends the watches that need them.
//! 4. A batch can be larger than a log entry. Its pieces are replicated state, and have no effect
//!    before the last one.
//! 5. The promotion gives each lease its full time. After it, the store refuses all batches.
//! 6. A store that has never had a key accepts one batch that [fills](Batch::fills) it, although it
//!    does not follow. This restores the store `default` of a running cluster.

mod batch;

use std::ops::Bound;

use bytes::Bytes;
pub use conclave_api::conclave::kv::v1::FollowPiece;
use conclave_api::{
    conclave::kv::v1::command::{FeatureOperation, Operation},
    errors::EtcdError,
};
use conclave_storage::{StateError, StateStore, StateView};
use prost::Message;

#[doc(hidden)]
pub use self::batch::Restore;
pub use self::batch::{Batch, Source, Users};
use crate::{
    auth::Change,
    command::{self, AnyOperation, Revision},
    layout::damaged,
    read_txn::only_reads,
};

/// Maximum size of an encoded batch. The store refuses the pieces of a larger one.
pub const BATCH_BYTES_MAX: usize = 256 << 20;
/// The revision of a store that has never had a key.
pub const UNUSED_REVISION: i64 = 1;
/// The error for a client's write to a store that follows, and for a batch to any other store.
pub const REFUSED: EtcdError = EtcdError::NotCapable;
/// The error for a batch or a piece that does not continue what the store has.
pub const OUT_OF_ORDER: EtcdError = EtcdError::FutureRev;

/// The key of [`Following`] in the state engine, and the prefix of the collected pieces. It is
/// greater than all other keys.
const KEY: u8 = b'y';

/// What a store knows about its source.
#[derive(Clone, PartialEq, Message)]
#[non_exhaustive]
pub struct Following {
    /// The source. `None` after the promotion.
    #[prost(message, optional, tag = "1")]
    pub source: Option<Source>,
    /// The newest known revision of the source.
    #[prost(int64, tag = "2")]
    pub source_revision: i64,
    /// The time at which the source last answered, in seconds since 1970.
    #[prost(uint64, tag = "3")]
    pub contact_seconds: u64,
    /// Whether a gap is only partly closed. The source never had the store's present keys.
    #[prost(bool, tag = "4")]
    pub is_partial: bool,
    /// The history before this revision is not the source's history.
    #[prost(int64, tag = "5")]
    gap_end: i64,
    /// The checksum of the batch whose pieces the store collects.
    #[prost(fixed32, tag = "6")]
    checksum: u32,
    #[prost(message, optional, tag = "30")]
    restore: Option<Restore>,
}

/// Encodes a piece as a command. The reply is [`Reply::Registry`](crate::Reply::Registry).
#[must_use]
pub fn command(piece: &FollowPiece) -> Bytes {
    command::encode(Revision::Next, 27, piece)
}

/// Lets a store follow `source`. Call this before the store opens, and after its
/// [import](crate::snapshot_file::import_at_level) at the level of
/// [`Feature::Tenants`](crate::feature::Feature::Tenants).
///
/// # Errors
/// Fails if the store has no checkpoint, or if the engine fails.
pub fn begin(store: &dyn StateStore, source: Source, now_seconds: u64) -> Result<(), StateError> {
    let checkpoint = store.checkpoint().ok_or_else(|| damaged("the import left no checkpoint"))?;
    let record = Following {
        source: Some(source),
        source_revision: crate::state::read_record(&checkpoint.record)?.top_revision,
        contact_seconds: now_seconds,
        ..Following::default()
    };
    let mut follower = Follower { record, is_changed: true, ..Follower::default() };
    store.ingest(checkpoint, &mut follower.freeze().into_iter())
}

/// The replicated state of this module.
#[derive(Debug, Default)]
pub(crate) struct Follower {
    record: Following,
    /// The first pieces of a batch.
    pieces: Vec<Bytes>,
    /// The number of pieces in the last checkpoint.
    stored_pieces: usize,
    /// The number of `pieces` that the last checkpoint has already.
    unchanged_pieces: usize,
    is_changed: bool,
}

impl Follower {
    pub(crate) fn load(view: &dyn StateView) -> Result<Self, StateError> {
        let mut loaded = Self::default();
        for pair in view.scan(Bound::Included(&[KEY])) {
            let (key, value) = pair?;
            if key[..] == [KEY] {
                loaded.record = Following::decode(value)
                    .map_err(|_| damaged("the record of the source is malformed"))?;
            } else if key == piece_key(loaded.pieces.len()) {
                loaded.pieces.push(value);
            } else {
                break;
            }
        }
        let count = loaded.pieces.len();
        Ok(Self { stored_pieces: count, unchanged_pieces: count, ..loaded })
    }

    /// Returns the changed pairs for a checkpoint, in key order. `None` removes a pair.
    pub(crate) fn freeze(&mut self) -> Vec<(Bytes, Option<Bytes>)> {
        if !std::mem::take(&mut self.is_changed) {
            return Vec::new();
        }
        let count = self.pieces.len();
        let changed = self.unchanged_pieces..count.max(self.stored_pieces);
        (self.stored_pieces, self.unchanged_pieces) = (count, count);
        let record = (Bytes::from_static(&[KEY]), Some(self.record.encode_to_vec().into()));
        let pieces = changed.map(|index| (piece_key(index), self.pieces.get(index).cloned()));
        std::iter::once(record).chain(pieces).collect()
    }

    fn size_bytes(&self) -> usize {
        self.pieces.iter().map(Bytes::len).sum()
    }

    /// Estimates the memory of the pieces. Each has a handle, and a counter once it is shared.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.size_bytes() + self.pieces.len() * 2 * size_of::<Bytes>()
    }

    /// `None` if the store does not follow.
    pub(crate) fn following(&self) -> Option<&Following> {
        self.record.source.is_some().then_some(&self.record)
    }

    pub(crate) fn restore(&self) -> Option<Restore> {
        self.record.restore
    }

    /// No watch may see the history before this revision.
    pub(crate) fn gap_end(&self) -> i64 {
        self.record.gap_end
    }

    /// Whether the store must refuse this operation because it follows.
    pub(crate) fn refuses(&self, operation: &AnyOperation) -> bool {
        self.following().is_some()
            && match operation {
                AnyOperation::Basic(Operation::Txn(request)) => !only_reads(request),
                AnyOperation::Basic(Operation::Compaction(_)) => false,
                AnyOperation::Basic(_) => true,
                AnyOperation::Feature(FeatureOperation::ChangeAuth(request)) => {
                    !matches!(request.change, Some(Change::IssueToken(_)))
                }
                AnyOperation::Feature(_) => false,
            }
    }

    /// Adds a piece. Returns the encoded batch if it is complete.
    fn collect(&mut self, piece: FollowPiece) -> Result<Option<Bytes>, EtcdError> {
        let FollowPiece { checksum, index, is_last, data, .. } = piece;
        self.is_changed = true;
        if index == 0 && is_last {
            return Ok(Some(data));
        }
        if index == 0 {
            self.take_pieces();
            self.record.checksum = checksum;
        }
        if checksum != self.record.checksum || index as usize != self.pieces.len() {
            return Err(OUT_OF_ORDER);
        }
        // The copy lets the node free the buffer in which the log entry has arrived.
        self.pieces.push(Bytes::copy_from_slice(&data));
        if self.size_bytes() > BATCH_BYTES_MAX {
            self.take_pieces();
            return Err(EtcdError::RequestTooLarge);
        }
        if !is_last {
            return Ok(None);
        }
        let batch = self.take_pieces().concat();
        if crc32fast::hash(&batch) == checksum { Ok(Some(batch.into())) } else { Err(OUT_OF_ORDER) }
    }

    fn take_pieces(&mut self) -> Vec<Bytes> {
        self.unchanged_pieces = 0;
        std::mem::take(&mut self.pieces)
    }
}

fn piece_key(index: usize) -> Bytes {
    [&[KEY][..], &(index as u32).to_be_bytes()].concat().into()
}

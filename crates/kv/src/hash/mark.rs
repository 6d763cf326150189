//! Calculates checksums of the whole state. Replicas compare these checksums to find out whether
//! their states are equal.
//!
//! The history has revisions. So a replica can hash the history up to an earlier revision in the
//! background, while it continues to apply commands. But leases, users, alarms and registered nodes
//! have no revisions. For these, the replicas need a common position in the log. A *mark* is a
//! command that provides this position. When a replica applies a mark, it remembers the current
//! revision, the compaction revision, and the checksum of the data that has no revisions.
//!
//! During a calculation, the state engine cannot free the space of replaced data. So the replicas
//! compare a large store in parts, with a new mark for each part.
//!
//! A mark changes nothing. Replicas of older versions skip the mark, and still have the same state
//! as the other replicas. So marks need no feature level.

use bytes::Bytes;
use conclave_api::{conclave::kv::v1::CheckpointRecord, errors::EtcdError};
use conclave_consensus::Slot;
use crc32fast::Hasher;
use prost::Message;

use super::Hashing;
use crate::{command::KvError, reader::Reader, state::State};

/// Version of the checksum calculation. Replicas must not compare their checksums if this number
/// differs between them. Increase this number whenever a code change results in a different
/// checksum for the same state.
pub const CHECKSUM_FORMAT: u32 = 2;

/// The checksum of a part of the keys, and of all data outside the key space.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checksum {
    /// The checksum.
    pub value: u64,
    /// The last key of the part. `None` if there are no further keys.
    pub last_key: Option<Bytes>,
}

/// The data that a replica keeps about the last *mark*, a command at which all replicas compare
/// their states.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Mark {
    slot: Slot,
    revision: i64,
    compact_revision: i64,
    /// The checksum of leases, users, alarms and registered nodes, which have no revisions.
    rest: u32,
}

impl Mark {
    /// Applies a *mark*, a command at which all replicas compare their states. This hashes all
    /// leases and users, so the duration depends on their number.
    pub(crate) fn new(slot: Slot, state: &State) -> Self {
        let mut hasher = Hasher::new();
        // Ignore the number of the storage format: members with different versions of Conclave can
        // store the same state in different formats.
        let record = CheckpointRecord { format: 0, ..state.record() };
        hasher.update(&record.encode_to_vec());
        state.leases.hash(&mut hasher);
        state.auth.hash(&mut hasher);
        if let Some(across) = &state.across {
            across.hash(&mut hasher);
        }
        let (revision, compact_revision) = (state.readable, state.compacted);
        Self { slot, revision, compact_revision, rest: hasher.finalize() }
    }
}

/// A running calculation of a replica's checksum at a *mark*. A mark is a log entry at which all
/// replicas compare their states. While this value exists, the state engine keeps the data that the
/// calculation reads.
pub struct Checksumming {
    hashing: Option<Hashing>,
    mark: Mark,
}

impl std::fmt::Debug for Checksumming {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Checksumming").field("mark", &self.mark).finish_non_exhaustive()
    }
}

impl Checksumming {
    /// Reads about `bytes_max` more bytes of the state. Returns the checksum when the requested
    /// range of keys is complete, and `None` before that. Replicas with the same state get the same
    /// checksum.
    ///
    /// # Errors
    /// Errors of the state engine.
    pub fn advance(&mut self, bytes_max: usize) -> Result<Option<Checksum>, KvError> {
        if let Some(hashing) = &mut self.hashing
            && hashing.advance(bytes_max)?
        {
            return Ok(None);
        }
        let (history, last_key) = self.hashing.take().map_or((0, None), Hashing::finish);
        let value = u64::from(history) << 32 | u64::from(self.mark.rest);
        Ok(Some(Checksum { value, last_key }))
    }
}

impl Reader {
    /// The log position of the last *mark* that this replica has applied. A mark is a command at
    /// which all replicas compare their states; see [`command::mark`](crate::command::mark). The
    /// replica forgets the mark when it is reopened or receives a snapshot.
    #[must_use]
    pub fn last_mark(&self) -> Option<Slot> {
        self.shared.state.peek().mark.map(|mark| mark.slot)
    }

    /// Begins to calculate the checksum of the state at the last *mark*. A mark is a command at
    /// which all replicas compare their states. `last_mark` is the log position of the last mark.
    ///
    /// The checksum starts after the key `after`, and covers about `part_bytes` bytes of keys and
    /// values. If `after` is empty, the checksum starts at the first key.
    ///
    /// # Errors
    /// `Compacted` if the replica has applied another mark or a compaction since `last_mark`. Also
    /// errors of the state engine.
    pub fn checksum(
        &self,
        last_mark: Slot,
        after: &[u8],
        part_bytes: usize,
    ) -> Result<Checksumming, KvError> {
        let mut found = None;
        let hashing = Hashing::begin(&self.shared, after, part_bytes, |state| {
            found = state
                .mark
                .filter(|mark| mark.slot == last_mark && mark.compact_revision == state.compacted);
            found.map(|mark| mark.revision).ok_or(EtcdError::Compacted)
        })?;
        let mark = found.ok_or(EtcdError::Compacted)?;
        Ok(Checksumming { hashing: Some(hashing), mark })
    }
}

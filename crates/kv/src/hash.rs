//! Calculates a checksum of the history. The checksum does not depend on where the parts of the
//! history are stored.
//!
//! The checksum covers the history that a reader can observe. A *generation* is the result of one
//! change of one key. For each key, the checksum includes:
//!
//! - the newest generation at or below the compaction revision, if it is not a deletion;
//! - every later generation up to the requested revision.
//!
//! The checksum ignores older generations, even if the state engine has not removed them yet.
//!
//! The state engine also has an index with the newest generation of each key, and most reads use
//! only this index. If an index entry contradicts the history, the checksum includes that entry
//! too. So the checksum also reveals a wrong index.
//!
//! A calculation can cover only a *part* of the keys. A part begins after a given key. The part
//! ends with the key at which it reaches the requested size. Ignored generations do not count
//! towards this size. So replicas with the same history end the part at the same key.

mod mark;

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use conclave_storage::StateError;
use crc32fast::Hasher;

pub(crate) use self::mark::Mark;
pub use self::mark::{CHECKSUM_FORMAT, Checksum, Checksumming};
use crate::{
    command::KvError,
    layout::Numbers,
    observable::{Generation, Merged, Moment},
    state::{Shared, State},
};

/// The fixed cost of each version of a key, in bytes. A version adds this cost and the length of
/// its data to the size of a *part*. A part is the range of keys that one calculation covers.
/// Without this fixed cost, a part with many tiny versions would take too long.
const GENERATION_BYTES: usize = 100;
/// The hasher gets its input in blocks of about this size. It is many times slower with short
/// inputs, such as a key or a number.
const BLOCK_BYTES: usize = 16 << 10;

/// A checksum and the revisions that it covers.
pub(crate) struct Hashed {
    pub(crate) hash: u32,
    pub(crate) revision: i64,
    pub(crate) compact_revision: i64,
    pub(crate) newest_revision: i64,
}

/// Hashes the history up to a revision. Zero or less means the newest revision.
pub(crate) fn history(shared: &Shared, asked: i64) -> Result<Hashed, KvError> {
    let mut newest_revision = 0;
    let mut hashing = Hashing::begin(shared, &[], usize::MAX, |state| {
        newest_revision = state.readable;
        if asked > 0 && asked < state.compacted {
            return Err(EtcdError::Compacted);
        }
        if asked > state.readable {
            return Err(EtcdError::FutureRev);
        }
        Ok(if asked <= 0 { state.readable } else { asked })
    })?;
    while hashing.advance(usize::MAX)? {}
    let Counted { revision, compacted: compact_revision, .. } = hashing.counted;
    let (hash, _) = hashing.finish();
    Ok(Hashed { hash, revision, compact_revision, newest_revision })
}

/// A running calculation of the checksum. The calculation reads a view of the history. Later
/// changes do not affect this view. As long as this value exists, the state engine keeps the data
/// of the view.
pub(crate) struct Hashing {
    counted: Counted,
    /// Keep this field last: `counted` can share a payload with the head, and must drop it first.
    generations: Merged,
}

impl Hashing {
    /// Begins a checksum of the current state. The checksum starts after the key `after`, and
    /// covers about `part_bytes` bytes of keys and values. `choose` returns the last revision to
    /// include, or the reason why the checksum is not possible.
    pub(crate) fn begin(
        shared: &Shared,
        after: &[u8],
        part_bytes: usize,
        choose: impl FnOnce(&State) -> Result<i64, EtcdError>,
    ) -> Result<Self, KvError> {
        let state = shared.state.read_long();
        let revision = choose(&state)?;
        let moment = Moment::of(shared, &state);
        drop(state);
        let counted = Counted {
            hasher: Hasher::new(),
            block: Vec::new(),
            compacted: moment.compacted,
            revision,
            candidate: None,
            bytes_left: part_bytes,
            last_key: None,
        };
        Ok(Self { counted, generations: moment.checked(after, revision) })
    }

    /// Adds the next generations to the checksum, about `bytes_max` bytes in total. Returns false
    /// after the last generation of the part.
    pub(crate) fn advance(&mut self, bytes_max: usize) -> Result<bool, StateError> {
        let mut bytes = 0;
        while bytes < bytes_max {
            let Some(generation) = self.generations.next().transpose()? else {
                self.counted.last_key = None;
                return Ok(false);
            };
            bytes += generation.key().len() + generation.value().len();
            if !self.counted.add(generation) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the checksum. Call this function after the last generation was added. If the part is
    /// full, more keys may follow, so the function also returns the part's last key.
    pub(crate) fn finish(mut self) -> (u32, Option<Bytes>) {
        let last_key = self.counted.last_key.take();
        let mut hasher = self.counted.finish();
        if let Some(contradictions) = &self.generations.engine.contradictions {
            hasher.combine(contradictions);
        }
        // The checksum of an empty history would be 0. Return 1 instead, because answers in JSON
        // omit fields with the value 0.
        (hasher.finalize().max(1), last_key)
    }
}

/// Hashes only those generations that readers can observe. See
/// [`observable`](crate::observable).
struct Counted {
    hasher: Hasher,
    /// The input that `hasher` has not got yet.
    block: Vec<u8>,
    compacted: i64,
    revision: i64,
    /// The current key's newest generation at or below the compaction revision. The scan may still
    /// find a newer such generation. The checksum ignores all older generations of the key.
    candidate: Option<Generation>,
    /// The number of bytes left until the current part (range of keys) is full.
    bytes_left: usize,
    /// The last key of the current part. `None` until the part has reached its size.
    last_key: Option<Bytes>,
}

impl Counted {
    /// Adds a generation. Returns false if the part has ended before this generation.
    fn add(&mut self, generation: Generation) -> bool {
        let key = generation.key();
        if self.candidate.as_ref().is_some_and(|candidate| candidate.key() != key) {
            self.count_candidate();
        }
        if self.last_key.as_ref().is_some_and(|last_key| last_key != key) {
            return false;
        }
        if generation.numbers.modified > self.revision {
            return true;
        }
        if generation.numbers.modified <= self.compacted {
            self.candidate = Some(generation);
        } else {
            self.count_candidate();
            self.count(&generation);
        }
        true
    }

    fn count_candidate(&mut self) {
        if let Some(candidate) = self.candidate.take()
            && !candidate.numbers.is_deletion()
        {
            self.count(&candidate);
        }
    }

    fn count(&mut self, generation: &Generation) {
        let (key, value) = (generation.key(), generation.value());
        for bytes in [key, value] {
            self.block.extend_from_slice(&(bytes.len() as u64).to_le_bytes());
            if self.block.len() + bytes.len() > BLOCK_BYTES {
                self.hasher.update(&self.block);
                self.hasher.update(bytes);
                self.block.clear();
            } else {
                self.block.extend_from_slice(bytes);
            }
        }
        let Numbers { created, modified, version, lease } = generation.numbers;
        let numbers = [created, modified, version, lease].map(i64::to_le_bytes);
        self.block.extend_from_slice(numbers.as_flattened());
        let bytes = GENERATION_BYTES + key.len() + value.len();
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        if self.bytes_left == 0 && self.last_key.is_none() {
            self.last_key = Some(Bytes::copy_from_slice(key));
        }
    }

    fn finish(mut self) -> Hasher {
        self.count_candidate();
        self.hasher.update(&self.block);
        self.hasher
    }
}

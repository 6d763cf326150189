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

use std::{cmp::Ordering, iter::Peekable, sync::Arc, vec};

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use conclave_storage::{Scan, StateError, StateView};
use crc32fast::Hasher;

pub(crate) use self::mark::Mark;
pub use self::mark::{CHECKSUM_FORMAT, Checksum, Checksumming};
use crate::{
    command::KvError,
    generations::{Generations, index_after},
    head::HeadEntry,
    layout::{self, INDEXED_BYTES_MAX, Numbers},
    observable::{self, Generation},
    state::{Shared, State},
};

/// The fixed cost of each version of a key, in bytes. A version adds this cost and the length of
/// its data to the size of a *part*. A part is the range of keys that one calculation covers.
/// Without this fixed cost, a part with many tiny versions would take too long.
const GENERATION_BYTES: usize = 100;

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
    /// The generations that the state engine might not have yet, ordered by key and revision.
    pending: Peekable<vec::IntoIter<HeadEntry>>,
    engine: Engine,
    counted: Counted,
    /// A clone of [`State::pages`]. While this clone exists, the state knows that `pending` may
    /// still share payloads with the head.
    ///
    /// Keep this field last: it must be dropped after `pending`, and Rust drops fields in order.
    _pages: Arc<()>,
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
        let (pages, mut pending, view, compacted, revision);
        {
            let state = shared.state.read_long();
            revision = choose(&state)?;
            compacted = state.compacted;
            pages = Arc::clone(&state.pages);
            // Copy the head (the newest changes, in memory) and take the view of the state engine
            // under one lock. Without the lock, a change could move from the head to the engine
            // between these steps, and the checksum would miss it.
            let counts =
                |entry: &&HeadEntry| entry.numbers.modified <= revision && entry.key() > after;
            pending = state.head.pending().filter(counts).cloned().collect::<Vec<_>>();
            view = shared.store.view();
        }
        observable::sort(&mut pending);
        let counted = Counted {
            hasher: Hasher::new(),
            compacted,
            revision,
            candidate: None,
            bytes_left: part_bytes,
            last_key: None,
        };
        let engine = Engine::new(&*view, after)?;
        Ok(Self { pending: pending.into_iter().peekable(), engine, counted, _pages: pages })
    }

    /// Adds the next generations to the checksum, about `bytes_max` bytes in total. Returns false
    /// after the last generation of the part.
    pub(crate) fn advance(&mut self, bytes_max: usize) -> Result<bool, StateError> {
        let mut bytes = 0;
        while bytes < bytes_max {
            let order = match (self.pending.peek(), &self.engine.next) {
                (None, None) => {
                    self.counted.last_key = None;
                    return Ok(false);
                }
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some(entry), Some(stored)) => (entry.key(), entry.numbers.modified)
                    .cmp(&(&stored.key, stored.numbers.modified)),
            };
            if order.is_ge() {
                let Some(stored) = self.engine.take(&mut self.counted.hasher)? else { continue };
                bytes += stored.key.len() + stored.value.len();
                // A generation can be both in memory and in the state engine. Hash it only once.
                // The overlap begins when a checkpoint writes the generation, and ends when the
                // generation is removed from memory.
                if order.is_gt() && !self.counted.add(&stored.key, &stored.numbers, &stored.value) {
                    return Ok(false);
                }
            } else if let Some(entry) = self.pending.next() {
                bytes += entry.payload.len();
                if !self.counted.add(entry.key(), &entry.numbers, entry.value()) {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Returns the checksum. Call this function after the last generation was added. If the part is
    /// full, more keys may follow, so the function also returns the part's last key.
    pub(crate) fn finish(mut self) -> (u32, Option<Bytes>) {
        let last_key = self.counted.last_key.take();
        (self.counted.finish(), last_key)
    }
}

/// Hashes only those generations that readers can observe. See [`observable`].
struct Counted {
    hasher: Hasher,
    compacted: i64,
    revision: i64,
    /// The current key's newest generation at or below the compaction revision. The scan may still
    /// find a newer such generation. The checksum ignores all older generations of the key.
    candidate: Option<(Bytes, Numbers, Bytes)>,
    /// The number of bytes left until the current part (range of keys) is full.
    bytes_left: usize,
    /// The last key of the current part. `None` until the part has reached its size.
    last_key: Option<Bytes>,
}

impl Counted {
    /// Adds a generation. Returns false if the part has ended before this generation.
    fn add(&mut self, key: &[u8], numbers: &Numbers, value: &[u8]) -> bool {
        if self.candidate.as_ref().is_some_and(|(candidate, ..)| candidate != key) {
            self.count_candidate();
        }
        if self.last_key.as_ref().is_some_and(|last_key| last_key != key) {
            return false;
        }
        if numbers.modified > self.revision {
            return true;
        }
        if numbers.modified <= self.compacted {
            self.candidate =
                Some((Bytes::copy_from_slice(key), *numbers, Bytes::copy_from_slice(value)));
        } else {
            self.count_candidate();
            self.count(key, numbers, value);
        }
        true
    }

    fn count_candidate(&mut self) {
        if let Some((key, numbers, value)) =
            self.candidate.take().filter(|(_, numbers, _)| !numbers.is_deletion())
        {
            self.count(&key, &numbers, &value);
        }
    }

    fn count(&mut self, key: &[u8], numbers: &Numbers, value: &[u8]) {
        let Numbers { created, modified, version, lease } = numbers;
        for bytes in [key, value] {
            self.hasher.update(&(bytes.len() as u64).to_le_bytes());
            self.hasher.update(bytes);
        }
        for number in [created, modified, version, lease] {
            self.hasher.update(&number.to_le_bytes());
        }
        let bytes = GENERATION_BYTES + key.len() + value.len();
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        if self.bytes_left == 0 && self.last_key.is_none() {
            self.last_key = Some(Bytes::copy_from_slice(key));
        }
    }

    fn finish(mut self) -> u32 {
        self.count_candidate();
        // The checksum of an empty history would be 0. Return 1 instead, because answers in JSON
        // omit fields with the value 0.
        self.hasher.finalize().max(1)
    }
}

/// Iterates over the generations in the state engine, in order, and compares the newest generation
/// of each key with the index.
struct Engine {
    scan: Generations,
    next: Option<Generation>,
    index: Peekable<Scan<'static>>,
}

impl Engine {
    /// Creates an iterator over the generations of the keys that follow `after`.
    fn new(view: &dyn StateView, after: &[u8]) -> Result<Self, StateError> {
        let index = index_after(view, after).peekable();
        let mut engine = Self { scan: Generations::after(view, after)?, next: None, index };
        engine.next = engine.read()?;
        Ok(engine)
    }

    /// Returns the current generation and moves to the next one. Also hashes any index entries that
    /// contradict the generations.
    fn take(&mut self, hasher: &mut Hasher) -> Result<Option<Generation>, StateError> {
        let next = self.read()?;
        let taken = std::mem::replace(&mut self.next, next);
        if let Some(newest) = taken
            .as_ref()
            .filter(|taken| self.next.as_ref().is_none_or(|next| next.key != taken.key))
        {
            self.check_index(newest, hasher)?;
        }
        Ok(taken)
    }

    fn read(&mut self) -> Result<Option<Generation>, StateError> {
        self.scan.next().map(|pair| pair.and_then(observable::read)).transpose()
    }

    /// Compares the newest generation of a key with the index. If this key is the last one, the
    /// index must have no further entries.
    fn check_index(&mut self, newest: &Generation, hasher: &mut Hasher) -> Result<(), StateError> {
        let mut is_found = false;
        while let Some(pair) = self.index.peek() {
            let (index_key, entry) = pair.as_ref().map_err(Clone::clone)?;
            let order = layout::user_key(index_key)?.as_slice().cmp(&newest.key);
            if order.is_gt() && self.next.is_some() {
                break;
            }
            if order.is_eq() && is_entry_of(entry, newest)? {
                is_found = true;
            } else {
                hasher.update(index_key);
                hasher.update(entry);
            }
            self.index.next();
        }
        if !is_found && !newest.numbers.is_deletion() {
            hasher.update(&newest.key);
        }
        Ok(())
    }
}

/// Whether an entry of the index matches `newest`, the newest generation of its key.
fn is_entry_of(entry: &[u8], newest: &Generation) -> Result<bool, StateError> {
    let (numbers, value_at) = layout::read_index(entry)?;
    let has_value = match value_at {
        Some(at) => entry[at..] == newest.value[..],
        None => newest.value.len() > INDEXED_BYTES_MAX,
    };
    Ok(numbers == newest.numbers && has_value)
}

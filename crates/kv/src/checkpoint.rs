//! Prepares checkpoints. New changes are at first only in memory, in the [`head`](crate::head). A
//! checkpoint writes all these changes to the state engine. In the same atomic write, the
//! checkpoint [removes](crate::removal) a part of the compacted data. A *generation* is the result
//! of one change of one key. The *index* contains the newest generation of each key.

use std::{collections::BTreeSet, sync::Arc};

use bytes::{Bytes, BytesMut};
use conclave_api::conclave::kv::v1::CheckpointRecord;
use conclave_consensus::{SnapshotMeta, mutant};
use conclave_storage::{Checkpoint, Job, Pair, StateError, StateStore, scheduling};
use prost::Message;

use crate::{
    feature,
    generations::{alone, may_be_alone},
    head::HeadEntry,
    history::{self, Blocks},
    keymap,
    layout::{
        self, FORMAT_WITH_ALONE, GENERATION_OVERHEAD_BYTES, INDEX_BYTES_MAX, INDEXED_BYTES_MAX,
    },
    outcomes::Frozen,
    removal::{self, Garbage, Removed},
};

/// Minimum size of a buffer, in bytes. Many encoded keys and values share one buffer.
const ARENA_BYTES: usize = 64 << 10;
/// Maximum memory for the old versions that a checkpoint moves out of the index.
const MOVED_BYTES_MAX: usize = 16 << 20;
/// Estimated memory of a moved pair, without its key and its value.
const MOVED_COST_BYTES: usize = 256;
/// Minimum number of keys of a *large* store. A large store waits for more changes before it begins
/// a checkpoint. See [`bytes_min`].
const LARGE_KEYS: u64 = 1 << 19;
/// Before a large store begins a checkpoint, it waits until the pending changes reach this many
/// bytes per key in the store. A change is *pending* while it is only in memory. See [`bytes_min`].
const PENDING_BYTES_A_KEY: u64 = 12;
/// A store is also large from this size on.
const LARGE_BYTES: u64 = 192 << 20;
/// Such a store waits until the pending changes reach this part of its size, as a divisor.
const PENDING_SHARE: u64 = 32;
/// Maximum result of [`bytes_min`].
const BYTES_MIN_MAX: u64 = 24 << 20;

/// Returns how many bytes must be pending before a store begins a checkpoint. The arguments
/// describe the whole store.
///
/// A large store waits for more bytes, to limit write amplification. Each checkpoint adds a sorted
/// run to the engine, and the engine merges small runs into large ones. With many small runs, the
/// engine would rewrite the large runs too often.
pub(crate) fn bytes_min(keys: u64, size_bytes: u64) -> usize {
    let for_keys = if keys < LARGE_KEYS { 0 } else { keys.saturating_mul(PENDING_BYTES_A_KEY) };
    let for_size = if size_bytes < LARGE_BYTES { 0 } else { size_bytes / PENDING_SHARE };
    for_keys.max(for_size).min(BYTES_MIN_MAX) as usize
}

/// Writes a checkpoint. This job contains all data that the checkpoint needs from memory.
#[derive(Clone, Debug)]
pub(crate) struct CheckpointJob {
    pub(crate) store: Arc<dyn StateStore>,
    pub(crate) meta: SnapshotMeta,
    pub(crate) record: CheckpointRecord,
    pub(crate) entries: Arc<Vec<HeadEntry>>,
    /// Whether this checkpoint may store version 1 of a key only in the index. If false, the
    /// checkpoint also writes that version as a separate key-value pair.
    pub(crate) stores_once: bool,
    /// The number of existing keys. It only helps to plan the removal.
    pub(crate) live_keys: u64,
    pub(crate) outcomes: Arc<Frozen>,
    /// The lease records to write to the state engine, in ascending key order. `None` removes a
    /// record.
    pub(crate) leases: Vec<(Bytes, Option<Bytes>)>,
    /// The user and role records to write to the state engine, in ascending key order. `None`
    /// removes a record.
    pub(crate) auth: Vec<(Bytes, Option<Bytes>)>,
    /// The records of cross-store transactions and of following to write to the state engine, in
    /// ascending key order. `None` removes a record.
    pub(crate) transactions: Vec<(Bytes, Option<Bytes>)>,
    pub(crate) garbage: Arc<Garbage>,
}

impl Job for CheckpointJob {
    fn run(self: Box<Self>) -> Result<(), StateError> {
        let Self {
            store,
            mut meta,
            mut record,
            entries,
            stores_once,
            live_keys,
            outcomes,
            leases,
            auth,
            transactions,
            garbage,
        } = *self;
        meta.generation = store.generation();
        let cost_max = removal::cost_max(&entries);
        let removed = removal::next_part(&*store, &mut record, &garbage, live_keys, cost_max)?;
        let Removed { generations, blocks: superfluous, bytes: removed_bytes, .. } = removed;
        let Order { order, firsts, superseded } = order_of(&entries);
        let moved = match may_be_alone(store.checkpoint().as_ref())? {
            true => replaced_alone(&*store, &entries, &firsts)?,
            false => Vec::new(),
        };
        if stores_once {
            record.format = FORMAT_WITH_ALONE;
        }
        assert!(
            record.format <= FORMAT_WITH_ALONE || record.feature_level > feature::LEVEL_FIRST,
            "a newer layout needs a newer feature"
        );
        garbage.begin(&record);
        let checkpoint = Checkpoint { meta, record: record.encode_to_vec().into() };
        let newest = entries.first().map_or(i64::MAX, |entry| entry.numbers.modified);
        let open = history::open_block(&*store, newest)?;
        let blocks = Blocks::new(open, &entries, superseded, &superfluous);
        // The engine needs keys in ascending order. So the history blocks to remove come first:
        // they are older than the blocks to write.
        let sorted = || Sorted::new(&entries, &order, stores_once);
        let mut run = Generations::new(sorted(), generations, moved)
            .chain(superfluous.into_iter().map(|key| (key, None)))
            .chain(blocks)
            .chain(Index(sorted()))
            .chain(outcomes.pairs())
            .chain(leases)
            .chain(auth)
            .chain(transactions);
        if mutant!(AppliedIndexNotAtomic)
            && let Some(last) = store.checkpoint()
        {
            store.ingest(Checkpoint { meta: last.meta, ..checkpoint.clone() }, &mut run)?;
            return store.ingest(checkpoint, &mut std::iter::empty());
        }
        store.ingest(checkpoint, &mut run)?;
        garbage.add(removed_bytes, &*store, &record);
        Ok(())
    }

    fn again(&self) -> Option<Box<dyn Job>> {
        Some(Box::new(self.clone()))
    }
}

/// The order in which a checkpoint writes its entries. All numbers are indexes into the list of
/// entries.
#[derive(Default)]
struct Order {
    /// All entries ordered by key and revision. If one revision changed a key several times, this
    /// list includes only the last of these changes.
    order: Vec<u32>,
    /// The oldest entry of each key, in key order.
    firsts: Vec<u32>,
    /// The entries that `order` leaves out.
    superseded: BTreeSet<u32>,
}

fn order_of(entries: &[HeadEntry]) -> Order {
    let Some(first) = entries.first() else { return Default::default() };
    let shared_bytes = entries.iter().fold(first.key().len(), |shared, entry| {
        scheduling::yield_periodically();
        keymap::common_bytes(&first.key()[..shared], entry.key())
    });
    // Sort by digest first. A digest is eight bytes of the key, and these bytes decide most
    // comparisons. Comparing digests is faster than comparing keys: the digests lie side by side in
    // this list, while the keys are scattered over memory.
    let mut order: Vec<(u64, u32)> = (0..)
        .zip(entries)
        .map(|(at, entry)| (keymap::digest(entry.key(), shared_bytes), at))
        .collect();
    order.sort_by(|(a_digest, a), (b_digest, b)| {
        scheduling::yield_periodically();
        a_digest.cmp(b_digest).then_with(|| {
            let (a, b) = (&entries[*a as usize], &entries[*b as usize]);
            (a.key(), a.numbers.modified).cmp(&(b.key(), b.numbers.modified))
        })
    });
    let mut firsts: Vec<u32> = Vec::new();
    for (_, at) in &order {
        scheduling::yield_periodically();
        let key = entries[*at as usize].key();
        if firsts.last().is_none_or(|first| entries[*first as usize].key() != key) {
            firsts.push(*at);
        }
    }
    let mut superseded = BTreeSet::new();
    order.dedup_by(|next, (digest, at)| {
        scheduling::yield_periodically();
        let (a, b) = (&entries[*at as usize], &entries[next.1 as usize]);
        let is_superseded =
            *digest == next.0 && a.numbers.modified == b.numbers.modified && a.key() == b.key();
        if is_superseded {
            superseded.insert(std::mem::replace(at, next.1));
        }
        is_superseded
    });
    Order { order: order.into_iter().map(|(_, at)| at).collect(), firsts, superseded }
}

/// Preserves the old versions that this checkpoint replaces in the index. Some of these versions
/// are stored only in the index, so they would be lost. The function returns each such version as a
/// separate key-value pair, which the checkpoint must write too.
///
/// After a huge delete, these pairs do not fit into memory. So the function itself writes each full
/// batch of them, under the record of the previous checkpoint. A second copy of a version does not
/// change the state of that checkpoint, so a crash in between does no harm.
fn replaced_alone(
    store: &dyn StateStore,
    entries: &[HeadEntry],
    firsts: &[u32],
) -> Result<Vec<Pair>, StateError> {
    let (mut moved, mut moved_bytes) = (Vec::new(), 0);
    for first in firsts {
        scheduling::yield_periodically();
        let HeadEntry { numbers, .. } = &entries[*first as usize];
        // Every version of a key except version 1 always has a separate pair outside the index. So
        // look up the key only if this change can replace version 1. That is true for version 2,
        // and for any deletion, because a deletion does not record which version it deletes.
        if (numbers.version == 2 || numbers.is_deletion())
            && let Some((key, value)) = alone(store, entries[*first as usize].key())?
        {
            moved_bytes += key.len() + value.len() + MOVED_COST_BYTES;
            moved.push((key, value));
        }
        if moved_bytes >= MOVED_BYTES_MAX
            && let Some(previous) = store.checkpoint()
        {
            store.ingest(previous, &mut moved.drain(..).map(|(key, value)| (key, Some(value))))?;
            moved_bytes = 0;
        }
    }
    Ok(moved)
}

/// Iterates over `entries` in the order given by `order`.
struct Sorted<'a> {
    entries: &'a [HeadEntry],
    order: &'a [u32],
    stores_once: bool,
    at: usize,
    arena: BytesMut,
}

impl<'a> Sorted<'a> {
    fn new(entries: &'a [HeadEntry], order: &'a [u32], stores_once: bool) -> Self {
        Self { entries, order, stores_once, at: 0, arena: BytesMut::new() }
    }

    /// Whether the checkpoint writes this entry only to the index. Call this only for the newest
    /// entry of a key.
    fn is_alone(&self, entry: &HeadEntry) -> bool {
        self.stores_once && entry.numbers.version == 1 && entry.value().len() <= INDEXED_BYTES_MAX
    }

    fn peek(&self) -> Option<&'a HeadEntry> {
        self.order.get(self.at).map(|entry| &self.entries[*entry as usize])
    }

    fn take(&mut self) -> Option<&'a HeadEntry> {
        let entry = self.peek()?;
        self.at += 1;
        Some(entry)
    }

    fn reserve(&mut self, bytes: usize) {
        if self.arena.capacity() < bytes {
            self.arena = BytesMut::with_capacity(bytes.max(ARENA_BYTES));
        }
    }
}

/// Iterates in key order over the *generations* (versions of keys) that a checkpoint changes:
///
/// - new generations,
/// - generations to remove,
/// - generations that move from the index to a separate key-value pair.
struct Generations<'a> {
    sorted: Sorted<'a>,
    older: std::iter::Peekable<std::vec::IntoIter<(Bytes, Option<Bytes>)>>,
    /// The next pair of `sorted`, already encoded.
    next: Option<(Bytes, Bytes)>,
}

impl<'a> Generations<'a> {
    fn new(sorted: Sorted<'a>, removed: Vec<Bytes>, moved: Vec<Pair>) -> Self {
        let removed = removed.into_iter().map(|key| (key, None));
        let mut older: Vec<_> =
            removed.chain(moved.into_iter().map(|(key, value)| (key, Some(value)))).collect();
        older.sort_unstable();
        let mut generations = Self { sorted, older: older.into_iter().peekable(), next: None };
        generations.next = generations.encode();
        generations
    }

    fn encode(&mut self) -> Option<(Bytes, Bytes)> {
        let mut entry = self.sorted.take()?;
        while self.sorted.is_alone(entry)
            && self.sorted.peek().is_none_or(|next| next.key() != entry.key())
        {
            entry = self.sorted.take()?;
        }
        self.sorted
            .reserve(2 * entry.key().len() + 16 + GENERATION_OVERHEAD_BYTES + entry.value().len());
        let arena = &mut self.sorted.arena;
        layout::put_generation_key(arena, entry.key(), entry.numbers.modified);
        let key = arena.split().freeze();
        layout::put_generation(arena, &entry.numbers, entry.index, entry.value());
        Some((key, arena.split().freeze()))
    }
}

impl Iterator for Generations<'_> {
    type Item = (Bytes, Option<Bytes>);

    fn next(&mut self) -> Option<Self::Item> {
        let next = self.next.as_ref();
        if let Some(older) =
            self.older.next_if(|(older, _)| next.is_none_or(|(key, _)| older < key))
        {
            return Some(older);
        }
        let (key, value) = self.next.take()?;
        self.next = self.encode();
        Some((key, Some(value)))
    }
}

/// The pairs of the index, which contains the newest *generation* (version) of each key.
struct Index<'a>(Sorted<'a>);

impl Iterator for Index<'_> {
    type Item = (Bytes, Option<Bytes>);

    fn next(&mut self) -> Option<Self::Item> {
        let Self(sorted) = self;
        let mut entry = sorted.take()?;
        while let Some(newer) = sorted.peek().filter(|next| next.key() == entry.key()) {
            entry = newer;
            sorted.at += 1;
        }
        sorted.reserve(2 * entry.key().len() + 16 + INDEX_BYTES_MAX);
        layout::put_index_key(&mut sorted.arena, entry.key());
        let key = sorted.arena.split().freeze();
        if entry.numbers.is_deletion() {
            return Some((key, None));
        }
        if sorted.is_alone(entry) {
            layout::put_alone(&mut sorted.arena, &entry.numbers, entry.index, entry.value());
        } else {
            layout::put_index(&mut sorted.arena, &entry.numbers, entry.value());
        }
        Some((key, Some(sorted.arena.split().freeze())))
    }
}

//! Holds the state that readers and the apply thread share:
//!
//! - the map with the newest *generation* (version) of each key,
//! - the *head*, which keeps the recent changes in memory,
//! - the store's revisions, leases and nodes.

mod deleted;
mod memory;
mod misses;
mod newest;

use std::{
    iter::successors,
    ops::{Bound, ControlFlow},
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
};

use conclave_api::conclave::kv::v1::CheckpointRecord;
use conclave_consensus::mutant;
use conclave_fair::Reservation;
use conclave_storage::{Pair, StateError, StateStore, StateView};
use parking_lot::Mutex;
use prost::Message;

use self::{
    deleted::Deleted,
    newest::{Payload, cost_bytes},
};
pub(crate) use self::{misses::Misses, newest::Newest};
use crate::{
    across::Across,
    alarms::{AlarmFront, Alarms},
    auth::{Auth, AuthFront},
    changes::Observers,
    command::AnyOperation,
    feature,
    hash::Mark,
    head::{Head, HeadEntry, NOWHERE},
    interval::Interval,
    keymap::KeyMap,
    layout::{self, FORMAT_OF_SNAPSHOTS, INDEX, Numbers},
    leases::Leases,
    pages::Counts,
    registry::Registry,
    removal,
    stores::{SealFront, Stores},
    unloading::StateLock,
};

/// The revision of an empty store.
const FIRST_REVISION: i64 = 1;
/// A store may be unloaded from memory only if it has at most this many keys and leases in total. A
/// store of this size loads again within a few milliseconds. A larger store stays in memory.
const UNLOADED_MAX: u64 = 10_000;
/// Replaces [`UNLOADED_MAX`] while the node is short of memory.
const UNLOADED_IF_SHORT_MAX: u64 = 200_000;
/// The limits for unloading assume keys of at most this length. A store with longer keys stays
/// loaded, because the node would give its memory to other stores, and then lack it for the next
/// load.
const UNLOADED_KEY_BYTES: u64 = 256;

/// The store caches new values only if the capacity of the cache is at least this many bytes per
/// key. With a smaller cache, eviction would have to examine many keys to find one cached value.
const CACHE_BYTES_A_KEY_MIN: usize = 16;
/// The compaction revision of a store that was never compacted. The value is below 0, so that the
/// first compaction can be a compaction to revision 0, as in etcd.
pub(crate) const NEVER_COMPACTED: i64 = -1;

/// The state of a key at a revision.
pub(crate) enum Seen<'a> {
    /// The key exists. The value is `None` if only the state engine has it.
    Generation(&'a Numbers, Option<&'a [u8]>),
    /// The key does not exist at that revision.
    Absent,
    /// The key's state at that revision must be read from the state engine.
    InEngine,
}

/// The part of the state that is [unloaded](crate::unloading) if the store is not used.
#[derive(Debug)]
pub(crate) struct Keys {
    keys: KeyMap<Newest>,
    key_bytes: usize,
    leases: Leases,
}

impl Keys {
    /// Loads the keys and leases of the last checkpoint with one scan of the index. The index has
    /// one pair for each existing key.
    pub(crate) fn load(view: &dyn StateView) -> Result<Self, StateError> {
        let mut leases = Leases::load(view)?;
        let (mut failure, mut key_bytes) = (None, 0);
        let is_index = |pair: &Result<Pair, StateError>| {
            pair.as_ref().map_or(true, |(key, _)| key.first() == Some(&INDEX))
        };
        let pairs = view.scan(Bound::Included(&[INDEX]));
        let keys: KeyMap<Newest> = pairs
            .take_while(is_index)
            .map_while(|pair| {
                let newest = pair.and_then(|(key, value)| {
                    let (numbers, value_at) = layout::read_index(&value)?;
                    let payload = Payload::Elsewhere { is_large: value_at.is_none() };
                    let key = layout::user_key(&key)?.into_boxed_slice();
                    if numbers.lease != 0 && !leases.contains(numbers.lease) {
                        return Err(layout::damaged("a key belongs to an unknown lease"));
                    }
                    leases.attach(&key, 0, numbers.lease);
                    key_bytes += key.len();
                    Ok((key, Newest { numbers, position: NOWHERE, payload }))
                });
                newest.map_err(|error| failure = Some(error)).ok()
            })
            .collect();
        failure.map_or(Ok(Self { keys, key_bytes, leases }), Err)
    }
}

/// All data that the lock in [`Shared`] protects.
#[derive(Debug)]
pub(crate) struct State {
    keys: KeyMap<Newest>,
    /// The total length of the keys in `keys`.
    key_bytes: usize,
    deleted: Deleted,
    pub(crate) head: Head,
    /// Size in bytes of the cached values. Values that are still in the `Head` do not count.
    cached_bytes: usize,
    /// Maximum total size, in bytes, of two kinds of data: the cached values, and the changes since
    /// the last completed checkpoint.
    cached_bytes_max: usize,
    /// Further room for cached values, which [repeated reads](misses) have earned.
    earned_bytes: usize,
    /// The key at which the next call of [`evict`](Self::evict) starts.
    evict_from: Box<[u8]>,
    /// The highest applied revision.
    pub(crate) top: i64,
    /// The newest readable revision. No further change can happen at or below this revision.
    pub(crate) readable: i64,
    /// The oldest readable revision.
    pub(crate) compacted: i64,
    /// The compaction revision up to which the state engine has removed all compacted data.
    pub(crate) removed_to: i64,
    /// The revision of the last physical compaction. Its client waits for `removed_to`.
    pub(crate) awaited_removal: i64,
    /// The revision of the newest deletion that the map has dropped. The map drops a deleted key
    /// [some time](deleted) after the state engine has stored the deletion. A read at a revision
    /// below `forgotten` must also search the state engine, because a dropped key may have existed
    /// at the revision of the read.
    pub(crate) forgotten: i64,
    /// The revision of the last deletion.
    pub(crate) last_deletion: i64,
    /// The number of existing keys.
    pub(crate) live_keys: u64,
    pub(crate) registry: Registry,
    pub(crate) alarms: Alarms,
    /// What this group knows about the stores of the cluster.
    pub(crate) stores: Stores,
    /// The last applied [`Mark`]. A mark is a log position at which replicas compare checksums.
    /// `None` if the store has applied no mark since it was opened or since it installed a
    /// snapshot.
    pub(crate) mark: Option<Mark>,
    /// The group's feature level, which determines the allowed commands.
    pub(crate) feature_level: u32,
    /// The layout of the data in the state engine. While a checkpoint is being written, this is
    /// already the layout of that checkpoint.
    pub(crate) layout: u32,
    /// The granted leases and their attached keys.
    pub(crate) leases: Leases,
    /// The number of leases that are currently unloaded from memory.
    unloaded_leases: usize,
    pub(crate) auth: Auth,
    /// The state of transactions across stores. `None` until the store takes part in the first of
    /// these transactions.
    pub(crate) across: Option<Box<Across>>,
    /// The number of installed snapshots. If this number changes during a read, the read must start
    /// again.
    pub(crate) incarnation: u64,
    /// Counts the readers that share payloads with the [`Head`]. A payload is a key with its value.
    /// A reader holds a clone of this `Arc` when it shares a value, reads a history page,
    /// calculates a checksum or makes a backup. [`retire`](Self::retire) checks the reference count
    /// to see whether any payloads are shared.
    pub(crate) pages: Arc<()>,
    /// Reusable buffer to join key and value.
    joint: Vec<u8>,
}

impl State {
    /// Rebuilds the state of the last checkpoint.
    pub(crate) fn load(
        view: &dyn StateView,
        value_cache_bytes: usize,
        incarnation: u64,
    ) -> Result<Self, StateError> {
        let record = match view.checkpoint() {
            Some(checkpoint) => read_record(&checkpoint.record)?,
            None => CheckpointRecord {
                format: FORMAT_OF_SNAPSHOTS,
                top_revision: FIRST_REVISION,
                readable_revision: FIRST_REVISION,
                compact_revision: NEVER_COMPACTED,
                compact_target: NEVER_COMPACTED,
                ..CheckpointRecord::default()
            },
        };
        let Keys { keys, key_bytes, leases } = Keys::load(view)?;
        let record = if mutant!(RevisionFromKeys) { with_top_of(&keys, record) } else { record };
        let feature_level = record.feature_level.max(feature::LEVEL_FIRST);
        let removed_to = removal::removed_to(&record);
        Ok(Self {
            live_keys: keys.len() as u64,
            registry: Registry::load(record.nodes)?,
            alarms: Alarms::load(record.alarms, record.quota_in_force, feature_level)?,
            stores: Stores::load(record.catalog_founders, record.seal, feature_level)?
                .with_follower(view)?,
            mark: None,
            feature_level,
            layout: record.format,
            leases,
            unloaded_leases: 0,
            auth: Auth::load(view)?,
            across: Across::load(view)?.map(Box::new),
            keys,
            key_bytes,
            deleted: Deleted::default(),
            head: Head::default(),
            cached_bytes: 0,
            cached_bytes_max: value_cache_bytes,
            earned_bytes: 0,
            evict_from: Box::default(),
            top: record.top_revision,
            readable: record.readable_revision,
            compacted: record.compact_revision,
            removed_to,
            awaited_removal: NEVER_COMPACTED,
            forgotten: record.last_deletion_revision,
            last_deletion: record.last_deletion_revision,
            incarnation,
            pages: Arc::default(),
            joint: Vec::new(),
        })
    }

    /// Whether the keys and leases can be unloaded from memory. All of these conditions must hold:
    ///
    /// - The store is small.
    /// - No compacted data is left to remove.
    /// - The store has no unfinished transaction across stores.
    /// - The last checkpoint contains all changes, so the `Head` is empty.
    ///
    /// The caller must make sure that the last checkpoint also contains all leases.
    pub(crate) fn may_unload(&mut self, is_memory_short: bool) -> bool {
        let size_max = if is_memory_short { UNLOADED_IF_SHORT_MAX } else { UNLOADED_MAX };
        self.live_keys + self.leases.len() as u64 <= size_max
            && self.key_bytes as u64 <= size_max * UNLOADED_KEY_BYTES
            && !self.is_removing()
            && self.across.as_ref().is_none_or(|across| !across.is_pending())
            && self.head.shrink_if_empty()
    }

    /// Removes the keys and leases from the state.
    pub(crate) fn unload(&mut self) -> Keys {
        (self.unloaded_leases, self.earned_bytes) = (self.leases.len(), 0);
        (self.cached_bytes, self.evict_from, self.joint) = (0, Box::default(), Vec::new());
        // The next load finds only the keys that exist.
        self.deleted = Deleted::default();
        self.forgotten = self.forgotten.max(self.last_deletion);
        let keys = std::mem::replace(&mut self.keys, KeyMap::new());
        Keys {
            keys,
            key_bytes: std::mem::take(&mut self.key_bytes),
            leases: std::mem::take(&mut self.leases),
        }
    }

    /// Puts loaded keys and leases into the state.
    pub(crate) fn resume(&mut self, Keys { keys, key_bytes, leases }: Keys) {
        self.key_bytes = key_bytes;
        (self.keys, self.leases, self.unloaded_leases) = (keys, leases, 0);
    }

    /// Whether an operation might have to wait for the locks of transactions across stores.
    pub(crate) fn may_wait(&self, operation: &AnyOperation) -> bool {
        self.across
            .as_ref()
            .is_some_and(|across| across.has_locks() && !across.is_free_put(operation))
    }

    /// Returns the state of cross-store transactions for modification.
    pub(crate) fn across(&mut self) -> &mut Across {
        self.across.get_or_insert_default().changing()
    }

    /// The number of granted leases, even if they are unloaded.
    pub(crate) fn lease_count(&self) -> usize {
        self.leases.len() + self.unloaded_leases
    }

    /// Writes a key. To get the previous value, call [`see`](Self::see) first.
    pub(crate) fn put(&mut self, key: &[u8], value: &[u8], lease: i64, revision: i64, index: u32) {
        let created = Numbers { created: revision, modified: revision, version: 1, lease };
        self.put_as(key, value, created, index, false);
    }

    /// Writes a key. It gets the numbers in `created` if it is new, or if `is_copy` is true.
    #[inline(always)]
    pub(crate) fn put_as(
        &mut self,
        key: &[u8],
        value: &[u8],
        created: Numbers,
        index: u32,
        is_copy: bool,
    ) {
        let Numbers { modified: revision, lease, .. } = created;
        self.joint.clear();
        self.joint.extend_from_slice(key);
        self.joint.extend_from_slice(value);
        let payload: Arc<[u8]> = Arc::from(self.joint.as_slice());
        if self.joint.capacity() > 64 << 10 {
            self.joint = Vec::new();
        }
        let kept = if self.keys.len() <= self.cache_capacity_bytes() / CACHE_BYTES_A_KEY_MIN {
            Payload::Here(payload.clone())
        } else {
            Payload::elsewhere(value.len())
        };
        let entry = |numbers, previous, replaced| HeadEntry {
            payload,
            key_bytes: key.len() as u32,
            index,
            numbers,
            previous,
            replaced,
        };
        if let Some(newest) = self.keys.get_mut(key) {
            self.leases.attach(key, newest.numbers.lease, lease);
            let numbers = if newest.numbers.is_deletion() {
                self.live_keys += 1;
                created
            } else if is_copy {
                created
            } else {
                let Numbers { created, version, .. } = newest.numbers;
                Numbers { created, modified: revision, version: version + 1, lease }
            };
            self.cached_bytes -= newest.cached_bytes(&self.head);
            let replaced = newest.replaced_at(revision, &self.head);
            let position = self.head.push(entry(numbers, newest.position, replaced));
            *newest = Newest { numbers, position, payload: kept };
        } else {
            self.leases.attach(key, 0, lease);
            self.live_keys += 1;
            let position = self.head.push(entry(created, NOWHERE, 0));
            self.key_bytes += key.len();
            self.keys.insert(key, Newest { numbers: created, position, payload: kept });
        }
    }

    /// Deletes a key. Returns whether the key existed.
    pub(crate) fn delete(&mut self, key: &[u8], revision: i64, index: u32) -> bool {
        let Some(newest) = self.keys.get_mut(key).filter(|newest| !newest.numbers.is_deletion())
        else {
            return false;
        };
        self.cached_bytes -= newest.cached_bytes(&self.head);
        self.leases.detach(key, newest.numbers.lease);
        delete(&mut self.head, key, newest, revision, index);
        self.live_keys -= 1;
        self.last_deletion = self.last_deletion.max(revision);
        true
    }

    /// Examines at most `keys_max` keys of a range and deletes those that exist. `index` numbers
    /// the changes within the revision, and increases with each deletion. Returns the number of
    /// deleted keys. If the range may have more keys, also returns the key at which to continue.
    pub(crate) fn delete_some(
        &mut self,
        interval: &Interval,
        revision: i64,
        index: &mut u32,
        keys_max: usize,
    ) -> (i64, Option<Box<[u8]>>) {
        let Some(bounds) = interval.bounds() else { return (0, None) };
        let (mut deleted, mut looked_at) = (0, 0);
        let mut resume = None;
        self.keys.visit_mut(bounds, |key, newest| {
            if looked_at == keys_max {
                resume = Some(key.into());
                return ControlFlow::Break(());
            }
            looked_at += 1;
            if !newest.numbers.is_deletion() {
                self.cached_bytes -= newest.cached_bytes(&self.head);
                self.leases.detach(key, newest.numbers.lease);
                delete(&mut self.head, key, newest, revision, *index);
                *index += 1;
                deleted += 1;
            }
            ControlFlow::Continue(())
        });
        if deleted > 0 {
            self.live_keys -= deleted as u64;
            self.last_deletion = self.last_deletion.max(revision);
        }
        (deleted, resume)
    }

    /// Makes a command's changes readable.
    pub(crate) fn publish(&mut self, revision: i64) {
        assert!(revision > self.top, "a command's revision must be above all earlier ones");
        self.top = revision;
        self.readable = revision;
    }

    /// The keys of a range that are in the map, including deleted ones.
    pub(crate) fn range(&self, interval: &Interval) -> impl Iterator<Item = (&[u8], &Newest)> {
        interval.bounds().into_iter().flat_map(|bounds| self.keys.range(bounds))
    }

    /// The newest generation of a key, or `None` if the key is not in the map.
    pub(crate) fn newest(&self, key: &[u8]) -> Option<&Newest> {
        self.keys.get(key)
    }

    /// The state of a key at a revision.
    pub(crate) fn see<'a>(&'a self, key: &[u8], newest: &'a Newest, revision: i64) -> Seen<'a> {
        if newest.numbers.modified <= revision {
            let value = newest.in_memory(&self.head).map(|payload| &payload[key.len()..]);
            return seen(&newest.numbers, value);
        }
        let mut position = newest.position;
        while let Some(entry) = self.head.get(position) {
            if entry.numbers.modified <= revision {
                return seen(&entry.numbers, Some(entry.value()));
            }
            position = entry.previous;
        }
        Seen::InEngine
    }

    /// The revision of the generation that a key had at `revision`, if the memory knows it. Call
    /// this after [`Seen::InEngine`]. It replaces a search of the engine with a lookup.
    pub(crate) fn modified_at(&self, newest: &Newest, revision: i64) -> Option<i64> {
        let older = |entry: &&HeadEntry| self.head.get(entry.previous);
        let oldest = successors(self.head.get(newest.position), older).last();
        let (numbers, replaced) =
            oldest.map_or((&newest.numbers, 0), |entry| (&entry.numbers, entry.replaced));
        let before = if replaced == 0 && numbers.version == 2 { numbers.created } else { replaced };
        (1..=revision).contains(&before).then_some(before)
    }

    /// Removes at most `entries_max` changes from the [`Head`]. Removes only changes that a
    /// completed checkpoint has written to the state engine. Returns whether there may be more
    /// changes to remove. Dropping a [deleted] key counts as one change.
    pub(crate) fn retire(&mut self, entries_max: usize) -> bool {
        let shares_with_readers = Arc::get_mut(&mut self.pages).is_none();
        for _ in 0..entries_max {
            if self.forget_deleted_key() {
                continue;
            }
            let Some((position, entry)) = self.head.retire() else { return false };
            let is_deletion = entry.numbers.is_deletion();
            // If `self.keys` still shares the entry's payload, the entry is the newest version of
            // its key. While no reader holds payloads, a reference count above 1 means that
            // `self.keys` shares this payload. Reading the count avoids a lookup in `self.keys`.
            // Such a lookup costs about a third as much as applying the entry.
            let is_newest = if is_deletion || shares_with_readers {
                self.keys.get(entry.key()).is_some_and(|newest| {
                    newest.position == position
                        && (is_deletion || matches!(newest.payload, Payload::Here(_)))
                })
            } else {
                Arc::strong_count(&entry.payload) > 1
            };
            if is_newest && is_deletion {
                self.deleted.push(entry.payload, entry.numbers.modified);
            } else if is_newest {
                self.cached_bytes += cost_bytes(&entry.payload);
            }
        }
        true
    }

    /// Whether the state engine still has compacted data.
    pub(crate) fn is_removing(&self) -> bool {
        self.removed_to < self.compacted
    }

    pub(crate) fn cached_bytes(&self) -> usize {
        self.cached_bytes
    }

    pub(crate) fn record(&self) -> CheckpointRecord {
        CheckpointRecord {
            format: FORMAT_OF_SNAPSHOTS,
            top_revision: self.top,
            readable_revision: self.readable,
            compact_revision: self.compacted,
            last_deletion_revision: self.last_deletion,
            nodes: self.registry.nodes(),
            // Do not write the feature level if it is the first level. The record then has the same
            // bytes as in the first released version.
            feature_level: Some(self.feature_level)
                .filter(|level| *level > feature::LEVEL_FIRST)
                .unwrap_or_default(),
            alarms: self.alarms.list(),
            quota_in_force: self.alarms.quota_in_force(),
            catalog_founders: self.stores.founders.clone(),
            seal: self.stores.seal,
            ..CheckpointRecord::default()
        }
    }
}

fn delete(head: &mut Head, key: &[u8], newest: &mut Newest, revision: i64, index: u32) {
    let numbers = Numbers { modified: revision, ..Numbers::default() };
    let payload: Arc<[u8]> = Arc::from(key);
    let entry = HeadEntry {
        payload,
        key_bytes: key.len() as u32,
        index,
        numbers,
        previous: newest.position,
        replaced: newest.replaced_at(revision, head),
    };
    *newest = Newest { numbers, position: head.push(entry), payload: Payload::elsewhere(0) };
}

fn seen<'a>(numbers: &'a Numbers, value: Option<&'a [u8]>) -> Seen<'a> {
    if numbers.is_deletion() { Seen::Absent } else { Seen::Generation(numbers, value) }
}

/// Decodes a checkpoint's record.
pub(crate) fn read_record(record: &[u8]) -> Result<CheckpointRecord, StateError> {
    let record = CheckpointRecord::decode(record)
        .map_err(|_| layout::damaged("the checkpoint's record is malformed"))?;
    if !layout::is_known(record.format) {
        return Err(layout::damaged(
            "the checkpoint has a layout that this version does not support",
        ));
    }
    if record.feature_level > feature::LEVEL {
        return Err(layout::damaged(
            "the checkpoint uses features that this version does not support",
        ));
    }
    // The history must contain every change after the compaction revision. So it must start at or
    // before that revision.
    if !(0..=record.compact_revision.max(0)).contains(&record.history_revision) {
        return Err(layout::damaged("the history begins after the oldest readable revision"));
    }
    Ok(record)
}

/// The data that readers and the apply thread share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) state: StateLock,
    pub(crate) store: Arc<dyn StateStore>,
    /// How often the store has read a value or an older version of a key from the state engine.
    /// Used for metrics.
    pub(crate) engine_reads: AtomicU64,
    /// The memory of the clients whose outcomes the store keeps.
    pub(crate) outcomes_bytes: AtomicUsize,
    pub(crate) growth: crate::quota::Growth,
    pub(crate) misses: Misses,
    pub(crate) counts: Counts,
    /// Observers of the newest revision.
    pub(crate) observers: Observers,
    /// Says whether clients must authenticate, and holds the observers that receive issued tokens.
    pub(crate) auth: AuthFront,
    /// Whether there are alarms.
    pub(crate) alarms: AlarmFront,
    /// Whether the store is sealed.
    pub(crate) seal: SealFront,
    pub(crate) garbage: Arc<removal::Garbage>,
    /// The memory of the large replies to the entries that are being applied.
    pub(crate) replies: Mutex<Reservation>,
}

impl Shared {
    pub(crate) fn count_engine_reads(&self, reads: usize) {
        self.engine_reads.fetch_add(reads as u64, Ordering::Relaxed);
    }
}

/// For the mutant `RevisionFromKeys`: `record` with the revision of the newest key that exists.
fn with_top_of(keys: &KeyMap<Newest>, record: CheckpointRecord) -> CheckpointRecord {
    let mut top = FIRST_REVISION;
    keys.range((Bound::Unbounded, Bound::Unbounded))
        .for_each(|(_, newest)| top = top.max(newest.numbers.modified));
    CheckpointRecord { top_revision: top, readable_revision: top, ..record }
}

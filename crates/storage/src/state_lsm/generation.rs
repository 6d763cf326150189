//! A *generation*: one LSM tree with the keys and values of a group. The tree also keeps older
//! versions while views still read them. A *view* is a read-only handle for one checkpoint.
//!
//! Two operations change the tree. An *ingestion* adds the changes of a checkpoint as a sorted run.
//! A *merge* combines several runs.

mod failure;

use std::{
    collections::BTreeMap,
    fmt,
    ops::Bound,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use bytes::{Buf, Bytes};
use conclave_fair::{Memory, Reservation};
use lsm_tree::{
    AbstractTree, AnyIngestion, AnyTree, Config, DescriptorTable, Guard as _, SeqNo,
    SequenceNumberCounter, Table,
    config::{BlockSizePolicy, PinningPolicy},
};
use parking_lot::Mutex;

use super::{
    OpenGroup, Shared,
    claim::Claim,
    compression::{self, Sizes},
    effort::{Effort, Output, Watching},
    from_io, from_read, from_tree,
    keys::{RECORD_KEY, lower_bound, upper_bound, user_key},
    manifest,
    merging::Merging,
};
use crate::{
    Checkpoint, STATE_KEY_BYTES_MAX, Scan, StateError,
    state_memory::{Order, is_empty_range},
    state_record,
};

/// Maximum number of runs in level 0. This number is safely less than the tree's hard limit of 255
/// runs per level. At `RUNS_MAX`, an ingestion must merge some runs before it adds another.
/// Ingestions start to slow down much earlier.
const RUNS_MAX: usize = 160;
const BLOCK_BYTES: u32 = 4096;

/// Maximum number of pauses while a reclamation waits to begin. A reclamation frees the space of
/// removed pairs. Old views can still read these pairs, so the reclamation first waits until those
/// views are dropped.
const VIEW_PAUSES_MAX: usize = 100;
const VIEW_PAUSE: Duration = Duration::from_millis(10);

/// A generation: one tree with its files.
pub(super) struct Generation {
    tree: AnyTree,
    files: Arc<DescriptorTable>,
    /// Whether new tables are compressed. This cannot change while the tree is open.
    pub(super) compresses: bool,
    sizes: Mutex<Sizes>,
    /// The uncompressed size of the tables. The tree is locked while its manifest is synced.
    size_bytes: AtomicU64,
    /// The indexes and filters that the tree keeps in memory.
    pinned: Mutex<Option<Reservation>>,
    visible: SequenceNumberCounter,
    effort: Arc<Effort>,
    /// Locked during a merge. A thread that needs this lock and `ingesting` must take this lock
    /// first.
    merging: Mutex<Merging>,
    /// Locked during an ingestion.
    ingesting: Mutex<()>,
    /// The tables from before each merge, by the first instant after that merge.
    ///
    /// The last handle of a merged table deletes its file, which takes about a second for each
    /// gigabyte. The tree drops its own handles under a lock that all reads need. These handles
    /// live longer, so the files are deleted outside that lock.
    former_tables: Mutex<Vec<(SeqNo, Vec<Table>)>>,
    /// The number of successful merges.
    merges: AtomicU64,
    instant: Mutex<Instant>,
    /// The first permanent error. After such an error, the state on disk may differ from the state
    /// in memory. All later changes return this error.
    failed: OnceLock<StateError>,
    /// Whether a merge is requested but has not started.
    pub(super) queued: AtomicBool,
    /// Whether a reclamation is requested but has not started. A reclamation frees the space of
    /// replaced and removed pairs.
    reclamation_requested: AtomicBool,
    is_reclaiming: AtomicBool,
    /// The free space, in bytes, that an interrupted reclamation needs for its next step. Zero
    /// unless a full disk has interrupted a reclamation.
    reclamation_lacks_bytes: AtomicU64,
    // This field must be last, because Rust drops fields in the order of their declaration. First
    // the tree closes its files, then the claim frees the directory.
    claim: Claim,
}

/// The last completed checkpoint, and the sequence numbers at which views read the tree. New views
/// read at the sequence number `now`. `pinned` counts the views at each sequence number.
struct Instant {
    now: SeqNo,
    checkpoint: Option<Checkpoint>,
    pinned: BTreeMap<SeqNo, usize>,
}

/// A scan, together with the generation that it reads. Rust drops `items` first, so the scan ends
/// before the generation's directory can be deleted.
struct Scanned<I> {
    items: I,
    generation: Arc<Generation>,
}

impl Generation {
    /// Opens a generation, or creates an empty generation. After a creation, the caller must make
    /// the generation's name durable with
    /// [`Directory::sync_group`](super::directory::Directory::sync_group).
    pub(super) fn open(shared: &Shared, claim: Claim) -> Result<Arc<Self>, StateError> {
        let Claim { group, path, .. } = &claim;
        group.directory.create_group(group.id)?;
        manifest::check(path)?;
        manifest::remove_temporary_files(path).map_err(from_io)?;
        let closing = [shared.compactor.closing(), group.is_closed.clone()];
        let effort = Arc::new(Effort::new(path.join("tables"), closing));
        let (next, visible) = (SequenceNumberCounter::default(), SequenceNumberCounter::default());
        let compresses = shared.may_compress();
        let tree = Config::new(path, next.clone(), visible.clone())
            .use_cache(shared.cache(group.id))
            .data_block_compression_policy(compression::policy(compresses))
            .index_block_compression_policy(compression::policy(compresses))
            .with_compaction_filter_factory(Some(Arc::new(Watching(effort.clone()))))
            .use_descriptor_table(Some(shared.files.clone()))
            .data_block_size_policy(BlockSizePolicy::all(BLOCK_BYTES))
            // Split the index of each table. A read from a large ingested run then loads only a
            // part of the index.
            .index_block_partitioning_policy(PinningPolicy::all(true))
            .index_block_pinning_policy(PinningPolicy::new([true, true, false]))
            // The cache has four shards for each core, and a whole filter would not fit into one.
            // So split new filters, and keep the whole ones of older tables out of the cache.
            .filter_block_partitioning_policy(PinningPolicy::all(true))
            .filter_block_pinning_policy(PinningPolicy::all(true))
            .open()
            .map_err(from_read)?;
        // The tree does not store its sequence counter, so continue after the newest item.
        let first = tree.get_highest_persisted_seqno().map_or(0, |highest| highest + 1);
        next.fetch_max(first);
        visible.fetch_max(first);
        let checkpoint = match tree.get(RECORD_KEY, SeqNo::MAX).map_err(from_read)? {
            Some(record) => Some(state_record::decode(&record)?),
            None => None,
        };
        let generation = Arc::new(Self {
            tree,
            files: shared.files.clone(),
            compresses,
            sizes: Mutex::default(),
            size_bytes: AtomicU64::new(0),
            pinned: Mutex::default(),
            visible,
            effort,
            merging: Mutex::default(),
            ingesting: Mutex::default(),
            former_tables: Mutex::default(),
            merges: AtomicU64::new(0),
            instant: Mutex::new(Instant { now: first, checkpoint, pinned: BTreeMap::new() }),
            failed: OnceLock::new(),
            queued: AtomicBool::new(false),
            reclamation_requested: AtomicBool::new(false),
            is_reclaiming: AtomicBool::new(false),
            reclamation_lacks_bytes: AtomicU64::new(0),
            claim,
        });
        generation.measure();
        Ok(generation)
    }

    /// Updates the figures for disk space and memory.
    pub(super) fn measure(&self) {
        let mut pinned = self.pinned.lock();
        let size_bytes = self.sizes.lock().update(&self.tree, self.size_bytes());
        self.size_bytes.store(size_bytes, Ordering::SeqCst);
        let bytes = self.tree.pinned_filter_size() + self.tree.pinned_block_index_size();
        *pinned = Some(self.group().account().count(Memory::Keys, bytes));
    }

    fn read_failed(&self, error: lsm_tree::Error) -> StateError {
        self.group().damage.note(from_read(error))
    }

    pub(super) fn group(&self) -> &OpenGroup {
        &self.claim.group
    }

    pub(super) fn number(&self) -> u64 {
        self.claim.number
    }

    fn path(&self) -> &Path {
        &self.claim.path
    }

    pub(super) fn checkpoint(&self) -> Option<Checkpoint> {
        self.instant.lock().checkpoint.clone()
    }

    pub(super) fn size_bytes(&self) -> u64 {
        self.size_bytes.load(Ordering::SeqCst)
    }

    /// Lets the engine delete the directory as soon as the generation is no longer used.
    pub(super) fn delete_after_use(&self) {
        self.claim.delete.store(true, Ordering::SeqCst);
    }

    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StateError> {
        if key.len() > STATE_KEY_BYTES_MAX {
            return Ok(None);
        }
        let value =
            self.tree.get(user_key(key), SeqNo::MAX).map_err(|error| self.read_failed(error))?;
        Ok(value.map(Bytes::from))
    }

    /// Pins the last checkpoint, so that its data stays readable until [`unpin`](Self::unpin) is
    /// called.
    pub(super) fn pin(&self) -> (SeqNo, Option<Checkpoint>) {
        let mut instant = self.instant.lock();
        let now = instant.now;
        *instant.pinned.entry(now).or_default() += 1;
        (now, instant.checkpoint.clone())
    }

    pub(super) fn unpin(&self, pinned: SeqNo) {
        let mut instant = self.instant.lock();
        if let Some(count) = instant.pinned.get_mut(&pinned) {
            *count -= 1;
            if *count == 0 {
                instant.pinned.remove(&pinned);
            }
        }
    }

    /// Scans the tree as it was at the sequence number `at`, which must be [pinned](Self::pin).
    /// Without `at`, scans the current tree.
    pub(super) fn scan(
        self: &Arc<Self>,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        reverse: bool,
        at: Option<SeqNo>,
    ) -> Scan<'static> {
        if is_empty_range(from, to) {
            return Box::new(std::iter::empty());
        }
        let range = (lower_bound(from), upper_bound(to));
        let items = self.tree.range(range, at.unwrap_or(SeqNo::MAX), None);
        let mut scanned = Scanned { items, generation: self.clone() };
        Box::new(std::iter::from_fn(move || {
            // This line makes the closure own the whole `scanned`. Without this line, the closure
            // would own only `items`, and the directory could be deleted during the scan.
            let scanned = &mut scanned;
            let items = &mut scanned.items;
            let item = if reverse { items.next_back() } else { items.next() }?;
            let pair = item.into_inner().map_err(|error| scanned.generation.read_failed(error));
            Some(pair.map(|(key, value)| {
                let mut key = Bytes::from(key);
                key.advance(1);
                (key, Bytes::from(value))
            }))
        }))
    }

    /// Ingests a run of sorted changes, together with its checkpoint if there is one. The ingestion
    /// is atomic, and durable when the call returns. Merges continue during the ingestion.
    pub(super) fn ingest(
        &self,
        checkpoint: Option<Checkpoint>,
        run: &mut dyn Iterator<Item = (Bytes, Option<Bytes>)>,
    ) -> Result<(), StateError> {
        while self.tree.l0_run_count() >= RUNS_MAX && self.compact()? {}
        let ingesting = self.ingesting.lock();
        self.check_failed()?;
        let before = self.position();
        let output = self.effort.begin_ingestion(before.next_table);
        let written = self.write_run(checkpoint.as_ref(), run, output);
        self.effort.set_fresh_runs(self.tree.l0_run_count());
        if let Err(error) = written {
            drop(ingesting);
            return Err(self.clean_up_failed_change(before, error));
        }
        self.measure();
        let mut instant = self.instant.lock();
        instant.now = self.visible.get();
        if checkpoint.is_some() {
            instant.checkpoint = checkpoint;
        }
        Ok(())
    }

    fn write_run(
        &self,
        checkpoint: Option<&Checkpoint>,
        run: &mut dyn Iterator<Item = (Bytes, Option<Bytes>)>,
        mut output: Output,
    ) -> Result<(), StateError> {
        let mut ingestion: AnyIngestion<'_> = self.tree.ingestion().map_err(from_tree)?;
        if let Some(checkpoint) = checkpoint {
            ingestion.write(RECORD_KEY, state_record::encode(checkpoint)).map_err(from_tree)?;
        }
        let mut order = Order::default();
        for (key, value) in run {
            self.effort.ingest_pair();
            order.check(&key)?;
            output.wrote(key.len() + value.as_ref().map_or(0, Bytes::len));
            match value {
                Some(value) => ingestion.write(user_key(&key), value),
                None => ingestion.write_tombstone(user_key(&key)),
            }
            .map_err(from_tree)?;
        }
        ingestion.finish().map_err(from_tree)
    }

    /// Lets the next merges free the space of all replaced and removed pairs.
    pub(super) fn request_reclamation(&self) {
        self.reclamation_requested.store(true, Ordering::SeqCst);
    }

    /// Whether the generation's files can be closed and reopened later without losing data. Returns
    /// false after a permanent failure. Also returns false while a merge or reclamation is pending.
    pub(super) fn may_unload(&self) -> bool {
        self.failed.get().is_none()
            && !self.queued.load(Ordering::Acquire)
            && !self.is_reclaiming()
            && self.reclamation_lacks_bytes.load(Ordering::SeqCst) == 0
    }

    /// Whether a reclamation is requested or running. A reclamation frees the space of replaced and
    /// removed pairs.
    pub(super) fn is_reclaiming(&self) -> bool {
        self.reclamation_requested.load(Ordering::SeqCst)
            || self.is_reclaiming.load(Ordering::SeqCst)
    }

    /// Estimates how many bytes the next merge step writes, before compression.
    pub(super) fn next_merge_bytes(&self) -> u64 {
        match self.merging.try_lock() {
            Some(merging) if !self.is_reclaiming() => {
                merging.next_bytes(&self.tree, &self.sizes.lock())
            }
            _ => self.size_bytes(),
        }
    }

    /// Runs one merge step if necessary. Returns whether it ran a step. Ingestions continue during
    /// the merge.
    ///
    /// # Errors
    /// [`StateError::Full`] if the disk lacks space for the next step, or for resuming an
    /// interrupted reclamation. Call this method again after a pause.
    pub(super) fn compact(&self) -> Result<bool, StateError> {
        let lacks_bytes = self.reclamation_lacks_bytes.load(Ordering::SeqCst);
        if lacks_bytes > 0 && lacks_bytes <= self.claim.group.directory.free_bytes() {
            self.request_reclamation();
        }
        if self.reclamation_requested.load(Ordering::SeqCst) {
            self.await_views();
        }
        let mut merging = self.merging.lock();
        self.check_failed()?;
        if self.reclamation_requested.load(Ordering::SeqCst) {
            merging.begin_reclaiming();
            self.is_reclaiming.store(true, Ordering::SeqCst);
            self.reclamation_requested.store(false, Ordering::SeqCst);
            self.reclamation_lacks_bytes.store(0, Ordering::SeqCst);
        }
        let before = self.position();
        self.effort.begin_merge(before.next_table);
        let oldest = self.oldest_instant().saturating_sub(1);
        let directory = &self.claim.group.directory;
        let room_bytes = |is_reclaiming| match is_reclaiming {
            true => directory.free_bytes(),
            false => directory.spare_bytes(),
        };
        let tables = Vec::from_iter(self.tree.current_version().iter_tables().cloned());
        let merged = match merging.step(&self.tree, oldest, room_bytes) {
            Ok(merged) => merged,
            Err(error) => {
                let error = from_read(error);
                // End the incomplete reclamation, so that callers stop waiting for it. If the disk
                // is full, the reclamation begins again as soon as there is room.
                merging.end_reclaiming();
                if self.is_reclaiming.swap(false, Ordering::SeqCst)
                    && matches!(error, StateError::Full)
                {
                    self.reclamation_lacks_bytes.store(merging.needed_bytes(), Ordering::SeqCst);
                }
                drop(merging);
                return Err(self.clean_up_failed_change(before, error));
            }
        };
        self.effort.set_fresh_runs(self.tree.l0_run_count());
        if merged {
            self.former_tables.lock().push((self.visible.get(), tables));
            self.measure();
            self.merges.fetch_add(1, Ordering::Relaxed);
            // If an ingestion is running, wait until it ends. Without this wait, the data of the
            // ingestion could become visible before its checkpoint.
            let ingesting = self.ingesting.lock();
            self.instant.lock().now = self.visible.get();
            drop(ingesting);
            self.release();
        }
        self.is_reclaiming.store(merging.is_reclaiming(), Ordering::SeqCst);
        if !merged && self.reclamation_lacks_bytes.load(Ordering::SeqCst) > 0 {
            return Err(StateError::Full);
        }
        Ok(merged)
    }

    /// Waits up to a second until all old views are dropped. An old view can still read replaced or
    /// removed pairs, so a merge must keep these pairs while the view exists. The next chance to
    /// free their space may then come much later. The wait is useful because some readers drop
    /// their view as soon as [`is_reclaiming`](Self::is_reclaiming) returns true.
    fn await_views(&self) {
        for _ in 0..VIEW_PAUSES_MAX {
            let now = self.instant.lock().now;
            if self.oldest_instant() >= now || crate::simulation::is_simulated() {
                return;
            }
            thread::sleep(VIEW_PAUSE);
        }
    }

    /// Removes the old manifests that no view needs any more. Also removes the tables that only
    /// these manifests list.
    pub(super) fn release(&self) {
        let oldest = self.oldest_instant();
        if let Err(error) = self.tree.get_version_history_lock().maintenance(self.path(), oldest) {
            tracing::warn!(
                path = %self.path().display(),
                %error,
                "an old state manifest could not be removed"
            );
        }
        let unused = Vec::from_iter(
            self.former_tables.lock().extract_if(.., |(merged_at, _)| *merged_at <= oldest),
        );
        drop(unused);
    }

    fn oldest_instant(&self) -> SeqNo {
        let instant = self.instant.lock();
        instant.pinned.keys().next().copied().unwrap_or(instant.now)
    }
}

impl Drop for Generation {
    /// Closes the tables, which would otherwise stay open in the shared cache.
    fn drop(&mut self) {
        // A panic in a merge can poison the tree's locks.
        let _ = catch_unwind(AssertUnwindSafe(|| {
            for table in self.tree.current_version().iter_tables() {
                self.files.remove_for_table(&(self.tree.id(), table.id()).into());
            }
        }));
    }
}

impl fmt::Debug for Generation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Generation").field("path", &self.path()).finish_non_exhaustive()
    }
}

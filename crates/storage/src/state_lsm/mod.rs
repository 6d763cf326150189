//! The state engine on disk, which uses log-structured merge trees. New data enters a tree only as
//! a whole sorted run, in one atomic and durable step.
//!
//! # Vocabulary
//!
//! A *run* is a sorted sequence of changes. Each checkpoint adds a run, and merges combine runs. A
//! *table* is an immutable sorted file. The *manifest* names the tables of the tree. An *ingestion*
//! is the operation that adds a run. An ingestion or a merge is committed when it replaces the
//! manifest. A *generation* is one tree in one directory: either the current state of a group, or a
//! state that is being built from a snapshot.
//!
//! # Layout
//!
//! ```text
//! <directory>/CONCLAVE-STATE             what this directory is, and its format version
//! <directory>/LOCK                       locked while the engine, a store or a view of it exists
//! <directory>/group-<g>/generation-<n>/  a tree: `current`, `v<i>` (manifests), `tables/<id>`
//! <directory>/group-<g>/generation-<n>/USED  the group has switched to this generation
//! ```
//! In a tree, the key `00` (hexadecimal) belongs to the checkpoint record. The user's key `k` is
//! stored with the prefix `01`.
//!
//! # Invariants
//!
//! 1. Only ingestions add data to a tree. The engine first syncs the tables, then the manifest and
//!    the directory. Then it atomically replaces the pointer to the manifest, and syncs the
//!    directory again. So after a crash the tree has either the old or the new checkpoint. There is
//!    no journal besides the consensus log, and opening a tree replays nothing.
//! 2. The checkpoint record is stored in the same run as the checkpoint's data, so data and record
//!    always match.
//! 3. If a generation other than zero has no checkpoint record, it was never finished.
//! 4. A tree has at most one ingestion and one merge at a time. An ingestion waits for merges only
//!    if there are too many unmerged runs. A failed ingestion or merge can leave tables that the
//!    manifest does not name. The engine deletes these tables immediately. But if another merge has
//!    succeeded meanwhile, the engine deletes them only when it opens the tree again.
//! 5. A view reads the state at one *instant*, which is a sequence number of the tree. The view
//!    pins this instant. Merges keep the tables that pinned instants need.
//! 6. A killed process can leave names that are visible but not durable. So the engine syncs a
//!    directory before it relies on the names that it finds there.
//!
//! # Limitations
//!
//! * Reads of a tree wait while the tree's manifest is replaced. The replacement takes five small
//!   syncs.
//! * The engine checks the manifest when it opens the tree. It checks the checksum of a block only
//!   when it reads the block.

mod builder;
mod claim;
mod compactor;
mod compression;
mod damage;
mod directory;
mod effort;
mod generation;
mod keys;
mod manifest;
mod merging;
mod store;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    path::Path,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, Ordering},
    },
};

use conclave_consensus::GroupId;
use conclave_fair::Account;
use lsm_tree::{Cache, DescriptorTable};
use parking_lot::Mutex;

use self::{
    claim::Claim,
    compactor::Compactor,
    damage::Damage,
    directory::Directory,
    generation::Generation,
    store::{LsmState, Present},
};
use crate::{StateEngine, StateError, StateStore, descriptors};

/// Memory options of an [`LsmEngine`].
#[derive(Clone, Debug)]
pub struct LsmOptions {
    /// Maximum total size of the cached blocks of all groups, in bytes. Default 32 MiB.
    ///
    /// The cache also holds the index blocks and filter blocks of the large, lower levels. The size
    /// of these blocks is about 2 % of the data's size. If these blocks do not fit into the cache,
    /// reading one key takes two disk reads.
    pub cache_bytes: u64,
}

impl Default for LsmOptions {
    fn default() -> Self {
        Self { cache_bytes: 32 * 1024 * 1024 }
    }
}

/// The state of all groups of a process, in one directory.
pub struct LsmEngine {
    shared: Arc<Shared>,
}

/// The data that the engine and its stores share.
struct Shared {
    directory: Arc<Directory>,
    /// The caches for blocks. Each group always uses the same cache.
    caches: Vec<Arc<Cache>>,
    may_compress: OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
    /// The open tables of all trees. A tree opens a table again if this cache has closed it.
    files: Arc<DescriptorTable>,
    compactor: Compactor,
    open: Mutex<BTreeMap<GroupId, Weak<OpenGroup>>>,
}

/// Marks a group as open. The group's store holds a reference to this value. Each generation of the
/// group also holds a reference, even while the generation is being built from a snapshot. While
/// any reference exists, neither the group nor the directory can be opened again.
struct OpenGroup {
    id: GroupId,
    directory: Arc<Directory>,
    /// The numbers of all generations that are in use.
    generations: Mutex<BTreeSet<u64>>,
    /// Whether the store was dropped. After that, only views, scans and the compactor can still use
    /// the group.
    is_closed: Arc<AtomicBool>,
    damage: Damage,
    account: Mutex<Account>,
}

impl OpenGroup {
    fn new(id: GroupId, directory: Arc<Directory>) -> Arc<Self> {
        let (generations, is_closed, damage, account) = Default::default();
        Arc::new(Self { id, directory, generations, is_closed, damage, account })
    }

    fn account(&self) -> Account {
        self.account.lock().clone()
    }
}

impl LsmEngine {
    /// Opens a state directory. Creates a new state directory if the directory does not exist or is
    /// empty. Starts the threads for merges.
    ///
    /// # Errors
    ///
    /// * [`StateError::Foreign`] if the directory has other content, or data in the format of
    ///   another version.
    /// * [`StateError::Locked`] if this process or another one has already opened the directory.
    /// * Errors of the operating system.
    pub fn open(directory: impl AsRef<Path>, options: &LsmOptions) -> Result<Self, StateError> {
        Self::open_with_caches(directory, options, 1)
    }

    /// Like [`open`](Self::open), but divides the cache into `caches` equal parts (at least one).
    /// Each group uses one part. So a group cannot evict the blocks of all other groups, and few
    /// groups need little memory.
    ///
    /// # Errors
    /// The errors of [`open`](Self::open).
    pub fn open_with_caches(
        directory: impl AsRef<Path>,
        options: &LsmOptions,
        caches: u64,
    ) -> Result<Self, StateError> {
        let caches = caches.max(1);
        let cache = |_| Arc::new(Cache::with_capacity_bytes(options.cache_bytes / caches));
        let shared = Shared {
            directory: Arc::new(Directory::open(directory.as_ref())?),
            caches: (0..caches).map(cache).collect(),
            may_compress: OnceLock::new(),
            files: Arc::new(DescriptorTable::new(descriptors::tables_max())),
            compactor: Compactor::start()?,
            open: Mutex::default(),
        };
        Ok(Self { shared: Arc::new(shared) })
    }

    /// Compresses new files with LZ4 after `is_allowed` has returned true. By default, the engine
    /// compresses nothing, because versions without this method cannot read compressed files. Only
    /// the first call has an effect.
    ///
    /// An open store begins to compress at the first ingestion at which no read or merge uses it.
    pub fn compress_when(&self, is_allowed: impl Fn() -> bool + Send + Sync + 'static) {
        let _ = self.shared.may_compress.set(Box::new(is_allowed));
    }

    /// Opens a group as if it were empty, and neither reads nor deletes its files. Use the result
    /// only to [build](StateStore::build) a generation beside a damaged one.
    ///
    /// # Errors
    /// Fails if the group is in use.
    #[doc(hidden)]
    pub fn store_for_repair(&self, group: GroupId) -> Result<Arc<dyn StateStore>, StateError> {
        let mut open = self.shared.open.lock();
        self.shared.check_closed(&open, group)?;
        let handle = OpenGroup::new(group, self.shared.directory.clone());
        open.insert(group, Arc::downgrade(&handle));
        Ok(Arc::new(LsmState::new(self.shared.clone(), handle, Present::new())))
    }
}

impl Shared {
    fn cache(&self, group: GroupId) -> Arc<Cache> {
        // Placement can give a node only each second or third id, so the ids are hashed.
        let hash = xxhash_rust::xxh3::xxh3_64(&group.0.to_le_bytes());
        self.caches[(hash % self.caches.len() as u64) as usize].clone()
    }

    fn may_compress(&self) -> bool {
        self.may_compress.get().is_some_and(|is_allowed| is_allowed())
    }

    /// Returns an error if a group is still in use. If the group's store was dropped during a
    /// merge, first waits until the cancelled merge has ended.
    fn check_closed(
        &self,
        open: &BTreeMap<GroupId, Weak<OpenGroup>>,
        group: GroupId,
    ) -> Result<(), StateError> {
        let user = || open.get(&group).and_then(Weak::upgrade);
        if user().is_some_and(|user| user.is_closed.load(Ordering::Relaxed)) {
            self.compactor.await_end(group);
        }
        match user() {
            Some(user) => {
                let generation = user.generations.lock().first().copied();
                Err(StateError::InUse(generation.unwrap_or_default()))
            }
            None => Ok(()),
        }
    }
}

impl StateEngine for LsmEngine {
    fn store(&self, group: GroupId, generation: u64) -> Result<Arc<dyn StateStore>, StateError> {
        let mut open = self.shared.open.lock();
        self.shared.check_closed(&open, group)?;
        let directory = self.shared.directory.clone();
        let mut others = directory.generations(group)?;
        let exists = others.remove(&generation);
        let is_replaced = others.range(generation..).any(|later| directory.is_used(group, *later));
        if is_replaced || generation > 0 && !exists {
            return Err(StateError::NoGeneration(generation));
        }
        let handle = OpenGroup::new(group, directory);
        let present = if !exists {
            // A complete generation can be the real state, although it has no mark: earlier
            // versions wrote none. It stays until the group is opened with another state on disk.
            let load = |other| Generation::open(&self.shared, Claim::new(&handle, other)?);
            others.retain(|other| match load(*other) {
                Ok(tree) => tree.checkpoint().is_none(),
                // An error of the system says nothing about the files.
                Err(error) => matches!(error, StateError::Damaged(_)),
            });
            Present::new()
        } else {
            // The last process may have died just after it replaced the pointer to the manifest.
            // Opening deletes the files of the previous manifest, so the pointer must be durable.
            handle.directory.sync_generation(group, generation)?;
            let present = Generation::open(&self.shared, Claim::new(&handle, generation)?)?;
            handle.directory.sync_group(group)?;
            if generation > 0 && present.checkpoint().is_none() {
                return Err(StateError::NoGeneration(generation));
            }
            self.shared.compactor.request(&present);
            Present::Loaded(present)
        };
        handle.directory.mark_used(group, generation);
        for other in others {
            tracing::info!(
                path = %handle.directory.generation(group, other).display(),
                "deleting a state generation that the log does not name"
            );
            handle.directory.remove_generation(group, other)?;
        }
        open.insert(group, Arc::downgrade(&handle));
        Ok(Arc::new(LsmState::new(self.shared.clone(), handle, present)))
    }

    fn remove(&self, group: GroupId) -> Result<(), StateError> {
        let mut open = self.shared.open.lock();
        self.shared.check_closed(&open, group)?;
        open.remove(&group);
        self.shared.directory.remove_group(group)
    }
}

impl fmt::Debug for LsmEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LsmEngine")
            .field("directory", &self.shared.directory.path())
            .finish_non_exhaustive()
    }
}

/// Converts an error of the operating system into an error that tells an operator what to do.
fn from_io(error: std::io::Error) -> StateError {
    use std::io::ErrorKind;
    match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => StateError::Full,
        ErrorKind::UnexpectedEof => StateError::Damaged(error.to_string()),
        _ => StateError::Engine(Arc::new(error)),
    }
}

/// Like [`from_tree`], for a read of existing files. A missing or unreadable file is damage too.
fn from_read(error: lsm_tree::Error) -> StateError {
    use std::io::ErrorKind::{InvalidData, InvalidInput, NotFound};
    match error {
        lsm_tree::Error::Io(error)
            if matches!(error.kind(), NotFound | InvalidData | InvalidInput)
                || matches!(error.raw_os_error(), Some(libc::EIO | libc::EBADMSG)) =>
        {
            StateError::Damaged(error.to_string())
        }
        other => from_tree(other),
    }
}

/// Converts an error of the crate `lsm_tree`. Any error that does not come from the operating
/// system means that the data is damaged.
fn from_tree(error: lsm_tree::Error) -> StateError {
    match error {
        lsm_tree::Error::Io(error) => from_io(error),
        other => StateError::Damaged(other.to_string()),
    }
}

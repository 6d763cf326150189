//! The interface between a state machine and the engine that stores its state.
//!
//! The engine has no journal, because the consensus log already contains every change. A store
//! changes only at *checkpoints*. At a checkpoint, the state machine passes its changes to the
//! store as one sorted run, together with a record. The record has the slot, the membership, and
//! the state machine's own metadata, such as revisions. The engine adds the run to the store
//! atomically and durably. This step is called *ingestion*. The state machine keeps later changes
//! in memory. After a crash, it restores these changes from the log.
//!
//! A *generation* is one complete state of a group. Generation zero starts empty, and each received
//! snapshot becomes a new generation.

use std::{fmt, ops::Bound, sync::Arc};

use bytes::Bytes;
use conclave_consensus::{GroupId, SnapshotMeta};

use crate::LogStore;

/// Maximum length of a key, in bytes.
pub const STATE_KEY_BYTES_MAX: usize = 65_000;

/// The record of a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// The log position of the state.
    pub meta: SnapshotMeta,
    /// The state machine's own record (revisions, for example). The engine does not interpret it.
    pub record: Bytes,
}

/// A key and its value.
pub type Pair = (Bytes, Bytes);

/// Pairs in key order, as returned by a scan.
pub type Scan<'a> = Box<dyn Iterator<Item = Result<Pair, StateError>> + Send + 'a>;

/// Stores the state of all groups of a process.
pub trait StateEngine: Send + Sync + fmt::Debug {
    /// Opens one generation of a group. If this succeeds, discards all other generations of the
    /// group, even those that were completely built.
    ///
    /// `generation` must be the number in the group's last durable
    /// [`LogOp::Reset`](conclave_consensus::LogOp::Reset), or zero if the log has no `Reset`.
    /// [`open_state`] reads this number for you.
    ///
    /// If generation zero does not exist, the engine creates an empty one. The engine cannot
    /// distinguish a new group from a group that has lost its checkpoint. So if the log no longer
    /// starts at the first slot, the caller must check that the store has a checkpoint.
    ///
    /// # Errors
    /// [`StateError::NoGeneration`] if a generation above zero was never finished, or if the store
    /// has switched from generation zero to another one. Nothing is deleted then.
    /// [`StateError::InUse`] if the group is already open, and errors of the engine.
    fn store(&self, group: GroupId, generation: u64) -> Result<Arc<dyn StateStore>, StateError>;

    /// Deletes all generations of a group that is not open. Does nothing if the group has no
    /// generations. Call this only after the log of the group was destroyed. If a crash interrupts
    /// the call, some data can remain, so the caller must repeat the call. By default, this does
    /// nothing.
    ///
    /// # Errors
    /// [`StateError::InUse`] if the group is open, and errors of the engine. The in-memory engine
    /// does not return `InUse`: it closes the open group instead.
    fn remove(&self, _group: GroupId) -> Result<(), StateError> {
        Ok(())
    }
}

/// Opens the state of a group, in the generation that the group's log names.
///
/// # Errors
/// The errors of [`StateEngine::store`].
pub fn open_state(
    engine: &dyn StateEngine,
    log: &dyn LogStore,
    group: GroupId,
) -> Result<Arc<dyn StateStore>, StateError> {
    engine.store(group, log.state(group).reset.map_or(0, |reset| reset.generation))
}

/// An ordered map of byte strings for one group. The map changes only at checkpoints.
pub trait StateStore: Send + Sync + fmt::Debug {
    /// The last completed checkpoint, or `None` in a new store.
    fn checkpoint(&self) -> Option<Checkpoint>;

    /// The newest value of a key.
    ///
    /// # Errors
    /// Errors of the engine.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StateError>;

    /// The current pairs between two bounds in ascending order, or in descending order if `reverse`
    /// is true. A scan does not see changes that the store ingests after the scan has begun.
    fn scan(&self, from: Bound<&[u8]>, to: Bound<&[u8]>, reverse: bool) -> Scan<'static>;

    /// Adds a run of changes to the store, together with the checkpoint record. The keys of the run
    /// are strictly ascending. `Some` replaces the value of a key, and `None` removes the key.
    ///
    /// The change is atomic, and durable when the call returns. The call waits for the disk. It
    /// also waits while there are too many unmerged runs. Reads can continue during the call.
    ///
    /// # Errors
    /// After most errors the store is unchanged, and the caller can try again. After
    /// [`StateError::Full`], a retry succeeds only once there is free space. If it is unknown
    /// whether the store has changed, the error is permanent: every later ingestion returns the
    /// same error.
    fn ingest(
        &self,
        checkpoint: Checkpoint,
        run: &mut dyn Iterator<Item = (Bytes, Option<Bytes>)>,
    ) -> Result<(), StateError>;

    /// A consistent view of the last completed checkpoint. It does not change when the store
    /// receives later checkpoints.
    fn view(&self) -> Arc<dyn StateView>;

    /// A view of the current generation, or of a finished generation that is not in use yet.
    ///
    /// # Errors
    /// [`StateError::NoGeneration`] for any other generation.
    fn built(&self, generation: u64) -> Result<Arc<dyn StateView>, StateError>;

    /// Starts a new generation beside the current one, to receive a snapshot. First deletes any
    /// earlier generation with the same number. Also deletes all generations that are finished but
    /// not in use yet, because no caller will switch to them.
    ///
    /// # Errors
    /// Errors of the engine, and [`StateError::InUse`] in these cases:
    ///
    /// * `generation` is the current generation.
    /// * A builder for `generation` still exists.
    /// * The engine is on disk, and a view or scan uses an earlier generation with the same number.
    fn build(&self, generation: u64) -> Result<Box<dyn StateBuilder>, StateError>;

    /// Switches to a finished generation. All other generations are deleted as soon as no view or
    /// scan uses them. Call this only after the log has synced the `Reset` for this generation.
    /// Does nothing if this generation is already the current generation.
    ///
    /// # Errors
    /// [`StateError::NoGeneration`] if there is no finished generation with this number.
    fn switch(&self, generation: u64) -> Result<(), StateError>;

    /// The number of the current generation. Initially zero.
    fn generation(&self) -> u64;

    /// Used bytes on disk or in memory, for metrics and quotas. Compressed data counts with its
    /// uncompressed size.
    fn size_bytes(&self) -> u64;

    /// Frees the space of all replaced and removed pairs in the background. Reads and ingestions
    /// continue. By default, this does nothing. The default is for engines that always free space
    /// immediately.
    fn reclaim(&self) {}

    /// Whether a call of [`reclaim`](Self::reclaim) is still freeing space.
    fn is_reclaiming(&self) -> bool {
        false
    }

    /// Frees the memory and closes the files of an unused store, if this is possible immediately.
    /// The next use of the store opens the files again. By default, this does nothing.
    fn unload(&self) {}

    /// Calls `listener` when a read or a merge first finds damage, or at once if this has happened.
    /// The listener runs before the reader gets its error, so it must neither wait nor use the
    /// store. By default, this does nothing.
    fn on_damage(&self, _listener: Box<dyn FnOnce(&StateError) + Send>) {}

    /// Sets the account for the memory and the background work of the store. By default, this does
    /// nothing.
    fn set_account(&self, _account: conclave_fair::Account) {}
}

/// A view of the state that never changes.
pub trait StateView: Send + Sync + fmt::Debug {
    /// The checkpoint of the view, or `None` for the empty state.
    fn checkpoint(&self) -> Option<Checkpoint>;

    /// All pairs after the lower bound `from`, in ascending order.
    fn scan(&self, from: Bound<&[u8]>) -> Scan<'static>;
}

/// Builds a generation, which is a complete state of a group. If the builder is dropped before
/// [`finish`](Self::finish) is called, the generation is deleted.
pub trait StateBuilder: Send + fmt::Debug {
    /// Adds pairs. Keys must be strictly ascending over all calls.
    ///
    /// # Errors
    /// Keys out of order, and errors of the engine.
    fn add(&mut self, pairs: &mut dyn Iterator<Item = Pair>) -> Result<(), StateError>;

    /// Completes the generation with the record of its checkpoint, and makes the generation
    /// durable. The store continues to use its current generation.
    ///
    /// # Errors
    /// Errors of the engine.
    fn finish(self: Box<Self>, checkpoint: Checkpoint) -> Result<(), StateError>;
}

/// An error of the state engine.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StateError {
    /// The keys of a run are not in ascending order. A run contains the changes for one checkpoint.
    #[error("keys of a sorted run out of order")]
    Unsorted,
    /// A key is longer than [`STATE_KEY_BYTES_MAX`].
    #[error("a key of {0} bytes is longer than the {STATE_KEY_BYTES_MAX} that can be stored")]
    KeyTooLong(usize),
    /// The requested generation does not exist, or a snapshot has replaced it.
    #[error("state generation {0} does not exist{hint}", hint = remedy(*.0))]
    NoGeneration(u64),
    /// The requested generation is already open or under construction.
    #[error("state generation {0} is in use")]
    InUse(u64),
    /// The store is closed, because the group was opened again or a crash was simulated. The engine
    /// on disk never returns this error.
    #[error("state store was closed")]
    Closed,
    /// The directory contains files that do not belong to a state directory.
    #[error("{path} is not a state directory: {why}")]
    Foreign {
        /// The directory.
        path: String,
        /// The reason why the directory is not a state directory.
        why: String,
    },
    /// The directory is already open, in this process or in another process.
    #[error("state directory {0} is in use by another process")]
    Locked(String),
    /// Stored data is missing, or differs from the data that the store has written.
    #[error("state is damaged: {0}")]
    Damaged(String),
    /// The disk is full.
    #[error("no space left on the state's device")]
    Full,
    /// The engine failed.
    #[error("state engine failed: {0}")]
    Engine(Arc<dyn std::error::Error + Send + Sync>),
}

fn remedy(generation: u64) -> &'static str {
    if generation > 0 {
        return "";
    }
    ", because a snapshot has replaced it; open the generation that the log names, as \
     `conclave_storage::open_state` does"
}

//! The interface between the host and its durable log. The *host* is the part of a node that runs
//! the consensus groups.

use std::fmt;

use conclave_consensus::{GroupId, LogOp, LogSlice, LogState, Slot, SlotRange};

use crate::{disk_space::is_full, is_destroyed};

/// The log of all groups of a process. One thread appends and syncs. Other threads can read at the
/// same time.
///
/// Group 0 ([`HOST_GROUP`]) belongs to the host. Its `Meta` record contains the node's own data.
///
/// [`LogOp`] says what each operation does. Every method that reads sees all completed appends,
/// whether they are synced or not. Test your implementation with
/// [`conformance::log_store`](crate::conformance::log_store).
pub trait LogStore: Send + Sync + fmt::Debug {
    /// All groups that have written to the log, ordered by id. An element without operations writes
    /// nothing.
    fn groups(&self) -> Vec<GroupId>;

    /// The state of a group's log after the last append. Before the first append, the result is the
    /// state that the log had when it was opened.
    ///
    /// An unknown group has `first: Slot(1)` and `last: Slot(0)`. This differs from
    /// `LogState::default()`.
    fn state(&self, group: GroupId) -> LogState;

    /// Appends operations in order. Each element of the batch has the operations of one group, and
    /// is atomic. The operations are durable only after [`sync`](Self::sync).
    ///
    /// Accept elements of any size, because an error stops the node. With the default settings, an
    /// element has up to about 8 MiB of entries.
    ///
    /// # Errors
    /// After an error the log refuses all calls, because it is unknown how much was written.
    fn append(&self, batch: &[(GroupId, Vec<LogOp>)]) -> Result<(), LogError>;

    /// Like [`append`](Self::append), but a full disk is not an error. On a full disk, the log
    /// appends only a prefix of the batch. The caller must append the remaining elements later,
    /// before any new elements. The default implementation calls `append`.
    ///
    /// # Errors
    /// The errors of `append`.
    fn try_append(&self, batch: &[(GroupId, Vec<LogOp>)]) -> Result<Appended, LogError> {
        self.append(batch)?;
        Ok(Appended { elements: batch.len(), has_reserve: true })
    }

    /// Makes all completed appends durable. One `fdatasync` is enough for any number of groups.
    ///
    /// # Errors
    /// [`LogError::Full`] if the disk has no space for bytes that [`try_append`](Self::try_append)
    /// accepted. In this case nothing was synced, and the caller must call `sync` again later.
    /// After any other error, the log refuses all calls permanently.
    fn sync(&self) -> Result<(), LogError>;

    /// Reads consecutive entries, starting at `range.from`. The result ends before `range.to`, at
    /// the first slot without an entry, or where the sum of
    /// [`Entry::size_bytes`](conclave_consensus::Entry::size_bytes) would exceed `bytes_max`. It has
    /// at least one entry.
    ///
    /// Returns [`LogSlice::Compacted`] if `range.from` is below the group's
    /// [first slot](LogState::first). This is no error: the log was cut while the read waited, and
    /// the replica that needs the entries fetches a snapshot.
    ///
    /// # Errors
    /// * [`LogError::Misuse`] if the group is unknown, if the range is empty, or if `range.from` is
    ///   not below the first slot and has no entry. The log stays usable.
    /// * Other errors if the read fails or finds damage. The node then stops.
    fn read(
        &self,
        group: GroupId,
        range: SlotRange,
        bytes_max: usize,
    ) -> Result<LogSlice, LogError>;

    /// The first slot at or after `from` that has an entry, or `None` if there is no such slot.
    fn next_held(&self, group: GroupId, from: Slot) -> Option<Slot>;

    /// Used disk space in bytes, for metrics.
    fn size_bytes(&self) -> u64;

    /// If the group's old entries take too much disk space, returns the slot below which the group
    /// should cut its log. But the group may remove only entries that a durable checkpoint covers.
    /// `None`, the default, means that the disk has room for all entries.
    fn wanted_cut(&self, _group: GroupId) -> Option<Slot> {
        None
    }

    /// Finds the newest entries of a group that together take at most `bytes_max`. Returns their
    /// size. If the log also has older entries, returns the slot at which a cut would remove these.
    /// By default, entries take no space.
    fn newest_within(&self, _group: GroupId, _bytes_max: usize) -> (usize, Option<Slot>) {
        (0, None)
    }

    /// Forgets a [destroyed](crate::destruction()) log, so that no trace of the group remains.
    /// Returns false if the group has a log that is not destroyed. If the node restarts soon after
    /// this call, the destroyed log can reappear. In that case, repeat the call.
    ///
    /// The default implementation deletes nothing, so the group's id can never be used again. Such
    /// a log fails one case of the test suite. Implement this method to pass it.
    fn forget(&self, group: GroupId) -> bool {
        !self.groups().contains(&group) || is_destroyed(&self.state(group))
    }
}

/// The result of [`LogStore::try_append`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Appended {
    /// The number of appended elements. If this number is lower than the length of the batch, the
    /// disk is full.
    pub elements: usize,
    /// Whether the log has space for many more appends. If false, append only two kinds of
    /// operations: those that free space, and those that keep the group running, such as votes. To
    /// get the current value of this flag, call `try_append` with an empty batch.
    pub has_reserve: bool,
}

/// The group id under which the host stores its own record. No consensus group has this id.
pub const HOST_GROUP: GroupId = GroupId(0);

/// An error of the log. Do not retry the failed call, except as described in [`LogStore::sync`]. If
/// an operator must act, the error's text says what to check.
#[derive(Debug, Clone, thiserror::Error)]
pub enum LogError {
    /// Data has changed or is missing, although it was synced.
    #[error(
        "log segment {segment} is damaged at offset {offset}: {why}; restore this node from its \
         peers"
    )]
    Damaged {
        /// The file's name.
        segment: String,
        /// The offset of the damage.
        offset: u64,
        /// A description of the damage.
        why: String,
    },
    /// The log's directory contains a file that does not belong to the log.
    #[error("{file} is not a segment of this log: {why}")]
    Foreign {
        /// The file's name.
        file: String,
        /// The reason why the file does not belong to the log.
        why: String,
    },
    /// The disk is full.
    #[error("no space left on the log's device")]
    Full,
    /// An operation failed.
    #[error("log {operation} failed: {source}")]
    Io {
        /// The failed operation.
        operation: &'static str,
        /// The error of the operating system.
        r#source: std::sync::Arc<std::io::Error>,
    },
    /// An earlier operation failed, so the log refuses all calls.
    #[error("the log refuses all operations after an earlier failure: restart the process")]
    Failed,
    /// The caller made an invalid request. This is a bug in the program.
    #[error("the log was used incorrectly: {0}")]
    Misuse(&'static str),
}

impl LogError {
    pub(crate) fn from_io(operation: &'static str, error: std::io::Error) -> Self {
        if is_full(&error) { Self::Full } else { Self::of_sync(operation, error) }
    }

    /// The error of a failed sync. It is fatal even if the cause is only a full disk, because the
    /// kernel may have dropped the unsynced data.
    pub(crate) fn of_sync(operation: &'static str, error: std::io::Error) -> Self {
        Self::Io { operation, source: std::sync::Arc::new(error) }
    }
}

//! A segmented write-ahead log that all groups of a process share.
//!
//! If each group had its own log, each group would need its own `fdatasync`. With a shared log, a
//! batch with the operations of all groups needs one write and one sync. The log uses only
//! [`Disk`], so it also runs on a simulated disk.
//!
//! # Vocabulary
//!
//! * *segment*: a preallocated file. Segments are numbered from 1 without gaps. The log writes to
//!   the *active* segment, which is the last one in use. The next segment is *prepared* in advance.
//! * *frame*: the encoded form of one element of a batch. A frame is written atomically. The *LSN*
//!   (log sequence number) numbers the frames of the whole log (module `frame`).
//! * *record*: one operation in a frame (module `record`). A *state record* contains the state of
//!   one group's log, without its entries.
//! * *live* entry: an entry that was not overwritten, and not removed from the end or the start of
//!   the log. The *floor* is the oldest segment that is still needed.
//! * *damage*: a change of bytes that were already synced. *Torn tail*: the remains of unsynced
//!   frames at the end of the log. After a power cut, any part of these frames can be on the disk.
//!
//! # Invariants
//!
//! 1. A segment is used only after its header and its name are durable (module `segment`).
//! 2. A segment is used only after the previous segment is completely synced. So a torn tail is
//!    always in one segment.
//! 3. Each segment except the first starts with the state records of all groups. So older segments
//!    are needed only for their entries. Once a destroyed group is
//!    [forgotten](crate::LogStore::forget), new segments have no state record for this group. A
//!    later replica of the same group begins with an empty state, which replaces the older records
//!    of that group. A power cut can remove some state records from the start of the active
//!    segment. In that case, the log writes all state records again before it records a higher
//!    floor.
//! 4. Segments are removed in order, and only after a *synced* frame has recorded a higher floor.
//!    So a missing segment number always means damage.
//! 5. Suppose that the boot expects frame *p* (by LSN), but finds no valid frame. If the header of
//!    a later frame has `durable_upto >= p`, frame *p* was synced. In that case, the log is
//!    damaged, and the boot fails. If there is no such header, the torn tail starts at frame *p*.
//!    The boot overwrites the torn tail with zeros, so that the frames of the tail cannot become
//!    valid when the log reuses their LSNs (module `recovery`). Damage in the last synced batch
//!    looks like a torn tail and is removed too. [`WalStats::tail_bytes_cut`] counts all removed
//!    bytes.
//! 6. After a boot, all data in the log is durable. A frame is known to be durable if a later frame
//!    has a `durable_upto` of at least that frame's LSN. The boot writes and syncs all other frames
//!    again, for two reasons. First, if the process crashed but the operating system did not, a
//!    frame may still be only in the page cache. Second, after a failed sync, the page cache may
//!    treat a frame as already written, so another sync would skip it.
//! 7. After a failed write or sync the log refuses all further operations. A full disk is
//!    different: see below.
//!
//! # A full disk
//!
//! A segment is used only after its blocks are allocated and filled. So the log usually notices a
//! full disk when it prepares the next segment, while the active segment still has room. From then
//! on the log [has no reserve](crate::Appended::has_reserve), and the caller should append only
//! what is necessary. Likewise, the log has no reserve if the free space of the disk is [too
//! small](crate::DiskSpace::reserve_bytes).
//!
//! On a copy-on-write file system, a write into an allocated segment can fail too. The log then
//! frees space that it has held back (module `ballast`). If that is used up, the log keeps the
//! bytes of the failed write in memory, and writes them again at the same place. This is safe,
//! because no bytes at this place were synced. A *sync* that fails is always fatal, even if the
//! reason is a full disk.
//!
//! # Old segments
//!
//! A group that rarely writes must not keep old segments in use. So the log copies old data at each
//! *rotation*, which is the switch to the next segment (module `rotation`). A rotation always
//! copies the state records of all groups. It copies the oldest live entries only if more than
//! [`WalOptions::pinned_segments_max`] segments are in use and at most half of their bytes are
//! live. The copied entries take at most a quarter of the new segment. A full disk stops the
//! rotations, so the log then copies the rest of an almost empty segment into the active one.
//!
//! Groups keep old entries for followers that lag behind. But the full segments should take at most
//! a quarter of the usable space. The usable space is the size of the log plus the free space of
//! the disk. If the full segments take more, the log [asks](crate::LogStore::wanted_cut) its groups
//! to remove their old entries.

mod append;
mod ballast;
mod frame;
mod index;
mod read;
mod record;
mod recovery;
mod rotation;
mod scrub;
mod segment;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use conclave_consensus::{GroupId, LogOp, LogSlice, LogState, Slot, SlotRange, mutant};
use parking_lot::{Condvar, Mutex, MutexGuard};

use self::{
    ballast::Ballast,
    frame::Stamp,
    index::{GroupLog, Usage},
    segment::Segment,
};
use crate::{Appended, Disk, DiskFile, LogError, LogStore, is_destroyed, simulation::is_simulated};

/// Options of a [`Wal`].
#[derive(Clone, Debug)]
pub struct WalOptions {
    /// The id of a new log. Choose a random number, because the id must be unique. An existing log
    /// keeps its id. Every checksum includes the id, so that the log rejects files of other logs.
    pub log_id: u64,
    /// Size of a segment, between 2 KiB and 1 GiB. Default 32 MiB. If an element of a batch does
    /// not fit into half a segment, the log uses larger segments until it is opened again.
    pub segment_bytes: u64,
    /// Maximum number of segments in use before the log starts to copy old live entries to the
    /// newest segment. Default 4, minimum 1.
    pub pinned_segments_max: usize,
    /// Which thread prepares the next segment.
    pub preparation: Preparation,
    /// Receives a notification about each sync.
    pub observer: Option<Arc<dyn WalObserver>>,
}

impl Default for WalOptions {
    fn default() -> Self {
        Self {
            log_id: 0,
            segment_bytes: 32 << 20,
            pinned_segments_max: 4,
            preparation: if is_simulated() { Preparation::Inline } else { Preparation::Background },
            observer: None,
        }
    }
}

/// Selects the thread that prepares the next segment and removes old segments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Preparation {
    /// A background thread, which prepares segments in advance. With this thread, the switch to the
    /// next segment needs only one sync.
    Background,
    /// The thread that appends and syncs also prepares the segments. The switch to the next segment
    /// is slower than with `Background`, but the order of all disk operations is deterministic.
    Inline,
}

/// Receives a notification about each sync, for metrics. The observer runs on the thread that
/// syncs, so it must return quickly.
pub trait WalObserver: Send + Sync + fmt::Debug {
    /// Called after an `fdatasync` of the log has succeeded. `took` is the duration of this sync.
    fn synced(&self, took: Duration);
}

/// Counters since the log was opened, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WalStats {
    /// Number of written frames.
    pub frames: u64,
    /// Number of written bytes, including headers and padding.
    pub bytes: u64,
    /// Number of syncs that reached the disk. Syncs without new data do not count.
    pub syncs: u64,
    /// Number of switches to another segment.
    pub rotations: u64,
    /// Number of segments that were released for reuse or removal.
    pub segments_freed: u64,
    /// Number of new segments that reuse an old file.
    pub segments_recycled: u64,
    /// Number of entries that were copied to a newer segment, so that old segments can be removed.
    pub entries_copied: u64,
    /// Total size of the incomplete frames that the boot removed from the end of the log, in bytes.
    /// Zero after a clean stop. Only a power failure should leave such frames. If you see them
    /// without a power failure, check the disk.
    pub tail_bytes_cut: u64,
}

/// The log of all groups of a process. The module's documentation describes its file format and its
/// rules.
pub struct Wal {
    shared: Arc<Shared>,
    worker: Option<JoinHandle<()>>,
}

/// The data that the log's users and its worker thread share.
///
/// A thread that needs both locks takes `buffer` before `state`. No thread holds the lock of
/// `state` while it syncs or creates a segment.
#[derive(Debug)]
struct Shared {
    disk: Arc<dyn Disk>,
    /// Only a copy-on-write file system has ballast.
    ballast: Option<Arc<Ballast>>,
    options: WalOptions,
    log_id: u64,
    /// Locked during a whole append, so appends run one at a time.
    buffer: Mutex<Vec<u8>>,
    state: Mutex<State>,
    /// A copy of [`WalStats::bytes`] after the last append.
    written_bytes: AtomicU64,
    /// Signalled when the worker has new work, and when it has completed a job.
    changed: Condvar,
}

#[derive(Debug)]
struct State {
    groups: BTreeMap<GroupId, GroupLog>,
    usage: Usage,
    /// The segments in order and without gaps. The last one is active.
    segments: VecDeque<Arc<Segment>>,
    /// The size of new segments: [`WalOptions::segment_bytes`], or more after a large element.
    segment_bytes: u64,
    /// The offset of the next write into the active segment.
    offset: u64,
    /// The LSN of the next frame.
    next_lsn: u64,
    /// All frames up to this LSN are synced.
    durable_upto: u64,
    /// Whether the active segment lacks the state records of some groups, because a power cut has
    /// removed them. If true, the log still needs the previous segment.
    lacks_groups: bool,
    /// The last floor that the log has recorded. The floor is the oldest segment that is still
    /// needed. `floor_lsn` is the LSN of the frame with this record.
    floor: u32,
    floor_lsn: u64,
    /// Prepared segments after the active segment, durable and empty.
    prepared: VecDeque<Arc<Segment>>,
    /// Released segments whose files are not removed or renamed yet.
    retired: VecDeque<Arc<Segment>>,
    /// Released segments whose files will be reused for new segments, with the files' names.
    spares: Vec<(String, Arc<Segment>)>,
    /// Whether a job, such as the preparation of a segment, is running. A job unlocks `State` while
    /// it uses the disk.
    busy: bool,
    /// Whether an append needs a segment that the worker thread has not prepared in time.
    awaits_next: bool,
    /// Encoded frames that the full disk did not accept. These frames belong at `offset`.
    unwritten: Vec<u8>,
    /// Whether the last attempt to prepare a segment has failed. The worker tries again regularly.
    lacks_next: bool,
    /// Whether the disk has less free space than
    /// [`reserve_bytes`](crate::DiskSpace::reserve_bytes), or the log lives on its ballast.
    is_low: bool,
    scrub: scrub::Scrub,
    stop: bool,
    failure: Option<Failure>,
    stats: WalStats,
    /// The records that `Mutant::MetaAfterEntries` writes too late. This deliberate bug exists to
    /// show that the tests notice the wrong order.
    late: Vec<(GroupId, bytes::Bytes)>,
}

/// The failure that closed the log. `Untold` means that no caller has received the error yet.
#[derive(Debug)]
enum Failure {
    Untold(LogError),
    Told,
}

impl State {
    fn active(&self) -> &Arc<Segment> {
        self.segments.back().expect("a log always has an active segment")
    }

    /// The size of the log's files.
    fn size_bytes(&self) -> u64 {
        let spares = self.spares.iter().map(|(_, segment)| segment);
        let named = self.segments.iter().chain(&self.prepared).chain(&self.retired);
        named.chain(spares).map(|segment| segment.size_bytes).sum()
    }

    fn check(&mut self) -> Result<(), LogError> {
        match self.failure.replace(Failure::Told) {
            None => {
                self.failure = None;
                Ok(())
            }
            Some(Failure::Untold(error)) => Err(error),
            Some(Failure::Told) => Err(LogError::Failed),
        }
    }

    /// Closes the log permanently and returns the error.
    fn fail(&mut self, error: LogError) -> LogError {
        self.failure = Some(Failure::Told);
        error
    }
}

impl Wal {
    /// Opens the log on `disk`, or creates a log if the disk is empty. The content of the opened
    /// log is durable.
    ///
    /// # Errors
    /// - [`LogError::Damaged`] if synced bytes have changed.
    /// - [`LogError::Foreign`] if the disk has files that do not belong to this log.
    /// - [`LogError::Misuse`] if an option is out of range.
    /// - [`LogError::Full`] or [`LogError::Io`] if a disk operation fails.
    ///
    /// If the log cannot be read, this function does not change the disk.
    pub fn open(disk: Arc<dyn Disk>, options: WalOptions) -> Result<Self, LogError> {
        if !(segment::SEGMENT_BYTES_MIN..=segment::SEGMENT_BYTES_MAX)
            .contains(&options.segment_bytes)
        {
            return Err(LogError::Misuse("a segment must have between 2 KiB and 1 GiB"));
        }
        if !options.segment_bytes.is_multiple_of(frame::ALIGN_BYTES as u64)
            || options.pinned_segments_max == 0
        {
            return Err(LogError::Misuse(
                "a segment's size must be a multiple of eight, and pinned_segments_max at least 1",
            ));
        }
        let ballast = disk
            .copies_on_write()
            .then(|| Ballast::find(Arc::clone(&disk), options.segment_bytes))
            .transpose()
            .map_err(|error| LogError::from_io("list", error))?;
        let disk = ballast.as_ref().map_or(disk, Ballast::disk);
        let (log_id, state) = recovery::recover(&*disk, &options)?;
        if let Some(ballast) = &ballast {
            ballast.end_boot();
        }
        let shared = Arc::new(Shared {
            disk,
            ballast,
            options,
            log_id,
            buffer: Mutex::new(Vec::new()),
            written_bytes: AtomicU64::new(0),
            state: Mutex::new(state),
            changed: Condvar::new(),
        });
        shared.retire(&mut shared.state.lock())?;
        let worker = match shared.options.preparation {
            Preparation::Inline => None,
            Preparation::Background => {
                let shared = Arc::clone(&shared);
                let thread = std::thread::Builder::new().name("wal-segments".to_owned());
                let spawned = thread.spawn(move || shared.work());
                Some(spawned.map_err(|error| LogError::from_io("start of a thread", error))?)
            }
        };
        Ok(Self { shared, worker })
    }

    /// Counters since the log was opened.
    #[must_use]
    pub fn stats(&self) -> WalStats {
        self.shared.state.lock().stats
    }

    /// Like [`WalStats::bytes`], but the call also returns while a write hangs.
    #[doc(hidden)]
    #[must_use]
    pub fn written_bytes(&self) -> u64 {
        self.shared.written_bytes.load(Ordering::Relaxed)
    }

    /// The log's id.
    #[must_use]
    pub fn log_id(&self) -> u64 {
        self.shared.log_id
    }
}

impl fmt::Debug for Wal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Wal")
            .field("log_id", &self.shared.log_id)
            .field("disk", &self.shared.disk)
            .finish_non_exhaustive()
    }
}

impl Drop for Wal {
    fn drop(&mut self) {
        self.shared.state.lock().stop = true;
        self.shared.changed.notify_all();
        if let Some(worker) = self.worker.take() {
            // Ignore a panic of the worker: its result is not needed.
            let _ = worker.join();
        }
    }
}

impl LogStore for Wal {
    fn groups(&self) -> Vec<GroupId> {
        self.shared.state.lock().groups.keys().copied().collect()
    }

    fn state(&self, group: GroupId) -> LogState {
        let state = self.shared.state.lock();
        state.groups.get(&group).map_or_else(|| GroupLog::default().state(), GroupLog::state)
    }

    fn append(&self, batch: &[(GroupId, Vec<LogOp>)]) -> Result<(), LogError> {
        self.shared.append(batch)
    }

    fn try_append(&self, batch: &[(GroupId, Vec<LogOp>)]) -> Result<Appended, LogError> {
        self.shared.try_append(batch)
    }

    fn sync(&self) -> Result<(), LogError> {
        self.shared.sync()
    }

    fn read(
        &self,
        group: GroupId,
        range: SlotRange,
        bytes_max: usize,
    ) -> Result<LogSlice, LogError> {
        self.shared.read(group, range, bytes_max)
    }

    fn next_held(&self, group: GroupId, from: Slot) -> Option<Slot> {
        self.shared.state.lock().groups.get(&group)?.next_held(from)
    }

    fn size_bytes(&self) -> u64 {
        self.shared.state.lock().size_bytes()
    }

    fn wanted_cut(&self, group: GroupId) -> Option<Slot> {
        self.shared.wanted_cut(group)
    }

    fn newest_within(&self, group: GroupId, bytes_max: usize) -> (usize, Option<Slot>) {
        let state = self.shared.state.lock();
        state.groups.get(&group).map_or((0, None), |log| log.newest_within(bytes_max))
    }

    fn forget(&self, group: GroupId) -> bool {
        let mut state = self.shared.state.lock();
        let is_forgotten = state.groups.get(&group).is_none_or(|log| is_destroyed(&log.state()));
        if is_forgotten {
            state.groups.remove(&group);
        }
        is_forgotten
    }
}

impl Shared {
    fn stamp(&self, segment: u32) -> Stamp {
        Stamp { log_id: self.log_id, segment }
    }

    fn needs_ballast(&self) -> bool {
        self.ballast.as_deref().is_some_and(Ballast::is_needed)
    }

    fn sync(&self) -> Result<(), LogError> {
        let mut state = self.state.lock();
        state.check()?;
        if !state.write_again()? {
            return Err(LogError::Full);
        }
        self.sync_active(&mut state)?;
        self.retire(&mut state)
    }

    /// Syncs all written frames. Only the active segment can have unsynced frames, because the log
    /// syncs a segment before it switches to the next one.
    fn sync_active(&self, state: &mut MutexGuard<'_, State>) -> Result<(), LogError> {
        let written_upto = state.next_lsn - 1;
        if state.durable_upto == written_upto {
            return Ok(());
        }
        let file: Arc<dyn DiskFile> = Arc::clone(&state.active().file);
        let observer = self.options.observer.as_deref();
        let result = MutexGuard::unlocked(state, || {
            let began = observer.map(|_| Instant::now());
            let result = sync_file(&*file);
            if let (Some(observer), Some(began), Ok(())) = (observer, began, &result) {
                observer.synced(began.elapsed());
            }
            result
        });
        if let Err(error) = result {
            return Err(state.fail(LogError::of_sync("sync", error)));
        }
        state.durable_upto = state.durable_upto.max(written_upto);
        state.stats.syncs += 1;
        Ok(())
    }
}

fn sync_file(file: &dyn DiskFile) -> std::io::Result<()> {
    if mutant!(LogSyncDoesNothing) {
        return Ok(());
    }
    let result = file.sync();
    if mutant!(FailedSyncRetried) && result.is_err() {
        return file.sync();
    }
    result
}

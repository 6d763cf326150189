//! The compactor: a thread that merges the sorted runs of all LSM trees. It carries out one merge
//! step at a time, and the trees take turns. During a merge, the engine can still add new runs.
//! Adding a run is called *ingestion*.

use std::{
    collections::VecDeque,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
        mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use conclave_consensus::GroupId;
use parking_lot::{Condvar, Mutex};

use super::{from_io, generation::Generation};
use crate::{StateError, scheduling};

/// Pause before the first retry of a merge that lacked disk space. The pause doubles with each
/// retry, because even a failed merge can take much time and disk space.
const FULL_PAUSE: Duration = Duration::from_millis(if cfg!(test) { 10 } else { 5_000 });
/// Maximum pause between two attempts of a merge that lacks disk space.
const FULL_PAUSE_MAX: Duration = Duration::from_secs(60);

/// The handle of the compactor thread. Dropping the handle cancels the running merge and ends the
/// thread.
///
/// The queue is never longer than the number of trees, because it contains each tree at most once.
pub(super) struct Compactor {
    queue: Option<Sender<Weak<Generation>>>,
    closing: Arc<AtomicBool>,
    merging: Arc<MergingGroup>,
    thread: Option<JoinHandle<()>>,
}

/// The group whose tree the compactor thread is using.
#[derive(Default)]
struct MergingGroup {
    group: Mutex<Option<GroupId>>,
    changed: Condvar,
}

impl MergingGroup {
    /// Records that the compactor thread now uses `tree`, so that [`Compactor::await_end`] can wait
    /// for the thread. Returns `None` if the tree no longer exists.
    fn begin(&self, tree: &Weak<Generation>) -> Option<Arc<Generation>> {
        let mut group = self.group.lock();
        let tree = tree.upgrade()?;
        *group = Some(tree.group().id);
        Some(tree)
    }

    fn end(&self, tree: Arc<Generation>) {
        drop(tree);
        *self.group.lock() = None;
        self.changed.notify_all();
    }
}

impl Compactor {
    pub(super) fn start() -> Result<Self, StateError> {
        let (queue, requests) = channel();
        let closing = Arc::<AtomicBool>::default();
        let is_closing = closing.clone();
        let merging = Arc::<MergingGroup>::default();
        let current = merging.clone();
        let thread = std::thread::Builder::new()
            .name("state-compactor".to_owned())
            .spawn(move || run(&requests, &is_closing, &current))
            .map_err(from_io)?;
        Ok(Self { queue: Some(queue), closing, merging, thread: Some(thread) })
    }

    /// Waits until the compactor thread has stopped using all trees of `group`.
    pub(super) fn await_end(&self, group: GroupId) {
        let mut current = self.merging.group.lock();
        while *current == Some(group) {
            self.merging.changed.wait(&mut current);
        }
    }

    /// Returns a flag that becomes true when running merges must be cancelled.
    pub(super) fn closing(&self) -> Arc<AtomicBool> {
        self.closing.clone()
    }

    /// Requests a merge of this tree, if the tree needs one.
    pub(super) fn request(&self, generation: &Arc<Generation>) {
        if generation.queued.swap(true, Ordering::AcqRel) {
            return;
        }
        if let Some(queue) = &self.queue {
            // The send cannot fail: the thread runs until the queue is closed, and the queue stays
            // open while `self` exists.
            let _ = queue.send(Arc::downgrade(generation));
        }
    }
}

impl Drop for Compactor {
    fn drop(&mut self) {
        self.queue = None;
        self.closing.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the state compactor panicked");
        }
    }
}

/// Merges until the queue is closed. A failed merge leaves the tree unchanged. The thread's
/// reaction depends on the error:
///
/// * The disk is full: the thread retries after a pause. Because of these retries, the merge can
///   still happen and free space, even if the store gets no new writes.
/// * Any other error: the thread does not retry, but the next ingestion requests a new merge.
///
/// If too many runs have accumulated, an ingestion merges some of them itself. If that merge fails,
/// the ingestion returns the error.
fn run(requests: &Receiver<Weak<Generation>>, closing: &AtomicBool, merging: &MergingGroup) {
    scheduling::run_at_low_priority();
    // The pause before the next attempt, if the last merges lacked space.
    let mut full_pause: Option<Duration> = None;
    // `postponed` lists each tree whose merge lacked space, without duplicates. The thread retries
    // these merges at the time `again_at`.
    let (mut postponed, mut again_at) = (Vec::<Weak<Generation>>::new(), None::<Instant>);
    loop {
        let wait = again_at.map_or(Duration::MAX, |at| at.duration_since(Instant::now()));
        let mut turn = match requests.recv_timeout(wait) {
            Ok(first) => VecDeque::from([first]),
            Err(RecvTimeoutError::Timeout) => {
                again_at = None;
                std::mem::take(&mut postponed).into()
            }
            Err(RecvTimeoutError::Disconnected) => return,
        };
        let mut has_merged = false;
        while let Some(weak) = turn.pop_front() {
            if let Some(generation) = merging.begin(&weak) {
                generation.queued.store(false, Ordering::Release);
                match generation.compact() {
                    Ok(true) => {
                        (full_pause, has_merged) = (None, true);
                        turn.push_back(weak);
                    }
                    Ok(false) => {}
                    Err(_) if closing.load(Ordering::Relaxed) => return,
                    Err(_) if generation.group().is_closed.load(Ordering::Relaxed) => {}
                    Err(StateError::Full) => {
                        if full_pause.is_none() {
                            tracing::warn!(
                                ?generation,
                                "merges of the state wait for free disk space"
                            );
                        }
                        if !postponed.iter().any(|other| other.ptr_eq(&weak)) {
                            postponed.push(weak);
                        }
                        if again_at.is_none() {
                            let pause = full_pause
                                .map_or(FULL_PAUSE, |last| (2 * last).min(FULL_PAUSE_MAX));
                            (full_pause, again_at) = (Some(pause), Some(Instant::now() + pause));
                        }
                    }
                    Err(error) => tracing::error!(?generation, %error, "merging state failed"),
                }
                merging.end(generation);
            }
            match requests.try_recv() {
                Ok(next) => turn.push_back(next),
                Err(TryRecvError::Empty) => {}
                Err(TryRecvError::Disconnected) => return,
            }
        }
        // Most requests need no merge. The release takes milliseconds, and blocks the allocations
        // of other threads.
        if has_merged {
            scheduling::release_memory();
        }
    }
}

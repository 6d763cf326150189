//! Runs the [`Hub`], which manages all watches of a store. Also runs the *pump* thread, which reads
//! the store for the hub.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::task::{Context, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::WatchCreateRequest;
use conclave_config::Config;
use conclave_kv::watch::{
    Errand, Frame, Hub, Now, OpenWatch, Options, Refusal, Stats, StreamId, Work,
};
use conclave_kv::{Reader, RevisionObserver};
use conclave_load::Connected;
use parking_lot::{Mutex, MutexGuard};

use super::details::Details;

/// Number of groups into which streams are divided. Each group gets its progress notifications at a
/// different time, to spread the load.
const PROGRESS_PARTS: usize = 16;
/// Minimum interval of progress notifications. This constant matters only for programs that embed a
/// node, because the flag `--watch-progress-notify-interval` has a higher minimum of 100 ms.
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// Maximum pause after reading a page of history. The pause normally equals the duration of the
/// read. This limit keeps the pause short on a slow disk.
const REST_MAX: Duration = Duration::from_millis(100);
/// Pause after the store has returned an error.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);

/// All watches of a store.
#[derive(Debug)]
pub struct Watches {
    shared: Arc<Shared>,
    /// The state for the pump thread, until that thread starts. `None` afterwards. The thread
    /// starts only when the first stream opens, because many stores have no watches.
    waiting: Mutex<Option<Pump>>,
    has_console: bool,
}

/// The state that the thread shares with the streams.
struct Shared {
    inner: Mutex<Inner>,
    reader: Reader,
    /// Number of open streams. If there are none, new revisions do not wake the thread.
    open: AtomicUsize,
    /// Whether there is new work for the thread.
    signalled: AtomicBool,
    stopped: AtomicBool,
    thread: Mutex<Option<Thread>>,
    page_bytes: usize,
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shared").field("open", &self.open).finish_non_exhaustive()
    }
}

struct Inner {
    hub: Hub,
    streams: Vec<Option<StreamState>>,
}

/// The state of a stream, except the part that the [`Hub`] manages.
struct StreamState {
    waker: Option<Waker>,
    /// Whether the stream must end, because the store cannot be read.
    has_failed: bool,
    /// `None` if the console is turned off.
    details: Option<Box<Details>>,
}

impl RevisionObserver for Shared {
    fn advanced(&self) {
        if self.open.load(SeqCst) > 0 {
            self.signal();
        }
    }
}

impl Shared {
    fn signal(&self) {
        if !self.signalled.swap(true, SeqCst)
            && let Some(thread) = &*self.thread.lock()
        {
            thread.unpark();
        }
    }
}

impl Watches {
    /// Creates the [`Hub`], which manages the watches. The hub starts at the store's current
    /// revision.
    pub(crate) fn new(config: &Config, reader: &Reader) -> Self {
        let options =
            Options { fragment_bytes_max: config.message_bytes_max(), ..Options::default() };
        let hub = Hub::new(options, reader.revision());
        let shared = Arc::new(Shared {
            inner: Mutex::new(Inner { hub, streams: Vec::new() }),
            reader: reader.clone(),
            open: AtomicUsize::new(0),
            signalled: AtomicBool::new(false),
            stopped: AtomicBool::new(false),
            thread: Mutex::new(None),
            page_bytes: options.page_bytes,
        });
        let observer: Arc<dyn RevisionObserver> = shared.clone();
        reader.observe(&observer);
        let pump = Pump {
            shared: shared.clone(),
            progress_pause: config.watch_progress_notify_interval.max(PROGRESS_INTERVAL_MIN)
                / PROGRESS_PARTS as u32,
            part: 0,
            history_at: Instant::now(),
        };
        Self { shared, waiting: Mutex::new(Some(pump)), has_console: config.console }
    }

    /// Starts the thread that reads the store for the watches.
    fn start(&self, pump: Pump) {
        if let Err(error) =
            thread::Builder::new().name("conclave-watch".to_owned()).spawn(move || pump.run())
        {
            tracing::error!(
                error = &error as &dyn std::error::Error,
                "cannot start the thread for watches"
            );
            self.shared.stopped.store(true, SeqCst);
        }
    }

    /// Counts the watches and their events.
    pub fn stats(&self) -> Stats {
        self.shared.inner.lock().hub.stats()
    }

    /// Returns at most `watches_max` watches, each with its client and the time of its creation.
    /// See [`Hub::list`].
    pub fn list(
        &self,
        after: Option<(usize, i64)>,
        watches_max: usize,
    ) -> Vec<(OpenWatch, Option<Arc<Connected>>, u64)> {
        let inner = self.shared.inner.lock();
        let found = inner.hub.list(after, watches_max).into_iter();
        let details =
            |stream: StreamId| inner.streams.get(stream.number())?.as_ref()?.details.as_ref();
        found
            .map(|watch| {
                let details = details(watch.stream);
                let created_ms = details.map_or(0, |of| of.created_ms(watch.id));
                (watch, details.and_then(|of| of.connected.clone()), created_ms)
            })
            .collect()
    }

    /// Opens a stream. Returns `None` if the thread has stopped.
    pub(super) fn open(&self, connected: Option<Arc<Connected>>) -> Option<OpenStream> {
        let waiting = self.waiting.lock().take();
        if let Some(pump) = waiting {
            self.start(pump);
        }
        if self.shared.stopped.load(SeqCst) {
            return None;
        }
        self.shared.open.fetch_add(1, SeqCst);
        let inner = &mut *self.shared.inner.lock();
        let id = inner.hub.open();
        if inner.streams.len() <= id.number() {
            inner.streams.resize_with(id.number() + 1, || None);
        }
        let details = self.has_console.then(|| Box::new(Details::new(connected)));
        inner.streams[id.number()] = Some(StreamState { waker: None, has_failed: false, details });
        // Wake the thread now, because it sleeps without a timer while no stream is open.
        self.shared.signal();
        Some(OpenStream { shared: self.shared.clone(), id })
    }
}

impl Drop for Watches {
    fn drop(&mut self) {
        self.shared.stopped.store(true, SeqCst);
        self.shared.signal();
    }
}

/// An open stream. Dropping this value closes the stream.
pub(super) struct OpenStream {
    shared: Arc<Shared>,
    id: StreamId,
}

/// The result of polling a stream.
#[derive(Debug)]
pub(super) enum Next {
    Frame(Frame),
    /// The store cannot be read.
    Failed,
    /// There is nothing to send yet. The caller's waker is called when there is something to send.
    Nothing,
}

impl OpenStream {
    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.shared.inner.lock()
    }

    /// Whether the stream's queue has room. Do not read the next request of the stream before this
    /// is true.
    pub(super) fn has_room(&self) -> bool {
        self.inner().hub.has_room(self.id)
    }

    pub(super) fn create(&self, request: &WatchCreateRequest) {
        self.with_current_revision(|hub, now| hub.create(self.id, request, now));
    }

    pub(super) fn refuse(&self, error: EtcdError) {
        self.with_current_revision(|hub, now| hub.refuse(self.id, Refusal::Etcd(error), now));
    }

    pub(super) fn cancel(&self, watch_id: i64) {
        self.with_current_revision(|hub, now| hub.cancel(self.id, watch_id, now));
    }

    pub(super) fn ask_progress(&self) {
        self.with_current_revision(|hub, now| hub.ask_progress(self.id, now));
    }

    fn with_current_revision(&self, asks: impl FnOnce(&mut Hub, Now)) {
        let mut inner = self.inner();
        // Read the current revision under the hub's lock. Without the lock, the hub could deliver
        // newer events between this read and the call of `asks`.
        let now = self.shared.reader.now();
        asks(&mut inner.hub, now);
        let has_work = inner.hub.work(now.revision).is_some();
        drop(inner);
        if has_work {
            self.shared.signal();
        }
    }

    /// Returns the next frame to send, or registers the caller's waker.
    pub(super) fn next(&self, cx: &Context<'_>) -> Next {
        let mut inner = self.inner();
        let Inner { hub, streams, .. } = &mut *inner;
        let Some(state) = streams.get_mut(self.id.number()).and_then(Option::as_mut) else {
            return Next::Failed;
        };
        if state.has_failed {
            return Next::Failed;
        }
        // `take` makes room in the stream's queue, which may let the pump thread read more history.
        // Signal the thread only if it has history to read now, but had none before `take`.
        let had_history = hub.has_history_to_read();
        let Some(frame) = hub.take(self.id) else {
            state.waker = Some(cx.waker().clone());
            return Next::Nothing;
        };
        if let Some(details) = &mut state.details {
            details.observe(&frame);
        }
        let has_history = hub.has_history_to_read();
        drop(inner);
        if has_history && !had_history {
            self.shared.signal();
        }
        Next::Frame(frame)
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        let mut inner = self.inner();
        inner.hub.close(self.id);
        if let Some(state) = inner.streams.get_mut(self.id.number()) {
            *state = None;
        }
        drop(inner);
        self.shared.open.fetch_sub(1, SeqCst);
    }
}

impl Inner {
    /// Takes the wakers of all streams that have something to send.
    fn wakers(&mut self) -> Vec<Waker> {
        let mut ready = Vec::new();
        self.hub.ready(&mut ready);
        let waker_of = |id: StreamId| self.streams.get_mut(id.number())?.as_mut()?.waker.take();
        ready.into_iter().filter_map(waker_of).collect()
    }

    /// Marks all streams as failed, and returns their wakers.
    fn fail(&mut self) -> Vec<Waker> {
        let states = self.streams.iter_mut().flatten();
        states
            .filter_map(|state| {
                state.has_failed = true;
                state.waker.take()
            })
            .collect()
    }
}

/// The state of the thread that reads the store for the watches.
#[derive(Debug)]
struct Pump {
    shared: Arc<Shared>,
    progress_pause: Duration,
    part: usize,
    /// The earliest time to read history again.
    history_at: Instant,
}

/// Ends all streams if the thread panics, so that no client waits forever.
struct EndStreams(Arc<Shared>);

impl Drop for EndStreams {
    fn drop(&mut self) {
        self.0.stopped.store(true, SeqCst);
        let wakers = self.0.inner.lock().fail();
        wakers.into_iter().for_each(Waker::wake);
    }
}

impl Pump {
    fn run(mut self) {
        let _end_streams = EndStreams(self.shared.clone());
        // A signal that was sent before this line is lost. This does no harm, because the loop
        // starts by reading all new changes.
        *self.shared.thread.lock() = Some(thread::current());
        let mut progress_at = Instant::now() + self.progress_pause;
        while !self.shared.stopped.load(SeqCst) {
            self.shared.signalled.store(false, SeqCst);
            let has_history = self.read_all();
            let now = Instant::now();
            if progress_at <= now {
                progress_at = now + self.progress_pause;
                self.send_progress();
            }
            let until = if has_history { progress_at.min(self.history_at) } else { progress_at };
            if self.shared.signalled.load(SeqCst) {
                continue;
            }
            if self.shared.open.load(SeqCst) > 0 {
                thread::park_timeout(until.saturating_duration_since(now));
            } else {
                thread::park();
            }
        }
    }

    /// Reads all changes that the watches can get now. Returns whether the thread must read more
    /// history later.
    fn read_all(&mut self) -> bool {
        while !self.shared.stopped.load(SeqCst) {
            let work = self.shared.inner.lock().hub.work(self.shared.reader.revision());
            match work {
                None => return false,
                Some(work @ Work::Newest(_)) => self.read_page(work),
                Some(Work::History(_)) if Instant::now() < self.history_at => return true,
                Some(work @ Work::History(_)) => {
                    let begun = Instant::now();
                    self.read_page(work);
                    // Pause before the next page of history. The pause lasts as long as the read of
                    // this page, but at most `REST_MAX`. So new changes normally get at least half
                    // of the thread's time.
                    let ended = Instant::now();
                    self.history_at = ended + (ended - begun).min(REST_MAX);
                }
            }
        }
        false
    }

    /// Reads one page of new or old changes, and delivers it to the streams.
    fn read_page(&self, work: Work) {
        let Shared { inner, reader, page_bytes, .. } = &*self.shared;
        let mut errand = Errand::fetch(work, reader, *page_bytes);
        let lacks = errand.ask(&inner.lock().hub);
        if lacks {
            errand.complete(reader);
        }
        let mut inner = inner.lock();
        if let Err(error) = errand.deliver(&mut inner.hub) {
            tracing::error!(
                error = &error as &dyn std::error::Error,
                "cannot read the changes for watches; all watches end"
            );
            let wakers = inner.fail();
            drop(inner);
            wakers.into_iter().for_each(Waker::wake);
            thread::sleep(FAILURE_PAUSE);
            return;
        }
        let wakers = inner.wakers();
        drop(inner);
        // Call the wakers only after the lock is released, because a waker can run other code.
        wakers.into_iter().for_each(Waker::wake);
    }

    fn send_progress(&mut self) {
        let mut inner = self.shared.inner.lock();
        inner.hub.tell_progress(self.part, PROGRESS_PARTS);
        self.part = (self.part + 1) % PROGRESS_PARTS;
        let wakers = inner.wakers();
        drop(inner);
        wakers.into_iter().for_each(Waker::wake);
    }
}

const _: () =
    assert!(size_of::<StreamState>() <= 32, "each open stream has this state, so keep it small");

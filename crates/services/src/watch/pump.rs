//! Drives the [`Hub`] of a store in short turns, within the store's limits.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::WatchCreateRequest;
use conclave_config::Config;
use conclave_fair::{Account, Limit, Memory, Reservation, Resource};
use conclave_kv::Reader;
use conclave_kv::watch::{
    Body, Courier, Delivery, Frame, Hub, OpenWatch, Options, Refusal, Stats, StreamId, Work,
};
use conclave_load::Connected;
use conclave_runtime::limits::{refuse, refuse_with};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use tonic::Status;

use super::MARK;
use super::details::{Details, Lagging};
use super::outbox::Outbox;
use super::pace::{Pace, Position};

/// Number of groups into which streams are divided. Each group gets its progress notifications at a
/// different time, to spread the load.
const PROGRESS_PARTS: usize = 16;
/// Minimum interval of progress notifications. This constant matters only for programs that embed a
/// node, because the flag `--watch-progress-notify-interval` has a higher minimum of 100 ms.
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// Pause after the store has returned an error.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);
/// Interval at which the pump looks for stalled clients, and for streams that lack a mark.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the pump asks again for memory that was refused.
const MEMORY_INTERVAL: Duration = Duration::from_millis(20);
/// If the events of one revision do not fit for this long, their watches end.
const MEMORY_PATIENCE: Duration = Duration::from_secs(30);
/// Even on a full node, a store can have watches of this size, and unsent events of this size.
const GRANTED_BYTES: usize = 256 << 10;
/// A store with unsent events of this size gets further events only after it has sent some.
const UNSENT_BYTES_MAX: usize = 256 << 20;
/// A store with fewer unsent bytes keeps its stalled clients, unless they hold up its own events.
const KEPT_BYTES_MAX: usize = 4 << 20;
/// Estimated memory of a stream, or of an order without its keys.
const ITEM_BYTES: usize = 512;

/// The error for a stalled client. With one of etcd's texts, etcd's client would not reopen its
/// watches.
const STALLED: &str = "the client reads its watches too slowly, and the member is short of memory";

/// What a stream wants from the pump.
pub(super) enum Order {
    Open {
        connected: Option<Arc<Connected>>,
        name: Box<str>,
        takes_marks: bool,
    },
    Create(Box<WatchCreateRequest>),
    Refuse(EtcdError),
    Cancel(i64),
    AskProgress,
    /// The outbox has room again.
    Refill,
    Close,
}

impl Order {
    pub(super) fn size_bytes(&self) -> usize {
        match self {
            Self::Create(of) => {
                ITEM_BYTES + of.key.len() + of.range_end.len() + size_of_val(&*of.filters)
            }
            _ => ITEM_BYTES,
        }
    }
}

/// The state of a stream, except the part that the [`Hub`] manages.
struct Stream {
    outbox: Arc<Mutex<Outbox>>,
    /// `None` if the console is turned off.
    details: Option<Box<Details>>,
    takes_marks: bool,
}

/// Work that waits for memory.
#[derive(Clone, Copy)]
struct Lack {
    work: Work,
    since: Instant,
    asked_at: Instant,
}

/// Reads a store for its watches, and fills the outboxes of the streams.
pub(super) struct Pump {
    hub: Hub,
    options: Options,
    courier: Courier,
    reader: Reader,
    account: Account,
    /// The memory of the streams, the watches, and the lists of events in the hub.
    memory: Reservation,
    streams: Vec<Option<Stream>>,
    has_console: bool,
    /// The streams whose outboxes are full.
    full: BTreeSet<StreamId>,
    /// The oldest revision of the history, and the streams that have no [`MARK`] after it yet.
    oldest: i64,
    unmarked: Vec<StreamId>,
    wakers: Vec<Waker>,
    lack: Option<Lack>,
    pace: Pace,
    /// The store's revision at the last search for work.
    seen: i64,
    progress_pause: Duration,
    progress_part: usize,
    progress_at: Instant,
    sweep_at: Instant,
    paused_until: Instant,
}

impl Pump {
    pub(super) fn new(config: &Config, reader: &Reader, account: &Account) -> Self {
        let options =
            Options { fragment_bytes_max: config.message_bytes_max(), ..Options::default() };
        let (mut hub, now) = (Hub::new(options, reader.revision()), Instant::now());
        let interval = config.watch_progress_notify_interval.max(PROGRESS_INTERVAL_MIN);
        Self {
            courier: Courier::new(&mut hub, account.clone()),
            hub,
            options,
            reader: reader.clone(),
            account: account.clone(),
            memory: account.count(Memory::Watches, 0),
            streams: Vec::new(),
            has_console: config.console,
            full: BTreeSet::new(),
            oldest: reader.now().oldest,
            unmarked: Vec::new(),
            wakers: Vec::new(),
            lack: None,
            pace: Pace::default(),
            seen: reader.revision(),
            progress_pause: interval / PROGRESS_PARTS as u32,
            progress_part: 0,
            progress_at: now,
            sweep_at: now,
            paused_until: now,
        }
    }

    pub(super) fn stats(&self) -> Stats {
        self.hub.stats()
    }

    pub(super) fn list(
        &self,
        after: Option<(usize, i64)>,
        watches_max: usize,
    ) -> Vec<(OpenWatch, Option<Arc<Connected>>, u64)> {
        let describe = |watch: OpenWatch| {
            let details = self.stream(watch.stream).and_then(|stream| stream.details.as_ref());
            let created_ms = details.map_or(0, |details| details.created_ms(watch.id));
            (watch, details.and_then(|details| details.connected.clone()), created_ms)
        };
        self.hub.list(after, watches_max).into_iter().map(describe).collect()
    }

    pub(super) fn lagging(
        &self,
        revision: i64,
        after: Option<(usize, i64)>,
        watches_max: usize,
    ) -> (Vec<Lagging>, Option<(usize, i64)>) {
        let watches = self.hub.list(after, watches_max);
        let next = watches.get(watches_max - 1).map(|last| (last.stream.number(), last.id));
        let now = Instant::now();
        let describe = |watch: OpenWatch| {
            let stream = self.stream(watch.stream)?;
            let details = stream.details.as_ref()?;
            Some(Lagging {
                watch,
                name: details.name.to_string(),
                address: details.connected.as_deref().map(Connected::address).unwrap_or_default(),
                is_stalled: stream.outbox.lock().is_stalled(now),
            })
        };
        let behind = watches.into_iter().filter(|watch| watch.reached < revision);
        (behind.filter_map(describe).collect(), next)
    }

    fn stream(&self, id: StreamId) -> Option<&Stream> {
        self.streams.get(id.number())?.as_ref()
    }

    /// False while a huge revision is being encoded, during which the hub must not change.
    pub(super) fn takes_orders(&self) -> bool {
        self.courier.unfinished().is_none()
    }

    pub(super) fn handle(&mut self, outbox: &Arc<Mutex<Outbox>>, order: Order) {
        let mut of = outbox.lock();
        if !of.takes_requests() {
            self.wakers.extend(of.waker.take());
        }
        of.asked_bytes -= order.size_bytes();
        let id = of.id;
        drop(of);
        match (order, id) {
            (Order::Open { connected, name, takes_marks }, _) => {
                self.open(outbox, connected, name, takes_marks)
            }
            (_, None) => {}
            (Order::Create(request), Some(id)) => match self.admit_watch() {
                Ok(()) => self.hub.create(id, &request, self.reader.now()),
                Err(limit) => {
                    // The stream continues, so the reason names the limit in place of a trailer.
                    outbox.lock().limit = Some(limit);
                    drop(refuse(&self.account, limit));
                    self.refuse(id, EtcdError::TooManyRequests);
                }
            },
            (Order::Refuse(error), Some(id)) => self.refuse(id, error),
            (Order::Cancel(watch), Some(id)) => self.hub.cancel(id, watch, self.reader.now()),
            (Order::AskProgress, Some(id)) => self.hub.ask_progress(id, self.reader.now()),
            (Order::Refill, Some(id)) => self.fill(id),
            (Order::Close, Some(id)) => self.close(id, Status::cancelled("")),
        }
    }

    fn open(
        &mut self,
        outbox: &Arc<Mutex<Outbox>>,
        connected: Option<Arc<Connected>>,
        name: Box<str>,
        takes_marks: bool,
    ) {
        if self.hub.stats().streams == 0 {
            self.progress_at = Instant::now() + self.progress_pause;
        }
        let id = self.hub.open();
        outbox.lock().id = Some(id);
        if self.streams.len() <= id.number() {
            self.streams.resize_with(id.number() + 1, || None);
        }
        let details = self.has_console.then(|| Box::new(Details::new(connected, name)));
        self.streams[id.number()] =
            Some(Stream { outbox: Arc::clone(outbox), details, takes_marks });
    }

    fn admit_watch(&self) -> Result<(), Limit> {
        if self.account.watches_max().is_some_and(|max| self.stats().watches >= max as usize) {
            return Err(Limit::Watches);
        }
        if self.hub.watch_bytes() < GRANTED_BYTES {
            return Ok(());
        }
        self.account.try_reserve(Memory::Watches, GRANTED_BYTES).map(drop)
    }

    fn refuse(&mut self, id: StreamId, error: EtcdError) {
        self.hub.refuse(id, Refusal::Etcd(error), self.reader.now());
    }

    fn close(&mut self, id: StreamId, status: Status) {
        self.hub.close(id);
        self.full.remove(&id);
        if let Some(stream) = self.streams[id.number()].take() {
            self.end(&stream, status);
        }
    }

    fn end(&mut self, stream: &Stream, status: Status) {
        let mut outbox = stream.outbox.lock();
        outbox.end(status);
        self.wakers.extend(outbox.waker.take());
    }

    /// Ends all streams, because the store cannot be read.
    pub(super) fn fail(&mut self, now: Instant) {
        for stream in std::mem::take(&mut self.streams).into_iter().flatten() {
            self.end(&stream, Status::internal("the store cannot be read"));
        }
        self.hub = Hub::new(self.options, self.reader.revision());
        self.courier = Courier::new(&mut self.hub, self.account.clone());
        (self.full, self.lack, self.paused_until) = (BTreeSet::new(), None, now + FAILURE_PAUSE);
    }

    /// Does one step of the delivery, and all that is due. Returns whether more work is ready.
    pub(super) fn advance(&mut self, now: Instant) -> bool {
        let is_blocked =
            now < self.paused_until || self.work().is_some_and(|work| !self.deliver(work, now));
        if self.takes_orders() && self.progress_at <= now {
            self.progress_at = now + self.progress_pause;
            self.hub.tell_progress(self.progress_part, PROGRESS_PARTS);
            self.progress_part = (self.progress_part + 1) % PROGRESS_PARTS;
        }
        let has_work = self.fill_ready();
        let oldest = self.reader.now().oldest;
        if self.takes_orders() && (self.sweep_at <= now || self.oldest != oldest) {
            self.sweep_at = now + SWEEP_INTERVAL;
            self.end_stalled(now);
            self.mark(oldest);
        }
        has_work && !is_blocked
    }

    /// See [`Pace::room`].
    pub(super) fn room_for_writes(&mut self, now: Instant) -> Option<u64> {
        self.pace.room(Position { cursor: self.hub.cursor(), revision: self.seen, now })
    }

    /// Gives each stream that takes marks one mark after each compaction.
    fn mark(&mut self, oldest: i64) {
        if std::mem::replace(&mut self.oldest, oldest) != oldest {
            let streams = self.streams.iter().flatten().filter(|stream| stream.takes_marks);
            self.unmarked = streams.filter_map(|stream| stream.outbox.lock().id).collect();
        }
        let Self { unmarked, streams, hub, wakers, .. } = self;
        unmarked.retain(|id| {
            // A new stream can have the id of a closed one.
            let stream = streams.get(id.number()).and_then(Option::as_ref);
            let Some(stream) = stream.filter(|stream| stream.takes_marks) else { return false };
            let mut outbox = stream.outbox.lock();
            match hub.reached(*id) {
                Some(revision) if revision >= oldest && !outbox.is_full() => {
                    outbox.push(Frame { watch_id: MARK, revision, body: Body::Progress });
                    wakers.extend(outbox.waker.take());
                    false
                }
                _ => true,
            }
        });
    }

    /// Delivers the newest changes if this is short work. Returns whether nothing is left to do.
    pub(super) fn advance_briefly(&mut self, now: Instant) -> bool {
        self.lack.is_none()
            && self.pace.limits_until.is_none()
            && self.paused_until <= now
            && self.oldest == self.reader.now().oldest
            && self.unsent_bytes() < GRANTED_BYTES
            && self.courier.short_step(&mut self.hub, &self.reader)
            && !self.fill_ready()
    }

    /// Fills the outboxes for which the hub has frames. Returns whether the hub has more work.
    fn fill_ready(&mut self) -> bool {
        // Both the search for work and a filled outbox can produce further frames and further work.
        let mut ready = Vec::new();
        let has_work = loop {
            let has_work = self.work().is_some();
            if self.takes_orders() {
                self.hub.ready(&mut ready);
            }
            if ready.is_empty() {
                break has_work;
            }
            ready.drain(..).for_each(|id| self.fill(id));
        };
        self.lack = self.lack.filter(|_| has_work);
        let list_bytes = self.stats().pending_events * size_of::<bytes::Bytes>();
        self.memory.resize(self.lasting_bytes() + list_bytes);
        has_work
    }

    fn work(&mut self) -> Option<Work> {
        self.seen = self.reader.revision();
        self.courier.unfinished().or_else(|| self.hub.work(self.seen))
    }

    /// The memory that the store keeps even if all clients read their events.
    fn lasting_bytes(&self) -> usize {
        self.hub.watch_bytes() + self.stats().streams * ITEM_BYTES
    }

    fn unsent_bytes(&self) -> usize {
        self.account.bytes_of(Memory::Watches).saturating_sub(self.lasting_bytes())
    }

    fn has_room_for_events(&self) -> bool {
        match self.unsent_bytes() {
            ..GRANTED_BYTES => true,
            UNSENT_BYTES_MAX.. => false,
            _ => self.account.try_reserve(Memory::Watches, ITEM_BYTES).is_ok(),
        }
    }

    /// Returns false if the work must wait.
    fn deliver(&mut self, work: Work, now: Instant) -> bool {
        let lack = self.lack.filter(|lack| lack.work == work);
        let Lack { since, asked_at, .. } = lack.unwrap_or(Lack { work, since: now, asked_at: now });
        let delivery = if self.takes_orders() && !self.has_room_for_events() {
            Ok(Delivery::LacksMemory)
        } else {
            self.courier.step(&mut self.hub, &self.reader, work, now < since + MEMORY_PATIENCE)
        };
        match delivery {
            Ok(Delivery::LacksMemory) => {
                self.account.add_wait(Resource::Memory, now - asked_at);
                self.lack = Some(Lack { work, since, asked_at: now });
                return false;
            }
            Ok(Delivery::EndedWatches) => drop(refuse(&self.account, Limit::Memory)),
            Ok(_) if lack.is_some() && self.takes_orders() => self.lack = None,
            Ok(_) => {}
            Err(error) => {
                tracing::error!(
                    store = self.account.name(),
                    error = &error as &dyn std::error::Error,
                    "cannot read the changes for watches; all watches end"
                );
                self.fail(now);
            }
        }
        true
    }

    /// Ends the streams of stalled clients, if this store or the node is short of memory.
    fn end_stalled(&mut self, now: Instant) {
        let is_stalled = |stream: &Stream| stream.outbox.lock().check_stalled(now);
        let stalled: Vec<StreamId> = if self.lack.is_some() {
            // Many streams that are not full can also hold the store's memory.
            let streams = self.streams.iter().flatten().filter(|stream| is_stalled(stream));
            streams.filter_map(|stream| stream.outbox.lock().id).collect()
        } else if self.account.excess_bytes() > 0 && self.unsent_bytes() > KEPT_BYTES_MAX {
            self.full
                .iter()
                .copied()
                .filter(|id| self.stream(*id).is_some_and(is_stalled))
                .collect()
        } else {
            return;
        };
        for id in stalled {
            self.close(id, refuse_with(&self.account, Limit::Memory, Status::unavailable(STALLED)));
        }
    }

    /// Moves frames from the hub to the outbox of a stream.
    fn fill(&mut self, id: StreamId) {
        let Some(stream) = &mut self.streams[id.number()] else { return };
        let mut outbox = stream.outbox.lock();
        // Taking a frame can resume all watches of the stream, so the connection must not wait.
        while !outbox.is_full()
            && let Some(frame) = MutexGuard::unlocked(&mut outbox, || {
                let frame = self.hub.take(id)?;
                if let Some(details) = &mut stream.details {
                    details.observe(&frame);
                }
                Some(frame)
            })
        {
            outbox.push(frame);
        }
        outbox.has_backlog = outbox.is_full();
        outbox.is_hub_full = !self.hub.has_room(id);
        self.wakers.extend(outbox.waker.take());
        if outbox.has_backlog {
            self.full.insert(id);
        } else {
            self.full.remove(&id);
        }
    }

    /// When the pump needs a turn although nothing happens.
    pub(super) fn due_at(&self, now: Instant) -> Option<Instant> {
        let times = [
            (self.stats().streams > 0).then_some(self.progress_at),
            (!self.full.is_empty() || !self.unmarked.is_empty()).then_some(self.sweep_at),
            self.lack.map(|_| now + MEMORY_INTERVAL),
            self.pace.limits_until.filter(|until| now < *until),
            (now < self.paused_until).then_some(self.paused_until),
        ];
        times.into_iter().flatten().min()
    }

    /// Wakes the connections for which the last turn has changed something.
    pub(super) fn wake(&mut self) {
        self.wakers.drain(..).for_each(Waker::wake);
    }
}

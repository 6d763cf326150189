//! Connects the streams of a store with its [`Pump`]. A connection only queues orders and takes
//! bytes from its outbox, so it never waits for the work of the pump.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use bytes::Bytes;
use conclave_api::etcdserverpb::ResponseHeader;
use conclave_backend::ServedStore;
use conclave_config::Config;
use conclave_fair::Account;
use conclave_kv::RevisionObserver;
use conclave_kv::watch::{OpenWatch, Stats};
use conclave_load::Connected;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use tonic::Status;

use super::details::Lagging;
use super::outbox::Outbox;
use super::pool::{Pool, Reminder, Task};
use super::pump::{Order, Pump};

/// Maximum number of orders in one turn.
const ORDERS_MAX: usize = 256;

/// All watches of a store.
#[derive(Debug)]
pub struct Watches {
    shared: Arc<Shared>,
}

struct Shared {
    this: Weak<Self>,
    pool: Arc<Pool>,
    account: Account,
    backend: Weak<dyn ServedStore>,
    pump: Mutex<(Pump, Option<Reminder>)>,
    /// Each stream [limits](Outbox::takes_requests) its own orders.
    orders: Mutex<VecDeque<(Arc<Mutex<Outbox>>, Order)>>,
    /// The counters at the end of the last turn.
    stats: Mutex<Stats>,
    /// Number of open streams. If there are none, new revisions need no turn.
    open: AtomicUsize,
    /// Number of signals that no turn has handled. Above 0, the task is waiting or running.
    signals: AtomicUsize,
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shared").field("open", &self.open).finish_non_exhaustive()
    }
}

impl RevisionObserver for Shared {
    fn advanced(&self) {
        if self.open.load(SeqCst) > 0 && !self.deliver_here() {
            self.signal();
        }
    }
}

impl Shared {
    fn signal(&self) {
        if self.signals.fetch_add(1, SeqCst) == 0
            && let Some(this) = self.this.upgrade()
        {
            self.pool.push(this);
        }
    }

    /// Delivers a few events on the thread that has applied them, which costs less than to wake
    /// another thread. Returns false if the pump needs a turn.
    fn deliver_here(&self) -> bool {
        if self.signals.load(SeqCst) > 0 {
            return false;
        }
        let Some(mut guard) = self.pump.try_lock() else { return false };
        let ((pump, reminder), now) = (&mut *guard, Instant::now());
        let is_done =
            catch_unwind(AssertUnwindSafe(|| pump.advance_briefly(now))).unwrap_or_else(|_| {
                pump.fail(now);
                false
            });
        *self.stats.lock() = pump.stats();
        pump.wake();
        is_done && pump.due_at(now).is_none_or(|due| reminder.is_some_and(|(at, _)| at <= due))
    }

    /// Returns whether more work is ready.
    fn work(&self, pump: &mut Pump, now: Instant) -> bool {
        let mut handled = 0;
        while handled < ORDERS_MAX && pump.takes_orders() {
            let Some((outbox, order)) = self.orders.lock().pop_front() else { break };
            pump.handle(&outbox, order);
            handled += 1;
        }
        if handled > 0 {
            // The metrics must count a watch before its client can read the confirmation.
            *self.stats.lock() = pump.stats();
        }
        let has_work = pump.advance(now);
        if let Some(room) = pump.room_for_writes(now)
            && let Some(backend) = self.backend.upgrade()
        {
            backend.limit_writes(room);
        }
        has_work || !self.orders.lock().is_empty()
    }
}

impl Task for Shared {
    fn account(&self) -> &Account {
        &self.account
    }

    fn turn(&self) -> bool {
        let (signals, now) = (self.signals.load(SeqCst), Instant::now());
        let mut guard = self.pump.lock();
        let (pump, reminder) = &mut *guard;
        // A panic must neither stop a thread of all stores, nor leave clients waiting forever.
        let has_more =
            catch_unwind(AssertUnwindSafe(|| self.work(pump, now))).unwrap_or_else(|_| {
                pump.fail(now);
                true
            });
        *self.stats.lock() = pump.stats();
        if let Some(due) = pump.due_at(now)
            && reminder.is_none_or(|(at, _)| at <= now || due < at)
        {
            *reminder = Some(self.pool.remind(self.this.clone(), due, *reminder));
        }
        pump.wake();
        MutexGuard::unlock_fair(guard);
        has_more || self.signals.fetch_sub(signals, SeqCst) != signals
    }

    fn remind(&self) {
        self.signal();
    }
}

impl Watches {
    /// Creates the watches of a node's first store.
    pub(crate) fn first(
        config: &Config,
        backend: &Arc<dyn ServedStore>,
        account: &Account,
    ) -> Self {
        Self::in_pool(Arc::default(), config, backend, account)
    }

    /// Creates the watches of another store, which shares the threads.
    pub(crate) fn of_store(
        &self,
        config: &Config,
        backend: &Arc<dyn ServedStore>,
        account: &Account,
    ) -> Self {
        Self::in_pool(Arc::clone(&self.shared.pool), config, backend, account)
    }

    fn in_pool(
        pool: Arc<Pool>,
        config: &Config,
        backend: &Arc<dyn ServedStore>,
        account: &Account,
    ) -> Self {
        let reader = backend.reader();
        let shared = Arc::new_cyclic(|this| Shared {
            this: this.clone(),
            pool,
            account: account.clone(),
            backend: Arc::downgrade(backend),
            pump: Mutex::new((Pump::new(config, reader, account), None)),
            orders: Mutex::default(),
            stats: Mutex::default(),
            open: AtomicUsize::new(0),
            signals: AtomicUsize::new(0),
        });
        let observer: Arc<dyn RevisionObserver> = shared.clone();
        reader.observe(&observer);
        Self { shared }
    }

    /// Counts the watches and their events. Never waits for the delivery of events.
    pub fn stats(&self) -> Stats {
        Stats { streams: self.shared.open.load(SeqCst), ..*self.shared.stats.lock() }
    }

    /// Returns at most `watches_max` watches, each with its client and the time of its creation.
    /// See [`Hub::list`](conclave_kv::watch::Hub::list). Can wait for a read from the disk.
    pub fn list(
        &self,
        after: Option<(usize, i64)>,
        watches_max: usize,
    ) -> Vec<(OpenWatch, Option<Arc<Connected>>, u64)> {
        self.shared.pump.lock().0.list(after, watches_max)
    }

    /// Like [`list`](Self::list), but returns only those of the watches that have not reached
    /// `revision`. Also returns the `after` of the next call, if more watches can follow.
    pub fn lagging(
        &self,
        revision: i64,
        after: Option<(usize, i64)>,
        watches_max: usize,
    ) -> (Vec<Lagging>, Option<(usize, i64)>) {
        self.shared.pump.lock().0.lagging(revision, after, watches_max)
    }

    /// Opens a stream. Returns `None` if the node has no thread for watches.
    pub(super) fn open(
        &self,
        connected: Option<Arc<Connected>>,
        name: Box<str>,
        takes_marks: bool,
    ) -> Option<OpenStream> {
        self.shared.pool.start().then(|| {
            self.shared.open.fetch_add(1, SeqCst);
            let outbox = Arc::new(Mutex::new(Outbox::new(&self.shared.account)));
            let stream = OpenStream { shared: Arc::clone(&self.shared), outbox };
            stream.order(Order::Open { connected, name, takes_marks });
            stream
        })
    }
}

/// An open stream. Dropping this value closes the stream.
pub(super) struct OpenStream {
    shared: Arc<Shared>,
    outbox: Arc<Mutex<Outbox>>,
}

impl OpenStream {
    /// Whether the stream may read its next request. If not, the caller's waker is called later.
    pub(super) fn takes_requests(&self, cx: &Context<'_>) -> bool {
        let mut outbox = self.outbox.lock();
        let takes_requests = outbox.takes_requests();
        if !takes_requests {
            outbox.waker = Some(cx.waker().clone());
        }
        takes_requests
    }

    pub(super) fn order(&self, order: Order) {
        self.outbox.lock().asked_bytes += order.size_bytes();
        self.shared.orders.lock().push_back((Arc::clone(&self.outbox), order));
        self.shared.signal();
    }

    /// Takes the next bytes to send. Also returns whether they end within a response.
    pub(super) fn poll_chunk(
        &self,
        header: impl Fn() -> ResponseHeader,
        cx: &Context<'_>,
    ) -> Poll<Result<(Bytes, bool), Status>> {
        let mut outbox = self.outbox.lock();
        let chunk =
            outbox.poll_chunk(header, cx).map_ok(|chunk| (chunk, outbox.is_within_response()));
        if !outbox.is_full() && std::mem::take(&mut outbox.has_backlog) {
            drop(outbox);
            self.order(Order::Refill);
        }
        chunk
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.shared.open.fetch_sub(1, SeqCst);
        self.order(Order::Close);
    }
}

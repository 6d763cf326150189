//! Limits the number of client connections, and closes idle ones.
//!
//! The node reserves some file descriptors for the log, the state files and the connections to
//! peers. Each remaining descriptor allows one client connection. The code calls such a descriptor
//! a *place* ([`open_files`](conclave_runtime::open_files)). If no place is free, new connections
//! wait in the listener's queue, as in etcd. In this case, the server also closes idle connections
//! much sooner ([`IdleLimits`]).
//!
//! A connection is idle if it has no request or stream in progress. So a connection with an open
//! watch is never idle, even if the watch has no events. Before the server closes an HTTP/2
//! connection, it notifies the client. So the client loses no request, and opens a new connection
//! for its next request.
//!
//! The server also closes a connection if its client loses access to a store (`store_access`).

pub(super) mod tenants;

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use conclave_fair::Account;
use hyper::body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};

use self::tenants::Seat;
use super::connection::NO_STORE;
use super::sockets::{Accepted, Acceptor};
use super::store_access::StoreAccess;

/// Time between two checks for idle connections.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of idle connections that one check closes. The limit prevents all clients from
/// reconnecting at the same time.
const CLOSED_PER_SWEEP_MAX: usize = 256;

/// Maximum time that the server waits after it has asked a client to close the connection. After
/// this time, the server aborts the connection.
const CLOSE_LIMIT: Duration = Duration::from_secs(2);

/// Minimum and maximum pause after a failed accept, for example when the system has no free file
/// descriptors.
const ACCEPT_PAUSES: [Duration; 2] = [Duration::from_millis(50), Duration::from_secs(1)];

/// Minimum age of a connection whose client is asked to connect again. The next connection can lead
/// to this member too.
const RECONNECT_PAUSE: Duration = Duration::from_secs(1);

/// Minimum time between two warnings of the same kind.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum idle times of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct IdleLimits {
    /// Maximum time until the client's first bytes show whether it uses HTTP/1.1 or HTTP/2.
    silent: Duration,
    /// Maximum time until the client's first request.
    unused: Duration,
    /// Maximum idle time after the client's last request has ended.
    idle: Duration,
}

/// Idle limits while the number of connections is below the maximum.
const NORMAL: IdleLimits = IdleLimits {
    silent: Duration::from_secs(10),
    unused: Duration::from_secs(15 * 60),
    idle: Duration::from_secs(15 * 60),
};
/// Idle limits while the server has the maximum number of connections. The server first closes the
/// connections that never had a request. Until all of them are closed, the other connections keep
/// the longer `idle` limit of [`NORMAL`].
const FULL: IdleLimits = IdleLimits {
    silent: Duration::from_secs(1),
    unused: Duration::from_secs(3),
    idle: Duration::from_secs(5 * 60),
};

/// A set that holds a limited number of connections. The listeners for metrics and health checks
/// have their own set, so they work even if the set for normal clients is full.
#[derive(Debug)]
pub(super) struct Clients {
    places: Arc<Semaphore>,
    places_max: usize,
    /// The connections that were accepted since the last check for idle connections.
    accepted: Mutex<Vec<Weak<Client>>>,
    /// Advice for the operator when the maximum number of connections is reached.
    remedy: &'static str,
}

/// One client connection. It counts towards the maximum number of connections until this value is
/// dropped.
#[derive(Debug)]
pub(super) struct Client {
    /// Number of requests and streams in progress.
    in_progress: AtomicUsize,
    /// Number of requests and streams since the connection began.
    begun: AtomicU64,
    /// Number of writes to the client's socket.
    writes: AtomicU64,
    /// Whether the client has shown which protocol it uses.
    is_protocol_known: AtomicBool,
    opened: Instant,
    closing: Notify,
    task: OnceLock<AbortHandle>,
    /// Which stores the client can use. Empty until the TLS handshake has ended.
    access: OnceLock<StoreAccess>,
    /// The id of the store that the client has used last.
    store: AtomicU64,
    seats: Mutex<BTreeMap<u64, Seat>>,
    seated: OnceLock<Arc<()>>,
    /// Whether the client's store has no seat for this connection.
    is_unwanted: AtomicBool,
    places_max: usize,
    _place: OwnedSemaphorePermit,
}

impl Client {
    /// The id of the store that pays for the work of this connection.
    pub(super) fn store(&self) -> u64 {
        self.store.load(Relaxed)
    }

    /// The account of [`store`](Self::store), if the connection has a seat there.
    pub(super) fn account(&self) -> Option<Account> {
        self.seats.lock().get(&self.store()).map(|seat| seat.account.clone())
    }

    /// Stores the task that serves the connection. The server aborts this task if the client does
    /// not close the connection.
    pub(super) fn set_task(&self, task: AbortHandle) {
        // `set` cannot fail, because each connection sets its task only once.
        let _ = self.task.set(task);
    }

    pub(super) fn set_access(&self, access: StoreAccess) {
        // `set` cannot fail, because the server sets a connection's access to stores only once.
        let _ = self.access.set(access);
    }

    /// Which stores the client can use. `None` until the TLS handshake has ended.
    pub(super) fn access(&self) -> Option<&StoreAccess> {
        self.access.get()
    }

    /// Records that the client has shown which protocol it uses.
    pub(super) fn record_protocol(&self) {
        self.is_protocol_known.store(true, Relaxed);
    }

    /// Records that the operating system accepted data for the client.
    pub(super) fn record_write(&self) {
        self.writes.fetch_add(1, Relaxed);
    }

    /// Sets the number of open HTTP/2 streams. `new` is the number of streams that began since the
    /// last call.
    pub(super) fn streams(&self, open: usize, new: usize) {
        if new > 0 {
            self.begun.fetch_add(new as u64, Relaxed);
        }
        self.in_progress.store(open, Relaxed);
    }

    /// Registers an HTTP/1.1 request. The request is in progress until the returned value is
    /// dropped.
    pub(super) fn request(self: &Arc<Self>) -> Request {
        self.record_protocol();
        self.begun.fetch_add(1, Relaxed);
        self.in_progress.fetch_add(1, Relaxed);
        Request(Arc::clone(self))
    }

    /// Asks the client to send further calls on a new connection. Open calls go on.
    pub(super) fn ask_to_reconnect(&self) {
        if self.opened.elapsed() >= RECONNECT_PAUSE {
            self.closing.notify_one();
        }
    }

    /// Waits until `stopped` completes or the connection has been idle for too long.
    pub(super) async fn wait_for_close(&self, stopped: impl Future<Output = ()>) {
        tokio::select! {
            () = stopped => {}
            () = self.closing.notified() => {}
        }
    }
}

/// An HTTP/1.1 request in progress.
#[derive(Debug)]
pub(super) struct Request(Arc<Client>);

impl Request {
    /// Wraps the body of the response. The request stays in progress until the last byte is sent.
    pub(super) fn wrap_body<B>(self, body: B) -> Answer<B> {
        Answer { body, _request: self }
    }
}

/// The body of an HTTP/1.1 response.
pub(super) struct Answer<B> {
    body: B,
    _request: Request,
}

impl<B: Body + Unpin> Body for Answer<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        self.0.in_progress.fetch_sub(1, Relaxed);
    }
}

impl Clients {
    pub(super) fn new(places_max: usize, remedy: &'static str) -> Arc<Self> {
        let places_max = places_max.min(Semaphore::MAX_PERMITS);
        Arc::new(Self {
            places: Arc::new(Semaphore::new(places_max)),
            places_max,
            accepted: Mutex::default(),
            remedy,
        })
    }

    /// Waits until the number of connections is below the maximum.
    async fn admit(&self) -> OwnedSemaphorePermit {
        Arc::clone(&self.places).acquire_owned().await.expect("the semaphore is never closed")
    }

    fn register(&self, place: OwnedSemaphorePermit) -> Arc<Client> {
        let client = Arc::new(Client {
            in_progress: AtomicUsize::new(0),
            begun: AtomicU64::new(0),
            writes: AtomicU64::new(0),
            is_protocol_known: AtomicBool::new(false),
            opened: Instant::now(),
            closing: Notify::new(),
            task: OnceLock::new(),
            access: OnceLock::new(),
            store: NO_STORE.into(),
            seats: Mutex::default(),
            seated: OnceLock::new(),
            is_unwanted: false.into(),
            places_max: self.places_max,
            _place: place,
        });
        self.accepted.lock().push(Arc::downgrade(&client));
        client
    }

    /// Closes connections that are idle for too long. Runs until the future is dropped.
    pub(super) async fn sweep(self: Arc<Self>) {
        let mut sweep = Sweep::default();
        let mut warned: Option<Instant> = None;
        loop {
            sleep(SWEEP_INTERVAL).await;
            let is_full = self.places.available_permits() == 0;
            if is_full && warned.is_none_or(|at| at.elapsed() >= WARN_INTERVAL) {
                warned = Some(Instant::now());
                tracing::warn!(
                    connections = self.places_max,
                    "too many connections: new ones wait, idle ones are closed early; {}",
                    self.remedy
                );
            }
            sweep.seen.extend(self.accepted.lock().drain(..).map(ConnectionState::new));
            sweep.run(if is_full { FULL } else { NORMAL }, Instant::now());
        }
    }
}

/// All connections, with their state at the last check.
#[derive(Debug, Default)]
struct Sweep {
    seen: Vec<ConnectionState>,
    /// Number of unused connections at the last check. A connection is unused until its first
    /// request.
    unused: usize,
}

#[derive(Debug)]
struct ConnectionState {
    client: Weak<Client>,
    begun: u64,
    /// The time at which the connection became idle. `None` while the connection is busy.
    idle_since: Option<Instant>,
    /// The time at which the server asked the client to close the connection. Each later write to
    /// the client resets this time, so that the server does not abort a connection in the middle of
    /// a response.
    closing_since: Option<Instant>,
    writes: u64,
    /// Number of checks in a row at which the connection was unwanted.
    unwanted: u64,
}

impl ConnectionState {
    fn new(client: Weak<Client>) -> Self {
        Self { client, begun: 0, idle_since: None, closing_since: None, writes: 0, unwanted: 0 }
    }

    /// The time at which the connection became idle, or `None` if the connection is busy.
    fn idle_since(&mut self, client: &Client, now: Instant) -> Option<Instant> {
        let begun = client.begun.load(Relaxed);
        if client.in_progress.load(Relaxed) > 0 {
            (self.idle_since, self.closing_since) = (None, None);
        } else if self.idle_since.is_none() || begun != self.begun {
            (self.idle_since, self.closing_since) = (Some(now), None);
        }
        self.begun = begun;
        let writes = client.writes.load(Relaxed);
        if writes != self.writes {
            self.writes = writes;
            self.closing_since = self.closing_since.map(|_| now);
        }
        self.idle_since
    }
}

impl Sweep {
    fn run(&mut self, limits: IdleLimits, now: Instant) {
        let (mut closed, mut unused) = (0, 0);
        let used_idle_max = if self.unused == 0 { limits.idle } else { NORMAL.idle };
        self.seen.retain_mut(|seen| {
            let Some(client) = seen.client.upgrade() else { return false };
            // An unwanted client has one interval to send a call, and to learn the reason.
            seen.unwanted = if client.is_unwanted.load(Relaxed) { seen.unwanted + 1 } else { 0 };
            if seen.unwanted == 2 {
                client.closing.notify_one();
            }
            if (seen.unwanted > 2 || client.access().is_some_and(StoreAccess::is_lost))
                && let Some(task) = client.task.get()
            {
                task.abort();
            }
            let Some(idle_since) = seen.idle_since(&client, now) else { return true };
            let idle = now - idle_since;
            let is_unused = seen.begun == 0;
            unused += usize::from(is_unused);
            let idle_max = if is_unused { limits.unused } else { used_idle_max };
            let must_end = if client.is_protocol_known.load(Relaxed) {
                seen.closing_since.is_some_and(|at| now - at >= CLOSE_LIMIT)
            } else {
                idle >= limits.silent
            };
            if must_end {
                if let Some(task) = client.task.get() {
                    task.abort();
                }
            } else if idle >= idle_max
                && seen.closing_since.is_none()
                && closed < CLOSED_PER_SWEEP_MAX
            {
                closed += 1;
                seen.closing_since = Some(now);
                client.closing.notify_one();
            }
            true
        });
        self.unused = unused;
    }
}

/// A listener that accepts new connections only while the number of connections is below the
/// maximum.
#[derive(Debug)]
pub(super) struct Listener {
    socket: Acceptor,
    clients: Arc<Clients>,
    failures: Mutex<Failures>,
}

/// Counts failed attempts to accept a connection since the last successful attempt.
#[derive(Debug, Default)]
struct Failures {
    count: u32,
    warned: Option<Instant>,
}

impl Listener {
    pub(super) fn new(socket: Acceptor, clients: Arc<Clients>) -> Self {
        Self { socket, clients, failures: Mutex::default() }
    }

    /// Waits until the number of connections is below the maximum, and accepts the next connection.
    /// After a failure, this function pauses for a time within [`ACCEPT_PAUSES`] and tries again.
    /// If the caller drops the future, no connection is lost.
    pub(super) async fn accept(&self) -> (Accepted, Arc<Client>) {
        let place = self.clients.admit().await;
        loop {
            match self.socket.accept().await {
                Ok(stream) => {
                    self.failures.lock().count = 0;
                    return (stream, self.clients.register(place));
                }
                Err(error) => sleep(self.failed(&error)).await,
            }
        }
    }

    /// Counts a failure and returns the pause before the next attempt.
    fn failed(&self, error: &io::Error) -> Duration {
        let mut failures = self.failures.lock();
        failures.count = failures.count.saturating_add(1);
        if failures.warned.is_none_or(|at| at.elapsed() >= WARN_INTERVAL) {
            failures.warned = Some(Instant::now());
            tracing::warn!(
                %error,
                failures = failures.count,
                "cannot accept client connections: trying again"
            );
        }
        let [shortest, longest] = ACCEPT_PAUSES;
        (shortest * 2u32.saturating_pow(failures.count.min(16) - 1)).min(longest)
    }
}

#[cfg(test)]
mod tests;

//! Accepts client connections and serves HTTP on them.

mod authorities;
mod frames;
mod heads;
mod turns;

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use conclave_config::Config;
use conclave_platform::task::spawn_in_on;
pub(super) use conclave_runtime::body_limits::STREAM_WINDOW_BYTES;
use conclave_runtime::thread::{Thread, cores};
use conclave_services::ServiceContext;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use self::frames::Frames;
use self::heads::HeadTimer;
pub(super) use self::turns::NO_STORE;
use self::turns::Turns;
use super::DRAIN_LIMIT;
use super::clients::{Client, Listener};
use super::dispatch::Dispatch;
use super::forwarded::Tunnel;
use super::handshake::{ListenerSecurity, Opened};
use super::socket::Socket;
use super::sockets::Accepted;
use super::streams::Streams;

/// Maximum time from the first data of a request until its headers are complete.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of unread bytes per connection.
///
/// The HTTP/2 library also uses this value to compute a limit on the number of small unread frames.
/// The library closes a connection that exceeds this limit. If each frame holds one lease renewal,
/// the limit is about 139,000 frames. One stream alone cannot reach the limit, because a stream's
/// window holds only half as many renewals.
const CONNECTION_WINDOW_BYTES: u32 = 64 * 1024 * 1024;

/// Maximum number of early cancellations per connection. A cancellation is early if the server has
/// not accepted the request yet. The HTTP/2 library closes a connection that exceeds this limit.
/// The library's default of 20 is too low for a client that cancels many calls at once. Go's server
/// has no limit.
const CANCELLED_MAX: usize = 16 * 1024;

/// Maximum number of stream errors in the life of a connection, after which the HTTP/2 library
/// closes it. Data that still arrives for a refused request can count as such an error.
const STREAM_ERRORS_MAX: usize = 64 * 1024;

/// Maximum size of a request's headers in bytes. The HTTP/2 library's default of 16 KiB is too
/// small for some authentication tokens.
pub(super) const HEADERS_BYTES_MAX: u32 = 1024 * 1024;

/// Serves client connections.
#[derive(Clone)]
pub(super) struct Connections {
    options: Options,
    security: ListenerSecurity,
    context: Arc<ServiceContext>,
}

/// The part of the configuration that a connection needs.
#[derive(Clone, Copy)]
struct Options {
    max_concurrent_streams: u32,
    keepalive_interval: Option<Duration>,
    keepalive_timeout: Duration,
}

impl Options {
    /// Configures a server for HTTP/1.1 and HTTP/2. `streams` is the executor that runs the HTTP/2
    /// streams.
    fn http(self, streams: Streams, heads: HeadTimer) -> auto::Builder<Streams> {
        let mut http = auto::Builder::new(streams);
        http.http1().timer(heads).header_read_timeout(HEAD_TIMEOUT);
        http.http2()
            .timer(TokioTimer::new())
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_concurrent_streams(self.max_concurrent_streams)
            .max_pending_accept_reset_streams(CANCELLED_MAX)
            .max_local_error_reset_streams(STREAM_ERRORS_MAX)
            .max_header_list_size(HEADERS_BYTES_MAX)
            .keep_alive_interval(self.keepalive_interval)
            .keep_alive_timeout(self.keepalive_timeout)
            // gRPC clients do not need the `date` header, and formatting it takes measurable time.
            .auto_date_header(false);
        http
    }
}

impl Connections {
    pub(super) fn new(config: &Config, dispatch: &Dispatch) -> Self {
        let options = Options {
            max_concurrent_streams: config.max_concurrent_streams,
            keepalive_interval: config.grpc_keepalive_interval,
            keepalive_timeout: config.grpc_keepalive_timeout,
        };
        let security = ListenerSecurity { plain: true, tls: None, refusals: Arc::default() };
        Self { options, security, context: dispatch.serving() }
    }

    /// Sets what the listening address accepts: plain text, TLS, or both.
    pub(super) fn with_security(self, security: ListenerSecurity) -> Self {
        Self { security, ..self }
    }

    /// Distributes accepted connections to the threads until the node stops. After that, the
    /// function waits for the connections to end.
    pub(super) async fn accept(
        self,
        listener: Listener,
        threads: Arc<Threads>,
        dispatch: Dispatch,
        mut stopping: watch::Receiver<bool>,
    ) {
        let mut open = JoinSet::new();
        loop {
            tokio::select! {
                (stream, client) = listener.accept() => {
                    let (thread, token) = threads.least_loaded();
                    let dispatch = dispatch.clone().of(client.clone());
                    let connection =
                        self.clone().serve(
                            stream,
                            client.clone(),
                            dispatch,
                            stopping.clone(),
                            token
                        );
                    client.set_task(spawn_in_on(&mut open, thread, connection));
                },
                Some(_) = open.join_next() => {}
                () = stopped(&mut stopping) => break,
            }
        }
        drop(listener);
        let drained =
            timeout(DRAIN_LIMIT, async { while open.join_next().await.is_some() {} }).await;
        if drained.is_err() {
            tracing::warn!(
                connections = open.len(),
                "closing connections with requests in progress"
            );
            open.shutdown().await;
        }
    }

    async fn serve(
        self,
        accepted: Accepted,
        client: Arc<Client>,
        dispatch: Dispatch,
        stopping: watch::Receiver<bool>,
        turns: ConnectionToken,
    ) {
        let tenants = Arc::clone(dispatch.tenants());
        let store = || Some(client.store()).filter(|id| *id != NO_STORE);
        let account = || client.account().unwrap_or_else(|| tenants.account(store()));
        let work = pin!(self.converse(accepted, Arc::clone(&client), dispatch, stopping));
        turns.run(|| client.store(), account, work).await;
    }

    async fn converse(
        self,
        accepted: Accepted,
        client: Arc<Client>,
        dispatch: Dispatch,
        mut stopping: watch::Receiver<bool>,
    ) {
        let opened = tokio::select! {
            opened = self.security.open(accepted, &dispatch) => opened,
            () = client.wait_for_close(stopped(&mut stopping)) => None,
        };
        let Some(Opened { stream, from, secured, presented }) = opened else { return };
        client.set_access(dispatch.access_of(presented));
        let dispatch = dispatch.opened(from, secured);
        let socket = Socket::new(stream, self.context.clone(), client.clone());
        let heads = HeadTimer::default();
        let io = TokioIo::new(Frames::new(socket, heads.clone()));
        let streams = Streams::of(client.clone());
        let http = self.options.http(streams.clone(), heads);
        let mut connection = pin!(http.serve_connection(io, dispatch));
        let mut streams = streams.running();
        let ended = tokio::select! {
            ended = streams.drive(connection.as_mut()) => ended,
            () = client.wait_for_close(stopped(&mut stopping)) => {
                connection.as_mut().graceful_shutdown();
                streams.drive(connection.as_mut()).await
            }
        };
        if let Err(error) = ended {
            tracing::debug!(error = %error, "a client connection ended with an error");
        }
    }
}

impl Connections {
    /// Serves the forwarded calls that arrive on a stream from another member.
    pub(super) async fn serve_member(
        self,
        stream: Tunnel,
        dispatch: Dispatch,
        mut stopping: watch::Receiver<bool>,
        turns: ConnectionToken,
    ) {
        let streams = Streams::default();
        // Do not limit the number of HTTP/2 streams. The configured limit is meant for a single
        // client, but this connection carries the calls of many clients.
        let options = Options { max_concurrent_streams: u32::MAX, ..self.options };
        let mut http = options.http(streams.clone(), HeadTimer::default());
        // The unread requests of one store must not fill the window that all stores share.
        http.http2().initial_connection_window_size(i32::MAX.cast_unsigned());
        // The refused and cancelled calls of one store must not close the connection either.
        http.http2()
            .max_local_error_reset_streams(None)
            .max_pending_accept_reset_streams(usize::MAX);
        // The connection carries the calls of many stores, so each call takes its own turns.
        let service = service_fn(move |request| {
            let account = dispatch.tenants().account(dispatch.store_of(&request));
            let (answer, turns) = (dispatch.call(request), Arc::clone(&turns));
            async move { turns.run(|| account.id(), || account.clone(), pin!(answer)).await }
        });
        let mut connection = pin!(http.serve_connection(TokioIo::new(stream), service));
        let mut streams = streams.running();
        let ended = tokio::select! {
            ended = streams.drive(connection.as_mut()) => ended,
            () = stopped(&mut stopping) => {
                connection.as_mut().graceful_shutdown();
                streams.drive(connection.as_mut()).await
            }
        };
        if let Err(error) = ended {
            tracing::debug!(%error, "the connection for forwarded calls ended with an error");
        }
    }
}

/// The threads that serve connections, one per CPU core. Each thread has a token (an `Arc`), and
/// each of its connections holds a clone. So the reference count shows the load of the thread.
#[derive(Debug)]
pub(super) struct Threads(Vec<(Thread, ConnectionToken)>);

/// A connection holds a clone of its thread's token until it ends.
pub(super) type ConnectionToken = Arc<Turns>;

impl Threads {
    pub(super) fn start() -> io::Result<Self> {
        (0..cores())
            .map(|_| Ok((Thread::start("conclave-io")?, ConnectionToken::default())))
            .collect::<io::Result<_>>()
            .map(Self)
    }

    /// Returns the thread with the fewest connections, and a token for the new connection.
    pub(super) fn least_loaded(&self) -> (&Handle, ConnectionToken) {
        let (thread, token) = self
            .0
            .iter()
            .min_by_key(|(_, token)| Arc::strong_count(token))
            .expect("there is at least one thread");
        (thread.runtime(), Arc::clone(token))
    }
}

/// Waits until the node stops or the [`Server`](super::Server) has been dropped.
pub(super) async fn stopped(stopping: &mut watch::Receiver<bool>) {
    // Also stop after an error, which means that `Server` was dropped. `wait_for` returns a guard
    // that locks the channel's value, so `map` drops this guard at once.
    let _ = stopping.wait_for(|stopping| *stopping).await.map(|_| ());
}

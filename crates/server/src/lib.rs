#![doc = include_str!("../README.md")]
//!
//! One port serves two protocols: HTTP/1.1, and gRPC over HTTP/2. Both work with or without TLS.
//! The first bytes of a connection show the protocol. The server closes connections with other
//! protocols. A request goes from its connection directly to the generated server of its service,
//! without a router, middleware or a separate task. One thread serves a connection until it ends
//! (decision 10 in `docs/decisions`).
//!
//! Limits:
//! - The number of connections is limited by the file descriptors, and idle connections are closed
//!   (`clients`).
//! - A connection has at most `max_concurrent_streams` requests in progress. Its HTTP/2 windows
//!   have a fixed size.
//! - A request waits at most for the configured timeout.
//! - A shutdown waits at most [`DRAIN_LIMIT`] for requests in progress.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod access;
mod arrival;
mod at_work;
mod audit;
mod call;
mod checks;
mod clients;
mod connection;
mod console;
mod decision;
mod dispatch;
mod endpoints;
mod entrance;
mod exposition;
mod floors;
mod forwarded;
mod forwarding;
mod handshake;
mod host_names;
mod identity;
mod leaderless;
mod listeners;
mod lists;
mod member_calls;
mod messages;
mod own_certificate;
mod repeats;
mod resuming;
mod retries;
mod revocable;
mod routing;
mod server_cache;
mod servers;
mod sessions;
mod slow;
mod socket;
mod sockets;
mod store_access;
mod store_authorities;
mod stores;
mod streams;
mod transactions;
mod trip;
mod until;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use conclave_platform::task::spawn_in;
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::clients::{Clients, Listener};
use self::connection::Connections;
use self::dispatch::Dispatch;
pub use self::forwarded::Forwarded;
use self::listeners::Bound;
pub use self::listeners::{ListenError, Listeners};
pub use conclave_auth::Secured;
use conclave_backend::{Backend, ForeignBackend, OnlyDefault, ServedStore, Stores};
use conclave_config::Config;
use conclave_runtime::open_files;
use conclave_tls::Issuers;

/// Maximum time that a shutdown waits for requests in progress.
pub const DRAIN_LIMIT: Duration = Duration::from_secs(5);

/// Maximum number of connections to the addresses that serve only metrics and health checks. These
/// connections do not count towards the limit of client connections. So a member with too many
/// clients still answers health checks at these addresses.
const PROBES_MAX: usize = 32;

/// The kinds of requests that an address serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Offer {
    Everything,
    Grpc,
    Http,
    Metrics,
}

/// The running server for clients. The server stops immediately if this value is dropped without
/// [`shutdown`](Self::shutdown).
#[derive(Debug)]
pub struct Server {
    forwarded: Forwarded,
    client_addr: SocketAddr,
    stopping: watch::Sender<bool>,
    listeners: JoinSet<()>,
    /// The tasks that close idle connections.
    _sweeps: JoinSet<()>,
}

/// Wraps a task that the node cannot do without, so that its panic stops the node.
fn vital<F: Future<Output = ()>>(
    backend: &Arc<dyn ServedStore>,
    name: &'static str,
    task: F,
) -> impl Future<Output = ()> + use<F> {
    let backend = Arc::downgrade(backend);
    conclave_platform::task::on_panic(task, move || {
        backend.upgrade().inspect(|backend| backend.task_panicked(name));
    })
}

impl Server {
    /// Starts to serve requests for one store, `default`, as [`ForeignBackend`] describes. Needs a
    /// tokio runtime.
    #[must_use]
    pub fn serve(listeners: Listeners, config: &Config, backend: Arc<dyn Backend>) -> Self {
        Self::serve_stores(
            listeners,
            config,
            Arc::new(ForeignBackend(backend)),
            Arc::new(OnlyDefault),
        )
    }

    /// Starts to serve requests for several stores. `backend` belongs to the store `default`. Needs
    /// a tokio runtime.
    #[must_use]
    pub fn serve_stores(
        listeners: Listeners,
        config: &Config,
        backend: Arc<dyn ServedStore>,
        stores: Arc<dyn Stores>,
    ) -> Self {
        let client_addr = listeners.client_addr();
        let (stopping, stops) = watch::channel(false);
        let dispatch = Dispatch::new(config, backend, stores, stops.clone());
        if let Some(tls) = listeners.bound.iter().find_map(|bound| bound.security.tls.clone()) {
            dispatch.certificates().client.get_or_init(|| tls);
        }
        let connections = Connections::new(config, &dispatch);
        let threads = Arc::new(listeners.threads);
        let clients = Clients::new(
            open_files::clients_max(),
            "raise the limit of open files (LimitNOFILE= or ulimit -n) for more",
        );
        let probes = Clients::new(
            PROBES_MAX,
            "look for a program that opens many connections for metrics or health checks",
        );
        let mut sweeps = JoinSet::new();
        for all in [&clients, &probes] {
            spawn_in(
                &mut sweeps,
                vital(&dispatch.serving().backend, "connections", Arc::clone(all).sweep()),
            );
        }
        let forwarded = Forwarded {
            connections: connections.clone(),
            dispatch: dispatch.clone().of_member(),
            threads: Arc::clone(&threads),
            stopping: stops.clone(),
            open: Arc::default(),
        };
        let mut tasks = JoinSet::new();
        for bound in listeners.bound {
            announce(&bound);
            let Bound { socket, offer, security, .. } = bound;
            let listener = Listener::new(
                socket,
                Arc::clone(if offer == Offer::Metrics { &probes } else { &clients }),
            );
            let dispatch = dispatch.clone().with_offer(offer);
            spawn_in(
                &mut tasks,
                vital(
                    &dispatch.serving().backend,
                    "listener",
                    connections.clone().with_security(security).accept(
                        listener,
                        Arc::clone(&threads),
                        dispatch,
                        stops.clone(),
                    ),
                ),
            );
        }
        Self { forwarded, client_addr, stopping, listeners: tasks, _sweeps: sweeps }
    }

    /// Returns the server for the calls that other members forward to this member.
    pub fn forwarded(&self) -> Forwarded {
        self.forwarded.clone()
    }

    /// Returns a function that gives the current authorities of all stores. The peer port must
    /// refuse their clients.
    pub fn store_authorities(&self) -> impl Fn() -> Arc<Issuers> + Send + Sync + use<> {
        let authorities = Arc::clone(self.forwarded.dispatch.authorities());
        move || authorities.current()
    }

    /// Lets status and metrics cover the certificates for other members.
    #[doc(hidden)]
    pub fn report_peer_certificates(
        &self,
        (listening, dialing): (
            Option<Arc<conclave_tls::Server>>,
            Option<Arc<conclave_tls::Client>>,
        ),
    ) {
        let certificates = self.forwarded.dispatch.certificates();
        if let Some(tls) = listening {
            certificates.peer.get_or_init(|| tls);
        }
        if let Some(tls) = dialing {
            certificates.peer_client.get_or_init(|| tls);
        }
    }

    /// The address of the first listener for clients. The address is `0.0.0.0:0` if clients can use
    /// only Unix sockets.
    #[must_use]
    pub fn client_addr(&self) -> SocketAddr {
        self.client_addr
    }

    /// Stops listening, waits at most [`DRAIN_LIMIT`] for requests in progress, and closes the
    /// remaining connections.
    pub async fn shutdown(mut self) {
        self.stopping.send_replace(true);
        let clients = async { while self.listeners.join_next().await.is_some() {} };
        tokio::join!(clients, self.forwarded.drain());
        self.forwarded.dispatch.close();
    }
}

/// Logs what an address serves, with the same messages as etcd.
fn announce(bound: &Bound) {
    let (address, security) = (bound.display_address(), &bound.security);
    let traffic = match bound.offer {
        Offer::Everything => "grpc+http",
        Offer::Grpc => "grpc",
        Offer::Http => "http",
        Offer::Metrics => {
            tracing::info!(address, "serving metrics");
            return;
        }
    };
    if security.plain {
        tracing::info!(
            traffic,
            address,
            "serving client traffic insecurely; this is strongly discouraged!"
        );
    }
    if security.tls.is_some() {
        tracing::info!(traffic, address, "serving client traffic securely");
    }
}

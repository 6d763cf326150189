//! The transport between processes, over TCP or Unix sockets.
//!
//! Each peer has two lanes, which are separate streams of packets. Each lane has a queue and a
//! task. The task dials the peer, writes packets, and redials after a failure ([`outgoing`]). Each
//! accepted connection has a task that reads and delivers packets ([`incoming`]).
//!
//! `send` puts packets into the queue, and wakes the lane's task only if the task sleeps. So under
//! load, many packets share one wake-up, one write and one read.

mod incoming;
mod outgoing;
mod receipts;
mod removed;
mod sockets;
mod unidentified;

use std::{
    collections::BTreeMap,
    fmt, io,
    net::SocketAddr,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use conclave_consensus::NodeId;
use conclave_fair::Budget;
use conclave_platform::{
    net::lookup_host,
    task::{on_panic, spawn_on},
};
use parking_lot::{Mutex, RwLock};
use tokio::{
    runtime::Handle,
    sync::{Semaphore, mpsc, watch},
};
use tracing::info;

use crate::{
    Acceptor, ClusterId, Connector, Inbound, Lane, Packet, PeerStats, Plain, Port, QueueBounds,
    Stream, Transport, TransportStats,
    handshake::{
        self, About, Doorkeeper, Enquiry, HandshakeError, Identity, OpenDoor, VERSION_MAX,
        VERSION_MIN,
    },
    notices::Notices,
    stats::Counter,
};
use incoming::LaneReaders;
use outgoing::Peer;
use removed::Removed;
use sockets::Listener;
use unidentified::Unidentified;

/// Maximum number of peers without configured addresses. This node knows such a peer only from the
/// addresses that the peer advertises. If more such peers connect, this node still receives their
/// packets, but cannot answer them.
const INTRODUCED_MAX: usize = 64;

/// Settings of a [`TcpTransport`].
#[derive(Clone, Debug)]
pub struct TcpOptions {
    /// The id of this node.
    pub node: NodeId,
    /// The cluster of this node.
    pub cluster: ClusterId,
    /// The addresses on which this node accepts peers, each `host:port`, or `unix://path` on Unix.
    /// Port 0 selects a free port.
    pub listen: Vec<String>,
    /// Maximum length of a frame that this node sends or accepts, in bytes. The header does not
    /// count. Default 32 MiB. The limit must be greater than the length of the longest log entry.
    pub frame_bytes_max: usize,
    /// Limits of the queue for each peer on the consensus lane.
    pub consensus_queue: QueueBounds,
    /// Limits of the queue for each peer on the bulk lane.
    pub bulk_queue: QueueBounds,
    /// Maximum number of accepted connections, including those that are still in their handshake.
    /// Default 256. At the limit, a new connection replaces the oldest connection that is still in
    /// its handshake. If no connection is in its handshake, the new connection is closed.
    pub inbound_max: usize,
    /// The addresses at which other nodes reach this node, each `host:port`. This node sends these
    /// addresses to every node that it dials. The dialed node uses them if it knows no other
    /// address that works. If the addresses have more than 512 bytes in total, this node sends only
    /// the first addresses that fit. Default: none.
    pub advertised: Vec<String>,
    /// Maximum time to open a stream. This includes the name resolution and any encryption
    /// handshake, such as TLS. Default 1 s.
    pub dial_timeout: Duration,
    /// Maximum time for the transport's own handshake, which begins when the stream is open.
    /// Default 2 s.
    ///
    /// On an accepted connection, the [`acceptor`](Self::acceptor) first opens the stream, for
    /// example with a TLS handshake. The timeout for that step is `handshake_timeout` or
    /// [`dial_timeout`](Self::dial_timeout), whichever is longer.
    pub handshake_timeout: Duration,
    /// Maximum time that the peer may read nothing of the packets that were written. After that,
    /// the connection is replaced. Default 5 s.
    pub write_timeout: Duration,
    /// The pause after the first failure to connect. The pause doubles with each further failure.
    /// Default 50 ms.
    pub backoff_min: Duration,
    /// Maximum pause after a failure. Default 1 s. If a connection lasted at least this long before
    /// it broke, the node dials again without a pause, and the next three pauses are shorter than
    /// `backoff_min`.
    pub backoff_max: Duration,
    /// The lowest and the highest protocol version to use. See also
    /// [`VERSION_ADMITTED_MIN`](crate::VERSION_ADMITTED_MIN).
    pub versions: (u32, u32),
    /// The id of this node's data directory. If the id changes, other nodes know that this node has
    /// lost its earlier data, including its votes. Zero means that no id is sent.
    pub incarnation: u64,
    /// Decides which nodes can connect, and answers enquiries.
    pub doorkeeper: Arc<dyn Doorkeeper>,
    /// Opens outgoing streams.
    pub connector: Arc<dyn Connector>,
    /// Converts accepted connections into streams.
    pub acceptor: Arc<dyn Acceptor>,
}

impl TcpOptions {
    /// Default settings, for plain TCP.
    #[must_use]
    pub fn new(node: NodeId, cluster: ClusterId, listen: Vec<String>) -> Self {
        Self {
            node,
            cluster,
            listen,
            frame_bytes_max: 32 << 20,
            consensus_queue: QueueBounds::CONSENSUS,
            bulk_queue: QueueBounds::BULK,
            inbound_max: 256,
            advertised: Vec::new(),
            dial_timeout: Duration::from_secs(1),
            handshake_timeout: Duration::from_secs(2),
            write_timeout: Duration::from_secs(5),
            backoff_min: Duration::from_millis(50),
            backoff_max: Duration::from_secs(1),
            versions: (VERSION_MIN, VERSION_MAX),
            incarnation: 0,
            doorkeeper: Arc::new(OpenDoor),
            connector: Arc::new(Plain),
            acceptor: Arc::new(Plain),
        }
    }

    fn identity(&self) -> Identity<'_> {
        Identity {
            node: self.node,
            cluster: self.cluster,
            versions: (self.versions.0.max(self.doorkeeper.version_min()), self.versions.1),
            frame_bytes_max: self.frame_bytes_max,
            incarnation: self.incarnation,
            addresses: &self.advertised,
            receipt_ms: receipts::interval_ms(self.write_timeout),
        }
    }
}

/// Sends an enquiry to the node at `address` (`host:port`). The reply contains the identity of the
/// node. If the enquiry has a question, the reply also contains the answer. Otherwise it contains
/// general information about the cluster.
///
/// # Errors
/// If no Conclave node answers within `patience`, or if the node refuses.
pub async fn enquire(
    connector: &dyn Connector,
    address: &str,
    enquiry: &Enquiry,
    patience: Duration,
) -> Result<About, HandshakeError> {
    let asking = async {
        let mut stream = connector.dial(address).await?;
        handshake::enquire(&mut *stream, enquiry).await
    };
    match tokio::time::timeout(patience, asking).await {
        Ok(told) => told,
        Err(_) => Err(io::Error::from(io::ErrorKind::TimedOut).into()),
    }
}

/// Listens on the first of these addresses that works.
fn listen_on_first(addresses: &[SocketAddr]) -> io::Result<Port> {
    let mut outcome = Err(io::Error::new(io::ErrorKind::NotFound, "the name has no address"));
    for address in addresses {
        outcome = Port::open(*address, false);
        if outcome.is_ok() {
            break;
        }
    }
    outcome
}

/// The reason why this node cannot listen on a peer address.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// Another process listens on this address.
    #[error("peer address {address} is in use: another process listens there")]
    InUse {
        /// The address as configured.
        address: String,
    },
    /// An error other than [`InUse`](Self::InUse), for example a name that does not resolve, an
    /// address of another machine, or a port that needs more permissions.
    #[error("cannot listen for peers on {address}: {source}")]
    Io {
        /// The address as configured.
        address: String,
        /// The operating system's reason.
        r#source: io::Error,
    },
}

/// The state that all tasks share.
#[derive(Debug)]
struct Shared {
    options: TcpOptions,
    runtime: Handle,
    peers: RwLock<BTreeMap<NodeId, Arc<Peer>>>,
    removed: watch::Sender<Removed>,
    readers: LaneReaders,
    /// The receiver of hints. The reference is weak, because the receiver can own the transport.
    inbound: OnceLock<Weak<dyn Inbound>>,
    notices: Notices,
    /// The permits for accepted connections. Each accepted connection holds one permit.
    places: Arc<Semaphore>,
    /// Accepted connections that have not identified themselves.
    unidentified: Arc<Unidentified>,
    inbound_refused: Counter,
    inbound_foreign: Counter,
    inbound_turned_away: Counter,
    unknown_frames: Counter,
    dropped_unknown_peer: Counter,
    /// Whether the shutdown has begun. From then on, no peer is added.
    stopped: AtomicBool,
    has_panicked: watch::Sender<bool>,
}

impl Shared {
    fn spawn_vital(&self, task: impl Future<Output = ()> + Send + 'static) {
        let has_panicked = self.has_panicked.clone();
        spawn_on(&self.runtime, on_panic(task, move || _ = has_panicked.send_replace(true)));
    }

    fn peer(&self, node: NodeId) -> Option<Arc<Peer>> {
        self.peers.read().get(&node).cloned()
    }

    /// Handles the `addresses` that `node` advertises when it connects.
    ///
    /// - If `node` has no configured addresses, uses the advertised ones while the connection
    ///   lasts.
    /// - If `node` has configured addresses, tries the advertised ones after them.
    fn introduced(self: &Arc<Self>, alive: &Alive, node: NodeId, addresses: &[String]) {
        if addresses.is_empty() {
            return;
        }
        let mut peers = self.peers.write();
        match peers.get(&node) {
            Some(peer) if peer.is_introduced() => peer.move_to(addresses.into(), true),
            Some(peer) => peer.is_also_at(addresses),
            None => {
                let others = peers.values().filter(|peer| peer.is_introduced()).count();
                if others < INTRODUCED_MAX && !self.removed.borrow().contains(node) {
                    let address = addresses.join(",");
                    info!(
                        peer = %format_args!("{:x}", node.0),
                        address,
                        "a peer without a configured address has sent its addresses"
                    );
                    let peer = Peer::new(node, addresses.into(), true, &self.options);
                    self.add(alive, &mut peers, peer);
                }
            }
        }
    }

    /// Handles the end of a connection from `node`. Removes `node` from the peers, unless it has
    /// configured addresses or another incoming connection.
    fn forget_introduced(&self, node: NodeId) {
        let mut peers = self.peers.write();
        if peers.get(&node).is_some_and(|peer| peer.is_introduced())
            && !self.readers.has_reader(node)
            && let Some(peer) = peers.remove(&node)
        {
            peer.leave();
        }
    }

    fn add(self: &Arc<Self>, alive: &Alive, peers: &mut BTreeMap<NodeId, Arc<Peer>>, peer: Peer) {
        // Add no peer after a shutdown, because its tasks would never end.
        if self.stopped.load(Ordering::Relaxed) {
            return;
        }
        let peer = Arc::new(peer);
        for lane in Lane::ALL {
            let (shared, peer) = (Arc::clone(self), Arc::clone(&peer));
            self.spawn_vital(outgoing::run(alive.clone(), shared, peer, lane));
        }
        peers.insert(peer.node, peer);
    }
}

/// A guard that shows that a task still runs. Each task holds a clone, and
/// [`TcpTransport::shutdown`] waits until all clones are dropped. Pass the clone as the task's
/// first argument: Rust drops the first argument last, so the guard outlives all other data of the
/// task.
type Alive = mpsc::Sender<()>;

/// A [`Transport`] over TCP. All methods can be called from any thread.
pub struct TcpTransport {
    shared: Arc<Shared>,
    addresses: Vec<SocketAddr>,
    listeners: Mutex<Vec<Listener>>,
    stop: watch::Sender<bool>,
    alive: Mutex<Option<Alive>>,
    ended: tokio::sync::Mutex<mpsc::Receiver<()>>,
}

impl fmt::Debug for TcpTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TcpTransport").field("shared", &self.shared).finish_non_exhaustive()
    }
}

impl TcpTransport {
    /// Starts to listen on the configured addresses. After this call, peers can be set and packets
    /// can be sent, but connections are accepted only after [`start`](Self::start). Tasks run on
    /// the caller's runtime.
    ///
    /// # Errors
    /// If this node cannot listen on an address. The error contains the address.
    pub async fn bind(options: TcpOptions) -> Result<Self, BindError> {
        let (mut listeners, mut addresses) = (Vec::<Port>::new(), Vec::new());
        let mut sockets = Vec::new();
        for address in &options.listen {
            let failed = |source: io::Error| match source.kind() {
                io::ErrorKind::AddrInUse => BindError::InUse { address: address.clone() },
                _ => BindError::Io { address: address.clone(), source },
            };
            #[cfg(unix)]
            if let Some(path) = address.strip_prefix(crate::stream::UNIX) {
                let listener = crate::listen_on_path(path.as_ref()).map_err(failed)?;
                sockets.push(Listener::Unix(listener));
                continue;
            }
            let resolved = lookup_host(address).await.map_err(failed)?;
            let served =
                resolved.iter().find(|at| listeners.iter().any(|other| other.covers(**at)));
            if let Some(served) = served {
                addresses.push(*served);
                continue;
            }
            let listening = listen_on_first(&resolved).map_err(failed)?;
            addresses.push(listening.address);
            listeners.push(listening);
        }
        sockets.extend(listeners.into_iter().map(|listening| Listener::Tcp(listening.listener)));
        let (alive, ended) = mpsc::channel(1);
        let places = Arc::new(Semaphore::new(options.inbound_max));
        Ok(Self {
            shared: Arc::new(Shared {
                options,
                runtime: Handle::current(),
                peers: RwLock::default(),
                removed: watch::Sender::default(),
                readers: LaneReaders::default(),
                inbound: OnceLock::new(),
                notices: Notices::default(),
                places,
                unidentified: Arc::default(),
                inbound_refused: Counter::default(),
                inbound_foreign: Counter::default(),
                inbound_turned_away: Counter::default(),
                unknown_frames: Counter::default(),
                dropped_unknown_peer: Counter::default(),
                stopped: AtomicBool::new(false),
                has_panicked: watch::Sender::new(false),
            }),
            addresses,
            listeners: Mutex::new(sockets),
            stop: watch::Sender::new(false),
            alive: Mutex::new(Some(alive)),
            ended: tokio::sync::Mutex::new(ended),
        })
    }

    /// The addresses in [`TcpOptions::listen`], in the same order and without Unix sockets. Port 0
    /// is replaced by the actual port.
    #[must_use]
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// The connector with which this transport opens streams to other nodes.
    #[must_use]
    pub fn connector(&self) -> &dyn Connector {
        &*self.shared.options.connector
    }

    /// Starts to accept connections and to deliver their packets. Only the first call has an
    /// effect.
    pub fn start(&self, inbound: Arc<dyn Inbound>) {
        self.shared.inbound.get_or_init(|| Arc::downgrade(&inbound));
        for listener in std::mem::take(&mut *self.listeners.lock()) {
            let Some(alive) = self.alive.lock().clone() else { return };
            let (shared, stop) = (Arc::clone(&self.shared), self.stop.subscribe());
            self.shared.spawn_vital(incoming::listen(
                alive,
                shared,
                listener,
                Arc::clone(&inbound),
                stop,
            ));
        }
    }

    /// Adds a peer, or changes the addresses of an existing peer. Each address is `host:port`, or
    /// anything else that the [`Connector`] understands. The transport dials the addresses in turn
    /// until it finds the node. It resolves host names again for each dial. A call with this node's
    /// own id or without addresses has no effect.
    ///
    /// A node that was never added can also connect to this node. While the other node stays
    /// connected, the transport uses the other node's advertised addresses to send packets to it.
    pub fn set_peer(&self, node: NodeId, addresses: &[impl AsRef<str>]) {
        let Some(alive) = self.alive.lock().clone() else { return };
        if node == self.shared.options.node || addresses.is_empty() {
            return;
        }
        self.shared.removed.send_modify(|removed| removed.forget(node));
        let addresses = addresses.iter().map(|address| address.as_ref().to_owned()).collect();
        let mut peers = self.shared.peers.write();
        match peers.get(&node) {
            Some(peer) => peer.move_to(addresses, false),
            None => {
                let peer = Peer::new(node, addresses, false, &self.shared.options);
                self.shared.add(&alive, &mut peers, peer);
            }
        }
    }

    /// Closes all connections with a node and drops its queued packets. After that, the transport
    /// refuses connections from the node until [`set_peer`](Self::set_peer) adds it again.
    pub fn remove_peer(&self, node: NodeId) {
        self.shared.removed.send_modify(|removed| removed.insert(node));
        if let Some(peer) = self.shared.peers.write().remove(&node) {
            peer.leave();
        }
        self.shared.readers.stop(node);
    }

    /// Opens a stream of bytes to a peer. The application can use any protocol on this stream. The
    /// peer's [`Doorkeeper`](Doorkeeper::serve_tunnel) serves the stream. Both nodes first check
    /// each other's identity, as on a connection for packets. The stream uses the runtime of the
    /// caller.
    ///
    /// # Errors
    /// If the node is unknown, or if no connection is possible. A peer that serves no
    /// tunnels causes no error: the stream opens, but ends immediately.
    pub async fn tunnel(&self, node: NodeId) -> io::Result<Box<dyn Stream>> {
        let peer = self.shared.peer(node).ok_or_else(|| {
            io::Error::new(io::ErrorKind::NotFound, "the address of the node is not known")
        })?;
        outgoing::open_tunnel(&self.shared.options, &peer).await.map_err(io::Error::other)
    }

    /// Waits until the task of a lane or of a listener has panicked. Nothing replaces such a task.
    #[doc(hidden)]
    pub async fn panicked(&self) {
        let _ = self.shared.has_panicked.subscribe().wait_for(|panicked| *panicked).await;
    }

    /// Whether each address of a peer refused the last attempt to connect. The peer's process has
    /// then probably ended. An attempt that times out is no refusal.
    #[must_use]
    pub fn is_refused_by(&self, node: NodeId) -> bool {
        self.shared.peer(node).is_some_and(|peer| peer.refuses_connections())
    }

    /// The statistics so far.
    #[must_use]
    pub fn stats(&self) -> TransportStats {
        let shared = &self.shared;
        let peers: Vec<PeerStats> = shared.peers.read().values().map(|peer| peer.stats()).collect();
        TransportStats {
            peers,
            inbound_connections: shared
                .options
                .inbound_max
                .saturating_sub(shared.places.available_permits()),
            inbound_refused: shared.inbound_refused.value(),
            inbound_foreign: shared.inbound_foreign.value(),
            inbound_turned_away: shared.inbound_turned_away.value(),
            unknown_frames: shared.unknown_frames.value(),
            dropped_unknown_peer: shared.dropped_unknown_peer.value(),
        }
    }

    /// Closes all connections and waits until all tasks have ended. After that, no packets are
    /// delivered. Queued packets are dropped.
    pub async fn shutdown(&self) {
        self.halt();
        let mut ended = self.ended.lock().await;
        while ended.recv().await.is_some() {}
    }

    fn halt(&self) {
        *self.alive.lock() = None;
        // Set this flag before the loop below removes the peers. This order handles a concurrent
        // `add`: either `add` sees the flag and does nothing, or the loop removes the new peer.
        self.shared.stopped.store(true, Ordering::Relaxed);
        self.stop.send_replace(true);
        self.listeners.lock().clear();
        for peer in std::mem::take(&mut *self.shared.peers.write()).values() {
            peer.leave();
        }
    }
}

impl Drop for TcpTransport {
    fn drop(&mut self) {
        self.halt();
    }
}

impl Transport for TcpTransport {
    fn send(&self, to: NodeId, packets: &mut Vec<Packet>) {
        self.queue(to, packets, None, Packet::lane);
    }

    fn send_fairly(&self, to: NodeId, packets: &mut Vec<Packet>, budget: &Budget) {
        self.queue(to, packets, Some(budget), Packet::lane);
    }

    fn send_in_bulk(&self, to: NodeId, packets: &mut Vec<Packet>) {
        self.queue(to, packets, None, |_| Lane::Bulk);
    }

    fn checks_incarnations(&self) -> bool {
        self.shared.options.incarnation != 0
    }
}

impl TcpTransport {
    fn queue(
        &self,
        to: NodeId,
        packets: &mut Vec<Packet>,
        budget: Option<&Budget>,
        lane_of: impl Fn(&Packet) -> Lane,
    ) {
        if packets.is_empty() {
            return;
        }
        match self.shared.peers.read().get(&to) {
            Some(peer) => peer.send(packets, budget, lane_of),
            None => {
                self.shared.dropped_unknown_peer.add(packets.len() as u64);
                packets.clear();
            }
        }
    }
}

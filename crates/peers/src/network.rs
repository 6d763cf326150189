//! Manages the node's connections to its peers. All stores of the node share these connections.

use std::{
    io,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use conclave_config::{Config, url::Url};
use conclave_consensus::NodeId;
use conclave_datadir::identity::{Bootstrap, Identity};
use conclave_runtime::{open_files, thread::Thread};
use conclave_transport::{
    AnswerFuture, ClusterId, Doorkeeper, Inbound, Packet, Stream, TcpOptions, TcpTransport,
    TunnelFuture, VERSION_MIN,
};
use parking_lot::Mutex;
use tokio::{runtime::Handle, time::Instant};

use crate::peering::{CONNECT_LIMIT, Peering, PeeringError};

/// A connection to a peer is replaced after it was silent for this time, or for two election
/// timeouts if these are longer. A TLS handshake gets the same time.
const SILENCE_LIMIT: Duration = Duration::from_secs(2);

/// Serves the calls that other members forward to this member.
pub trait TunnelServer: std::fmt::Debug + Send + Sync {
    /// Serves the calls on one stream. Dropping the future ends all of them.
    fn serve(&self, stream: Box<dyn Stream>) -> TunnelFuture<'_>;
}

/// A transport that has bound its addresses, and the thread that runs its tasks.
pub struct Network {
    /// Sends and receives the packets of all groups.
    pub transport: Arc<TcpTransport>,
    /// The time at which the transport began to listen. `None` if the operating system chose the
    /// ports, because the other members then cannot find this member.
    pub since: Option<Instant>,
    doorkeeper: OwnedDoorkeeper,
    /// The transport has its own thread, so that a long read for a client never delays heartbeats.
    thread: Thread,
}

/// Releases the server for forwarded calls when it is dropped. This server refers to the transport,
/// so the two would keep each other and the data directory forever.
struct OwnedDoorkeeper(Arc<DeferredDoorkeeper>);

impl Drop for OwnedDoorkeeper {
    fn drop(&mut self) {
        self.0.forwarded.lock().take();
    }
}

/// A stand-in for the real [`Doorkeeper`], which decides which nodes can connect.
///
/// The transport needs a doorkeeper before it binds its ports. But the real one needs the data
/// directory, which the node opens later. So the node gives this stand-in to the transport. After
/// the node has set the real doorkeeper, the stand-in forwards calls to it.
#[derive(Debug, Default)]
struct DeferredDoorkeeper {
    real: OnceLock<Arc<dyn Doorkeeper>>,
    /// Serves the calls that other members forward. `None` while the server for clients does not
    /// run.
    forwarded: Mutex<Option<Arc<dyn TunnelServer>>>,
}

/// Passes packets from peers to the `Shell`, whose threads run the groups. Drops packets that
/// arrive before the shell runs.
#[derive(Debug, Default)]
pub struct DeferredInbound(OnceLock<Arc<dyn Inbound>>);

impl DeferredInbound {
    /// Passes all packets to `inbound` from now on. Until this call, `self` drops every packet.
    pub fn set(&self, inbound: Arc<dyn Inbound>) {
        // `set` cannot fail, because this function is called only once.
        let _ = self.0.set(inbound);
    }
}

impl Network {
    /// Listens for peers. Peers get no answers before [`open`](Self::open).
    pub async fn listen(
        config: &Config,
        bootstrap: &Bootstrap,
        peering: &Arc<Peering>,
    ) -> Result<Self, PeeringError> {
        let Identity { cluster_id, member_id } = bootstrap.identity;
        // If an address serves both plain text and TLS, the configuration lists it twice. The
        // transport binds it only once.
        let mut listen = Vec::new();
        for address in config.listen_peer_urls.iter().map(Url::listen_address) {
            if !listen.contains(&address) {
                listen.push(address);
            }
        }
        let doorkeeper = Arc::new(DeferredDoorkeeper::default());
        let silence_limit = SILENCE_LIMIT.max(2 * config.election_timeout);
        let options = TcpOptions {
            incarnation: bootstrap.incarnation,
            doorkeeper: Arc::clone(&doorkeeper) as _,
            advertised: advertised(config, bootstrap),
            inbound_max: open_files::PEERS_RESERVE,
            connector: Arc::clone(peering) as _,
            acceptor: Arc::clone(peering) as _,
            dial_timeout: CONNECT_LIMIT + silence_limit,
            write_timeout: silence_limit,
            ..TcpOptions::new(NodeId(member_id), ClusterId(cluster_id), listen)
        };
        let thread = Thread::start("conclave-net").map_err(PeeringError::Threads)?;
        let transport = Arc::new(thread.run(TcpTransport::bind(options)).await?);
        let is_known = |url: &Url| url.port() != 0 || url.socket().is_some();
        let is_found = config.listen_peer_urls.iter().any(is_known);
        let since = is_found.then(Instant::now);
        Ok(Self { transport, since, doorkeeper: OwnedDoorkeeper(doorkeeper), thread })
    }

    /// Sets the doorkeeper, and starts to answer peers. The doorkeeper decides which nodes can
    /// connect.
    pub fn open(&self, doorkeeper: Arc<dyn Doorkeeper>) -> Arc<DeferredInbound> {
        // `set` cannot fail, because this function is called only once.
        let _ = self.doorkeeper.0.real.set(doorkeeper);
        let deferred_inbound = Arc::new(DeferredInbound::default());
        self.transport.start(Arc::clone(&deferred_inbound) as _);
        deferred_inbound
    }

    /// Connects to the other members in the initial configuration.
    pub fn connect(&self, bootstrap: &Bootstrap) {
        let own = bootstrap.identity.member_id;
        for peer in bootstrap.members.iter().filter(|peer| peer.id != own) {
            self.transport.set_peer(NodeId(peer.id), &peer_addresses(&peer.peer_urls));
        }
    }

    /// Stops serving the calls that other members forward, and releases the references to the
    /// stores.
    pub fn end_forwarded(&self) {
        self.doorkeeper.0.forwarded.lock().take();
    }

    /// Begins to serve the calls that other members forward.
    pub fn serve_forwarded(&self, forwarded: Arc<dyn TunnelServer>) {
        *self.doorkeeper.0.forwarded.lock() = Some(forwarded);
    }

    /// The runtime of the transport's thread.
    pub fn runtime(&self) -> &Handle {
        self.thread.runtime()
    }
}

fn peer_addresses(urls: &[Url]) -> Vec<String> {
    urls.iter().map(Url::peer_address).collect()
}

/// Returns the addresses at which the other members can reach this member. The addresses come from
/// both the data directory and the flags, because the flags may be newer. Addresses without TLS are
/// left out if this member accepts only TLS.
fn advertised(config: &Config, bootstrap: &Bootstrap) -> Vec<String> {
    let own = bootstrap.members.iter().find(|peer| peer.id == bootstrap.identity.member_id);
    let recorded = own.map(|peer| &*peer.peer_urls).unwrap_or_default();
    let is_secure = |url: &Url| url.scheme().is_secure();
    let has_plain = !config.listen_peer_urls.iter().all(is_secure);
    let mut all = Vec::new();
    for url in recorded.iter().chain(&config.initial_advertise_peer_urls) {
        let address = url.peer_address();
        if (has_plain || is_secure(url)) && !all.contains(&address) {
            all.push(address);
        }
    }
    all
}

impl Inbound for DeferredInbound {
    fn receive(&self, from: NodeId, packets: Vec<Packet>) {
        if let Some(inbound) = self.0.get() {
            inbound.receive(from, packets);
        }
    }

    fn suspect(&self, node: NodeId) {
        if let Some(inbound) = self.0.get() {
            inbound.suspect(node);
        }
    }
}

impl Doorkeeper for DeferredDoorkeeper {
    fn recognises(&self, node: NodeId, incarnation: u64) -> io::Result<bool> {
        let closed = || io::Error::other("the data directory is not open yet");
        self.real.get().ok_or_else(closed)?.recognises(node, incarnation)
    }

    fn version_min(&self) -> u32 {
        self.real.get().map_or(VERSION_MIN, |doorkeeper| doorkeeper.version_min())
    }

    fn raise_version_min(&self, version_min: u32) -> io::Result<()> {
        self.real.get().map_or(Ok(()), |doorkeeper| doorkeeper.raise_version_min(version_min))
    }

    fn admits(&self, node: NodeId) -> bool {
        self.real.get().is_none_or(|doorkeeper| doorkeeper.admits(node))
    }

    fn has_left(&self, cluster: ClusterId) -> bool {
        self.real.get().is_some_and(|doorkeeper| doorkeeper.has_left(cluster))
    }

    fn knows_otherwise(&self, node: NodeId, incarnation: u64) -> bool {
        self.real.get().is_some_and(|doorkeeper| doorkeeper.knows_otherwise(node, incarnation))
    }

    fn about(&self) -> Bytes {
        self.real.get().map(|doorkeeper| doorkeeper.about()).unwrap_or_default()
    }

    fn serve_tunnel(&self, _: NodeId, stream: Box<dyn Stream>) -> TunnelFuture<'_> {
        Box::pin(async move {
            let forwarded = self.forwarded.lock().clone();
            if let Some(forwarded) = forwarded {
                forwarded.serve(stream).await;
            }
        })
    }

    fn answer(&self, request: Bytes) -> AnswerFuture<'_> {
        match self.real.get() {
            Some(doorkeeper) => doorkeeper.answer(request),
            None => Box::pin(std::future::ready(Bytes::new())),
        }
    }
}

#[cfg(test)]
mod tests {
    use conclave_config::url::parse_members;
    use conclave_datadir::identity;

    use super::*;

    #[test]
    fn a_member_that_listens_only_with_tls_advertises_no_plain_address() {
        let urls = |text: &str| Url::parse_list(text).unwrap();
        let mut config = Config {
            name: "a".to_owned(),
            initial_cluster: parse_members("a=http://h:1").unwrap(),
            initial_advertise_peer_urls: urls("http://h:1"),
            ..Config::default()
        };
        let bootstrap = identity::bootstrap(&config).unwrap();
        config.initial_advertise_peer_urls = urls("https://h:1");
        config.listen_peer_urls = urls("http://127.0.0.1:1,https://127.0.0.1:1");
        assert_eq!(advertised(&config, &bootstrap), ["h:1", "https://h:1"]);
        config.listen_peer_urls = urls("https://127.0.0.1:1");
        assert_eq!(advertised(&config, &bootstrap), ["https://h:1"]);
    }
}

//! Opens and accepts connections with other members, with TLS or without it.
//!
//! A member's address shows whether it uses TLS: `https://host:port` or `host:port`. Members on the
//! same machine can use `unixs://path` or `unix://path`.
//!
//! One listening address can accept both TLS and plain text. So a running cluster can switch to TLS
//! one member at a time:
//!
//! 1. All members accept both kinds of connections.
//! 2. The peer addresses in the registry change to `https`.
//! 3. The members stop listening for plain text.
//!
//! After step 3, a member uses TLS even when it connects to an address without `https`. This is
//! necessary because such old addresses can remain in its data directory or on other members.
//!
//! A handshake computes signatures, which takes up to a millisecond. Handshakes run on a separate
//! thread, so that many new connections do not delay heartbeats.

mod listeners;
mod names;
mod revoked;
#[cfg(unix)]
mod sockets;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use conclave_config::{Config, url::Url};
use conclave_platform::{net::TcpStream, task::spawn_in_on};
use conclave_runtime::{refusals::Refusals, thread::Thread};
use conclave_tls::{
    Certificate, Client, ClientSettings, ClientStream, Failure, Issuers, KeyPair, Server,
    ServerSettings, Subject, TlsError, client_certificate, self_signed,
};
use conclave_transport::{Acceptor, Connector, Plain, Stream, StreamFuture};
use socket2::SockRef;
use thiserror::Error;
#[cfg(unix)]
use tokio::net::UnixStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

use self::listeners::{Accepts, PeerListeners};
use self::names::Origins;
pub use self::revoked::RevokedKeys;

/// The first byte of a TLS connection: the type of a handshake message.
const HANDSHAKE: u8 = 0x16;

/// Maximum time to resolve a name and open a TCP connection. The TLS handshake comes later.
pub(crate) const CONNECT_LIMIT: Duration = Duration::from_secs(1);

/// Why this member cannot connect to other members.
#[derive(Debug, Error)]
pub enum PeeringError {
    /// A certificate or a key cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The node cannot listen on a peer address.
    #[error(transparent)]
    Bind(#[from] conclave_transport::BindError),
    /// The operating system refused to start a thread.
    #[error("cannot start a thread: {0}")]
    Threads(io::Error),
}

impl From<io::Error> for PeeringError {
    fn from(error: io::Error) -> Self {
        Self::Threads(error)
    }
}

/// Opens and accepts connections with other members.
#[derive(Debug)]
pub struct Peering {
    /// Secures the connections that this member opens. `None` if this member has no settings for
    /// TLS.
    client: Option<Arc<Client>>,
    server: Option<Arc<Server>>,
    /// The thread that performs the handshakes. `None` if this member has no settings for TLS.
    handshakes: Option<Thread>,
    listeners: PeerListeners,
    /// Whether all peer addresses of this member use TLS. In this case, all connections that this
    /// member opens use TLS too.
    always_secure: bool,
    /// Checks that a member connects from an address that is listed in its certificate. With
    /// `None`, any address is accepted.
    origins: Option<Origins>,
    /// The local address of the connections that this member opens. Default: the system chooses
    /// one.
    local: Option<IpAddr>,
    refusals: Refusals,
    tenants: Tenants,
    #[doc(hidden)]
    pub revoked: Arc<RevokedKeys>,
}

/// Gives the current authorities of the stores.
#[derive(Default)]
struct Tenants(OnceLock<Box<dyn Fn() -> Arc<Issuers> + Send + Sync>>);

impl Tenants {
    fn current(&self) -> Arc<Issuers> {
        self.0.get().map(|current| current()).unwrap_or_default()
    }
}

impl std::fmt::Debug for Tenants {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tenants").finish_non_exhaustive()
    }
}

impl Peering {
    /// Reads the files for TLS between members, and warns about listening addresses that anyone can
    /// use.
    ///
    /// # Errors
    /// Fails if a file cannot be used, or if the system refuses to start a thread.
    pub fn new(config: &Config) -> Result<Self, PeeringError> {
        let tls = &config.peer_tls;
        let is_secure = |url: &Url| url.scheme().is_secure();
        let own_urls = || config.listen_peer_urls.iter().chain(&config.initial_advertise_peer_urls);
        let founders = config.initial_cluster.values().flatten();
        let needs_client = tls.has_files() || tls.auto || own_urls().chain(founders).any(is_secure);
        let needs_server = config.listen_peer_urls.iter().any(is_secure);
        let own = key_pair(config)?;
        let client = || {
            let dialing = match (&tls.client_cert_file, &tls.client_key_file) {
                (Some(certificate), Some(key)) => {
                    Some(KeyPair::Files { certificate: certificate.clone(), key: key.clone() })
                }
                _ => own.clone(),
            };
            let settings = ClientSettings {
                key_pair: dialing,
                // No member can verify certificates that the members have generated themselves. So
                // if this member uses such a certificate, it accepts every server.
                servers: (!tls.is_made()).then(|| tls.trust()),
                // With DNS discovery and without a configured CA, each certificate must contain the
                // discovery domain instead of the host name. So all members can share one public
                // certificate, as in etcd.
                server_name: config.discovery_srv.clone().filter(|_| tls.trusted_ca_file.is_none()),
                protocol: config.tls_protocol.clone(),
            };
            Client::new(settings, &[]).map(Arc::new)
        };
        let server = |key_pair: &KeyPair| {
            let settings = ServerSettings {
                key_pair: key_pair.clone(),
                clients: tls.asks_for_certificates().then(|| tls.trust()),
                protocol: config.tls_protocol.clone(),
            };
            Server::new(settings, &[]).map(Arc::new)
        };
        let this = Self {
            client: needs_client.then(client).transpose()?,
            server: own.as_ref().filter(|_| needs_server).map(server).transpose()?,
            handshakes: needs_client.then(|| Thread::start("conclave-tls")).transpose()?,
            listeners: PeerListeners::new(&config.listen_peer_urls),
            always_secure: own_urls().all(is_secure),
            origins: (!tls.skip_client_san_verification).then(Origins::default),
            local: local_address(config),
            refusals: Refusals::default(),
            tenants: Tenants::default(),
            revoked: Arc::new(RevokedKeys::open(&config.data_dir)?),
        };
        this.listeners.warn(tls);
        Ok(this)
    }

    /// Refuses every peer whose chain contains one of the authorities that `tenants` returns. Only
    /// the first call has an effect.
    pub fn exclude(&self, tenants: impl Fn() -> Arc<Issuers> + Send + Sync + 'static) {
        self.tenants.0.get_or_init(|| Box::new(tenants));
    }

    /// The listening and the dialing side, if each has a certificate file of its own.
    pub fn with_files(&self, config: &Config) -> (Option<Arc<Server>>, Option<Arc<Client>>) {
        let tls = &config.peer_tls;
        let listening = tls.cert_file.as_ref().and(self.server.clone());
        (listening, tls.client_cert_file.as_ref().and(self.client.clone()))
    }

    /// Opens a connection to `host:port`. Fails if the connection is not open within
    /// [`CONNECT_LIMIT`].
    async fn connect(&self, address: &str) -> io::Result<TcpStream> {
        let connecting = TcpStream::connect_from(self.local, address);
        let stream = timeout(CONNECT_LIMIT, connecting).await.map_err(|_| {
            io::Error::new(io::ErrorKind::TimedOut, format!("no answer within {CONNECT_LIMIT:?}"))
        })??;
        stream.set_options(Plain::prepare)?;
        Ok(stream)
    }

    /// Returns the TLS client and the handshake thread for a secure connection to another member.
    fn dialing_side(&self) -> io::Result<(&Arc<Client>, &Thread)> {
        self.client.as_ref().zip(self.handshakes.as_ref()).ok_or_else(|| {
            let why =
                "this member has no settings for TLS (--peer-cert-file, --peer-trusted-ca-file)";
            io::Error::new(io::ErrorKind::Unsupported, why)
        })
    }

    /// Returns the TLS server and the handshake thread for a secure connection from another member.
    /// `None` if the listening address accepts only plain text.
    fn listening_side(&self, accepts: Accepts) -> Option<(&Arc<Server>, &Thread)> {
        self.server.as_ref().zip(self.handshakes.as_ref()).filter(|_| accepts.secure)
    }

    async fn dial_securely(&self, address: &str) -> io::Result<Box<dyn Stream>> {
        let (client, handshakes) = self.dialing_side()?;
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        let (client, stream) = (Arc::clone(client), self.connect(address).await?.detach()?);
        let handshake = async move { client.connect(stream.attach()?, &host).await };
        let mut stream = run_handshake(handshakes, handshake).await?;
        register(stream.get_mut().0)?;
        Ok(self.revoked.guard(server_certificate(&stream), stream))
    }

    async fn admit(&self, mut connection: TcpStream) -> io::Result<Box<dyn Stream>> {
        let from = connection.peer_addr()?;
        let accepts = self.listeners.at(connection.local_addr()?);
        let Some((server, handshakes)) = self.listening_side(accepts) else {
            return Plain.accept_on_platform(connection).await;
        };
        let first = connection.first_byte().await?.ok_or(io::ErrorKind::UnexpectedEof)?;
        if !self.uses_tls(accepts, first, Some(from))? {
            return Plain.accept_on_platform(connection).await;
        }
        connection.set_options(Plain::prepare)?;
        let (server, connection) = (Arc::clone(server), connection.detach()?);
        let tenants = self.tenants.current();
        let handshake = async move { server.accept_except(connection.attach()?, tenants).await };
        let shaken = run_handshake(handshakes, handshake).await;
        let mut stream = shaken.map_err(|failure| self.failed(failure, Some(from)))?;
        register(stream.get_mut().0)?;
        if let (Some(origins), Some(certificate)) = (&self.origins, client_certificate(&stream))
            && let Err(error) = origins.check(&certificate, from.ip().to_canonical()).await
        {
            return Err(self.refuse(error, Some(from)));
        }
        Ok(self.revoked.guard(client_certificate(&stream), stream))
    }

    /// Whether a connection uses TLS, according to its first byte.
    ///
    /// # Errors
    /// Fails if the connection uses plain text but its listening address accepts only TLS.
    fn uses_tls(&self, accepts: Accepts, first: u8, from: Option<SocketAddr>) -> io::Result<bool> {
        if first != HANDSHAKE && !accepts.plain {
            let why = "the peer speaks plain text, and this address needs TLS (https://)";
            return Err(self.refuse(why.to_owned(), from));
        }
        Ok(first == HANDSHAKE)
    }

    /// Converts the error of a failed handshake. Logs the error, unless the other node closed the
    /// connection without a reason.
    fn failed(&self, failure: Failure, from: Option<SocketAddr>) -> io::Error {
        if failure.is_gone() { failure.into() } else { self.refuse(failure.to_string(), from) }
    }

    fn refuse(&self, error: String, from: Option<SocketAddr>) -> io::Error {
        self.refusals.log("peer", from, &error);
        io::Error::new(io::ErrorKind::PermissionDenied, error)
    }
}

fn server_certificate<S>(stream: &ClientStream<S>) -> Option<Certificate> {
    Certificate::parse(stream.get_ref().1.peer_certificates()?.first()?).ok()
}

/// Performs a handshake on another thread. The handshake is aborted if the caller drops this
/// future.
async fn run_handshake<T: Send + 'static>(
    thread: &Thread,
    handshake: impl Future<Output = Result<T, Failure>> + Send + 'static,
) -> Result<T, Failure> {
    let mut task = JoinSet::new();
    spawn_in_on(&mut task, thread.runtime(), handshake);
    match task.join_next().await {
        Some(Ok(outcome)) => outcome,
        // The task was cancelled, because the node is stopping.
        _ => Err(io::Error::from(io::ErrorKind::ConnectionAborted).into()),
    }
}

/// Moves a connection from the handshake thread's runtime to the current runtime.
fn register(stream: &mut TcpStream) -> io::Result<()> {
    let TcpStream::System(stream) = stream else { return Ok(()) };
    // A TCP stream cannot leave the runtime that created it. So duplicate its file descriptor, and
    // create a new stream in the current runtime.
    let same = SockRef::from(&*stream).try_clone()?;
    *stream = tokio::net::TcpStream::from_std(same.into())?;
    Ok(())
}

impl Connector for Peering {
    fn dial<'a>(&'a self, address: &'a str) -> StreamFuture<'a> {
        let (scheme, place) = address.split_once("://").unwrap_or(("http", address));
        let is_secure = self.always_secure || matches!(scheme, "https" | "unixs");
        Box::pin(async move {
            match scheme {
                #[cfg(unix)]
                "unix" | "unixs" => self.dial_socket(place, is_secure).await,
                _ if is_secure => self.dial_securely(place).await,
                _ => Ok(Box::new(self.connect(place).await?) as _),
            }
        })
    }
}

impl Acceptor for Peering {
    fn accept(&self, connection: tokio::net::TcpStream) -> StreamFuture<'_> {
        self.accept_on_platform(TcpStream::System(connection))
    }

    fn accept_on_platform(&self, connection: TcpStream) -> StreamFuture<'_> {
        Box::pin(self.admit(connection))
    }

    #[cfg(unix)]
    fn accept_unix(&self, connection: UnixStream) -> StreamFuture<'_> {
        Box::pin(self.admit_on_socket(connection))
    }
}

/// Returns the certificate that this member presents to the other members.
fn key_pair(config: &Config) -> Result<Option<KeyPair>, TlsError> {
    let tls = &config.peer_tls;
    if let (Some(certificate), Some(key)) = (&tls.cert_file, &tls.key_file) {
        return Ok(Some(KeyPair::Files { certificate: certificate.clone(), key: key.clone() }));
    }
    if !tls.is_made() {
        return Ok(None);
    }
    let hosts = config.listen_peer_urls.iter().filter(|url| url.socket().is_none()).map(Url::host);
    let days = -1..i64::from(config.self_signed_cert_years) * 365;
    let made = self_signed(&Subject { days, ..Subject::new("", hosts) })?;
    Ok(Some(KeyPair::Made(Arc::new(made))))
}

/// The local address of connections to other members, if the configuration asks for one.
fn local_address(config: &Config) -> Option<IpAddr> {
    if !config.set_member_local_addr {
        return None;
    }
    let hosts = config.initial_advertise_peer_urls.iter().filter_map(|url| url.host().parse().ok());
    let found = { hosts }.find(|ip: &IpAddr| !ip.is_loopback() && !ip.is_unspecified());
    if found.is_none() {
        tracing::warn!(
            "--initial-advertise-peer-urls has no IP address to connect from: the system chooses \
             one"
        );
    }
    found
}

#[cfg(test)]
mod tests {
    use conclave_config::url::parse_members;
    use rustix::time::{ClockId, clock_gettime};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    /// Creates a member that has these addresses and generates its own certificate.
    fn member(own_urls: &str) -> Peering {
        let urls = Url::parse_list(own_urls).unwrap();
        let mut config = Config {
            listen_peer_urls: urls.clone(),
            initial_advertise_peer_urls: urls,
            ..Config::default()
        };
        config.peer_tls.auto = true;
        Peering::new(&config).unwrap()
    }

    fn cpu_time() -> Duration {
        let time = clock_gettime(ClockId::ThreadCPUTime);
        Duration::new(time.tv_sec.try_into().unwrap(), time.tv_nsec.try_into().unwrap())
    }

    #[tokio::test]
    async fn another_thread_performs_the_handshakes() {
        let peering = member("https://127.0.0.1:1");
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("https://{}", listener.local_addr().unwrap());
        let began = cpu_time();
        for _ in 0..20 {
            let accepting = async { peering.accept(listener.accept().await.unwrap().0).await };
            let (dialed, accepted) = tokio::join!(peering.dial(&address), accepting);
            let (mut dialed, mut accepted) = (dialed.unwrap(), accepted.unwrap());
            dialed.write_all(b"a").await.unwrap();
            dialed.flush().await.unwrap();
            assert_eq!(accepted.read_u8().await.unwrap(), b'a');
        }
        let own = cpu_time() - began;
        let other = peering.handshakes.unwrap().run(async { cpu_time() }).await;
        // Both sides of each handshake must run on the handshake thread. If one side ran on the
        // test's thread, `own` would be more than twice `other`.
        assert!(own < 2 * other, "{own:?} on this thread, {other:?} on the other one");
    }

    #[cfg(unix)]
    #[tokio::test]
    async fn a_unix_socket_accepts_only_its_own_schemes() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name| directory.path().join(name).display().to_string();
        let (plain, secure) = (path("plain"), path("secure"));
        let listening = member(&format!("unix://{plain},unixs://{secure}"));
        let dialing = member("unix://other");
        for (address, expected) in [
            (format!("unix://{plain}"), Ok(b'a')),
            (format!("unixs://{secure}"), Ok(b'a')),
            (format!("unix://{secure}"), Err(io::ErrorKind::PermissionDenied)),
        ] {
            let listener =
                conclave_transport::listen_on_path(address.split_once("://").unwrap().1.as_ref());
            let listener = listener.unwrap();
            let accepting = async {
                let mut stream = listening.accept_unix(listener.accept().await?.0).await?;
                stream.read_u8().await
            };
            let sending = async {
                let mut stream = dialing.dial(&address).await?;
                stream.write_all(b"a").await?;
                stream.flush().await?;
                io::Result::Ok(stream)
            };
            let (received, _open) = tokio::join!(accepting, sending);
            assert_eq!(received.map_err(|error| error.kind()), expected, "{address}");
        }
    }

    /// Returns the first byte that a member sends when it connects to a peer address without
    /// `https`.
    async fn first_byte(own_urls: &str) -> u8 {
        let peering = member(own_urls);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let dialing = async {
            let mut stream = peering.dial(&address).await?;
            stream.write_all(b"plain").await
        };
        let accepting = async { listener.accept().await.unwrap().0.read_u8().await.unwrap() };
        let (first, _) = tokio::join!(accepting, dialing);
        first
    }

    #[tokio::test]
    async fn a_member_without_a_plain_address_never_sends_plain_text() {
        assert_eq!(first_byte("https://127.0.0.1:1").await, HANDSHAKE);
        assert_eq!(first_byte("http://127.0.0.1:1,https://127.0.0.1:1").await, b'p');
    }

    #[test]
    fn only_addresses_or_files_for_tls_need_trusted_authorities() {
        let mut config = Config::default();
        config.peer_tls.skip_client_san_verification = true;
        let peering = Peering::new(&config).unwrap();
        assert!(peering.client.is_none() && peering.handshakes.is_none());
        config.peer_tls.auto = true;
        config.initial_cluster = parse_members("a=https://h:1").unwrap();
        assert!(Peering::new(&config).unwrap().client.is_some());
    }
}

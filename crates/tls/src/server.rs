//! The server side of TLS: secures the connections that a program accepts.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use conclave_platform::task::spawn_blocking;
use rustls::pki_types::CertificateDer;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoClientAuth, NoServerSessionStorage};
use rustls::sign::SingleCertAndKey;
use rustls::{ConfigBuilder, Error, ServerConfig, WantsVerifier};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Mutex;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::certificate::{Certificate, KeyId};
use crate::failure::certificate_text;
use crate::files::Contents;
use crate::in_use::InUse;
use crate::issuers::{Chain, Issuers};
use crate::leaf::Leaf;
use crate::reload::Reloading;
use crate::verify::Checks;
use crate::verify::of_issuers::{OfIssuers, Verdict};
use crate::wall_clock::WallClock;
use crate::{Failure, ServerSettings, TlsError, verify};

/// Maximum duration of a handshake, the same as in etcd.
pub const HANDSHAKE_LIMIT: Duration = Duration::from_secs(10);

/// Secures incoming connections with TLS. Reloads the certificate files when they change.
#[derive(Debug)]
pub struct Server {
    loaded: Arc<Reloading<Loaded>>,
    /// Held during a search among [`Issuers`], so that searches occupy at most one thread.
    searching: Arc<Mutex<()>>,
}

/// The authority of a client that [`Server::accept_also`] has admitted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Admitted {
    /// The key of the client's authority, if this is one of the [`Issuers`].
    pub issuer: Option<KeyId>,
    /// For other clients, the keys of all authorities from the client to the trusted root.
    pub path: Vec<KeyId>,
}

/// The usable form of a server's files.
struct Loaded {
    builder: ConfigBuilder<ServerConfig, WantsVerifier>,
    key: Arc<SingleCertAndKey>,
    protocols: Vec<Vec<u8>>,
    /// `None` if clients need no certificate.
    checks: Option<Arc<Checks>>,
}

impl Server {
    /// Reads the files whose paths are in `settings`. `protocols` are the application protocols
    /// that a client can choose from, with the preferred protocol first.
    ///
    /// # Errors
    /// Fails if the files cannot be used.
    pub fn new(settings: ServerSettings, protocols: &[&str]) -> Result<Self, TlsError> {
        let protocols: Vec<Vec<u8>> =
            protocols.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();
        let files = settings.clone();
        let read = move || Contents::read(Some(&files.key_pair), files.clients.as_ref());
        let build = move |contents: &Contents| configure(&settings, contents, &protocols);
        Ok(Self { loaded: Reloading::start(read, build)?, searching: Arc::default() })
    }

    #[doc(hidden)]
    pub async fn in_use(&self) -> Option<InUse> {
        self.loaded.describe().await
    }

    /// Secures an accepted connection, within [`HANDSHAKE_LIMIT`].
    ///
    /// # Errors
    /// Fails if the client closes the connection, sends plain text, or is too slow. Also fails if
    /// the client's certificate is not accepted.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
    ) -> Result<TlsStream<S>, Failure> {
        self.accept_except(stream, Arc::default()).await
    }

    /// Like [`accept`](Self::accept), but also admits the clients of `issuers`, with any names.
    /// If the settings ask clients for no certificate, `issuers` has no effect.
    ///
    /// # Errors
    /// See [`accept`](Self::accept).
    pub async fn accept_also<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        issuers: Arc<Issuers>,
    ) -> Result<(TlsStream<S>, Admitted), Failure> {
        timeout(HANDSHAKE_LIMIT, self.shake(stream, issuers, true)).await.map_err(|_| late())?
    }

    /// Like [`accept`](Self::accept), but refuses the clients of `issuers`, even if their chains
    /// lead to a trusted authority.
    ///
    /// # Errors
    /// See [`accept`](Self::accept).
    pub async fn accept_except<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        issuers: Arc<Issuers>,
    ) -> Result<TlsStream<S>, Failure> {
        let shaken = timeout(HANDSHAKE_LIMIT, self.shake(stream, issuers, false)).await;
        Ok(shaken.map_err(|_| late())??.0)
    }

    async fn shake<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        issuers: Arc<Issuers>,
        admits: bool,
    ) -> Result<(TlsStream<S>, Admitted), Failure> {
        let loaded = self.loaded.current().await;
        let Some(checks) = loaded.checks.clone() else {
            let stream = loaded.acceptor(Arc::new(NoClientAuth)).accept(stream).await?;
            return Ok((stream, Admitted::default()));
        };
        let (verdict, presented) = (OnceLock::new(), OnceLock::new());
        let verifier = Arc::new(OfIssuers { checks, issuers, admits, verdict, presented });
        let named = |mut failure: Failure| {
            let own = verifier.presented.get().and_then(|own| Certificate::parse(own).ok());
            failure.certificate = own.map(|own| own.subject_and_issuer());
            failure
        };
        let stream = loaded.acceptor(Arc::clone(&verifier) as _).accept(stream).await;
        let stream = stream.map_err(|error| named(error.into()))?;
        let issuer = match (verifier.verdict.get(), stream.get_ref().1.peer_certificates()) {
            (Some(Verdict::Trusted(path)), _) => {
                return Ok((stream, Admitted { issuer: None, path: path.clone() }));
            }
            (Some(Verdict::Issued(key)), _) => Some(*key),
            (Some(Verdict::Open), Some(chain @ [_, ..])) => {
                let found = self.search(chain.to_vec(), Arc::clone(&verifier.issuers)).await;
                Some(found.map_err(named)?)
            }
            _ => return Err(Failure::because("the other side presented no certificate")),
        };
        Ok((stream, Admitted { issuer, path: Vec::new() }))
    }

    /// Finds the authority of a chain on another thread.
    async fn search(
        &self,
        chain: Vec<CertificateDer<'static>>,
        issuers: Arc<Issuers>,
    ) -> Result<KeyId, Failure> {
        let turn = Arc::clone(&self.searching).lock_owned().await;
        let found = spawn_blocking(move || {
            let (_turn, leaf) = (turn, Leaf::new(&chain[0]));
            issuers.search(&Chain { leaf, issuers: &chain[1..], now: crate::wall_clock::now() })
        });
        found.await.map_err(|_| late())?.map_err(|why| Failure::because(certificate_text(&why)))
    }
}

fn late() -> Failure {
    Failure::because("the other side did not finish the handshake in time")
}

/// The client's certificate. The client has proved that it has the private key. `None` if the
/// client sent no certificate.
pub fn client_certificate<S>(stream: &TlsStream<S>) -> Option<Certificate> {
    Certificate::parse(stream.get_ref().1.peer_certificates()?.first()?).ok()
}

fn configure(
    settings: &ServerSettings,
    contents: &Contents,
    protocols: &[Vec<u8>],
) -> Result<Loaded, TlsError> {
    let provider = settings.protocol.provider();
    let key = contents.certified_key(&provider)?.ok_or(Error::NoCertificatesPresented)?;
    let builder = ServerConfig::builder_with_details(Arc::clone(&provider), Arc::new(WallClock))
        .with_protocol_versions(&settings.protocol.versions())?;
    let checks = settings.clients.as_ref().map(|trust| verify::of_clients(contents, trust));
    let (key, protocols) = (Arc::new(SingleCertAndKey::from(key)), protocols.to_vec());
    Ok(Loaded { builder, key, protocols, checks: checks.transpose()? })
}

impl Loaded {
    fn acceptor(&self, verifier: Arc<dyn ClientCertVerifier>) -> TlsAcceptor {
        let builder = self.builder.clone().with_client_cert_verifier(verifier);
        let mut config = builder.with_cert_resolver(Arc::clone(&self.key) as _);
        config.alpn_protocols.clone_from(&self.protocols);
        // Do not resume sessions, because the client's certificate may have been revoked since the
        // session began.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Arc::new(config).into()
    }
}

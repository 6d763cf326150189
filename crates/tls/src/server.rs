//! The server side of TLS: secures the connections that a program accepts.

use std::sync::Arc;
use std::time::Duration;

use rustls::server::NoServerSessionStorage;
use rustls::sign::SingleCertAndKey;
use rustls::{Error, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::certificate::Certificate;
use crate::files::Contents;
use crate::reload::Reloading;
use crate::{Failure, ServerSettings, TlsError, verify};

/// Maximum duration of a handshake, the same as in etcd.
pub const HANDSHAKE_LIMIT: Duration = Duration::from_secs(10);

/// Secures incoming connections with TLS. Reloads the certificate files when they change.
#[derive(Debug)]
pub struct Server(Arc<Reloading<ServerConfig>>);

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
        Reloading::start(read, build).map(Self)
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
        let shaken = async { TlsAcceptor::from(self.0.current().await).accept(stream).await };
        match timeout(HANDSHAKE_LIMIT, shaken).await {
            Ok(outcome) => outcome.map_err(Failure::from),
            Err(_) => Err(Failure::because("the other side did not finish the handshake in time")),
        }
    }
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
) -> Result<ServerConfig, TlsError> {
    let provider = settings.protocol.provider();
    let key = contents.certified_key(&provider)?.ok_or(Error::NoCertificatesPresented)?;
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&settings.protocol.versions())?;
    let builder = match &settings.clients {
        Some(trust) => builder.with_client_cert_verifier(verify::of_clients(contents, trust)?),
        None => builder.with_no_client_auth(),
    };
    let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(key)));
    config.alpn_protocols = protocols.to_vec();
    // Do not resume sessions, because the client's certificate may have been revoked since the
    // session began.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

//! The client side of TLS: secures the connections that a program opens.

use std::sync::Arc;

use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use rustls::sign::SingleCertAndKey;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::files::Contents;
use crate::in_use::InUse;
use crate::reload::Reloading;
use crate::wall_clock::WallClock;
use crate::{ClientSettings, Failure, Protocol, TlsError, verify};

/// Secures outgoing connections with TLS. Reloads the certificate files when they change.
#[derive(Debug)]
pub struct Client {
    config: Arc<Reloading<ClientConfig>>,
    server_name: Option<String>,
}

impl Client {
    /// Reads the files whose paths are in `settings`. `protocols` are the application protocols
    /// that the server can choose from.
    ///
    /// # Errors
    /// Fails if the files cannot be used.
    pub fn new(settings: ClientSettings, protocols: &[&str]) -> Result<Self, TlsError> {
        let protocols: Vec<Vec<u8>> =
            protocols.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();
        let (server_name, files) = (settings.server_name.clone(), settings.clone());
        let read = move || Contents::read(files.key_pair.as_ref(), files.servers.as_ref());
        let build = move |contents: &Contents| configure(&settings, contents, &protocols);
        Ok(Self { config: Reloading::start(read, build)?, server_name })
    }

    #[doc(hidden)]
    pub async fn in_use(&self) -> Option<InUse> {
        self.config.describe().await
    }

    /// Secures a connection to `host`, which is a name or an IP address. This function has no
    /// timeout, so the caller must set one.
    ///
    /// # Errors
    /// Fails if the server closes the connection, speaks plain text, or has a certificate that is
    /// not accepted.
    pub async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        host: &str,
    ) -> Result<TlsStream<S>, Failure> {
        let host = self.server_name.as_deref().unwrap_or(host);
        let name = ServerName::try_from(host.to_owned())
            .map_err(|_| Failure::because(format!("{host:?} cannot be a name in a certificate")))?;
        let config = self.config.current().await;
        Ok(TlsConnector::from(config).connect(name, stream).await?)
    }
}

/// The settings for a library that opens its own connections. It trusts the certificates `own`, in
/// DER form, and with `trusts_system` also those of the operating system. Without any certificate,
/// only the handshakes fail.
///
/// # Errors
/// Fails if `rustls` refuses the default protocol.
#[doc(hidden)]
pub fn library_config(own: Vec<Vec<u8>>, trusts_system: bool) -> Result<ClientConfig, TlsError> {
    let mut trusted: Vec<_> = own.into_iter().map(Into::into).collect();
    if trusts_system {
        trusted.extend(rustls_native_certs::load_native_certs().certs);
    }
    Ok(ClientConfig::builder_with_provider(Protocol::default().provider())
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(verify::of_listed(trusted))
        .with_no_client_auth())
}

fn configure(
    settings: &ClientSettings,
    contents: &Contents,
    protocols: &[Vec<u8>],
) -> Result<ClientConfig, TlsError> {
    let provider = settings.protocol.provider();
    let verifier = verify::of_servers(contents, settings.servers.as_ref())?;
    let builder = ClientConfig::builder_with_details(Arc::clone(&provider), Arc::new(WallClock))
        .with_protocol_versions(&settings.protocol.versions())?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let mut config = match contents.certified_key(&provider)? {
        Some(key) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key))),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = protocols.to_vec();
    // Do not store sessions, because a `Server` of this crate never resumes a session.
    config.resumption = Resumption::disabled();
    Ok(config)
}

//! Binds the addresses for clients, before any other part of the node starts.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use conclave_config::{
    Config, Tls,
    url::{Url, UrlError},
};
use conclave_datadir::DataDirError;
use conclave_runtime::refusals::Refusals;
use conclave_tls::TlsError;
use conclave_transport::Port;
use thiserror::Error;

use super::Offer;
use super::connection::Threads;
use super::handshake::ListenerSecurity;
use super::own_certificate::OwnCertificate;
use super::sockets::{Acceptor, listen_on_path};

/// The reasons why the node cannot listen on an address.
#[derive(Debug, Error)]
pub enum ListenError {
    /// The address is in use or does not belong to this machine, or a file for TLS cannot be used.
    #[error("cannot listen on {url} (--{flag}): {source}")]
    Bind {
        /// The flag that contains the address.
        flag: &'static str,
        /// The address that cannot be used.
        url: Url,
        /// The error of the operating system or of TLS.
        r#source: io::Error,
    },
    /// The address is a domain name, but a listener needs an IP address.
    #[error("cannot listen: {0}")]
    Address(UrlError),
    /// The threads for connections cannot be started.
    #[error("cannot start a thread: {0}")]
    Threads(io::Error),
}

impl From<UrlError> for ListenError {
    fn from(error: UrlError) -> Self {
        Self::Address(error)
    }
}

/// Bound sockets that are not served yet, and the threads that will serve them.
///
/// The node binds the sockets first. So if a port is in use, the node fails before it starts
/// anything else. Clients that connect before the node serves the sockets have to wait.
#[derive(Debug)]
pub struct Listeners {
    pub(super) bound: Vec<Bound>,
    pub(super) threads: Threads,
    certificate: Option<OwnCertificate>,
}

/// A socket that is bound to an address, but does not serve clients yet.
#[derive(Debug)]
pub(super) struct Bound {
    /// The address in the configuration. Its port can be 0.
    url: Url,
    pub(super) socket: Acceptor,
    pub(super) offer: Offer,
    pub(super) security: ListenerSecurity,
}

impl Bound {
    /// The address with the actual port. `None` for a Unix socket.
    fn address(&self) -> Option<SocketAddr> {
        match &self.socket {
            Acceptor::Tcp(listening) => Some(listening.address),
            #[cfg(unix)]
            Acceptor::Unix(_) => None,
        }
    }

    /// The address in the form that log messages show.
    pub(super) fn display_address(&self) -> String {
        self.address().map_or_else(|| self.url.to_string(), |address| address.to_string())
    }

    /// Whether this socket already serves `address`, with the same `offer` and the same TLS
    /// setting.
    fn covers(&self, address: SocketAddr, offer: Offer, is_secure: bool) -> bool {
        let covers = match &self.socket {
            Acceptor::Tcp(listening) => listening.covers(address),
            #[cfg(unix)]
            Acceptor::Unix(_) => false,
        };
        covers && self.offer == offer && self.url.scheme().is_secure() == is_secure
    }
}

/// Logs etcd's warning that TLS settings have no effect on an address without TLS.
fn warn_of_ignored(tls: &Tls, url: &Url) {
    if tls.cert_file.is_some() {
        tracing::warn!(
            "client-url" = %url,
            "scheme is http or unix while key and cert files are present; ignoring key and cert \
             files"
        );
    }
    if tls.client_cert_auth {
        tracing::warn!(
            "client-url" = %url,
            "scheme is http or unix while --client-cert-auth is enabled; ignoring client cert auth \
             for this URL"
        );
    }
}

impl Listeners {
    /// Binds all client addresses of a configuration, and reads the files for TLS. Needs a tokio
    /// runtime.
    ///
    /// # Errors
    /// Fails if an address cannot be bound, a file cannot be used, or a thread cannot be started.
    pub fn bind(config: &Config) -> Result<Self, ListenError> {
        let clients =
            if config.listen_client_http_urls.is_empty() { Offer::Everything } else { Offer::Grpc };
        let lists = [
            ("listen-client-urls", &config.listen_client_urls, clients),
            ("listen-client-http-urls", &config.listen_client_http_urls, Offer::Http),
            ("listen-metrics-urls", &config.listen_metrics_urls, Offer::Metrics),
        ];
        let mut all =
            lists.iter().flat_map(|(flag, urls, _)| urls.iter().map(move |url| (*flag, url)));
        let first_secure = all.find(|(_, url)| url.scheme().is_secure());
        let secured = first_secure.map(|(flag, url)| {
            let find = || {
                let certificate = OwnCertificate::find(config)?;
                let server = Arc::new(certificate.server(config)?);
                Ok::<_, TlsError>((certificate, server))
            };
            find().map_err(|error| ListenError::Bind {
                flag,
                url: url.clone(),
                source: io::Error::other(error),
            })
        });
        let (certificate, tls) = secured.transpose()?.unzip();
        let refusals = Arc::new(Refusals::default());
        let mut bound: Vec<Bound> = Vec::new();
        for (flag, urls, offer) in lists {
            for url in urls {
                let is_secure = url.scheme().is_secure();
                let security = ListenerSecurity {
                    plain: !is_secure,
                    tls: tls.clone().filter(|_| is_secure),
                    refusals: Arc::clone(&refusals),
                };
                // If the configuration contains the same address with and without TLS, one socket
                // accepts both kinds of connections.
                let same = bound
                    .iter_mut()
                    .find(|other| other.offer == offer && other.url.is_same_place(url));
                if let Some(other) = same {
                    other.security.plain |= security.plain;
                    other.security.tls = other.security.tls.take().or(security.tls);
                    continue;
                }
                let failed = |source| ListenError::Bind { flag, url: url.clone(), source };
                let socket = if let Some(path) = url.socket() {
                    listen_on_path(path)
                } else {
                    let address = url.bind_address()?;
                    if bound.iter().any(|other| other.covers(address, offer, is_secure)) {
                        continue;
                    }
                    Port::open(address, config.socket_reuse_port).map(Acceptor::Tcp)
                };
                let socket = socket.map_err(failed)?;
                bound.push(Bound { url: url.clone(), socket, offer, security });
            }
        }
        for plain in
            bound.iter().filter(|it| it.security.tls.is_none() && it.offer != Offer::Metrics)
        {
            warn_of_ignored(&config.client_tls, &plain.url);
        }
        let threads = Threads::start().map_err(ListenError::Threads)?;
        Ok(Self { bound, threads, certificate })
    }

    /// Stores the certificate that this member made for `--auto-tls`, if it made one. An operator
    /// can then configure clients to trust this certificate.
    ///
    /// # Errors
    /// Fails if the files cannot be written.
    pub fn keep_certificate(&self) -> Result<(), DataDirError> {
        self.certificate.as_ref().map_or(Ok(()), OwnCertificate::keep)
    }

    /// The address of the first listener for clients. If port 0 was configured, the address has the
    /// actual port. Returns `0.0.0.0:0` if clients can use only Unix sockets.
    #[must_use]
    pub fn client_addr(&self) -> SocketAddr {
        let clients = self.bound.iter().filter(|bound| bound.offer != Offer::Metrics);
        let first = clients.filter_map(Bound::address).next();
        first.unwrap_or_else(|| SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)))
    }
}

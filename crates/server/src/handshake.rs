//! Finds out whether a new connection uses TLS or plain text, and whether the listening address
//! allows this protocol. Also performs the TLS handshake.
//!
//! The first byte of a connection shows whether the client uses TLS. So one address can serve both
//! TLS and plain text, as in etcd. If a client uses the wrong protocol, the node logs a message.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use conclave_auth::Secured;
use conclave_platform::net::Detached;
use conclave_runtime::refusals::Refusals;
use conclave_tls::{Admitted, Certificate, KeyId, Server, client_certificate};
use conclave_transport::Stream;
use tokio::io::AsyncWriteExt;

use super::dispatch::Dispatch;
use super::sockets::{self, Accepted};

/// The first byte of a TLS connection: the type of a handshake message.
const HANDSHAKE: u8 = 0x16;

/// The answer that a client gets if it sends plain text to an address that accepts only TLS. Go's
/// server sends the same answer.
const WRONG_SCHEME: &[u8] =
    b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n";

/// A verified chain has at most this many authorities below its root.
const CHAIN_MAX: usize = 6;

/// The kinds of connections that a listening address accepts.
#[derive(Clone, Debug)]
pub(super) struct ListenerSecurity {
    pub(super) plain: bool,
    pub(super) tls: Option<Arc<Server>>,
    pub(super) refusals: Arc<Refusals>,
}

/// A connection that is ready for requests.
pub(super) struct Opened {
    pub(super) stream: Box<dyn Stream>,
    /// The client's address. Unix sockets have none.
    pub(super) from: Option<SocketAddr>,
    pub(super) secured: Option<Secured>,
    pub(super) presented: Presented,
}

/// The verified certificate of a client.
#[derive(Default)]
pub(super) struct Presented {
    pub(super) admitted: Admitted,
    pub(super) key: Option<KeyId>,
    /// The keys of the authorities that the client has sent with its certificate, the nearest
    /// first. The handshake may not have needed them all.
    pub(super) chain: Vec<KeyId>,
    /// The common name and the DNS names of the client's certificate. Empty if the client has no
    /// certificate.
    pub(super) names: Vec<String>,
}

impl ListenerSecurity {
    /// Waits for the client's first byte and opens the connection. Returns `None` if the client has
    /// disconnected or is refused.
    pub(super) async fn open(&self, accepted: Accepted, dispatch: &Dispatch) -> Option<Opened> {
        let opened = match accepted {
            Accepted::Tcp(stream) => self.open_tcp(stream, dispatch).await,
            #[cfg(unix)]
            Accepted::Unix(stream) => self.open_unix(stream, dispatch).await,
        };
        opened.unwrap_or_else(|error| {
            tracing::debug!(%error, "a connection was lost at once");
            None
        })
    }

    async fn open_tcp(&self, stream: Detached, dispatch: &Dispatch) -> io::Result<Option<Opened>> {
        let (mut stream, from) = sockets::register_tcp(stream)?;
        let Some(first) = stream.first_byte().await? else { return Ok(None) };
        Ok(self.admit(stream, first, Some(from), dispatch).await)
    }

    #[cfg(unix)]
    async fn open_unix(
        &self,
        stream: std::os::unix::net::UnixStream,
        dispatch: &Dispatch,
    ) -> io::Result<Option<Opened>> {
        let stream = tokio::net::UnixStream::from_std(stream)?;
        let Some(first) = conclave_runtime::unix_socket::first_byte(&stream).await? else {
            return Ok(None);
        };
        Ok(self.admit(stream, first, None, dispatch).await)
    }

    async fn admit<S: Stream + 'static>(
        &self,
        mut stream: S,
        first: u8,
        from: Option<SocketAddr>,
        dispatch: &Dispatch,
    ) -> Option<Opened> {
        let refuse = |error: &str| self.refusals.log("client", from, error);
        match (&self.tls, first == HANDSHAKE) {
            (Some(tls), true) => {
                match tls.accept_also(stream, dispatch.authorities().current()).await {
                    Ok((stream, admitted)) => {
                        let certificate = client_certificate(&stream);
                        let common_name = certificate.as_ref().and_then(Certificate::common_name);
                        let key = certificate.as_ref().map(Certificate::key_id);
                        let hosts = certificate.and_then(|found| found.hosts().ok());
                        let mut names = hosts.map(|(names, _)| names).unwrap_or_default();
                        names.extend(common_name.clone());
                        let secured = Some(Secured { common_name: common_name.map(Arc::from) });
                        let sent = stream.get_ref().1.peer_certificates().unwrap_or_default();
                        let above = sent.iter().skip(1).take(CHAIN_MAX);
                        let above = above.flat_map(|der| Certificate::parse(der));
                        let chain = above.map(|authority| authority.key_id()).collect();
                        let presented = Presented { admitted, key, chain, names };
                        return Some(Opened { stream: Box::new(stream), from, secured, presented });
                    }
                    Err(failure) if failure.is_gone() => {
                        tracing::debug!(?from, %failure, "a client left during the handshake");
                    }
                    Err(failure) => {
                        let why = failure.to_string();
                        if let Some(certificate) = failure.certificate() {
                            dispatch.audit().refuse_handshake(from, certificate, &why);
                        }
                        refuse(&why);
                    }
                }
            }
            (_, false) if self.plain => {
                let presented = Presented::default();
                return Some(Opened { stream: Box::new(stream), from, secured: None, presented });
            }
            (None, true) => {
                refuse("the client speaks TLS, and this address serves plain text (http://)");
            }
            (_, false) => {
                refuse("the client speaks plain text, and this address needs TLS (https://)");
                // Ignore errors, because the client may already have disconnected.
                let _ = stream.write_all(WRONG_SCHEME).await;
                let _ = stream.shutdown().await;
            }
        }
        None
    }
}

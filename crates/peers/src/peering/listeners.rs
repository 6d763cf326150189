//! Decides whether an address accepts plain text, TLS, or both. This concerns the addresses at
//! which this member listens for other members.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use conclave_config::{Tls, url::Url};

/// The listening addresses and Unix sockets.
#[derive(Debug, Default)]
pub(super) struct PeerListeners {
    addresses: Vec<(SocketAddr, Accepts)>,
    paths: Vec<(PathBuf, Accepts)>,
}

/// The kinds of connections that a listening address accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Accepts {
    pub(super) plain: bool,
    pub(super) secure: bool,
}

/// The rule for an address that the configuration does not contain: if this member has a
/// certificate, connections must use TLS.
const UNKNOWN: Accepts = Accepts { plain: false, secure: true };

/// Adds an address. If an address is added twice, with and without TLS, it accepts both kinds of
/// connections.
fn add<A: PartialEq>(all: &mut Vec<(A, Accepts)>, address: A, secure: bool) {
    match all.iter_mut().find(|(other, _)| *other == address) {
        Some((_, accepts)) => {
            accepts.plain |= !secure;
            accepts.secure |= secure;
        }
        None => all.push((address, Accepts { plain: !secure, secure })),
    }
}

impl PeerListeners {
    pub(super) fn new(urls: &[Url]) -> Self {
        let mut this = Self::default();
        for url in urls {
            let secure = url.scheme().is_secure();
            if let Some(path) = url.socket() {
                add(&mut this.paths, path.to_owned(), secure);
            } else if let Ok(address) = url.bind_address() {
                // The configuration was validated, so each address is an IP address.
                add(&mut this.addresses, address, secure);
            }
        }
        this
    }

    /// The kinds of connections that the address `local` accepts.
    pub(super) fn at(&self, local: SocketAddr) -> Accepts {
        let (ip, port) = (local.ip().to_canonical(), local.port());
        // A configured port 0 matches every port, because the system chose the real one.
        let fits = |(at, _): &&(SocketAddr, Accepts)| {
            (at.ip().to_canonical() == ip || at.ip().is_unspecified())
                && [0, port].contains(&at.port())
        };
        let closeness = |(at, _): &&(SocketAddr, Accepts)| (at.port() == port, at.ip() == ip);
        let found = self.addresses.iter().filter(fits).max_by_key(closeness);
        found.map_or(UNKNOWN, |(_, accepts)| *accepts)
    }

    /// The kinds of connections that a Unix socket accepts.
    pub(super) fn at_path(&self, path: &Path) -> Accepts {
        let found = self.paths.iter().find(|(other, _)| other == path);
        found.map_or(UNKNOWN, |(_, accepts)| *accepts)
    }

    /// The listening addresses that other machines can reach.
    fn reachable(&self) -> impl Iterator<Item = &(SocketAddr, Accepts)> {
        self.addresses.iter().filter(|(address, _)| !address.ip().to_canonical().is_loopback())
    }

    /// If TLS is configured, logs a warning for each address without TLS, because the TLS settings
    /// have no effect there. Also warns if other machines can connect without a certificate.
    pub(super) fn warn(&self, tls: &Tls) {
        for (address, _) in self.addresses.iter().filter(|(_, accepts)| !accepts.secure) {
            // etcd logs a warning with the same text.
            if tls.cert_file.is_some() {
                tracing::warn!(
                    "peer-url" = %address,
                    "scheme is HTTP while key and cert files are present; ignoring key and cert \
                     files"
                );
            }
            if tls.client_cert_auth {
                tracing::warn!(
                    "peer-url" = %address,
                    "scheme is HTTP while --peer-client-cert-auth is enabled; ignoring client cert \
                     auth for this URL"
                );
            }
        }
        if let Some((address, _)) = self.reachable().find(|(_, accepts)| accepts.plain) {
            tracing::warn!(
                %address,
                "other members connect without TLS: any program that reaches this address can read \
                 and change all data; use https in --listen-peer-urls, or keep the address on a \
                 trusted network"
            );
        } else if self.reachable().next().is_some() && !tls.asks_for_certificates() {
            tracing::warn!(
                "other members connect with TLS but prove nothing: use --peer-trusted-ca-file and \
                 --peer-client-cert-auth"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listeners(urls: &str) -> PeerListeners {
        PeerListeners::new(&Url::parse_list(urls).unwrap())
    }

    #[test]
    fn loopback_addresses_cause_no_warning() {
        let listeners =
            listeners("http://127.0.0.1:1,http://[::1]:1,http://10.0.0.1:1,https://[::]:2");
        let reachable: Vec<_> = listeners
            .reachable()
            .map(|(address, accepts)| (address.port(), accepts.plain))
            .collect();
        assert_eq!(reachable, [(1, true), (2, false)]);
    }

    /// Returns the warnings that a starting member logs about its listening addresses.
    fn warnings(urls: &str, tls: &Tls) -> String {
        let log = tempfile::NamedTempFile::new().unwrap();
        let writer = std::sync::Mutex::new(log.reopen().unwrap());
        let subscriber = tracing_subscriber::fmt().with_ansi(false).with_writer(writer).finish();
        tracing::subscriber::with_default(subscriber, || listeners(urls).warn(tls));
        std::fs::read_to_string(log.path()).unwrap()
    }

    #[test]
    fn unprotected_addresses_that_others_can_reach_cause_a_warning() {
        let none = Tls::default();
        let mutual = Tls { trusted_ca_file: Some("ca.pem".into()), ..Tls::default() };
        assert!(warnings("http://10.0.0.1:1", &none).contains("other members connect without TLS"));
        let proofless = warnings("https://10.0.0.1:1", &none);
        assert!(proofless.contains("with TLS but prove nothing"), "{proofless}");
        assert_eq!(warnings("https://10.0.0.1:1", &mutual), "");
        assert_eq!(warnings("http://127.0.0.1:1", &none), "");
    }

    #[test]
    fn each_listening_address_accepts_only_its_own_schemes() {
        let listeners = listeners(
            "http://127.0.0.1:1,https://127.0.0.1:1,https://10.0.0.1:1,http://0.0.0.0:2,http://[::1]:0",
        );
        let accepts = |address: &str| {
            let accepts = listeners.at(address.parse().unwrap());
            (accepts.plain, accepts.secure)
        };
        assert_eq!(accepts("127.0.0.1:1"), (true, true));
        assert_eq!(accepts("[::ffff:10.0.0.1]:1"), (false, true));
        assert_eq!(accepts("10.0.0.1:2"), (true, false));
        assert_eq!(accepts("[::1]:4711"), (true, false));
        assert_eq!(accepts("10.0.0.1:3"), (false, true));
    }
}

//! Opens listening sockets. As in Go, a socket on `0.0.0.0` or `[::]` serves both IPv4 and IPv6.

#![allow(clippy::disallowed_methods, reason = "`Port` calls this only without a platform")]

#[cfg(unix)]
use std::{fs, path::Path};
use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use conclave_platform::net;
use socket2::{SockRef, TcpKeepalive};
#[cfg(unix)]
use tokio::net::UnixListener;
use tokio::net::{TcpListener, TcpSocket};

/// Maximum number of connections that wait to be accepted.
const BACKLOG: u32 = 1024;

/// Idle time before the first keepalive probe of an accepted connection. This is etcd's value.
const KEEPALIVE_TIME: Duration = Duration::from_secs(30);
/// Pause between two keepalive probes of a connection.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of unanswered keepalive probes before the operating system closes the connection.
const KEEPALIVE_RETRIES: u32 = 3;

/// A listening socket, and the address that the caller requested for it.
#[derive(Debug)]
pub struct Listening {
    /// The socket.
    pub listener: TcpListener,
    /// The requested address, but with the actual port if port 0 was requested.
    pub address: SocketAddr,
}

impl Listening {
    /// Listens on an address. An unspecified address, `0.0.0.0` or `[::]`, serves both IPv4 and
    /// IPv6 if the system supports both. Accepted connections use TCP keepalive. On Unix,
    /// `reuse_port` lets several sockets listen on the same port. The caller must be in a tokio
    /// runtime.
    ///
    /// If the address is `0.0.0.0` and another process already uses the port on IPv6, this function
    /// listens on IPv4 only and logs a warning.
    ///
    /// # Errors
    /// If the operating system refuses to listen on the requested address.
    pub fn open(address: SocketAddr, reuse_port: bool) -> io::Result<Self> {
        let listener = match address.ip() {
            IpAddr::V4(Ipv4Addr::UNSPECIFIED) => listen_on_all(address.port(), reuse_port)?,
            IpAddr::V6(Ipv6Addr::UNSPECIFIED) => match listen(address, reuse_port) {
                Err(error) if lacks_ipv6(&error) => listen(any_ipv4(address.port()), reuse_port)?,
                outcome => outcome?,
            },
            _ => listen(address, reuse_port)?,
        };
        let port = listener.local_addr()?.port();
        Ok(Self { listener, address: SocketAddr::new(address.ip(), port) })
    }

    /// Whether this socket already serves `address`, so that `address` needs no separate socket. A
    /// dual-stack socket (IPv4 and IPv6) covers `0.0.0.0` and every IPv6 address on its port.
    #[must_use]
    pub fn covers(&self, address: SocketAddr) -> bool {
        self.listener.local_addr().is_ok_and(|local| covers(local, address))
    }
}

fn covers(local: SocketAddr, address: SocketAddr) -> bool {
    local == any_ipv6(address.port()) && (address.is_ipv6() || address.ip().is_unspecified())
}

/// Like [`Listening`], on the platform of the caller.
#[doc(hidden)]
#[derive(Debug)]
pub struct Port {
    pub listener: net::TcpListener,
    pub address: SocketAddr,
}

impl Port {
    /// See [`Listening::open`].
    pub fn open(address: SocketAddr, reuse_port: bool) -> io::Result<Self> {
        let listener = match conclave_platform::current() {
            None => net::TcpListener::System(Listening::open(address, reuse_port)?.listener),
            Some(platform) => net::TcpListener::Platform(platform.listen(address)?),
        };
        Ok(Self { address: SocketAddr::new(address.ip(), listener.local_addr()?.port()), listener })
    }

    /// See [`Listening::covers`].
    #[must_use]
    pub fn covers(&self, address: SocketAddr) -> bool {
        self.listener.local_addr().is_ok_and(|local| covers(local, address))
    }
}

/// Listens on all IPv4 addresses. If possible, the same socket also serves all IPv6 addresses.
fn listen_on_all(port: u16, reuse_port: bool) -> io::Result<TcpListener> {
    let error = match listen(any_ipv6(port), reuse_port) {
        Ok(listener) => return Ok(listener),
        Err(error) => error,
    };
    let listener = listen(any_ipv4(port), reuse_port)?;
    if !lacks_ipv6(&error) {
        tracing::warn!(port, %error, "cannot listen on IPv6: only IPv4 is served on this port");
    }
    Ok(listener)
}

fn any_ipv4(port: u16) -> SocketAddr {
    (Ipv4Addr::UNSPECIFIED, port).into()
}

fn any_ipv6(port: u16) -> SocketAddr {
    (Ipv6Addr::UNSPECIFIED, port).into()
}

/// Whether this error from `listen` means that the system has no IPv6. True for every error except
/// "address in use" and "permission denied".
fn lacks_ipv6(error: &io::Error) -> bool {
    !matches!(error.kind(), io::ErrorKind::AddrInUse | io::ErrorKind::PermissionDenied)
}

fn listen(address: SocketAddr, reuse_port: bool) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    if address.ip() == Ipv6Addr::UNSPECIFIED {
        // Accept IPv4 on this socket too. On some systems, the default is IPv6 only.
        SockRef::from(&socket).set_only_v6(false)?;
    }
    // On Unix, this option lets a restarted node listen while its old connections are still
    // closing. Go sets this option too.
    socket.set_reuseaddr(true)?;
    #[cfg(unix)]
    socket.set_reuseport(reuse_port)?;
    // Accepted connections inherit the keepalive settings of the listening socket.
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_TIME)
        .with_interval(KEEPALIVE_INTERVAL)
        .with_retries(KEEPALIVE_RETRIES);
    SockRef::from(&socket).set_tcp_keepalive(&keepalive)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Listens on a Unix socket. Replaces a stale socket file from a process that has ended. As in
/// etcd, every user who has access to the file can connect. Needs a tokio runtime.
///
/// # Errors
/// If another process listens on the socket, or if the file cannot be created.
#[cfg(unix)]
pub fn listen_on_path(path: &Path) -> io::Result<UnixListener> {
    use std::os::unix::{fs::FileTypeExt, net::UnixStream};
    let is_socket = fs::metadata(path).is_ok_and(|found| found.file_type().is_socket());
    let refused = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
    if is_socket && UnixStream::connect(path).is_err_and(refused) {
        fs::remove_file(path)?;
    }
    UnixListener::bind(path)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpStream;

    use super::*;

    async fn answers(address: impl Into<SocketAddr>) -> bool {
        TcpStream::connect(address.into()).await.is_ok()
    }

    /// Whether this machine supports IPv6. The tests also run on machines without IPv6.
    fn has_ipv6() -> bool {
        std::net::TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).is_ok()
    }

    #[tokio::test]
    async fn an_unspecified_address_serves_ipv4_and_ipv6() {
        for any in [any_ipv4(0), any_ipv6(0)] {
            let listening = Listening::open(any, false).unwrap();
            let port = listening.address.port();
            assert_eq!(listening.address, SocketAddr::new(any.ip(), port));
            assert!(answers((Ipv4Addr::LOCALHOST, port)).await, "{any} over IPv4");
            assert_eq!(answers((Ipv6Addr::LOCALHOST, port)).await, has_ipv6(), "{any} over IPv6");
        }
    }

    #[tokio::test]
    async fn one_loopback_address_serves_its_own_version_only() {
        let listening = Listening::open((Ipv4Addr::LOCALHOST, 0).into(), false).unwrap();
        let port = listening.address.port();
        assert!(answers((Ipv4Addr::LOCALHOST, port)).await);
        assert!(!answers((Ipv6Addr::LOCALHOST, port)).await);
    }

    #[tokio::test]
    async fn a_port_taken_on_ipv6_leaves_ipv4() {
        let Ok(other) = std::net::TcpListener::bind((Ipv6Addr::LOCALHOST, 0)) else {
            return println!("skipped: a test of ports needs IPv6");
        };
        let port = other.local_addr().unwrap().port();
        let listening = Listening::open(any_ipv4(port), false).unwrap();
        assert!(answers((Ipv4Addr::LOCALHOST, port)).await);
        assert!(!listening.covers(any_ipv6(port)));
        assert_eq!(
            Listening::open(any_ipv6(port), false).unwrap_err().kind(),
            io::ErrorKind::AddrInUse
        );
    }

    #[tokio::test]
    async fn a_port_taken_on_ipv4_is_an_error() {
        let other = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = other.local_addr().unwrap().port();
        for any in [any_ipv4(port), any_ipv6(port)] {
            assert_eq!(
                Listening::open(any, false).unwrap_err().kind(),
                io::ErrorKind::AddrInUse,
                "{any}"
            );
        }
    }

    #[tokio::test]
    async fn an_unspecified_address_covers_the_ipv6_addresses_of_its_port() {
        let listening = Listening::open(any_ipv4(0), false).unwrap();
        let port = listening.address.port();
        for address in [any_ipv6(port), (Ipv6Addr::LOCALHOST, port).into()] {
            assert_eq!(listening.covers(address), has_ipv6(), "{address}");
        }
        assert!(!listening.covers((Ipv4Addr::LOCALHOST, port).into()));
        assert!(!listening.covers(any_ipv6(port + 1)));
    }
}

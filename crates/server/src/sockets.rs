//! Handles the sockets on which clients connect: TCP and Unix.

use std::io;
use std::net::SocketAddr;

use conclave_platform::net::{Detached, TcpStream};
use conclave_transport::Port;
#[cfg(unix)]
use tokio::net::UnixListener;

/// A listening socket.
#[derive(Debug)]
pub(super) enum Acceptor {
    Tcp(Port),
    #[cfg(unix)]
    Unix(UnixListener),
}

impl Acceptor {
    /// Accepts a connection. Does not register it with the current tokio runtime, because another
    /// thread will serve it.
    pub(super) async fn accept(&self) -> io::Result<Accepted> {
        match self {
            Self::Tcp(listening) => {
                listening.listener.accept().await?.0.detach().map(Accepted::Tcp)
            }
            #[cfg(unix)]
            Self::Unix(listener) => listener.accept().await?.0.into_std().map(Accepted::Unix),
        }
    }
}

/// Listens on a Unix socket. If an earlier process has left a stale socket file at the path,
/// replaces that file.
#[cfg(unix)]
pub(super) fn listen_on_path(path: &std::path::Path) -> io::Result<Acceptor> {
    conclave_transport::listen_on_path(path).map(Acceptor::Unix)
}

#[cfg(not(unix))]
pub(super) fn listen_on_path(_: &std::path::Path) -> io::Result<Acceptor> {
    Err(io::ErrorKind::Unsupported.into())
}

/// An accepted connection that is not registered with a tokio runtime yet.
#[derive(Debug)]
pub(super) enum Accepted {
    Tcp(Detached),
    #[cfg(unix)]
    Unix(std::os::unix::net::UnixStream),
}

/// Registers a connection with the current runtime. Also returns the client's address.
pub(super) fn register_tcp(stream: Detached) -> io::Result<(TcpStream, SocketAddr)> {
    let stream = stream.attach()?;
    // Without this option, a short answer can wait until the client has acknowledged the previous
    // answer.
    stream.set_nodelay(true)?;
    let from = stream.peer_addr()?;
    Ok((stream, SocketAddr::new(from.ip().to_canonical(), from.port())))
}

//! The sockets on which other nodes connect: TCP and Unix.

use std::{fmt, io, net::SocketAddr};

use conclave_platform::net::{TcpListener, TcpStream};
#[cfg(unix)]
use tokio::net::{UnixListener, UnixStream};

use crate::{Acceptor, StreamFuture};

#[derive(Debug)]
pub(super) enum Listener {
    Tcp(TcpListener),
    #[cfg(unix)]
    Unix(UnixListener),
}

#[derive(Debug)]
pub(super) enum Accepted {
    Tcp(TcpStream),
    #[cfg(unix)]
    Unix(UnixStream),
}

/// The other end of a connection, for log messages.
#[derive(Clone, Copy, Debug)]
pub(super) enum Origin {
    Address(SocketAddr),
    #[cfg(unix)]
    UnixSocket,
}

impl Listener {
    pub(super) async fn accept(&self) -> io::Result<(Accepted, Origin)> {
        match self {
            Self::Tcp(listener) => {
                let (connection, from) = listener.accept().await?;
                // On a socket that serves both IP versions, an IPv4 address appears as an IPv6
                // address, so convert it back.
                let from = SocketAddr::new(from.ip().to_canonical(), from.port());
                Ok((Accepted::Tcp(connection), Origin::Address(from)))
            }
            #[cfg(unix)]
            Self::Unix(listener) => {
                Ok((Accepted::Unix(listener.accept().await?.0), Origin::UnixSocket))
            }
        }
    }
}

impl Accepted {
    pub(super) fn open(self, acceptor: &dyn Acceptor) -> StreamFuture<'_> {
        match self {
            Self::Tcp(connection) => acceptor.accept_on_platform(connection),
            #[cfg(unix)]
            Self::Unix(connection) => acceptor.accept_unix(connection),
        }
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => address.fmt(f),
            #[cfg(unix)]
            Self::UnixSocket => f.write_str("a unix socket"),
        }
    }
}

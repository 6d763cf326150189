//! TCP connections, and the look-up of host names.

use std::{
    fmt,
    future::poll_fn,
    io::{self, ErrorKind, IoSlice},
    net::{IpAddr, SocketAddr},
    pin::Pin,
    task::{Context, Poll},
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpSocket,
};

use crate::current;

/// A connection of a platform. The methods are those of tokio's `TcpStream`.
pub trait Connection: AsyncRead + AsyncWrite + Send + Sync + Unpin + fmt::Debug {
    /// The address of this end.
    fn local_addr(&self) -> io::Result<SocketAddr>;

    /// The address of the other end.
    fn peer_addr(&self) -> io::Result<SocketAddr>;

    /// Reads data, and leaves it for the next read.
    fn poll_peek(
        &mut self,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<usize>>;
}

/// A listening socket of a platform.
pub trait Listener: Send + Sync + fmt::Debug {
    /// The address, with the actual port.
    fn local_addr(&self) -> io::Result<SocketAddr>;

    /// Takes the next connection.
    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<Box<dyn Connection>>;
}

/// Looks up a host name or an IP address.
pub async fn resolve(host: &str) -> io::Result<Vec<IpAddr>> {
    match current() {
        None => Ok(tokio::net::lookup_host((host, 0)).await?.map(|found| found.ip()).collect()),
        Some(platform) => host.parse().map(|ip| vec![ip]).or_else(|_| platform.resolve(host)),
    }
}

/// Looks up `host:port`.
pub async fn lookup_host(address: &str) -> io::Result<Vec<SocketAddr>> {
    if crate::is_system() {
        return Ok(tokio::net::lookup_host(address).await?.collect());
    }
    let (host, port) = address.rsplit_once(':').ok_or(ErrorKind::InvalidInput)?;
    let port = port.parse().map_err(|_| ErrorKind::InvalidInput)?;
    let found = resolve(host.trim_matches(['[', ']'])).await?;
    Ok(found.into_iter().map(|ip| SocketAddr::new(ip, port)).collect())
}

/// Evaluates the same expression for both variants.
macro_rules! either {
    ($value:expr, $inner:ident => $result:expr) => {
        match $value {
            Self::System($inner) => $result,
            Self::Platform($inner) => $result,
        }
    };
}

/// A listening socket.
#[derive(Debug)]
pub enum TcpListener {
    /// A socket of the operating system.
    System(tokio::net::TcpListener),
    /// A socket of a platform.
    Platform(Box<dyn Listener>),
}

impl TcpListener {
    /// The address, with the actual port.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        either!(self, listener => listener.local_addr())
    }

    /// Waits for a connection. Also returns the address of its other end.
    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        match self {
            Self::System(listener) => {
                listener.accept().await.map(|(stream, from)| (TcpStream::System(stream), from))
            }
            Self::Platform(listener) => {
                let stream = poll_fn(|cx| listener.poll_accept(cx)).await;
                stream.peer_addr().map(|from| (TcpStream::Platform(stream), from))
            }
        }
    }
}

/// A connection.
#[derive(Debug)]
pub enum TcpStream {
    /// A connection of the operating system.
    System(tokio::net::TcpStream),
    /// A connection of a platform.
    Platform(Box<dyn Connection>),
}

impl TcpStream {
    /// Connects to `host:port`. Tries the addresses of the host in their order.
    pub async fn connect(address: impl ToString) -> io::Result<Self> {
        Self::connect_from(None, &address.to_string()).await
    }

    /// Like [`connect`](Self::connect). With `local`, the connection comes from this address.
    pub async fn connect_from(local: Option<IpAddr>, address: &str) -> io::Result<Self> {
        let mut outcome = Err(ErrorKind::AddrNotAvailable.into());
        for remote in lookup_host(address).await? {
            outcome = match (current(), local) {
                (_, Some(local)) if local.is_ipv4() != remote.is_ipv4() => continue,
                (Some(platform), _) => platform.connect(remote).await.map(Self::Platform),
                (None, None) => tokio::net::TcpStream::connect(remote).await.map(Self::System),
                (None, Some(local)) => {
                    let socket =
                        if local.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
                    socket.bind(SocketAddr::new(local, 0))?;
                    socket.connect(remote).await.map(Self::System)
                }
            };
            if outcome.is_ok() {
                break;
            }
        }
        outcome
    }

    /// The address of this end.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        either!(self, stream => stream.local_addr())
    }

    /// The address of the other end.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        either!(self, stream => stream.peer_addr())
    }

    /// Lets `set` change the options of the socket. A platform's connection has no options.
    pub fn set_options(
        &self,
        set: impl FnOnce(&tokio::net::TcpStream) -> io::Result<()>,
    ) -> io::Result<()> {
        match self {
            Self::System(stream) => set(stream),
            Self::Platform(_) => Ok(()),
        }
    }

    /// Sets TCP_NODELAY.
    pub fn set_nodelay(&self, nodelay: bool) -> io::Result<()> {
        self.set_options(|socket| socket.set_nodelay(nodelay))
    }

    /// Waits for the first byte, and leaves it for the next read. `None` if the stream has ended.
    pub async fn first_byte(&mut self) -> io::Result<Option<u8>> {
        let mut first = [0];
        let mut into = ReadBuf::new(&mut first);
        let count = poll_fn(|cx| either!(self, stream => stream.poll_peek(cx, &mut into))).await?;
        Ok((count > 0).then_some(first[0]))
    }

    /// Removes the connection from its runtime, so that another thread can serve it.
    pub fn detach(self) -> io::Result<Detached> {
        match self {
            Self::System(stream) => stream.into_std().map(Detached::System),
            Self::Platform(stream) => Ok(Detached::Platform(stream)),
        }
    }
}

/// A connection that belongs to no runtime.
#[derive(Debug)]
pub enum Detached {
    /// A connection of the operating system.
    System(std::net::TcpStream),
    /// A connection of a platform.
    Platform(Box<dyn Connection>),
}

impl Detached {
    /// Adds the connection to the caller's runtime.
    pub fn attach(self) -> io::Result<TcpStream> {
        match self {
            Self::System(stream) => tokio::net::TcpStream::from_std(stream).map(TcpStream::System),
            Self::Platform(stream) => Ok(TcpStream::Platform(stream)),
        }
    }
}

impl AsyncRead for TcpStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        either!(self.get_mut(), stream => Pin::new(stream).poll_read(cx, into))
    }
}

impl AsyncWrite for TcpStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        either!(self.get_mut(), stream => Pin::new(stream).poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        either!(self.get_mut(), stream => Pin::new(stream).poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        either!(self, stream => stream.is_write_vectored())
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(self.get_mut(), stream => Pin::new(stream).poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(self.get_mut(), stream => Pin::new(stream).poll_shutdown(cx))
    }
}

//! Opens the byte streams between nodes. To encrypt the streams, implement [`Connector`] and
//! [`Acceptor`].

use std::{fmt, future::Future, io, pin::Pin, time::Duration};

use conclave_platform::net;
use socket2::{SockRef, TcpKeepalive};
#[cfg(unix)]
use tokio::net::UnixStream;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};

/// Prefix of the addresses of Unix sockets.
#[cfg(unix)]
pub(crate) const UNIX: &str = "unix://";

/// An ordered, reliable stream of bytes in both directions.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// A future that returns an open stream.
pub type StreamFuture<'a> = Pin<Box<dyn Future<Output = io::Result<Box<dyn Stream>>> + Send + 'a>>;

/// Opens streams to other nodes.
pub trait Connector: Send + Sync + fmt::Debug {
    /// Connects to `host:port` or to the Unix socket `unix://path`. Each call resolves the host
    /// name again. A connector with encryption also performs its handshake here. The caller applies
    /// a timeout.
    fn dial<'a>(&'a self, address: &'a str) -> StreamFuture<'a>;
}

/// Converts accepted connections into streams.
pub trait Acceptor: Send + Sync + fmt::Debug {
    /// Returns the stream of an accepted connection. An acceptor with encryption performs its
    /// handshake here. The caller applies a timeout.
    fn accept(&self, connection: TcpStream) -> StreamFuture<'_>;

    /// Like [`accept`](Self::accept), but the connection can also be a simulated one.
    #[doc(hidden)]
    fn accept_on_platform(&self, connection: net::TcpStream) -> StreamFuture<'_> {
        match connection {
            net::TcpStream::System(connection) => self.accept(connection),
            net::TcpStream::Platform(_) => {
                Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
            }
        }
    }

    /// Returns the stream of a connection to a Unix socket. By default, such connections are
    /// refused.
    #[cfg(unix)]
    fn accept_unix(&self, _connection: UnixStream) -> StreamFuture<'_> {
        Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
    }
}

/// Plain TCP with TCP_NODELAY, and plain Unix sockets. Keepalive detects a lost peer within about
/// ten seconds.
#[derive(Clone, Copy, Debug, Default)]
pub struct Plain;

impl Plain {
    /// Sets the options of [`Plain`] on a connection. An [`Acceptor`] or a [`Connector`] with
    /// encryption can call this function for its connections.
    ///
    /// # Errors
    /// If the operating system refuses an option, for example because the connection is lost.
    pub fn prepare(connection: &TcpStream) -> io::Result<()> {
        connection.set_nodelay(true)?;
        let keepalive = TcpKeepalive::new()
            .with_time(Duration::from_secs(5))
            .with_interval(Duration::from_secs(2))
            .with_retries(3);
        let socket = SockRef::from(connection);
        socket.set_tcp_keepalive(&keepalive)?;
        #[cfg(target_os = "linux")]
        socket.set_tcp_user_timeout(Some(Duration::from_secs(10)))?;
        // Packets should wait in the transport's fair queue, not in the kernel's buffer. The
        // connection also works if the kernel lacks this option.
        #[cfg(target_os = "linux")]
        let _ = socket.set_tcp_notsent_lowat(512 << 10);
        Ok(())
    }
}

impl Connector for Plain {
    fn dial<'a>(&'a self, address: &'a str) -> StreamFuture<'a> {
        Box::pin(async move {
            #[cfg(unix)]
            if let Some(path) = address.strip_prefix(UNIX) {
                return Ok(Box::new(UnixStream::connect(path).await?) as _);
            }
            plain(net::TcpStream::connect(address).await?)
        })
    }
}

impl Acceptor for Plain {
    fn accept(&self, connection: TcpStream) -> StreamFuture<'_> {
        self.accept_on_platform(net::TcpStream::System(connection))
    }

    fn accept_on_platform(&self, connection: net::TcpStream) -> StreamFuture<'_> {
        Box::pin(async move { plain(connection) })
    }

    #[cfg(unix)]
    fn accept_unix(&self, connection: UnixStream) -> StreamFuture<'_> {
        Box::pin(async move { Ok(Box::new(connection) as _) })
    }
}

fn plain(connection: net::TcpStream) -> io::Result<Box<dyn Stream>> {
    connection.set_options(Plain::prepare)?;
    Ok(Box::new(connection))
}

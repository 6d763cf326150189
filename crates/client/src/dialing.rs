//! Creates gRPC channels on the platform of the caller.

use std::{future::ready, io};

use conclave_platform::{net::TcpStream, task::spawn};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::transport::{Channel, Endpoint, Uri};

/// Creates a channel without TLS, which connects on demand.
#[doc(hidden)]
#[must_use]
#[allow(clippy::disallowed_methods, reason = "tonic's connector tries IPv6 and IPv4 in parallel")]
pub fn plain_channel(endpoint: Endpoint) -> Channel {
    if conclave_platform::is_system() {
        return endpoint.connect_lazy();
    }
    channel(endpoint, |stream, _| ready(Ok(stream)))
}

/// Creates a channel that connects on demand. `handshake` gets each new connection and its host.
pub(crate) fn channel<S, F>(
    endpoint: Endpoint,
    handshake: impl Fn(TcpStream, String) -> F + Clone + Send + 'static,
) -> Channel
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    F: Future<Output = io::Result<S>> + Send + 'static,
{
    let connector = tower::service_fn(move |uri: Uri| {
        let handshake = handshake.clone();
        async move {
            // The configuration accepts only endpoints with a port.
            let (host, port) = (uri.host().unwrap_or_default(), uri.port_u16().unwrap_or_default());
            let stream = TcpStream::connect(format!("{host}:{port}")).await?;
            stream.set_nodelay(true)?;
            let opening = handshake(stream, host.trim_matches(['[', ']']).to_owned());
            opening.await.map(TokioIo::new)
        }
    });
    endpoint.executor(Executor).connect_with_connector_lazy(connector)
}

/// Runs the tasks of HTTP/2 on the platform of their connection.
#[derive(Clone, Copy, Debug)]
struct Executor;

impl<F: Future<Output: Send> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, future: F) {
        spawn(future);
    }
}

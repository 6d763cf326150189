//! Connects members on the same machine over Unix sockets.
//!
//! A member that connects over a Unix socket has no address that a certificate could name, so
//! [`Origins`](super::Origins) does not check the connection. The permissions of the socket's file
//! decide which users can connect.

use std::io;
use std::path::Path;
use std::sync::Arc;

use conclave_runtime::unix_socket::first_byte;
use conclave_tls::client_certificate;
use conclave_transport::Stream;
use tokio::net::UnixStream;

use super::{Peering, run_handshake, server_certificate};

/// The name that a certificate for a Unix socket must contain.
const HOST: &str = "localhost";

impl Peering {
    pub(super) async fn dial_socket(
        &self,
        path: &str,
        is_secure: bool,
    ) -> io::Result<Box<dyn Stream>> {
        let stream = UnixStream::connect(path).await?;
        if !is_secure {
            return Ok(Box::new(stream));
        }
        let (client, handshakes) = self.dialing_side()?;
        let client = Arc::clone(client);
        let handshake = async move { client.connect(stream, HOST).await };
        let stream = run_handshake(handshakes, handshake).await?;
        Ok(self.revoked.guard(server_certificate(&stream), stream))
    }

    pub(super) async fn admit_on_socket(
        &self,
        connection: UnixStream,
    ) -> io::Result<Box<dyn Stream>> {
        let local = connection.local_addr()?;
        let accepts = self.listeners.at_path(local.as_pathname().unwrap_or(Path::new("")));
        let Some((server, handshakes)) = self.listening_side(accepts) else {
            return Ok(Box::new(connection));
        };
        let first = first_byte(&connection).await?.ok_or(io::ErrorKind::UnexpectedEof)?;
        if !self.uses_tls(accepts, first, None)? {
            return Ok(Box::new(connection));
        }
        let server = Arc::clone(server);
        let tenants = self.tenants.current();
        let handshake = async move { server.accept_except(connection, tenants).await };
        let shaken = run_handshake(handshakes, handshake).await;
        let stream = shaken.map_err(|failure| self.failed(failure, None))?;
        Ok(self.revoked.guard(client_certificate(&stream), stream))
    }
}

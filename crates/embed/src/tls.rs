//! Secures the connections between the nodes with TLS.

use std::{path::PathBuf, sync::Arc};

use conclave_platform::net;
use conclave_tls::{
    Client, ClientSettings, KeyPair, Protocol, Server, ServerSettings, TlsError, Trust,
};
use conclave_transport::{Acceptor, Connector, Plain, StreamFuture};
use tokio::net::TcpStream;

use crate::Builder;

impl Builder {
    /// Secures all connections with TLS. The arguments are PEM files. The node reads them again
    /// when they change.
    ///
    /// Both sides of a connection need a certificate from one of the `authorities`. Each owner of
    /// such a certificate can act as a member, so give the group its own authority. The node's
    /// `certificate` must name the host of its address, and must be valid for servers and clients.
    ///
    /// # Errors
    /// If a file cannot be used.
    pub fn tls(
        self,
        authorities: impl Into<PathBuf>,
        certificate: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
    ) -> Result<Self, TlsError> {
        let key_pair = KeyPair::Files { certificate: certificate.into(), key: key.into() };
        let trust = Some(Trust { authorities: Some(authorities.into()), ..Trust::default() });
        let client = ClientSettings {
            key_pair: Some(key_pair.clone()),
            servers: trust.clone(),
            server_name: None,
            protocol: Protocol::default(),
        };
        let server = ServerSettings { key_pair, clients: trust, protocol: Protocol::default() };
        let (client, server) = (Client::new(client, &[])?, Server::new(server, &[])?);
        Ok(self.connections(Arc::new(Secure(client)), Arc::new(Secure(server))))
    }
}

#[derive(Debug)]
struct Secure<T>(T);

impl Connector for Secure<Client> {
    fn dial<'a>(&'a self, address: &'a str) -> StreamFuture<'a> {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        Box::pin(async move {
            let plain = Plain.dial(address).await?;
            Ok(Box::new(self.0.connect(plain, host.trim_matches(['[', ']'])).await?) as _)
        })
    }
}

impl Acceptor for Secure<Server> {
    fn accept(&self, connection: TcpStream) -> StreamFuture<'_> {
        self.accept_on_platform(net::TcpStream::System(connection))
    }

    fn accept_on_platform(&self, connection: net::TcpStream) -> StreamFuture<'_> {
        Box::pin(async move {
            connection.set_options(Plain::prepare)?;
            Ok(Box::new(self.0.accept(connection).await?) as _)
        })
    }
}

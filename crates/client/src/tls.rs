//! Opens connections with TLS.

use std::{path::PathBuf, sync::Arc};

use conclave_tls::{Client, ClientSettings, KeyPair, Protocol, Trust};
use tonic::transport::{Channel, Endpoint};

use crate::{dialing, error::ConfigError};

/// How a client and its servers prove their identity on `https://` endpoints. When one of the PEM
/// files changes, the client reads it again.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tls {
    /// The PEM file with the certificate authorities that the client trusts. Default: the
    /// certificate authorities of the operating system.
    pub authorities: Option<PathBuf>,
    /// The PEM files of this client's certificate and of its private key, for servers that require
    /// client certificates. Default: none.
    pub certificate: Option<(PathBuf, PathBuf)>,
    /// The name that the servers' certificates must contain. Default: the host of the endpoint.
    pub server_name: Option<String>,
    /// Whether to accept every server without any proof of its identity. Only for tests. Default:
    /// false.
    pub accepts_any_server: bool,
}

/// Opens connections for a gRPC channel.
#[derive(Clone, Debug)]
pub(crate) struct Dialer(Arc<Client>);

impl Dialer {
    /// # Errors
    /// If a file cannot be used.
    pub(crate) fn new(tls: &Tls) -> Result<Self, ConfigError> {
        let pair = |(certificate, key): (PathBuf, PathBuf)| KeyPair::Files { certificate, key };
        let trust = Trust { authorities: tls.authorities.clone(), ..Trust::default() };
        let settings = ClientSettings {
            key_pair: tls.certificate.clone().map(pair),
            servers: (!tls.accepts_any_server).then_some(trust),
            server_name: tls.server_name.clone(),
            protocol: Protocol::default(),
        };
        let client = Client::new(settings, &["h2"]);
        client.map(Arc::new).map(Self).map_err(|error| ConfigError::Tls(error.to_string()))
    }

    /// Creates a channel that opens its TLS connections on demand.
    pub(crate) fn channel(&self, endpoint: Endpoint) -> Channel {
        let client = Arc::clone(&self.0);
        dialing::channel(endpoint, move |stream, host| {
            let client = Arc::clone(&client);
            async move { Ok(client.connect(stream, &host).await?) }
        })
    }
}

//! Reports the certificates that this member presents to new connections.

use std::sync::{Arc, OnceLock};
use std::time::UNIX_EPOCH;

use conclave_api::conclave::v1 as pb;
use conclave_metrics::Exposition;
use conclave_tls::{Client, Server, in_use::InUse};
use parking_lot::Mutex;

/// The parts of a node that have certificates. The node sets them at its start.
#[derive(Debug, Default)]
pub struct Certificates {
    /// Of the port for clients.
    pub client: OnceLock<Arc<Server>>,
    /// Of the port for peers.
    pub peer: OnceLock<Arc<Server>>,
    /// What this member shows when it connects to a peer.
    pub peer_client: OnceLock<Arc<Client>>,
    last: Mutex<Vec<pb::PortSetup>>,
}

fn shown(port: &str, used: &InUse) -> pb::PortSetup {
    let mut setup = pb::PortSetup::default();
    setup.port = port.to_owned();
    setup.key = used.key.to_vec().into();
    setup.issuer = used.issuer.map(Vec::from).unwrap_or_default().into();
    setup.trusted = used.trusted.iter().map(|key| key.to_vec().into()).collect();
    setup.expires_at = used.expires.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    setup
}

impl Certificates {
    pub(super) async fn read(&self) -> Vec<pb::PortSetup> {
        let mut ports = Vec::new();
        for (port, server) in [("client", &self.client), ("peer", &self.peer)] {
            if let Some(server) = server.get() {
                ports.extend(server.in_use().await.map(|used| shown(port, &used)));
            }
        }
        if let Some(client) = self.peer_client.get() {
            ports.extend(client.in_use().await.map(|used| shown("peer-client", &used)));
        }
        self.last.lock().clone_from(&ports);
        ports
    }

    /// The earliest expiry at the last [`read`](Self::read), in milliseconds since 1970. It is 0 if
    /// there is no certificate.
    pub(super) fn expires_ms(&self) -> u64 {
        self.last.lock().iter().map(|port| port.expires_at * 1_000).min().unwrap_or_default()
    }

    /// Whether the client port and the peer port trusted the same authority at the last
    /// [`read`](Self::read).
    pub(super) fn share_authority(&self) -> bool {
        let ports = self.last.lock();
        let trusted = |name| {
            ports.iter().filter(move |setup| setup.port == name).flat_map(|setup| &setup.trusted)
        };
        trusted("client").any(|key| trusted("peer").any(|other| other == key))
    }

    /// Writes the result of the last [`read`](Self::read).
    pub(super) fn expose(&self, out: &mut Exposition) {
        let name = "conclave_certificate_expiry_timestamp_seconds";
        out.family(name, "gauge", "When the certificate in use, or its authority, expires.");
        for setup in &*self.last.lock() {
            out.sample(name, &[("port", &setup.port)], setup.expires_at);
        }
    }
}

//! Creates certificates for servers that are measured with TLS.

use std::path::Path;

use anyhow::Result;
use conclave_tls::{Authority, Client, ClientSettings, KeyPair, Protocol, Subject, Trust};

/// Creates a certificate authority and a certificate for the servers. Writes their files to a
/// directory, with the file names that
/// [`Launch::certificates`](xtask::server::Launch::certificates) expects. Returns the TLS settings
/// for clients. Clients present the same certificate as the servers.
///
/// # Errors
/// Fails if the files cannot be written.
pub(crate) fn make(dir: &Path) -> Result<Client> {
    let authority = Authority::new("benches")?;
    let server = authority.issue(&Subject::new("server", ["127.0.0.1"]))?;
    std::fs::create_dir_all(dir)?;
    for (name, text) in [
        ("ca.pem", authority.certificate()),
        ("server.pem", server.certificate),
        ("server.key", server.key),
    ] {
        std::fs::write(dir.join(name), text)?;
    }
    let settings = ClientSettings {
        key_pair: Some(KeyPair::Files {
            certificate: dir.join("server.pem"),
            key: dir.join("server.key"),
        }),
        servers: Some(Trust { authorities: Some(dir.join("ca.pem")), ..Trust::default() }),
        server_name: None,
        protocol: Protocol::default(),
    };
    Ok(Client::new(settings, &["h2"])?)
}

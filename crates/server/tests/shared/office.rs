//! Issues certificates for servers and clients.

use std::fs;
use std::path::PathBuf;

use conclave_tls::{Authority, Client, ClientSettings, KeyPair, Made, Protocol, Subject, Trust};
use tempfile::TempDir;

/// A certificate authority, and a directory with the certificate files of a server and its clients.
pub(crate) struct Office {
    pub(crate) authority: Authority,
    pub(crate) dir: TempDir,
}

impl Office {
    pub(crate) fn open() -> Self {
        let (authority, dir) = (Authority::new("office").unwrap(), tempfile::tempdir().unwrap());
        fs::write(dir.path().join("ca.pem"), authority.certificate()).unwrap();
        let office = Self { authority, dir };
        office.store("server", &office.issue("server"));
        office
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn issue(&self, common_name: &str) -> Made {
        self.authority.issue(&Subject::new(common_name, ["127.0.0.1"])).unwrap()
    }

    pub(crate) fn store(&self, name: &str, made: &Made) {
        fs::write(self.path(&format!("{name}.pem")), &made.certificate).unwrap();
        fs::write(self.path(&format!("{name}.key")), &made.key).unwrap();
    }

    /// Creates a client that trusts the authority. `made` is the client's own certificate, or
    /// `None` for a client without a certificate.
    pub(crate) fn client(&self, made: Option<Made>) -> Client {
        let authorities = Some(self.path("ca.pem"));
        let settings = ClientSettings {
            key_pair: made.map(|made| KeyPair::Made(made.into())),
            servers: Some(Trust { authorities, ..Trust::default() }),
            server_name: None,
            protocol: Protocol::default(),
        };
        Client::new(settings, &[]).unwrap()
    }
}

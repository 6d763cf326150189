//! Finds or makes the certificate of the client port. Either the flags name the certificate's
//! files, or this member makes the certificate.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use conclave_config::{Config, layout};
use conclave_datadir::{DataDirError, failed};
use conclave_tls::{
    Certificate, KeyPair, Made, Server, ServerSettings, Subject, TlsError, self_signed,
};

/// The protocols that clients can choose from. gRPC needs `h2`.
const PROTOCOLS: [&str; 2] = ["h2", "http/1.1"];

/// The certificate of the client port.
#[derive(Debug)]
pub(super) struct OwnCertificate {
    key_pair: KeyPair,
    /// The directory for a certificate that this member makes. The path is the same as in etcd.
    fixtures: PathBuf,
}

impl OwnCertificate {
    /// Finds the certificate of the client port. In order of preference:
    ///
    /// 1. The certificate that the flags name.
    /// 2. The certificate that this member made at an earlier start, if it has not expired. Clients
    ///    may already trust it.
    /// 3. A new certificate.
    pub(super) fn find(config: &Config) -> Result<Self, TlsError> {
        let tls = &config.client_tls;
        let fixtures = config.data_dir.join(layout::FIXTURES).join("client");
        if let (Some(certificate), Some(key)) = (&tls.cert_file, &tls.key_file) {
            if tls.auto {
                tracing::warn!("--auto-tls has no effect: --cert-file is given");
            }
            let key_pair = KeyPair::Files { certificate: certificate.clone(), key: key.clone() };
            return Ok(Self { key_pair, fixtures });
        }
        let [certificate, key] = files(&fixtures);
        let is_valid = |found: Certificate| found.why_not_now().is_none();
        if Certificate::read(&certificate).is_ok_and(is_valid) && key.exists() {
            return Ok(Self { key_pair: KeyPair::Files { certificate, key }, fixtures });
        }
        let urls = config.listen_client_urls.iter().chain(&config.listen_client_http_urls);
        let hosts = urls.filter(|url| url.socket().is_none()).map(|url| url.host().to_owned());
        let days = -1..i64::from(config.self_signed_cert_years) * 365;
        let made = self_signed(&Subject { days, ..Subject::new("", hosts) })?;
        Ok(Self { key_pair: KeyPair::Made(Arc::new(made)), fixtures })
    }

    /// The TLS server of the client port.
    pub(super) fn server(&self, config: &Config) -> Result<Server, TlsError> {
        let tls = &config.client_tls;
        let clients = tls.asks_for_certificates().then(|| tls.trust());
        let protocol = config.tls_protocol.clone();
        Server::new(
            ServerSettings { key_pair: self.key_pair.clone(), clients, protocol },
            &PROTOCOLS,
        )
    }

    /// Stores the certificate if this member has just made it.
    pub(super) fn keep(&self) -> Result<(), DataDirError> {
        let KeyPair::Made(made) = &self.key_pair else { return Ok(()) };
        let [certificate, key] = files(&self.fixtures);
        store(&self.fixtures, made, &certificate, &key)
            .map_err(failed("store the certificate in", &self.fixtures))?;
        tracing::warn!(
            cert_file = %certificate.display(),
            "made a certificate for clients: they can verify it if they trust this file"
        );
        Ok(())
    }
}

fn files(fixtures: &Path) -> [PathBuf; 2] {
    ["cert.pem", "key.pem"].map(|name| fixtures.join(name))
}

/// Replaces the files of the certificate and its key. The order is: remove the old certificate,
/// write the new key, write the new certificate. So after a crash, the certificate either matches
/// the key or is missing. If it is missing, the next start makes both files again.
fn store(fixtures: &Path, made: &Made, certificate: &Path, key: &Path) -> io::Result<()> {
    fs::create_dir_all(fixtures)?;
    layout::remove(certificate)?;
    let temporary = fixtures.join("new.pem");
    layout::replace_text(&temporary, key, made.key.as_bytes(), 0o600)?;
    layout::replace_text(&temporary, certificate, made.certificate.as_bytes(), 0o666)
}

//! Finds out when the certificates of this member expire.

use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

use conclave_config::{Config, layout};
use conclave_platform::task::spawn_blocking;
use conclave_tls::Certificate;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::millis;

/// The node reads the files again after this time, because they can change while the node runs.
const READ_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct Certificates {
    files: Vec<PathBuf>,
    /// The time at which the node last read the files, and the earliest expiry time that it found.
    /// The expiry time is in milliseconds since 1970.
    last: Mutex<Option<(Instant, u64)>>,
}

impl Certificates {
    pub(super) fn of(config: &Config) -> Self {
        let fixtures = config.data_dir.join(layout::FIXTURES);
        let file = |tls: &conclave_config::Tls, made: &str| match &tls.cert_file {
            Some(file) => Some(file.clone()),
            None if tls.auto => Some(fixtures.join(made).join("cert.pem")),
            None => None,
        };
        let files = [file(&config.client_tls, "client"), file(&config.peer_tls, "peer")];
        Self { files: files.into_iter().flatten().collect(), last: Mutex::default() }
    }

    /// Returns the earliest expiry time of the certificates, in milliseconds since 1970. Returns 0
    /// if there is no certificate.
    pub(super) async fn expires_ms(&self) -> u64 {
        if self.files.is_empty() {
            return 0;
        }
        if let Some((read, expires)) = *self.last.lock()
            && read.elapsed() < READ_INTERVAL
        {
            return expires;
        }
        let files = self.files.clone();
        let reading = spawn_blocking(move || {
            let read = files.iter().filter_map(|file| Certificate::read(file).ok());
            let expires = read.filter_map(|found| found.expires().duration_since(UNIX_EPOCH).ok());
            expires.map(millis).min().unwrap_or_default()
        });
        let expires = reading.await.unwrap_or_default();
        *self.last.lock() = Some((Instant::now(), expires));
        expires
    }
}

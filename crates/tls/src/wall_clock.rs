//! Gives rustls the time of the platform, for the validity of certificates.

use rustls::{pki_types::UnixTime, time_provider::TimeProvider};

#[derive(Debug)]
pub(crate) struct WallClock;

impl TimeProvider for WallClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(now())
    }
}

pub(crate) fn now() -> UnixTime {
    let since_1970 = conclave_platform::clock::since(std::time::UNIX_EPOCH);
    UnixTime::since_unix_epoch(since_1970.unwrap_or_default())
}

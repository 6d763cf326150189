//! Reads the clock of this machine, and writes dates and times as text.

use std::time::{Duration, UNIX_EPOCH};

use chrono::{DateTime, SecondsFormat};
use conclave_platform::clock;

/// The last second of the year 9999.
const SECONDS_MAX: u64 = 253_402_300_799;

/// Maximum difference between the clocks of two members. If the difference is larger, the members
/// log a warning, as in etcd. Only tokens and certificates need clocks that agree.
pub const CLOCK_DIFFERENCE_MAX: Duration = Duration::from_secs(1);

/// The time since the beginning of 1970. This clock can jump, so do not measure intervals with it.
pub fn now() -> Duration {
    clock::since(UNIX_EPOCH).unwrap_or_default()
}

/// The time in milliseconds since the beginning of 1970. See [`now`].
pub fn now_ms() -> u64 {
    u64::try_from(now().as_millis()).unwrap_or(u64::MAX)
}

/// Formats a time as in RFC 3339, in UTC and with microseconds. That form ends with the year 9999.
pub fn timestamp(seconds: u64, micros: u32) -> String {
    let time = DateTime::UNIX_EPOCH
        + Duration::from_secs(seconds.min(SECONDS_MAX))
        + Duration::from_micros(micros.into());
    time.to_rfc3339_opts(SecondsFormat::Micros, true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_in_utc_with_microseconds() {
        assert_eq!(timestamp(0, 0), "1970-01-01T00:00:00.000000Z");
        assert_eq!(timestamp(951_782_399, 1), "2000-02-28T23:59:59.000001Z");
        assert_eq!(timestamp(951_782_400, 0), "2000-02-29T00:00:00.000000Z");
        assert_eq!(timestamp(1_795_437_000, 999_999), "2026-11-23T12:30:00.999999Z");
        assert_eq!(timestamp(4_107_542_400, 0), "2100-03-01T00:00:00.000000Z");
        assert_eq!(timestamp(u64::MAX, 0), "9999-12-31T23:59:59.000000Z");
    }
}

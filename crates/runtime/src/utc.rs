//! Reads the clock of this machine, and writes dates and times as text.

use std::time::{Duration, UNIX_EPOCH};

use conclave_platform::clock;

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

/// Formats a time as in RFC 3339, in UTC and with microseconds.
pub fn timestamp(seconds: u64, micros: u32) -> String {
    let (year, month, day) = date_of(seconds / 86_400);
    let of_day = seconds % 86_400;
    let (hour, minute, second) = (of_day / 3_600, of_day / 60 % 60, of_day % 60);
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{micros:06}Z")
}

/// Converts the number of days since 1970-01-01 to year, month and day. The calculation lets each
/// year begin on 1 March, so that the leap day is the last day of the year.
fn date_of(days: u64) -> (u64, u64, u64) {
    let shifted = days + 719_468;
    let (era, day_of_era) = (shifted / 146_097, shifted % 146_097);
    let year_of_era =
        (day_of_era - day_of_era / 1_460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let month_from_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * month_from_march + 2) / 5 + 1;
    let month = if month_from_march < 10 { month_from_march + 3 } else { month_from_march - 9 };
    (era * 400 + year_of_era + u64::from(month <= 2), month, day)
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
    }
}

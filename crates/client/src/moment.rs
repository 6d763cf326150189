//! The local clock that measures deadlines.
//!
//! A lease can expire while the local machine is suspended, so this clock must continue during the
//! suspension. On Linux and Android, this module uses `CLOCK_BOOTTIME`. On other systems, it uses
//! the monotonic clock. The clocks of two machines are never compared.

use std::{fmt, time::Duration};

/// A point on the local monotonic clock. The origin of the clock is arbitrary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Moment {
    nanoseconds: u64,
}

impl Moment {
    /// Reads the clock.
    #[must_use]
    pub fn now() -> Self {
        Self::default() + conclave_platform::clock::uptime()
    }

    /// The time from `earlier` to this moment. Zero if `earlier` is after this moment.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.nanoseconds.saturating_sub(earlier.nanoseconds))
    }
}

/// If the sum is too large, the result is the latest possible moment.
impl std::ops::Add<Duration> for Moment {
    type Output = Self;

    fn add(self, span: Duration) -> Self {
        let span = u64::try_from(span.as_nanos()).unwrap_or(u64::MAX);
        Self { nanoseconds: self.nanoseconds.saturating_add(span) }
    }
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}.{:03} s",
            self.nanoseconds / 1_000_000_000,
            self.nanoseconds / 1_000_000 % 1_000
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_ascends_and_saturates() {
        let before = Moment::now();
        let after = Moment::now();
        assert!(after >= before);
        assert_eq!(before.since(before + Duration::from_secs(1)), Duration::ZERO);
        assert_eq!((before + Duration::from_secs(1)).since(before), Duration::from_secs(1));
        assert_eq!((before + Duration::MAX) + Duration::MAX, before + Duration::MAX);
    }
}

//! The clock of the host.

use conclave_consensus::Time;
use rustix::time::{ClockId, clock_gettime};

#[cfg(any(target_os = "linux", target_os = "android"))]
const CLOCK: ClockId = ClockId::Boottime;
#[cfg(not(any(target_os = "linux", target_os = "android")))]
const CLOCK: ClockId = ClockId::Monotonic;

/// Reads the clock that all hosts of this crate use: CLOCK_BOOTTIME on Linux, and CLOCK_MONOTONIC
/// on other systems. On Linux and macOS, this clock continues while the machine is suspended. So
/// leader leases expire even during this time.
#[must_use]
pub fn now() -> Time {
    let at = clock_gettime(CLOCK);
    let seconds = u64::try_from(at.tv_sec).unwrap_or(0);
    Time(
        seconds
            .saturating_mul(1_000_000_000)
            .saturating_add(u64::try_from(at.tv_nsec).unwrap_or(0)),
    )
}

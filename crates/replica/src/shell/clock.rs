//! The clock of the host.

use conclave_consensus::Time;

/// Reads the clock that all hosts of this crate use: CLOCK_BOOTTIME on Linux, and CLOCK_MONOTONIC
/// on other systems. On Linux and macOS, this clock continues while the machine is suspended. So
/// leader leases expire even during this time.
#[must_use]
pub fn now() -> Time {
    Time(0).after(conclave_platform::clock::uptime())
}

//! The clock of the host.

use conclave_consensus::Time;

/// Reads CLOCK_BOOTTIME, the clock that all hosts of this crate use. This clock is monotonic, and
/// continues while the machine is suspended. So leader leases expire even while the machine is
/// suspended.
#[must_use]
pub fn now() -> Time {
    let at = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    let seconds = u64::try_from(at.tv_sec).unwrap_or(0);
    Time(
        seconds
            .saturating_mul(1_000_000_000)
            .saturating_add(u64::try_from(at.tv_nsec).unwrap_or(0)),
    )
}

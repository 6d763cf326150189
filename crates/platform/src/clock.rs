//! The clocks that tokio lacks. For intervals and timers, use `tokio::time`.

use std::{
    fs::File,
    io,
    time::{Duration, SystemTime},
};

use crate::current;

/// The date and time. This clock can jump, and differs between machines.
pub fn wall() -> SystemTime {
    current().map_or_else(SystemTime::now, |platform| platform.wall_clock())
}

/// The time since `earlier`, by the [wall clock](wall). `None` if `earlier` is in the future.
pub fn since(earlier: SystemTime) -> Option<Duration> {
    wall().duration_since(earlier).ok()
}

/// A monotonic clock with an arbitrary origin. On Linux and macOS, it continues while the machine
/// is suspended, as leases require.
pub fn uptime() -> Duration {
    current().map_or_else(system_uptime, |platform| platform.uptime())
}

#[cfg(unix)]
fn system_uptime() -> Duration {
    use rustix::time::{ClockId, clock_gettime};
    #[cfg(any(target_os = "linux", target_os = "android"))]
    const CLOCK: ClockId = ClockId::Boottime;
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    const CLOCK: ClockId = ClockId::Monotonic;
    clock_gettime(CLOCK).try_into().unwrap_or_default()
}

#[cfg(not(unix))]
fn system_uptime() -> Duration {
    use std::{sync::LazyLock, time::Instant};
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    ORIGIN.elapsed()
}

/// Gives a newly written file the platform's time. Call this if other code reads the modification
/// time of the file. The operating system needs no such call, so it has no effect there.
pub fn date_file(path: &std::path::Path) -> io::Result<()> {
    current().map_or(Ok(()), |platform| platform.date_file(&File::open(path)?))
}

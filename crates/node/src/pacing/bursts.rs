//! Keeps the CPU cores free for quiet stores.
//!
//! On a small or crowded machine, even a few writes in flight keep all cores busy. A write of a
//! quiet store then waits for a core at every step. So the queued requests of busy stores start in
//! *bursts*, and the cores rest between two bursts. The *period* is the time from one burst to the
//! next. It shrinks as long as enough cores stay idle, so a machine with spare cores has no bursts.
//!
//! The bursts start when the wall clock shows a multiple of the period, and each period is a
//! multiple of all shorter periods. So all members and all busy stores rest at the same time.

use std::{fmt, time::Duration};

use conclave_storage::scheduling::IdleTime;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{next_multiple, until_multiple};

/// Interval at which the period changes. The kernel counts the idle time in units of 10 ms, so a
/// shorter interval would be too imprecise.
const ADAPT_EVERY: Duration = Duration::from_millis(100);
/// The period shrinks only if the cores have had much idle time for this long. A single reading
/// says little, because the cores are also idle while the disk stalls.
const SHRINK_AFTER: Duration = Duration::from_secs(1);
/// Timers count in milliseconds, so a shorter period would leave no time to rest.
const PERIOD_MIN: Duration = Duration::from_millis(2);
/// Other programs can keep the cores busy. Without a limit, the period would then grow for ever.
pub(super) const PERIOD_MAX: Duration = Duration::from_millis(16);
/// The number of idle cores that is plenty for quiet stores.
const CORES_WANTED: u32 = 2;

/// Returns the idle time since its last call: see [`of_wanted_cores`].
type IdlePercent = Box<dyn FnMut() -> Option<u32> + Send>;

/// Decides when the queued requests of this node's busy stores can start.
pub(crate) struct Bursts(Mutex<State>);

struct State {
    /// Zero while there are no bursts.
    period: Duration,
    /// A time at which the wall clock showed a multiple of [`PERIOD_MAX`]. If the clock is set
    /// later, this node's bursts stay out of step until the node restarts.
    origin: Instant,
    adapted_at: Instant,
    /// The earliest time at which the period can shrink.
    shrink_at: Instant,
    idle_percent: IdlePercent,
}

impl fmt::Debug for Bursts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Bursts").finish_non_exhaustive()
    }
}

impl Bursts {
    pub(crate) fn of_this_machine() -> Self {
        let (mut idle, cores) = (IdleTime::default(), IdleTime::cores());
        // Only paced requests cause readings, so two readings can be far apart.
        let mut idle_percent = move || Some(of_wanted_cores(idle.percent(Duration::MAX)?, cores));
        idle_percent();
        Self::new(PERIOD_MAX, Box::new(idle_percent))
    }

    pub(super) fn new(period: Duration, idle_percent: IdlePercent) -> Self {
        let (origin, now) = (next_multiple(PERIOD_MAX), Instant::now());
        let shrink_at = now + SHRINK_AFTER;
        Self(Mutex::new(State { period, origin, adapted_at: now, shrink_at, idle_percent }))
    }

    /// The bursts of a machine whose cores are never idle.
    #[cfg(test)]
    pub(super) fn overloaded() -> Self {
        Self::new(PERIOD_MAX, Box::new(|| Some(0)))
    }

    /// The start of the next burst. `None` if there are no bursts.
    pub(super) fn next(&self) -> Option<Instant> {
        self.next_with_period().map(|(next, _)| next)
    }

    /// Like [`next`](Self::next), but also returns the period.
    pub(super) fn next_with_period(&self) -> Option<(Instant, Duration)> {
        let (now, mut state) = (Instant::now(), self.0.lock());
        if now >= state.adapted_at + ADAPT_EVERY {
            state.adapt(now);
        }
        // Add a whole period, because `origin` can be in the future.
        let elapsed = now + PERIOD_MAX - state.origin;
        let period = state.period;
        (!period.is_zero()).then(|| (now + until_multiple(period, elapsed), period))
    }
}

impl State {
    fn adapt(&mut self, now: Instant) {
        self.adapted_at = now;
        self.period = match (self.idle_percent)() {
            // The cores are overloaded, so use the longest period at once.
            Some(..20) => PERIOD_MAX,
            Some(20..40) => (self.period * 2).clamp(PERIOD_MIN, PERIOD_MAX),
            Some(40..60) => self.period,
            Some(60..) if now < self.shrink_at => return,
            Some(60..150) if self.period > PERIOD_MIN => self.period / 2,
            Some(60..) | None => Duration::ZERO,
        };
        self.shrink_at = now + SHRINK_AFTER;
    }
}

/// Converts the idle time of a machine with this many `cores` to a percentage of the time of
/// [`CORES_WANTED`] cores. A large machine has spare cores even if most of its cores are busy.
fn of_wanted_cores(idle_percent: u32, cores: u32) -> u32 {
    idle_percent * cores.max(CORES_WANTED) / CORES_WANTED
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    /// Returns the period in milliseconds after each of the readings.
    async fn periods(readings: &[Option<u32>]) -> Vec<u128> {
        let mut next = Vec::from(readings).into_iter();
        let bursts = Bursts::new(PERIOD_MAX, Box::new(move || next.next().unwrap()));
        let mut periods = Vec::new();
        for _ in readings {
            advance(ADAPT_EVERY).await;
            let (next, period) = (bursts.next(), bursts.0.lock().period);
            assert_eq!(next.is_none(), period.is_zero());
            periods.push(period.as_millis());
        }
        periods
    }

    #[tokio::test(start_paused = true)]
    async fn a_machine_with_spare_cores_has_no_bursts() {
        for (idle_percent, cores) in [(80, 4), (5, 64)] {
            let readings = [Some(of_wanted_cores(idle_percent, cores)); 10];
            assert_eq!(periods(&readings).await[8..], [16, 0], "{cores} cores");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_bursts_end_slowly_on_a_small_machine_that_is_mostly_idle() {
        let readings = [Some(of_wanted_cores(70, 1)); 50];
        let each_second = periods(&readings).await.into_iter().step_by(10);
        assert_eq!(each_second.collect::<Vec<_>>(), [16, 8, 4, 2, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn short_stalls_of_the_disk_do_not_shorten_the_period() {
        let readings = [Some(50), Some(100), Some(200), Some(100)].repeat(10);
        assert_eq!(periods(&readings).await, [16; 40]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_period_grows_until_the_cores_rest_enough() {
        let readings = [None, Some(30), Some(35), Some(50), Some(5), Some(30)];
        assert_eq!(periods(&readings).await, [0, 2, 4, 4, 16, 16]);
    }
}

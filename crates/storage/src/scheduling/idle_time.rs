//! Measures how much of their time the machine's CPU cores are idle. Only Linux reports this.

use std::{
    fs::File,
    io::{BufRead as _, BufReader},
    time::{Duration, Instant},
};

/// Measures the idle time of all cores of the machine. Contains the last reading of the kernel's
/// counters.
#[derive(Debug, Default)]
pub struct IdleTime(Option<(Instant, Ticks)>);

/// The time of all cores since the start of the machine, usually in units of 10 ms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Ticks {
    idle: u64,
    total: u64,
}

impl IdleTime {
    /// The idle time since the last call, in percent. `None` if the kernel does not report it, or
    /// if there was no call within `age_max`.
    pub fn percent(&mut self, age_max: Duration) -> Option<u32> {
        self.percent_until(Instant::now(), read(), age_max)
    }

    /// The number of cores that [`percent`](Self::percent) covers. In a container, this can be more
    /// than the process may use. 0 if the kernel does not report it.
    #[must_use]
    pub fn cores() -> u32 {
        count_cores(&std::fs::read_to_string("/proc/stat").unwrap_or_default())
    }

    fn percent_until(
        &mut self,
        now: Instant,
        ticks: Option<Ticks>,
        age_max: Duration,
    ) -> Option<u32> {
        let last = std::mem::replace(&mut self.0, ticks.map(|ticks| (now, ticks)));
        let (_, before) = last.filter(|(at, _)| now - *at <= age_max)?;
        let after = ticks?;
        // The kernel's counters can go backwards, for example if a core is switched off.
        let idle = after.idle.checked_sub(before.idle)?;
        let total = after.total.checked_sub(before.total)?;
        u32::try_from(idle.checked_mul(100)?.checked_div(total)?.min(100)).ok()
    }
}

fn read() -> Option<Ticks> {
    let mut line = String::new();
    BufReader::new(File::open("/proc/stat").ok()?).read_line(&mut line).ok()?;
    parse(&line)
}

/// The first line of `/proc/stat` has the totals, and each core has one further line.
fn count_cores(stat: &str) -> u32 {
    stat.lines().skip(1).map(|line| u32::from(line.starts_with("cpu"))).sum()
}

/// Parses the first line of `/proc/stat`. A core that waits for a disk counts as idle.
fn parse(line: &str) -> Option<Ticks> {
    let mut numbers = line.strip_prefix("cpu ")?.split_ascii_whitespace();
    let mut sum = |columns| {
        (0..columns).try_fold(0_u64, |sum, _| sum.checked_add(numbers.next()?.parse().ok()?))
    };
    // The columns are: user, nice and system; idle and iowait; irq, softirq and steal.
    let (programs, idle, others) = (sum(3)?, sum(2)?, sum(3)?);
    Some(Ticks { idle, total: programs.checked_add(idle)?.checked_add(others)? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_time_includes_the_wait_for_disks() {
        let ticks = parse("cpu  1 2 4 8 16 32 64 128 256 512\n");
        assert_eq!(ticks, Some(Ticks { idle: 24, total: 255 }));
        for line in ["", "cpu0 1 2 3 4 5 6 7 8", "cpu  1 2 3 4", "cpu  1 2 3 x 5 6 7 8"] {
            assert_eq!(parse(line), None, "{line}");
        }
    }

    #[test]
    fn each_core_has_a_line() {
        assert_eq!(count_cores("cpu  3 3\ncpu0 1 1\ncpu1 2 2\nintr 7\n"), 2);
        assert_eq!(count_cores(""), 0);
    }

    #[test]
    fn a_percentage_needs_two_recent_readings_that_differ() {
        let (mut time, began) = (IdleTime::default(), Instant::now());
        let mut percent = |millis, idle, total| {
            let now = began + Duration::from_millis(millis);
            time.percent_until(now, Some(Ticks { idle, total }), Duration::from_secs(1))
        };
        assert_eq!(percent(0, 500, 1_000), None);
        assert_eq!(percent(100, 503, 1_020), Some(15));
        assert_eq!(percent(200, 503, 1_020), None, "some sandboxes report constant counters");
        assert_eq!(percent(300, 400, 1_040), None, "the idle time has gone backwards");
        assert_eq!(percent(5_000, 400, 2_000), None, "the last reading is too old");
        assert_eq!(percent(5_100, 420, 2_020), Some(100));
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn the_counters_of_this_kernel_can_be_read() {
        assert_eq!(read().is_some(), File::open("/proc/stat").is_ok());
    }
}

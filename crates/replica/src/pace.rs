//! Measures how much a log can write and how much a group can apply. The results turn limits in
//! seconds into limits in bytes. The types have no clock.

use std::time::Duration;

use conclave_consensus::Time;

/// The time that a turn at the log may spend on its bytes, beyond the time of an empty sync.
const TURN: Duration = Duration::from_millis(100);
/// The size of a turn on a very slow disk, and after a quiet time.
const TURN_BYTES_MIN: usize = 64 << 10;
/// A faster disk is not limited by its pace.
const TURN_BYTES_MAX: usize = 32 << 20;
/// The duration of a write up to this size shows the latency of the disk, not its bandwidth.
const TINY_BYTES: usize = 8 << 10;
/// After this many long turns of similar sizes, one turn gets another size to measure the latency.
const PROBE_AFTER: usize = 8;
/// A log that is idle for this time forgets its bandwidth.
const FORGET_AFTER: Duration = Duration::from_secs(10);

/// A group measures its pace each time that it has had unapplied entries for this long in total.
const SAMPLE: Duration = Duration::from_millis(100);
/// The time that a group may need to apply the open writes in one line of a node.
const BACKLOG: Duration = Duration::from_millis(250);
/// An empty entry is about as much work as this number of bytes.
const ENTRY_WORK: usize = 1 << 10;
/// The work that a group accepts before its first measurement.
pub(crate) const FIRST_WORK_MAX: usize = 1 << 20;

/// The work of applying entries, in bytes.
pub(crate) fn work(entries: usize, bytes: usize) -> usize {
    entries * ENTRY_WORK + bytes
}

/// How much is done in the time `wanted`, if `amount` has needed the time `took`.
fn scale(amount: usize, took: Duration, wanted: Duration) -> usize {
    (amount as f64 * wanted.div_duration_f64(took)) as usize
}

/// Finds the number of bytes that the log writes in one turn.
///
/// If each sync takes a second regardless of its size, small turns would help nobody. The pace
/// therefore separates the latency of a sync from the time for its bytes.
#[derive(Debug, Default)]
pub(crate) struct LogPace {
    latency: Duration,
    measured_bytes: usize,
    last_bytes: usize,
    last_took: Duration,
    /// The number of long turns since the last measurement of the latency.
    unexplained: usize,
}

impl LogPace {
    /// What the log writes in the time of a turn.
    pub(crate) fn usual_bytes(&self) -> usize {
        self.measured_bytes.max(scale(TURN_BYTES_MIN, TURN, self.turn())).min(TURN_BYTES_MAX)
    }

    /// The size of the next turn.
    pub(crate) fn turn_bytes(&self) -> usize {
        let usual = self.usual_bytes();
        let bytes = if self.unexplained < PROBE_AFTER {
            usual
        } else if self.last_bytes < 2 * usual && self.latency > TURN {
            self.last_bytes / 4
        } else {
            // The last turn may have had only one write, which cannot be split.
            2 * self.last_bytes
        };
        bytes.min(TURN_BYTES_MAX)
    }

    pub(crate) fn latency(&self) -> Duration {
        self.latency
    }

    fn turn(&self) -> Duration {
        TURN.max(self.latency)
    }

    /// Records a write and its sync.
    pub(crate) fn wrote(&mut self, bytes: usize, took: Duration) {
        let measured = self.measure_latency(bytes, took);
        self.latency = measured.unwrap_or(self.latency.min(took));
        let is_unexplained = measured.is_none() && took > 2 * TURN;
        self.unexplained = if is_unexplained { self.unexplained % PROBE_AFTER + 1 } else { 0 };
        self.last_bytes = bytes;
        self.last_took = took;
        let transfer = took.saturating_sub(self.latency);
        self.measured_bytes = if transfer > self.turn() / 2 {
            scale(bytes, transfer, self.turn())
        } else {
            (self.measured_bytes + bytes).min(TURN_BYTES_MAX)
        };
    }

    /// The time of an empty write, if this write and the last one show it.
    fn measure_latency(&self, bytes: usize, took: Duration) -> Option<Duration> {
        if bytes <= TINY_BYTES {
            return Some(took);
        }
        let mut both = [(bytes, took), (self.last_bytes, self.last_took)];
        both.sort_unstable();
        let [(few, took_few), (many, took_many)] = both;
        (2 * many >= 3 * few).then(|| {
            let transfer =
                took_many.saturating_sub(took_few).mul_f64(few as f64 / (many - few) as f64);
            took_few.saturating_sub(transfer).min(took)
        })
    }

    /// Records a time without writes. Hours of rare writes prove nothing about the bandwidth.
    pub(crate) fn idled(&mut self, time: Duration) {
        let remembered = FORGET_AFTER.saturating_sub(time);
        self.measured_bytes = scale(self.measured_bytes, FORGET_AFTER, remembered);
    }
}

/// Finds the [`work`] that a group applies in the time [`BACKLOG`].
///
/// Time counts only while chosen entries wait, also if they wait for a thread or a checkpoint. A
/// slow sync or a slow link thus does not lower the result.
#[derive(Debug)]
pub(crate) struct ApplyPace {
    work_max: usize,
    /// The start of the waiting time that `sample` does not contain yet.
    busy_since: Option<Time>,
    /// The time for which entries have waited without a break.
    busy_for: Duration,
    sample: Sample,
    last_entries_per_second: usize,
}

#[derive(Debug, Default)]
struct Sample {
    took: Duration,
    entries: usize,
    work: usize,
}

impl ApplyPace {
    pub(crate) fn new() -> Self {
        Self {
            work_max: FIRST_WORK_MAX,
            busy_since: None,
            busy_for: Duration::ZERO,
            sample: Sample::default(),
            last_entries_per_second: usize::MAX,
        }
    }

    pub(crate) fn work_max(&self) -> usize {
        // After a single long entry, the limit grows again with each quick one.
        self.work_max.max(self.sample.work)
    }

    /// Records that the group has work.
    pub(crate) fn begin(&mut self, now: Time) {
        self.busy_since.get_or_insert(now);
    }

    /// Records that the group has no more work.
    pub(crate) fn end(&mut self) {
        self.busy_since = None;
        self.busy_for = Duration::ZERO;
    }

    /// Records applied entries. If this ends a measurement in which the group had no break, returns
    /// the number of entries that it applies in a second, by the slower of the last two samples.
    pub(crate) fn applied(&mut self, now: Time, entries: usize, bytes: usize) -> Option<usize> {
        let took = now.since(self.busy_since.replace(now).unwrap_or(now));
        self.busy_for += took;
        self.sample.took += took;
        self.sample.entries += entries;
        self.sample.work += work(entries, bytes);
        if self.sample.took < SAMPLE {
            return None;
        }
        // A few cheap entries must not admit a whole line of expensive ones.
        let grown = self.work_max().saturating_mul(2);
        let Sample { took, entries, work } = std::mem::take(&mut self.sample);
        self.work_max = scale(work, took, BACKLOG).min(grown);
        let per_second = scale(entries, took, Duration::from_secs(1));
        let earlier = std::mem::replace(&mut self.last_entries_per_second, per_second);
        (self.busy_for >= SAMPLE).then_some(per_second.min(earlier))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Writes full turns, and returns the duration of the last one.
    fn fill(pace: &mut LogPace, latency: Duration, bytes_per_ms: usize) -> Duration {
        for _ in 0..16 {
            let bytes = pace.turn_bytes();
            pace.wrote(bytes, latency + MS * (bytes / bytes_per_ms) as u32);
        }
        pace.last_took
    }

    #[test]
    fn a_turn_follows_the_bandwidth_in_both_directions() {
        let mut pace = LogPace::default();
        for bytes_per_ms in [100_000, 1_000, 20_000] {
            let took = fill(&mut pace, MS, bytes_per_ms);
            assert!(took.abs_diff(TURN) < 10 * MS, "{took:?}");
        }
        pace.idled(FORGET_AFTER);
        assert_eq!(pace.turn_bytes(), TURN_BYTES_MIN);
    }

    #[test]
    fn slow_syncs_keep_the_turns_large() {
        let mut pace = LogPace::default();
        fill(&mut pace, MS, 100_000);
        fill(&mut pace, 700 * MS, 100_000);
        assert!(pace.turn_bytes() >= 16 << 20, "{pace:?}");
    }

    #[test]
    fn slow_syncs_are_noticed_if_each_turn_has_one_large_write() {
        let mut pace = LogPace::default();
        pace.wrote(1, MS);
        for _ in 0..16 {
            pace.wrote(pace.turn_bytes().next_multiple_of(200_000), 300 * MS);
        }
        assert!(pace.turn_bytes() >= 4 << 20, "{pace:?}");
    }

    #[test]
    fn one_slow_sync_does_not_keep_the_turns_long() {
        let mut pace = LogPace::default();
        pace.wrote(1, 800 * MS);
        fill(&mut pace, MS, 1_000);
        assert!(fill(&mut pace, MS, 1_000) < 2 * TURN, "{pace:?}");
    }

    #[test]
    fn only_the_time_with_waiting_entries_counts() {
        let mut pace = ApplyPace::new();
        for second in 0..20 {
            let now = Time(0).after(Duration::from_secs(second));
            pace.begin(now);
            assert_eq!(pace.applied(now.after(10 * MS), 1, 0), None);
            pace.end();
        }
        assert_eq!(pace.work_max(), work(25, 0));
    }

    #[test]
    fn the_limit_returns_quickly_after_one_long_entry() {
        let mut pace = ApplyPace::new();
        pace.begin(Time(0));
        let now = Time(0).after(1_000 * MS);
        assert_eq!(pace.applied(now, 1, 0), Some(1));
        assert!(pace.work_max() < work(1, 0));
        pace.applied(now.after(MS), 500, 0);
        assert_eq!(pace.work_max(), work(500, 0));
    }
}

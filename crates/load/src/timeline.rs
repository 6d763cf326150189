//! Records at which time a store reached which revision. The store itself keeps only revisions.
//! With this record, the console can show when a key was changed.

use std::collections::VecDeque;

use parking_lot::Mutex;

/// Maximum number of recorded times. At this limit, each new one replaces an old one.
const MOMENTS_MAX: usize = 256;

#[derive(Clone, Copy, Debug)]
struct Moment {
    time_ms: u64,
    revision: i64,
}

/// Past revisions of a store with their times, the oldest first. Old entries are further apart, so
/// the times of old revisions are less exact.
#[derive(Debug, Default)]
pub struct Timeline(Mutex<VecDeque<Moment>>);

impl Timeline {
    /// Records that `revision` is the store's newest revision at the time `time_ms`. Call this
    /// regularly.
    pub fn record(&self, time_ms: u64, revision: i64) {
        let mut moments = self.0.lock();
        if moments.back().is_some_and(|last| last.revision >= revision) {
            return;
        }
        if moments.len() == MOMENTS_MAX {
            // Remove the entry that matters least. A removal leaves a gap in time, and old gaps
            // matter less. So choose the entry with the smallest ratio of gap to age.
            let since = |from: u64, to: u64| to.saturating_sub(from) as f64;
            let loss = |at: &usize| {
                let [before, after] = [at - 1, at + 1].map(|at| moments[at].time_ms);
                since(before, after) / since(before, time_ms).max(1.0)
            };
            let least = (1..MOMENTS_MAX - 1).min_by(|a, b| loss(a).total_cmp(&loss(b)));
            moments.remove(least.unwrap_or_default());
        }
        moments.push_back(Moment { time_ms, revision });
    }

    /// Returns the approximate time at which the store reached a revision. Returns 0 if the store
    /// reached the revision before the first record or after the last record.
    pub fn time_ms(&self, revision: i64) -> u64 {
        let moments = self.0.lock();
        let at = moments.partition_point(|moment| moment.revision < revision);
        if at == 0 { 0 } else { moments.get(at).map_or(0, |moment| moment.time_ms) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_exact_for_new_revisions_and_roughly_right_for_old_ones() {
        let timeline = Timeline::default();
        timeline.record(1_000, 10);
        assert_eq!(timeline.time_ms(10), 0, "the revision can be older than the record");
        for second in 2..=10_000 {
            timeline.record(second * 1_000, 10 * second as i64);
        }
        assert!(timeline.0.lock().len() <= MOMENTS_MAX);
        assert_eq!(timeline.time_ms(99_991), 10_000_000);
        assert_eq!(timeline.time_ms(100_001), 0, "there is no such revision yet");
        for second in [100, 5_000, 9_000] {
            let found = timeline.time_ms(10 * second);
            let exact = second as u64 * 1_000;
            let age = 10_000_000 - exact;
            assert!(found >= exact && found <= exact + age / 4 + 1_000, "{exact}: {found}");
        }
    }
}

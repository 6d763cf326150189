//! A histogram of durations. The upper bound of a bucket is at most 25 % above its lower bound.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

/// Each range from one power of two to the next is divided into 2^`PARTS_LOG2` buckets.
const PARTS_LOG2: u32 = 2;
/// Number of buckets. The last one also counts longer durations: 67 seconds and more.
pub(crate) const BUCKETS: usize = 25 << PARTS_LOG2;

/// Counts the durations that were recorded since the last call of [`take`](Self::take).
#[derive(Debug)]
pub struct Latencies([AtomicU32; BUCKETS]);

impl Default for Latencies {
    fn default() -> Self {
        Self(std::array::from_fn(|_| AtomicU32::default()))
    }
}

/// A copy of the counts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Distribution([u32; BUCKETS]);

/// The bucket of a duration in microseconds.
pub(crate) fn bucket(micros: u64) -> usize {
    let parts = 1 << PARTS_LOG2;
    if micros < parts {
        return micros as usize;
    }
    let power = micros.ilog2() - PARTS_LOG2;
    let at = (u64::from(power) << PARTS_LOG2) + (micros >> power);
    usize::try_from(at).unwrap_or(usize::MAX).min(BUCKETS - 1)
}

/// The inclusive upper bound of a bucket, in microseconds.
fn bound(bucket: usize) -> u32 {
    let parts = 1 << PARTS_LOG2;
    if bucket < parts {
        return bucket as u32;
    }
    let (power, part) = ((bucket - parts) >> PARTS_LOG2, (bucket & (parts - 1)) + parts);
    (((part + 1) << power) - 1) as u32
}

impl Latencies {
    pub(crate) fn observe(&self, duration: Duration) {
        let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        self.0[bucket(micros)].fetch_add(1, Relaxed);
    }

    /// Returns the counts, and resets them to zero.
    pub fn take(&self) -> Distribution {
        Distribution(std::array::from_fn(|at| match self.0[at].load(Relaxed) {
            // Most buckets are empty. Skip the write for them, because it would slow down other
            // threads that use the same cache line.
            0 => 0,
            _ => self.0[at].swap(0, Relaxed),
        }))
    }
}

impl Distribution {
    pub fn count(&self) -> u32 {
        self.0.iter().fold(0, |sum, count| sum.saturating_add(*count))
    }

    /// The `percent`th percentile of the durations, in microseconds. 0 if there are no
    /// observations.
    pub fn percentile(&self, percent: u64) -> u32 {
        percentile(&self.0.map(f64::from), percent)
    }
}

/// The `percent`th percentile of a histogram, in microseconds. 0 if it is empty.
pub(crate) fn percentile(buckets: &[f64], percent: u64) -> u32 {
    let wanted = buckets.iter().sum::<f64>() * percent as f64 / 100.0;
    let mut seen = 0.0;
    let reached = buckets.iter().take(BUCKETS).position(|count| {
        seen += count;
        seen > 0.0 && seen >= wanted
    });
    reached.map_or(0, bound)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_duration_is_in_a_bucket_that_is_little_larger() {
        for micros in (0..5_000).chain([1 << 20, 60_000_000]) {
            let bound = u64::from(bound(bucket(micros)));
            assert!(bound >= micros && bound <= micros + micros / 4, "{micros}: {bound}");
        }
        assert_eq!(bucket(u64::MAX), BUCKETS - 1);
    }

    #[test]
    fn percentiles_are_those_of_the_durations_since_the_last_call() {
        let latencies = Latencies::default();
        assert_eq!(latencies.take().percentile(99), 0);
        for micros in 1..=1_000 {
            latencies.observe(Duration::from_micros(micros));
        }
        let taken = latencies.take();
        assert_eq!(taken.count(), 1_000);
        for (percent, exact) in [(50, 500), (99, 990), (100, 1_000)] {
            let found = taken.percentile(percent);
            assert!((exact..=exact + exact / 4).contains(&found), "{percent} %: {found}");
        }
        assert_eq!(latencies.take().count(), 0);
    }
}

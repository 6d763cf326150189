//! Calculates percentiles of durations from a histogram.

use std::time::Duration;

use super::HistogramSnapshot;

impl HistogramSnapshot {
    /// The observations that were added since `earlier`, which is an older copy of this
    /// distribution.
    pub fn since(&self, earlier: &Self) -> Self {
        let mut new = self.clone();
        for (count, before) in new.0.counts.iter_mut().zip(&earlier.0.counts) {
            *count = count.saturating_sub(*before);
        }
        new.0.sum = self.0.sum.saturating_sub(earlier.0.sum);
        new
    }

    /// The `percent`th percentile, rounded up to the upper bound of its bucket. A value above the
    /// last bound is reported as twice that bound. `None` if there are no observations.
    pub fn percentile(&self, percent: u64) -> Option<Duration> {
        let count: u64 = self.0.counts.iter().sum();
        let wanted = (count * percent).div_ceil(100).max(1);
        let mut seen = 0;
        let at = self.0.counts.iter().position(|count| {
            seen += count;
            seen >= wanted
        })?;
        let last = self.0.bounds.last().copied().unwrap_or_default();
        Some(Duration::from_nanos(self.0.bounds.get(at).copied().unwrap_or(2 * last)))
    }
}

#[cfg(test)]
mod tests {
    use super::super::Histogram;
    use super::*;

    #[test]
    fn percentiles_of_new_observations_are_rounded_up() {
        let histogram = Histogram::default();
        histogram.observe(Duration::from_secs(5));
        let before = histogram.snapshot();
        assert_eq!(before.since(&before).percentile(99), None);
        for _ in 0..98 {
            histogram.observe(Duration::from_millis(3));
        }
        histogram.observe(Duration::from_millis(100));
        histogram.observe(Duration::from_secs(60));
        let new = histogram.snapshot().since(&before);
        let millis = |percent| new.percentile(percent).unwrap().as_millis();
        assert_eq!([millis(50), millis(99), millis(100)], [4, 128, 16_384]);
    }
}

//! Writes metrics in Prometheus' text format.

use std::fmt::{Display, Write};

use crate::{BucketsSnapshot, HistogramSnapshot, TtlSnapshot};

/// Writes metric families in Prometheus' text format.
#[derive(Debug, Default)]
pub struct Exposition {
    text: String,
}

impl Exposition {
    /// Returns the complete text.
    pub fn finish(self) -> String {
        self.text
    }

    /// Writes a counter without labels.
    pub fn counter(&mut self, name: &str, help: &str, value: impl Display) {
        self.family(name, "counter", help);
        let _ = writeln!(self.text, "{name} {value}");
    }

    /// Writes a gauge without labels.
    pub fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.family(name, "gauge", help);
        let _ = writeln!(self.text, "{name} {value}");
    }

    /// Writes the `HELP` and `TYPE` lines of a metric family. The caller then writes the samples.
    pub fn family(&mut self, name: &str, kind: &str, help: &str) {
        let _ = writeln!(self.text, "# HELP {name} {help}\n# TYPE {name} {kind}");
    }

    /// Writes one sample of the current family. Label values are written without escaping, so they
    /// must not contain quotes, backslashes or line ends.
    pub fn sample(&mut self, name: &str, labels: &[(&str, &dyn Display)], value: impl Display) {
        self.text.push_str(name);
        for (i, (label, of)) in labels.iter().enumerate() {
            let _ = write!(self.text, "{}{label}=\"{of}\"", if i == 0 { '{' } else { ',' });
        }
        let _ = writeln!(self.text, "{} {value}", if labels.is_empty() { "" } else { "}" });
    }

    /// Writes a histogram of durations.
    pub fn histogram(&mut self, name: &str, help: &str, of: &HistogramSnapshot) {
        self.family(name, "histogram", help);
        self.durations(name, &[], of);
    }

    /// Writes a distribution of durations as samples of the current metric family.
    pub fn durations(
        &mut self,
        name: &str,
        labels: &[(&str, &dyn Display)],
        of: &HistogramSnapshot,
    ) {
        self.buckets(name, labels, &of.0, 1e9);
    }

    /// Writes a histogram of the times to live of leases.
    pub fn ttl_histogram(&mut self, name: &str, help: &str, of: &TtlSnapshot) {
        self.family(name, "histogram", help);
        self.buckets(name, &[], &of.0, 1.0);
    }

    /// Writes the samples of one distribution. Divides all values by `per_second`: 1e9 converts
    /// nanoseconds to seconds.
    fn buckets(
        &mut self,
        name: &str,
        labels: &[(&str, &dyn Display)],
        of: &BucketsSnapshot,
        per_second: f64,
    ) {
        let bucket = format!("{name}_bucket");
        let bounds = of.bounds.iter().map(|bound| *bound as f64 / per_second);
        let mut cumulative = 0;
        for (count, bound) in of.counts.iter().zip(bounds.chain([f64::INFINITY])) {
            cumulative += count;
            let bound = if bound.is_finite() { bound.to_string() } else { "+Inf".to_owned() };
            let bound: (&str, &dyn Display) = ("le", &bound);
            self.sample(&bucket, &[labels, &[bound]].concat(), cumulative);
        }
        self.sample(&format!("{name}_sum"), labels, of.sum as f64 / per_second);
        self.sample(&format!("{name}_count"), labels, cumulative);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{Histogram, TtlHistogram};

    #[test]
    fn metrics_have_the_text_format_of_prometheus() {
        let histogram = Histogram::default();
        for millis in [1, 3, 3, 20_000] {
            histogram.observe(Duration::from_millis(millis));
        }
        let mut out = Exposition::default();
        out.histogram("h_seconds", "Help.", &histogram.snapshot());
        let ttl = TtlHistogram::default();
        [1, 60, 9_000_000_000].into_iter().for_each(|seconds| ttl.observe(seconds));
        out.ttl_histogram("ttl", "Help.", &ttl.snapshot());
        out.family("x", "gauge", "Labels.");
        out.sample("x", &[("a", &"b"), ("c", &1)], 2);
        out.sample("x", &[], 3);
        let text = out.finish();
        for line in [
            "h_seconds_bucket{le=\"0.001\"} 1",
            "h_seconds_bucket{le=\"0.002\"} 1",
            "h_seconds_bucket{le=\"0.004\"} 3",
            "h_seconds_bucket{le=\"8.192\"} 3",
            "h_seconds_bucket{le=\"+Inf\"} 4",
            "h_seconds_sum 20.007",
            "h_seconds_count 4",
            "ttl_bucket{le=\"1\"} 1",
            "ttl_bucket{le=\"64\"} 2",
            "ttl_bucket{le=\"8388608\"} 2",
            "ttl_bucket{le=\"+Inf\"} 3",
            "ttl_sum 9000000061",
            "# TYPE x gauge",
            "x{a=\"b\",c=\"1\"} 2",
            "x 3",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} in\n{text}");
        }
    }
}

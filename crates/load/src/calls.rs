//! Adds up the durations of one kind of call, and of its stages.

use std::time::Duration;

use super::Kind;
use super::latencies::{BUCKETS, bucket, percentile};

/// The kinds of calls whose durations differ by design.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Call {
    /// A read of one key, or a transaction that only reads.
    Get,
    /// A read of a range of keys.
    List,
    /// A put.
    Put,
    /// A deletion.
    Delete,
    /// A transaction that can write.
    Txn,
}

impl Call {
    /// The name that users see.
    pub fn name(self) -> &'static str {
        ["get", "list", "put", "delete", "txn"][self as usize]
    }

    /// Whether the call reads or writes.
    pub fn kind(self) -> Kind {
        if self <= Self::List { Kind::Read } else { Kind::Write }
    }
}

/// The durations of the three stages of a call.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stages {
    /// Until the service has the request.
    pub arrival: Duration,
    /// Until a quorum has confirmed the call, and the replica has applied its log up to there.
    pub quorum: Duration,
    /// Until the answer is built.
    pub answer: Duration,
}

/// The sums for one kind of call. Members send them to each other, because percentiles cannot be
/// added up.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Timing {
    /// The calls in each bucket of durations.
    #[prost(double, repeated, tag = "1")]
    buckets: Vec<f64>,
    /// The calls that have failed.
    #[prost(double, tag = "2")]
    pub failures: f64,
    /// The microseconds of all calls in each of the [`Stages`].
    #[prost(double, repeated, tag = "3")]
    stages_us: Vec<f64>,
    /// See [`Rates::samples`](crate::Rates::samples).
    #[prost(double, tag = "4")]
    pub samples: f64,
}

/// Adds each number to the sum at the same position.
fn add_each(sums: &mut Vec<f64>, numbers: &[f64]) {
    sums.resize(sums.len().max(numbers.len()), 0.0);
    sums.iter_mut().zip(numbers).for_each(|(sum, number)| *sum += number);
}

impl Timing {
    /// Counts `amount` calls with these durations.
    pub(crate) fn record(&mut self, stages: Stages, has_failed: bool, amount: f64) {
        let stages_us = [stages.arrival, stages.quorum, stages.answer].map(|time| time.as_micros());
        let whole_us = u64::try_from(stages_us.iter().sum::<u128>()).unwrap_or(u64::MAX);
        self.buckets.resize(BUCKETS, 0.0);
        self.buckets[bucket(whole_us)] += amount;
        add_each(&mut self.stages_us, &stages_us.map(|micros| micros as f64 * amount));
        if has_failed {
            self.failures += amount;
        }
    }

    pub(crate) fn scale(&mut self, factor: f64) {
        let sums = self.buckets.iter_mut().chain(&mut self.stages_us);
        sums.chain([&mut self.failures, &mut self.samples]).for_each(|sum| *sum *= factor);
    }

    /// Adds the calls of another member.
    pub fn add(&mut self, other: &Self) {
        add_each(&mut self.buckets, &other.buckets);
        add_each(&mut self.stages_us, &other.stages_us);
        self.failures += other.failures;
        self.samples += other.samples;
    }

    /// All calls.
    pub fn calls(&self) -> f64 {
        self.buckets.iter().sum()
    }

    /// The `percent`th percentile of the durations, in microseconds.
    pub fn percentile(&self, percent: u64) -> u32 {
        percentile(&self.buckets, percent)
    }

    /// The mean duration of each of the [`Stages`], in microseconds.
    pub fn means_us(&self) -> [u32; 3] {
        std::array::from_fn(|at| {
            self.stages_us.get(at).map_or(0.0, |sum| sum / self.calls()) as u32
        })
    }
}

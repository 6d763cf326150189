//! Counts what all tenants observe.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;

use super::work::PATIENCE;

/// Each phase of a run prints its first errors as they occur.
const PRINTED_ERRORS_MAX: u64 = 10;

/// A distribution of durations.
pub(super) struct Times(Histogram<u64>);

impl Default for Times {
    fn default() -> Self {
        const HOUR_US: u64 = 3_600_000_000;
        Self(Histogram::new_with_max(HOUR_US, 3).expect("the bounds are valid"))
    }
}

impl Times {
    pub(super) fn add(&mut self, time: Duration) {
        self.0.saturating_record(time.as_micros() as u64);
    }

    pub(super) fn count(&self) -> u64 {
        self.0.len()
    }

    /// The median, the 99th percentile and the maximum, in milliseconds.
    pub(super) fn summary_ms(&self) -> [f64; 3] {
        [0.5, 0.99, 1.0].map(|quantile| self.0.value_at_quantile(quantile) as f64 / 1e3)
    }
}

/// The observations during one phase of a run.
#[derive(Default)]
pub(super) struct Counts {
    /// From the planned start of each update to its end. Failed updates count too.
    pub(super) updates: Times,
    /// From the start of each write to its event.
    pub(super) events: Times,
    pub(super) lists: Times,
    /// Lists with `RangeStream`.
    pub(super) streams: Times,
    /// From each tenant's first attempt to connect to the first renewal of its lease.
    pub(super) first_renewals: Times,
    pub(super) acknowledged: u64,
    /// The writes that have succeeded before the end of the phase.
    pub(super) accepted: u64,
    pub(super) compactions: u64,
    pub(super) errors: u64,
    /// Those of the errors that a client got while a rewind replaced its store.
    pub(super) switch_errors: u64,
    pub(super) first_error: Option<String>,
    /// The numbers of the tenants whose lease has expired.
    pub(super) lost_leases: BTreeSet<usize>,
}

/// The counts that all tenants share.
#[derive(Clone, Default)]
pub(super) struct Tally(Arc<Mutex<Counts>>);

impl Tally {
    pub(super) fn counts(&self) -> MutexGuard<'_, Counts> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Ends a phase.
    pub(super) fn take(&self) -> Counts {
        std::mem::take(&mut self.counts())
    }

    /// Waits until each acknowledged update has reached this number of watches. Counts a failure
    /// for each event that does not arrive.
    pub(super) async fn await_events(&self, watches: u64) {
        let missing = || {
            let counts = self.counts();
            (counts.acknowledged * watches).saturating_sub(counts.events.count())
        };
        let began = Instant::now();
        while missing() > 0 && began.elapsed() < PATIENCE {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        for _ in 0..missing() {
            self.check::<()>("watch", Err(anyhow::anyhow!("an update has no event")));
        }
    }

    /// Counts a failure, or returns the value.
    pub(super) fn check<T>(&self, what: &str, result: anyhow::Result<T>) -> Option<T> {
        let count = |error: &anyhow::Error| {
            let mut counts = self.counts();
            counts.errors += 1;
            if counts.errors <= PRINTED_ERRORS_MAX {
                eprintln!("error: {what}: {error:#}");
            }
            counts.first_error.get_or_insert_with(|| format!("{what}: {error:#}"));
        };
        result.inspect_err(count).ok()
    }
}

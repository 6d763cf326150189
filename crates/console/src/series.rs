//! Measures the node once a second, and keeps the measurements of the last minutes in memory.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use conclave_api::conclave::v1 as pb;
use conclave_metrics::HistogramSnapshot;
use conclave_services::ServiceContext;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::{Console, count, now_ms};

/// Maximum number of measurements (points) in memory: one per second for the last ten minutes.
const POINTS_MAX: usize = 600;
/// Length of the window for the percentiles of log sync durations, in seconds.
const SYNCS_MAX: usize = 60;
/// Interval of the timer that detects pauses of this process. A late tick shows how long the node
/// could not run.
const TICK: Duration = Duration::from_millis(100);
/// Interval at which the node reads the counters of all stores.
const METERS_SECONDS: u64 = 5;
/// Number of ticks in a second.
const TICKS: usize = 10;

/// The measurements of this member in the last minutes.
#[derive(Debug, Default)]
pub(super) struct Series {
    points: Mutex<VecDeque<pb::Point>>,
    /// Copies of the histogram of log sync durations, one for each second of the last minute.
    syncs: Mutex<VecDeque<HistogramSnapshot>>,
}

/// Adds a value. If there are already `len_max` values, removes the oldest one.
fn push<T>(all: &mut VecDeque<T>, value: T, len_max: usize) {
    if all.len() == len_max {
        all.pop_front();
    }
    all.push_back(value);
}

/// A duration in microseconds, or 0 if there is none.
fn micros(duration: Option<Duration>) -> u32 {
    duration.map_or(0, |duration| count(duration.as_micros()))
}

impl Series {
    /// The median and the 99th percentile of the durations of log syncs in the last minute, in
    /// microseconds.
    pub(super) fn syncs_us(&self) -> [u32; 2] {
        let syncs = self.syncs.lock();
        let (Some(first), Some(last)) = (syncs.front(), syncs.back()) else { return [0, 0] };
        let minute = last.since(first);
        [50, 99].map(|percent| micros(minute.percentile(percent)))
    }
}

impl Console {
    /// Returns the measurements (points) of this member that are newer than the time in the
    /// request.
    pub(super) fn own_series(&self, request: pb::SeriesRequest) -> pb::SeriesResponse {
        let points = self.series.points.lock();
        let from = points.partition_point(|point| point.time_ms <= request.after_ms);
        pb::SeriesResponse {
            member_id: self.default.backend.identity().member_id,
            points: points.range(from..).cloned().collect(),
        }
    }

    /// Measures the node until it stops.
    pub async fn measure(self: Arc<Self>, mut stopping: watch::Receiver<bool>) {
        let measuring = async {
            let mut events = 0;
            loop {
                if self.is_on {
                    for _ in 0..METERS_SECONDS {
                        let pause = longest_pause().await;
                        self.record(pause, &mut events);
                    }
                } else {
                    sleep(Duration::from_secs(METERS_SECONDS)).await;
                }
                self.read_meters();
            }
        };
        tokio::select! {
            // `wait_for` returns an error if `Server`, the server for clients, was dropped.
            _ = stopping.wait_for(|stopping| *stopping) => {}
            () = measuring => {}
        }
    }

    /// Adds the measurement (point) for the last second. `events` is the total number of watch
    /// events at the previous measurement.
    fn record(&self, pause: Duration, events: &mut u64) {
        let time_ms = now_ms();
        let (reads, writes) = (self.load.reads.take(), self.load.writes.take());
        self.load.adapt();
        let syncs = self.default.backend.metrics().wal_fsync;
        let sync_p99 = {
            let mut all = self.series.syncs.lock();
            let new = all.back().map(|last| syncs.since(last));
            push(&mut all, syncs, SYNCS_MAX);
            new.and_then(|new| new.percentile(99))
        };
        let mut all_events = 0;
        let others = self.peers.in_use();
        for context in others.iter().chain([&self.default]) {
            all_events += context.watches.stats().events;
            record_revision(context, time_ms);
            context.known_locks.expire();
        }
        // The total number of events can decrease: when the node drops the server of an unused
        // store, that store's events no longer count.
        let new_events = all_events.saturating_sub(*events);
        *events = all_events;
        let point = pb::Point {
            time_ms,
            reads: reads.count(),
            writes: writes.count(),
            errors: self.load.errors.swap(0, Relaxed),
            read_p50_us: reads.percentile(50),
            read_p99_us: reads.percentile(99),
            write_p50_us: writes.percentile(50),
            write_p99_us: writes.percentile(99),
            sync_p99_us: micros(sync_p99),
            pause_ms: count(pause.as_millis()),
            events: count(new_events),
        };
        push(&mut self.series.points.lock(), point, POINTS_MAX);
    }
}

fn record_revision(context: &ServiceContext, time_ms: u64) {
    context.timeline.record(time_ms, context.backend.reader().revision());
}

/// Waits for one second. Returns the longest delay of a timer during this second.
async fn longest_pause() -> Duration {
    let mut longest = Duration::ZERO;
    for _ in 0..TICKS {
        let due = Instant::now() + TICK;
        sleep_until(due).await;
        longest = longest.max(due.elapsed());
    }
    longest
}

#[cfg(test)]
mod tests {
    use conclave_metrics::Histogram;

    use super::*;

    #[test]
    fn the_percentiles_of_syncs_cover_only_the_last_minute() {
        let (series, histogram) = (Series::default(), Histogram::default());
        let next = |millis: u64| {
            histogram.observe(Duration::from_millis(millis));
            push(&mut series.syncs.lock(), histogram.snapshot(), SYNCS_MAX);
        };
        assert_eq!(series.syncs_us(), [0, 0]);
        next(5_000);
        (0..30).for_each(|_| next(3));
        next(1_000);
        assert_eq!(series.syncs_us(), [4_000, 1_024_000]);
        (0..SYNCS_MAX).for_each(|_| next(3));
        assert_eq!(series.syncs_us(), [4_000, 4_000]);
        assert_eq!(series.syncs.lock().len(), SYNCS_MAX);
    }
}

//! Spreads the reads of a busy store over the [bursts](super::bursts).
//!
//! A limit for the requests in flight does not work for reads: most reads never wait for anything,
//! so only a few of them are in flight even under full load. Instead, the node starts a limited
//! number of reads in each period of the bursts. Further reads wait for a later burst. Without
//! bursts, the machine has spare cores, and no read waits.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::Bursts;

/// Number of reads that can start in one period, unless [`WAIT_MAX`] requires more.
const PER_PERIOD: usize = 24;
/// Approximate maximum time for which a read waits. Without a limit, clients that do not wait for
/// their answers would make the delay grow until all reads fail.
const WAIT_MAX: Duration = Duration::from_millis(500);

/// Decides when the reads that this node's clients send to one store can start.
#[derive(Debug)]
pub(crate) struct ReadPacer(Mutex<Newest>);

/// The newest burst that has reads.
#[derive(Debug)]
struct Newest {
    start: Instant,
    reads: usize,
}

impl ReadPacer {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(Newest { start: Instant::now(), reads: 0 }))
    }

    /// Reserves a place for a read. Returns the time for which the read must wait, or `None` if the
    /// read can start now.
    pub(crate) fn delay(&self, bursts: &Bursts) -> Option<Duration> {
        let (next, period) = bursts.next_with_period()?;
        let (now, mut newest) = (Instant::now(), self.0.lock());
        if newest.start + period < next {
            *newest = Newest { start: now, reads: 0 };
        }
        if newest.reads >= PER_PERIOD && newest.start < now + WAIT_MAX {
            // Count from `next`, because the period may have changed since the last read.
            let periods = (newest.start + period - next).as_nanos() / period.as_nanos();
            *newest = Newest { start: next + period * periods as u32, reads: 0 };
        }
        newest.reads += 1;
        (newest.start > now).then(|| newest.start - now)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::{super::bursts::PERIOD_MAX, *};

    #[tokio::test(start_paused = true)]
    async fn each_burst_starts_a_limited_number_of_reads() {
        let (pacer, bursts) = (ReadPacer::new(), Bursts::overloaded());
        for _ in 0..2 {
            let first = bursts.next().unwrap() - Instant::now();
            let expected = [None, Some(first), Some(first + PERIOD_MAX)];
            for delay in expected {
                (0..PER_PERIOD).for_each(|_| assert_eq!(pacer.delay(&bursts), delay));
            }
            advance(3 * PERIOD_MAX).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn no_read_waits_on_a_machine_with_spare_cores() {
        let (pacer, bursts) = (ReadPacer::new(), Bursts::new(Duration::ZERO, Box::new(|| None)));
        assert!((0..10_000).all(|_| pacer.delay(&bursts).is_none()));
    }

    #[tokio::test(start_paused = true)]
    async fn the_delay_has_a_limit_and_ends_after_the_load() {
        let (pacer, bursts) = (ReadPacer::new(), Bursts::overloaded());
        let longest = (0..100_000).filter_map(|_| pacer.delay(&bursts)).max().unwrap();
        assert!((WAIT_MAX..WAIT_MAX + PERIOD_MAX).contains(&longest), "{longest:?}");
        advance(longest + PERIOD_MAX).await;
        assert_eq!(pacer.delay(&bursts), None);
    }
}

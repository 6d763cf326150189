//! Measures the recent load of each store, and finds the busy stores.
//!
//! The counts of writes come from the chosen log entries. So they include the writes that clients
//! have sent to other members. Reads count only at the member that serves them.
//!
//! Only a store with writes makes other stores busy. Otherwise, the reads of a monitoring system
//! would keep the pacing on.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use conclave_consensus::GroupId;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::time::Instant;

/// Length of a counting period. A request counts in its own period and in the next period.
const PERIOD: Duration = Duration::from_millis(500);
/// A store is busy if it has at least `BUSY_FACTOR` times the load of another store. Stores with a
/// similar load delay each other equally, so pacing would only lower their throughput.
const BUSY_FACTOR: usize = 8;
/// A busy store stays busy down to this factor, because the pacing itself lowers its load.
/// Otherwise the pacing would end, and the whole queue of the store would start at once.
const STAYS_BUSY_FACTOR: usize = 2;
/// This many bytes delay other stores about as much as one small write.
const BYTES_PER_WRITE: usize = 4 << 10;
/// This many reads delay other stores about as much as one small write.
const READS_PER_WRITE: usize = 4;

/// The recent requests of the stores that have a replica on this node.
#[derive(Debug)]
pub(crate) struct Activity {
    /// Whether several stores have recent requests. If not, a write does not need to lock `counts`.
    is_shared: AtomicBool,
    counts: Mutex<Counts>,
}

#[derive(Debug)]
struct Counts {
    began: Instant,
    /// Contains only stores with recent requests.
    stores: FxHashMap<GroupId, Recent>,
    /// Of the stores with recent writes, the store with the lowest load. The value can be out of
    /// date: this store may now have a higher load than another store. The next write of the other
    /// store corrects the value.
    quietest: Option<GroupId>,
}

#[derive(Debug, Default)]
struct Recent {
    last_period: Requests,
    this_period: Requests,
    /// The last result of [`Activity::is_busy`] for this store.
    was_busy: bool,
}

#[derive(Debug, Default)]
struct Requests {
    writes: usize,
    reads: usize,
}

impl Activity {
    pub(crate) fn new() -> Self {
        let counts = Counts { began: Instant::now(), stores: FxHashMap::default(), quietest: None };
        Self { is_shared: AtomicBool::new(false), counts: Mutex::new(counts) }
    }

    /// The number of small writes that cause the same load as one write of this size.
    pub(crate) fn weight(size_bytes: usize) -> usize {
        1 + size_bytes / BYTES_PER_WRITE
    }

    /// Counts newly chosen writes of a store.
    pub(crate) fn record(&self, store: GroupId, writes: usize) {
        if writes == 0 {
            return;
        }
        let mut counts = self.counts.lock();
        counts.end_periods(Instant::now());
        counts.stores.entry(store).or_default().this_period.writes += writes;
        if counts.lowest_load().is_none_or(|lowest| counts.load(store) < lowest) {
            counts.quietest = Some(store);
        }
        self.is_shared.store(counts.stores.len() > 1, Ordering::Relaxed);
    }

    /// Counts a read of a store. Returns whether the store [is busy](Self::is_busy).
    pub(crate) fn record_read(&self, store: GroupId) -> bool {
        let mut counts = self.counts.lock();
        counts.end_periods(Instant::now());
        counts.stores.entry(store).or_default().this_period.reads += 1;
        counts.stores.len() > 1 && counts.is_busy(store)
    }

    /// Whether the store has a much higher load than another store with writes.
    pub(crate) fn is_busy(&self, store: GroupId) -> bool {
        if !self.is_shared.load(Ordering::Relaxed) {
            return false;
        }
        let mut counts = self.counts.lock();
        counts.end_periods(Instant::now());
        counts.is_busy(store)
    }
}

impl Requests {
    /// The number of small writes that cause the same load.
    fn load(&self) -> usize {
        self.writes + self.reads / READS_PER_WRITE
    }
}

impl Recent {
    /// The load in this period or in the last period, whichever is higher.
    fn load(&self) -> usize {
        self.last_period.load().max(self.this_period.load())
    }
}

impl Counts {
    fn load(&self, store: GroupId) -> usize {
        self.stores.get(&store).map_or(0, Recent::load)
    }

    fn lowest_load(&self) -> Option<usize> {
        self.quietest.map(|store| self.load(store))
    }

    fn is_busy(&mut self, store: GroupId) -> bool {
        let (lowest, Some(recent)) = (self.lowest_load(), self.stores.get_mut(&store)) else {
            return false;
        };
        let factor = if recent.was_busy { STAYS_BUSY_FACTOR } else { BUSY_FACTOR };
        recent.was_busy = lowest.is_some_and(|lowest| recent.load() / factor >= lowest);
        recent.was_busy
    }

    fn end_periods(&mut self, now: Instant) {
        let elapsed = now - self.began;
        if elapsed < PERIOD {
            return;
        }
        self.stores.retain(|_, recent| {
            recent.last_period = std::mem::take(&mut recent.this_period);
            recent.load() > 0 && elapsed < 2 * PERIOD
        });
        let writing = self.stores.iter().filter(|(_, recent)| recent.last_period.writes > 0);
        let quietest = writing.min_by_key(|(_, recent)| recent.load());
        (self.began, self.quietest) = (now, quietest.map(|(store, _)| *store));
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    /// Records writes for three periods. The store with the id `n` gets `rates[n]` writes in each
    /// tenth of a period. Returns the ids of the busy stores.
    async fn busy_after(activity: &Activity, rates: &[usize]) -> Vec<u64> {
        for _ in 0..=30 {
            (0..).zip(rates).for_each(|(id, writes)| activity.record(GroupId(id), *writes));
            advance(PERIOD / 10).await;
        }
        (0..rates.len() as u64).filter(|id| activity.is_busy(GroupId(*id))).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_store_is_busy_only_beside_a_much_quieter_store() {
        let activity = Activity::new();
        assert_eq!(busy_after(&activity, &[1_000, 0, 0]).await, [0; 0]);
        assert_eq!(busy_after(&activity, &[1_000, 300, 700]).await, [0; 0]);
        assert_eq!(busy_after(&activity, &[1_000, 1, 700, 3]).await, [0, 2]);
        assert_eq!(busy_after(&activity, &[1_000, 0, 700, 0]).await, [0; 0]);
    }

    /// Like [`busy_after`], but each store has a number of writes and a number of reads. Returns
    /// the ids of the stores whose last read has found them busy.
    async fn busy_readers_after(rates: &[(usize, usize)]) -> Vec<u64> {
        let (activity, mut busy) = (Activity::new(), Vec::new());
        for _ in 0..=30 {
            busy.clear();
            for (id, (writes, reads)) in (0..).zip(rates) {
                activity.record(GroupId(id), *writes);
                let is_busy = (0..*reads).fold(false, |_, _| activity.record_read(GroupId(id)));
                busy.extend(is_busy.then_some(id));
            }
            advance(PERIOD / 10).await;
        }
        busy
    }

    #[tokio::test(start_paused = true)]
    async fn reads_make_a_store_busy_only_beside_a_much_quieter_store_with_writes() {
        assert_eq!(busy_readers_after(&[(0, 1_000), (1, 1)]).await, [0]);
        assert_eq!(busy_readers_after(&[(1, 1_000), (0, 4)]).await, [0; 0]);
        assert_eq!(busy_readers_after(&[(1, 1_000), (1, 1_000)]).await, [0; 0]);
        assert_eq!(busy_readers_after(&[(0, 1_000), (100, 0)]).await, [0; 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_store_stays_busy_although_the_pacing_lowers_its_rate() {
        let activity = Activity::new();
        assert_eq!(busy_after(&activity, &[1_000, 10]).await, [0]);
        assert_eq!(busy_after(&activity, &[25, 10]).await, [0]);
        assert_eq!(busy_after(&activity, &[15, 10]).await, [0; 0]);
        assert_eq!(busy_after(&activity, &[70, 10]).await, [0; 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_first_write_of_a_quiet_store_has_an_immediate_effect() {
        let activity = Activity::new();
        busy_after(&activity, &[1_000]).await;
        activity.record(GroupId(1), 1);
        assert!(activity.is_busy(GroupId(0)) && !activity.is_busy(GroupId(1)));
    }

    #[tokio::test(start_paused = true)]
    async fn old_writes_are_forgotten_after_a_pause() {
        let activity = Activity::new();
        busy_after(&activity, &[1_000, 1]).await;
        advance(2 * PERIOD).await;
        assert!(!activity.is_busy(GroupId(0)));
    }

    #[tokio::test(start_paused = true)]
    async fn stores_that_begin_the_same_load_are_not_busy() {
        let activity = Activity::new();
        for batch in [1, 4, 16, 64, 256] {
            (0..2).for_each(|id| activity.record(GroupId(id), batch));
            assert!(!activity.is_busy(GroupId(0)) && !activity.is_busy(GroupId(1)));
        }
    }
}

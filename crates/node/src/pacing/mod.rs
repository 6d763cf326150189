//! Prevents a busy store from delaying the writes of quiet stores.
//!
//! All stores of a node share the log, the connections and the threads. If a store has hundreds of
//! writes in flight, a write of another store waits behind them at each of these shared resources.
//! So the node *paces* a busy store: only a limited number of its writes are in flight, and the
//! other writes wait in the store's own queue.
//!
//! Pacing lowers the throughput of the busy store, because its batches become smaller. So the node
//! paces a store only while a much quieter store has writes too.
//!
//! Pacing counts and delays only the reads and the ordinary writes of clients. In particular, it
//! ignores the steps of transactions across stores: a delayed step would keep keys locked in other
//! stores.
//!
//! - [`activity`] finds the busy stores.
//! - [`limit`] decides how many writes of a busy store can be in flight.
//! - [`bursts`] delays the queued writes further while the CPU cores are overloaded.
//! - [`reads`] delays the reads of a busy store while the CPU cores are overloaded.

mod activity;
mod bursts;
mod limit;
mod reads;

use std::{
    pin::pin,
    sync::atomic::{AtomicUsize, Ordering},
    time::{Duration, SystemTime},
};

use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{Instant, sleep_until, timeout},
};

use self::limit::{IN_FLIGHT_MIN, Limit, next_restart};
pub(crate) use self::{activity::Activity, bursts::Bursts, reads::ReadPacer};
use crate::backend::ProposeError;

/// Maximum number of writes in the queue of a store. The node refuses further writes.
const QUEUED_MAX: usize = 4_096;
/// Maximum time for which a write counts as in flight. A write can wait for seconds, for example
/// for the lock of a transaction. Such a write causes no load, and must not block the queue.
const IN_FLIGHT_FOR: Duration = Duration::from_millis(100);
/// A write that has been in the queue for this long does not wait for a burst. Otherwise, the
/// bursts could make writes fail although the cluster is fast enough for them.
const LATE_AFTER: Duration = Duration::from_secs(1);

/// The next time at which the wall clock shows a multiple of `period`. All members get about the
/// same result. If their clocks differ, the pacing only protects quiet stores less well.
fn next_multiple(period: Duration) -> Instant {
    Instant::now() + until_multiple(period, SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default())
}

/// The time from `elapsed` to the next multiple of `period`.
fn until_multiple(period: Duration, elapsed: Duration) -> Duration {
    period - Duration::from_nanos((elapsed.as_nanos() % period.as_nanos()) as u64)
}

/// The queue for the writes that this node's clients send to one store.
#[derive(Debug)]
pub(crate) struct Pacer {
    /// Each write in flight holds one permit.
    permits: Semaphore,
    queued: AtomicUsize,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    limit: Limit,
    /// The number of permits that exist. After the limit has fallen, this number is higher than the
    /// limit until enough writes have ended.
    issued: usize,
}

/// Counts a write as queued until this value is dropped.
struct Queued<'a>(&'a AtomicUsize);

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Counts a write as in flight until this value is dropped.
struct InFlight<'a> {
    pacer: &'a Pacer,
    permit: Option<SemaphorePermit<'a>>,
}

impl Drop for InFlight<'_> {
    /// Passes the permit to the next write, or destroys the permit if the limit has fallen.
    fn drop(&mut self) {
        let mut state = self.pacer.state.lock();
        if let Some(permit) = self.permit.take_if(|_| state.issued > state.limit.get()) {
            permit.forget();
            state.issued -= 1;
        }
    }
}

impl Pacer {
    pub(crate) fn new() -> Self {
        let state = Mutex::new(State { limit: Limit::new(next_restart()), issued: IN_FLIGHT_MIN });
        Self { permits: Semaphore::new(IN_FLIGHT_MIN), queued: AtomicUsize::new(0), state }
    }

    /// The number of writes that have not started yet.
    pub(crate) fn queued(&self) -> usize {
        self.queued.load(Ordering::Relaxed)
    }

    /// Runs `write` when the limit allows another write. If `write` has to wait in the queue, it
    /// starts with the next burst after that. `is_busy` says whether the store still needs pacing.
    ///
    /// # Errors
    /// `Overloaded` if the queue is full. All other errors come from `write`.
    pub(crate) async fn run<T>(
        &self,
        bursts: &Bursts,
        is_busy: impl FnOnce() -> bool,
        write: impl Future<Output = Result<T, ProposeError>>,
    ) -> Result<T, ProposeError> {
        let ahead = self.queued.fetch_add(1, Ordering::Relaxed);
        let queued = Queued(&self.queued);
        if ahead >= QUEUED_MAX {
            return Err(ProposeError::Overloaded);
        }
        let (permit, queued_at) = match self.permits.try_acquire() {
            Ok(permit) => (Some(permit), None),
            Err(_) => {
                let queued_at = Instant::now();
                (self.permits.acquire().await.ok(), Some(queued_at))
            }
        };
        let in_flight = InFlight { pacer: self, permit };
        // When pacing ends, new writes skip the queue. Start the next queued write immediately, so
        // that the queued writes do not fall behind the new ones.
        if !is_busy() {
            drop((queued, in_flight));
            return write.await;
        }
        let burst = queued_at.filter(|at| at.elapsed() < LATE_AFTER).and_then(|_| bursts.next());
        if let Some(burst) = burst {
            sleep_until(burst).await;
        }
        drop(queued);

        let (began, mut write) = (Instant::now(), pin!(write));
        let outcome = timeout(IN_FLIGHT_FOR, &mut write).await;
        drop(in_flight);
        let reply = match outcome {
            Ok(outcome) => outcome?,
            Err(_) => write.await?,
        };

        let (now, mut state) = (Instant::now(), self.state.lock());
        state.limit.adjust(now, now - began, self.queued() > 0, burst.is_some());
        let missing = state.limit.get().saturating_sub(state.issued);
        self.permits.add_permits(missing);
        state.issued += missing;
        Ok(reply)
    }
}

#[cfg(test)]
mod tests {
    use std::{
        future::{pending, ready},
        sync::{Arc, LazyLock},
    };

    use futures::{FutureExt as _, future::join_all};
    use tokio::time::sleep;

    use super::{bursts::PERIOD_MAX, limit::RESTART_EVERY, *};

    const MS: Duration = Duration::from_millis(1);
    /// A machine that never has bursts.
    static FREE: LazyLock<Bursts> =
        LazyLock::new(|| Bursts::new(Duration::ZERO, Box::new(|| None)));

    /// A model of a cluster. It handles one write after the other, and each write takes `work`.
    /// Each answer then needs `delay`, which stands for the network and the disk.
    struct Cluster {
        work: Duration,
        delay: Mutex<Duration>,
        free_at: Mutex<Instant>,
        answered: AtomicUsize,
    }

    impl Cluster {
        async fn write(&self) -> Result<(), ProposeError> {
            let done = {
                let mut free_at = self.free_at.lock();
                *free_at = Instant::now().max(*free_at) + self.work;
                *free_at + *self.delay.lock()
            };
            sleep_until(done).await;
            self.answered.fetch_add(1, Ordering::Relaxed);
            Ok(())
        }

        /// Starts a cluster with 512 clients that write through one pacer.
        fn under_load(work: Duration, delay: Duration) -> Arc<Self> {
            let (delay, free_at) = (Mutex::new(delay), Mutex::new(Instant::now()));
            let cluster = Arc::new(Self { work, delay, free_at, answered: AtomicUsize::new(0) });
            let pacer = Arc::new(Pacer::new());
            // Set the time of the first restart here, so that the test does not depend on the wall
            // clock.
            pacer.state.lock().limit = Limit::new(Instant::now() + RESTART_EVERY / 2);
            for _ in 0..512 {
                let (cluster, pacer) = (Arc::clone(&cluster), Arc::clone(&pacer));
                tokio::spawn(async move {
                    while pacer.run(&FREE, || true, cluster.write()).await.is_ok() {}
                });
            }
            cluster
        }

        /// Waits until the limit has restarted. Then sends writes that bypass the pacer, for the
        /// duration `RESTART_EVERY`. Returns the duration of the slowest of these writes, and the
        /// cluster's total number of writes per second.
        async fn measure(&self) -> (Duration, usize) {
            sleep(RESTART_EVERY).await;
            let (began, before) = (Instant::now(), self.answered.load(Ordering::Relaxed));
            let mut longest = Duration::ZERO;
            while began.elapsed() < RESTART_EVERY {
                let sent = Instant::now();
                self.write().await.unwrap();
                longest = longest.max(sent.elapsed());
            }
            let answered = self.answered.load(Ordering::Relaxed) - before;
            (longest, answered / RESTART_EVERY.as_secs() as usize)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_quiet_write_does_not_wait_behind_all_writes_of_a_busy_store() {
        // Without a pacer, the quiet write would take 512 ms.
        let (longest, rate) = Cluster::under_load(MS, 9 * MS).measure().await;
        assert!(longest <= 40 * MS, "{longest:?}");
        assert!(rate >= 950, "{rate}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_network_hardly_reduces_the_rate() {
        // The cluster can do 1,000 writes per second. If the limit stayed at its lowest value, the
        // rate would be 160 with the first delay and 80 with the second.
        for (delay, rate_min) in [(50 * MS, 950), (3 * IN_FLIGHT_FOR, 850)] {
            let (_, rate) = Cluster::under_load(MS, delay).measure().await;
            assert!(rate >= rate_min, "{rate} writes per second with a delay of {delay:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_rate_recovers_if_the_network_becomes_slow() {
        let cluster = Cluster::under_load(MS, 2 * MS);
        cluster.measure().await;
        *cluster.delay.lock() = 50 * MS;
        let (_, rate) = cluster.measure().await;
        assert!(rate >= 950, "{rate}");
    }

    #[tokio::test(start_paused = true)]
    async fn the_latency_falls_if_the_network_becomes_fast() {
        let cluster = Cluster::under_load(MS, 25 * MS);
        cluster.measure().await;
        *cluster.delay.lock() = 2 * MS;
        let (longest, _) = cluster.measure().await;
        assert!(longest <= 40 * MS, "{longest:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn overloaded_cores_rest_between_the_bursts_of_a_busy_store() {
        let (pacer, bursts, began) = (Pacer::new(), Bursts::overloaded(), Instant::now());
        let write = || async {
            let started = began.elapsed();
            sleep(MS).await;
            Ok(started)
        };
        let writes = (0..400).map(|_| pacer.run(&bursts, || true, write()));
        let mut starts: Vec<_> = join_all(writes).await.into_iter().flatten().collect();
        assert_eq!(starts.len(), 400);
        // The first writes have found no queue, so they have not waited for a burst.
        assert!(starts.drain(..IN_FLIGHT_MIN).all(|start| start.is_zero()));
        starts.dedup();
        assert!(starts.len() > 10, "{starts:?}");
        assert!(starts.windows(2).all(|pair| pair[1] - pair[0] == PERIOD_MAX), "{starts:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn bursts_do_not_delay_a_long_queue_until_its_writes_fail() {
        let (pacer, bursts, began) = (Pacer::new(), Bursts::overloaded(), Instant::now());
        // The first write is the fastest by far, so the limit stays at its lowest value.
        pacer.run(&bursts, || true, ready(Ok(()))).await.unwrap();
        let write = || async { sleep(MS).map(Ok).await };
        let writes = (0..4_000).map(|_| pacer.run(&bursts, || true, write()));
        join_all(writes).await;
        assert!(began.elapsed() < 3 * LATE_AFTER, "{:?}", began.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn writes_that_wait_for_a_lock_do_not_block_the_queue() {
        let (pacer, began) = (Pacer::new(), Instant::now());
        let stuck =
            (0..IN_FLIGHT_MIN).map(|_| pacer.run(&FREE, || true, pending::<Result<(), _>>()));
        tokio::select! {
            biased;
            _ = join_all(stuck) => unreachable!(),
            next = timeout(10 * IN_FLIGHT_FOR, pacer.run(&FREE, || true, ready(Ok(7)))) => {
                assert_eq!(next, Ok(Ok(7)));
            }
        }
        assert_eq!(began.elapsed(), IN_FLIGHT_FOR);
    }

    #[tokio::test(start_paused = true)]
    async fn all_queued_writes_start_when_the_pacing_ends() {
        let (pacer, began) = (Pacer::new(), Instant::now());
        let write = || async {
            sleep(10 * MS).await;
            Ok(())
        };
        join_all((0..1_000).map(|_| pacer.run(&FREE, || began.elapsed() < 5 * MS, write()))).await;
        assert!(began.elapsed() <= 20 * MS, "{:?}", began.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn permits_above_the_limit_end_with_writes_that_are_slow_or_fail() {
        let pacer = Pacer::new();
        pacer.permits.add_permits(2);
        pacer.state.lock().issued += 2;
        pacer.run(&FREE, || true, sleep(2 * IN_FLIGHT_FOR).map(Ok)).await.unwrap();
        pacer.run(&FREE, || true, ready(Err::<(), _>(ProposeError::Dropped))).await.unwrap_err();
        assert_eq!(pacer.permits.available_permits(), IN_FLIGHT_MIN);
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_queue_refuses_writes_and_cancelled_writes_leave_nothing_behind() {
        let pacer = Pacer::new();
        let mut writes = Vec::new();
        for _ in 0..IN_FLIGHT_MIN + QUEUED_MAX {
            let write =
                tokio::task::unconstrained(pacer.run(&FREE, || true, pending::<Result<(), _>>()));
            let mut write = Box::pin(write);
            assert!(write.as_mut().now_or_never().is_none());
            writes.push(write);
        }
        assert_eq!(pacer.run(&FREE, || true, ready(Ok(()))).await, Err(ProposeError::Overloaded));
        drop(writes);
        assert_eq!(pacer.queued(), 0);
        assert_eq!(pacer.permits.available_permits(), IN_FLIGHT_MIN);
    }
}

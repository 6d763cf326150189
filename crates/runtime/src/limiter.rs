//! Runs long work on separate threads, which are allowed to block. Limits how much of this work
//! runs at the same time, and shares the time between the stores by their weights.
//!
//! Running work cannot be interrupted. So a limiter can have *spare* turns for stores that have no
//! turn. Half of the spares are only for stores whose last work was short.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use conclave_api::errors::EtcdError;
use conclave_fair::{Account, Queue, Resource};
use conclave_platform::task::spawn_blocking;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::Instant;

/// Maximum duration of short work.
const SHORT_NANOS: u64 = 50_000_000;
/// A store with a backlog gets a spare turn only if running work is this many times longer than its
/// own. Otherwise the spares would give all stores the same share, whatever their weights are.
const LONGER_FACTOR: u64 = 4;

/// Limits how much work of one kind runs at the same time. A value belongs to one store.
#[derive(Clone, Debug)]
pub struct Limiter {
    turns: Arc<Mutex<Turns>>,
    store: Arc<Store>,
}

#[derive(Debug)]
struct Store {
    account: Account,
    resource: Resource,
    /// The duration of the last work. It counts as endless before the first work.
    last_nanos: AtomicU64,
    /// Keeps the store's part of the shared queue short, so that it is cheap to leave the queue.
    places: Semaphore,
    waiting: AtomicU64,
}

#[derive(Debug, Default)]
struct Turns {
    count: usize,
    spares: usize,
    queue: Queue<u64, (u64, Arc<Store>, oneshot::Sender<()>)>,
    /// The running work by its ticket, with the time of its start.
    running: BTreeMap<u64, (Arc<Store>, Instant)>,
    tickets: u64,
}

/// The permission to run one piece of work. Dropping this value lets the next piece of work begin.
#[derive(Debug)]
pub struct WorkPermit {
    limiter: Limiter,
    ticket: u64,
}

impl Limiter {
    /// Allows `count` pieces of work at the same time.
    #[must_use]
    pub fn new(count: usize) -> Self {
        let turns = Arc::new(Mutex::new(Turns { count, ..Turns::default() }));
        Self::of(turns, Account::default(), Resource::Reads)
    }

    /// Adds spare turns. One store never has more turns than it has without spares.
    #[must_use]
    pub fn with_spares(self, spares: usize) -> Self {
        self.turns.lock().spares = spares;
        self
    }

    /// Creates the handle of a store. The account gets the times of the store's waits and work.
    #[must_use]
    pub fn of_store(&self, account: &Account, resource: Resource) -> Self {
        Self::of(Arc::clone(&self.turns), account.clone(), resource)
    }

    fn of(turns: Arc<Mutex<Turns>>, account: Account, resource: Resource) -> Self {
        let places = Semaphore::new(turns.lock().count + 2);
        let (last_nanos, waiting) = (u64::MAX.into(), 0.into());
        Self { turns, store: Arc::new(Store { account, resource, last_nanos, places, waiting }) }
    }

    /// The account of this handle's store.
    #[must_use]
    pub fn account(&self) -> &Account {
        &self.store.account
    }

    /// Waits until another piece of work can begin. If the future is dropped, it costs nothing.
    pub async fn next(&self) -> WorkPermit {
        let _wait = Wait(&self.store, Instant::now());
        let _place = self.store.places.acquire().await;
        let (grant, granted) = oneshot::channel();
        let permit = {
            let (mut turns, account) = (self.turns.lock(), self.account());
            turns.tickets += 1;
            let ticket = turns.tickets;
            self.store.waiting.fetch_add(1, Relaxed);
            turns.queue.push(
                account.id(),
                account.weight(),
                0,
                (ticket, self.store.clone(), grant),
            );
            turns.start_work();
            WorkPermit { limiter: self.clone(), ticket }
        };
        // The sender stays in the queue until it grants the turn.
        let _ = granted.await;
        permit
    }
}

/// Records a wait, even if the waiter gives up.
struct Wait<'a>(&'a Store, Instant);

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        self.0.account.add_wait(self.0.resource, self.1.elapsed());
    }
}

fn nanos(time: Duration) -> u64 {
    time.as_nanos() as u64
}

impl Turns {
    fn start_work(&mut self) {
        let Self { count, spares, queue, running, .. } = self;
        while running.len() < *count + *spares {
            let next = queue.pop_where(|id, (_, store, _)| {
                let Some(used_spares) = running.len().checked_sub(*count) else { return true };
                let own = store.last_nanos.load(Relaxed);
                let is_longer = |(other, began): &(Arc<Store>, Instant)| {
                    other.last_nanos.load(Relaxed).max(nanos(began.elapsed())) / LONGER_FACTOR > own
                };
                (used_spares < spares.div_ceil(2) || own <= SHORT_NANOS)
                    && running.values().all(|(other, _)| other.account.id() != id)
                    && (store.waiting.load(Relaxed) == 1 || running.values().any(is_longer))
            });
            let Some((_, (ticket, store, grant))) = next else { return };
            store.waiting.fetch_sub(1, Relaxed);
            running.insert(ticket, (store, Instant::now()));
            // If the waiter has just given up, the drop of its permit ends the turn.
            let _ = grant.send(());
        }
    }
}

impl Drop for WorkPermit {
    fn drop(&mut self) {
        let (mut turns, account) = (self.limiter.turns.lock(), self.limiter.account());
        if let Some((store, began)) = turns.running.remove(&self.ticket) {
            let took = began.elapsed();
            account.add_work(store.resource, took);
            store.last_nanos.store(nanos(took), Relaxed);
            turns.queue.charge(account.id(), account.weight(), nanos(took));
        } else {
            self.limiter.store.waiting.fetch_sub(1, Relaxed);
            turns.queue.retain_of(account.id(), |(ticket, ..)| *ticket != self.ticket);
        }
        turns.start_work();
        // An idle limiter forgets all debts. Otherwise old work would count in the next backlog.
        if turns.running.is_empty() && turns.queue.is_empty() {
            turns.queue = Queue::new();
        }
    }
}

impl WorkPermit {
    /// Runs the work. Until the work ends, it counts towards the limit, even if the client that
    /// requested the work has disconnected.
    ///
    /// # Errors
    /// `Stopped` if the node stops before the work begins, or if the work panics.
    pub async fn run<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, EtcdError> {
        let running = spawn_blocking(move || {
            let _turn = self;
            work()
        });
        running.await.map_err(|_| EtcdError::Stopped)
    }
}

#[cfg(test)]
mod tests {
    use conclave_fair::{Budget, Weight};
    use futures::FutureExt as _;
    use tokio::{task::JoinSet, time::sleep};

    use super::*;

    fn stores<const N: usize>(spares: usize) -> [Limiter; N] {
        let (limiter, budget) = (Limiter::new(2).with_spares(spares), Budget::default());
        std::array::from_fn(|id| limiter.of_store(&budget.account(id as u64), Resource::Reads))
    }

    fn clients(store: &Limiter, count: usize, millis: u64) -> JoinSet<()> {
        let client = async move |store: Limiter| loop {
            let _turn = store.next().await;
            sleep(Duration::from_millis(millis)).await;
        };
        (0..count).map(|_| store.clone()).map(|it| async move { client(it).await }).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn stores_share_the_time_by_weight_whatever_their_clients_do() {
        for (weight, millis) in [(100, 10), (100, 30), (100, 200), (300, 10), (25, 20)] {
            let [many, few] = stores(4);
            few.account().set_weight(Weight::new(weight).unwrap());
            let _clients = (clients(&many, 64, millis), clients(&few, 8, 10));
            sleep(Duration::from_secs(10)).await;
            let [many, few] = [many, few].map(|store| store.account().worked(Resource::Reads));
            let ratio = few.div_duration_f64(many) * 100.0 / f64::from(weight);
            assert!((0.8..1.25).contains(&ratio), "{weight} {millis}: {many:?} and {few:?}");
            assert!(many + few > Duration::from_secs(19), "a turn was idle");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn short_work_does_not_wait_for_the_long_work_of_many_stores() {
        let [quiet, heavy @ ..] = stores::<21>(4);
        drop(quiet.next().await);
        let _clients = heavy.each_ref().map(|store| clients(store, 3, 5_000));
        for _ in 0..100 {
            sleep(Duration::from_millis(700)).await;
            assert!(quiet.next().now_or_never().is_some());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn long_work_before_an_idle_time_leaves_no_debt() {
        let [early, busy] = stores(0);
        let turn = early.next().await;
        sleep(Duration::from_secs(30)).await;
        drop(turn);
        let _clients = clients(&busy, 8, 10);
        sleep(Duration::from_millis(100)).await;
        tokio::time::timeout(Duration::from_millis(50), early.next()).await.unwrap();
    }

    #[tokio::test]
    async fn a_waiter_that_gives_up_keeps_no_turn() {
        let [store] = stores(4);
        let running = [store.next().await, store.next().await];
        let mut granted = Box::pin(store.next());
        assert!(granted.as_mut().now_or_never().is_none() && store.next().now_or_never().is_none());
        drop((running, granted));
        assert!([(); 2].map(|()| store.next().now_or_never()).iter().all(Option::is_some));
    }
}

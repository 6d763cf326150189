//! Shares the time of one thread between the stores whose connections it serves.
//!
//! Tokio polls ready tasks in the order of their arrival, so a store would get time in proportion
//! to its connections. Here, a ready task first waits in a fair queue. A *turn* is one poll, and
//! the task that ends its turn wakes the next one. While only one store uses the thread, tasks
//! bypass the queue.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use conclave_fair::{Account, Queue, Resource};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The id of the anonymous account.
pub(crate) const NO_STORE: u64 = u64::MAX;
/// Number of polls for which the queue stays in use after the thread has served another store.
const POLLS_AFTER_STORE: u32 = 1 << 20;
/// The same after a connection without a store. Handshakes and health checks also occur beside a
/// single store, and must not slow it down for long.
const POLLS_AFTER_ANONYMOUS: u32 = 64;
/// After this much work, the thread looks for new data on its sockets.
const BLIND_MAX: Duration = Duration::from_micros(500);
/// The connections without a store, such as all new ones, share one account. It gets one more share
/// for each such number of busy stores. With one share among hundreds, new connections would time
/// out before they are read.
const STORES_PER_ANONYMOUS_SHARE: u64 = 4;

/// The turns of one thread. Only this thread uses the value.
#[derive(Debug, Default)]
pub(crate) struct Turns {
    last_store: AtomicU64,
    queued_polls_left: AtomicU32,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    queue: Queue<u64, (u64, Waker)>,
    tickets: u64,
    /// The ticket of the task that has the turn. `None` only if the queue is empty.
    granted: Option<u64>,
    blind: Duration,
}

/// A task's place in the queue, or its turn. Dropping it lets the next task run.
struct Ticket<'a> {
    turns: &'a Turns,
    account: Account,
    number: u64,
    since: Instant,
    worked: Duration,
}

impl Turns {
    /// Runs a future in turns. `store` and `account` say for whom it works at the moment. The task
    /// must keep its waker, and poll the result whenever it is woken.
    pub(super) async fn run<F: Future + ?Sized>(
        &self,
        store: impl Fn() -> u64,
        account: impl Fn() -> Account,
        mut work: Pin<&mut F>,
    ) -> F::Output {
        let mut waiting: Option<Ticket<'_>> = None;
        poll_fn(move |cx| {
            if let Some(mut turn) =
                waiting.take_if(|it| self.state.lock().granted == Some(it.number))
            {
                let began = Instant::now();
                let polled = work.as_mut().poll(cx);
                turn.worked = began.elapsed();
                turn.account.add_wait(Resource::Requests, began - turn.since);
                turn.account.add_work(Resource::Requests, turn.worked);
                return polled;
            }
            if waiting.is_none() {
                if !self.is_shared(store()) {
                    return work.as_mut().poll(cx);
                }
                waiting = Some(self.join(account(), cx.waker()));
            }
            Poll::Pending
        })
        .await
    }

    fn is_shared(&self, store: u64) -> bool {
        let left = self.queued_polls_left.load(Relaxed).saturating_sub(1);
        let left = match self.last_store.load(Relaxed) {
            _ if store == NO_STORE => left.max(POLLS_AFTER_ANONYMOUS),
            // The field holds the id plus one, and 0 before the first store.
            last if last == store + 1 => left,
            last => {
                self.last_store.store(store + 1, Relaxed);
                if last == 0 { left } else { POLLS_AFTER_STORE }
            }
        };
        self.queued_polls_left.store(left, Relaxed);
        left > 0
    }

    /// Even at an idle queue, the task runs only at its next poll. Until then, the other ready
    /// tasks join the queue.
    fn join(&self, account: Account, waker: &Waker) -> Ticket<'_> {
        let mut state = self.state.lock();
        state.tickets += 1;
        let number = state.tickets;
        state.queue.push(account.id(), account.weight(), 0, (number, waker.clone()));
        let next = if state.granted.is_none() { state.grant() } else { None };
        drop(state);
        wake(next);
        Ticket { turns: self, account, number, since: Instant::now(), worked: Duration::ZERO }
    }
}

impl State {
    /// Chooses the next task. Also returns whether the thread must first look at its sockets.
    fn grant(&mut self) -> Option<(Waker, bool)> {
        self.granted = None;
        let (_, (ticket, waker)) = self.queue.pop()?;
        self.granted = Some(ticket);
        let must_look = self.blind >= BLIND_MAX;
        if must_look {
            self.queue.forgive_starving(std::mem::take(&mut self.blind));
        }
        Some((waker, must_look))
    }
}

fn wake(next: Option<(Waker, bool)>) {
    match next {
        // Tokio wakes a task that yields only after it has looked at the sockets.
        Some((waker, true)) => {
            let _ = pin!(tokio::task::yield_now()).poll(&mut Context::from_waker(&waker));
        }
        Some((waker, false)) => waker.wake(),
        None => {}
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        let (mut state, id) = (self.turns.state.lock(), self.account.id());
        if state.granted != Some(self.number) {
            return state.queue.retain_of(id, |(number, _)| *number != self.number);
        }
        let stores = if id == NO_STORE { state.queue.waiting_tenants() as u64 } else { 0 };
        let shares = 1 + stores / STORES_PER_ANONYMOUS_SHARE;
        state.queue.charge(id, self.account.weight(), self.worked.as_nanos() as u64 / shares);
        state.blind += self.worked;
        let next = state.grant();
        drop(state);
        wake(next);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use conclave_fair::Budget;
    use tokio::task::{JoinSet, yield_now};

    use super::*;

    const POLL: Duration = Duration::from_micros(20);

    /// Stands for work: lets the time of a paused clock pass without a yield.
    fn work_for(duration: Duration) {
        futures::FutureExt::now_or_never(tokio::time::advance(duration));
    }

    /// Starts connections that always have work. Each poll adds to `polls`.
    fn busy(
        turns: &Arc<Turns>,
        account: &Account,
        count: usize,
        polls: &Arc<AtomicU32>,
    ) -> JoinSet<()> {
        let connection = |_| {
            let (turns, account, polls) = (turns.clone(), account.clone(), polls.clone());
            async move {
                let work = pin!(poll_fn(|cx| {
                    work_for(POLL);
                    polls.fetch_add(1, Relaxed);
                    cx.waker().wake_by_ref();
                    Poll::Pending
                }));
                turns.run(|| account.id(), || account.clone(), work).await
            }
        };
        (0..count).map(connection).collect()
    }

    async fn until(condition: impl Fn() -> bool) {
        for _ in 0..20_000 {
            if condition() {
                return;
            }
            yield_now().await;
        }
        panic!("the condition was never met");
    }

    #[tokio::test(start_paused = true)]
    async fn a_store_does_not_starve_after_a_long_turn() {
        let (turns, polls, budget) = (Arc::<Turns>::default(), Arc::default(), Budget::default());
        let _busy: Vec<_> =
            (1..=200).map(|id| busy(&turns, &budget.account(id), 1, &polls)).collect();
        until(|| polls.load(Relaxed) > 400).await;
        let mut worked_at = None;
        let store = pin!(poll_fn(|cx| {
            if let Some(at) = worked_at {
                return Poll::Ready(polls.load(Relaxed) - at);
            }
            work_for(Duration::from_millis(100));
            worked_at = Some(polls.load(Relaxed));
            cx.waker().wake_by_ref();
            Poll::Pending
        }));
        // Until all others had worked for as long, 20 s would pass.
        let passed = turns.run(|| 0, || budget.account(0), store).await;
        assert!(POLL * passed < Duration::from_millis(750), "{passed} other turns came first");
    }

    #[tokio::test(start_paused = true)]
    async fn new_connections_get_a_fifth_of_the_turns_beside_many_busy_stores() {
        let (turns, budget) = (Arc::default(), Budget::default());
        let [old, new]: [Arc<AtomicU32>; 2] = Default::default();
        let _old: Vec<_> = (1..=40).map(|id| busy(&turns, &budget.account(id), 1, &old)).collect();
        let _new = busy(&turns, &budget.account(NO_STORE), 200, &new);
        let has_its_part = |old, new| old > 2_000 && (old / 10..old / 2).contains(&new);
        until(|| has_its_part(old.load(Relaxed), new.load(Relaxed))).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_store_with_few_connections_catches_up_and_aborted_tasks_keep_no_turn() {
        let (turns, polls, budget) = (Arc::default(), Arc::default(), Budget::default());
        let worked = |id| budget.account(id).worked(Resource::Requests);
        let many = busy(&turns, &budget.account(1), 256, &polls);
        until(|| polls.load(Relaxed) > 300).await;
        assert_eq!(worked(1), Duration::ZERO, "a single store has used the queue");
        let few = busy(&turns, &budget.account(2), 4, &polls);
        until(|| polls.load(Relaxed) > 3_000 && worked(2) * 3 > worked(1) * 2).await;
        drop((many, few));
        let _later = busy(&turns, &budget.account(3), 1, &polls);
        until(|| worked(3) > Duration::ZERO).await;
    }
}

//! Runs the watches of all stores on a fixed number of threads. The stores take short turns, and
//! share the threads by the measured time of these turns.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};

use conclave_fair::{Account, Queue, Resource};
use conclave_platform::thread::{self, Condvar};
use conclave_platform::thread::{Work, charge};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// Number of threads. A store occupies at most one of them.
const THREADS: usize = 4;

/// The work of one store.
pub(super) trait Task: Send + Sync {
    fn account(&self) -> &Account;

    /// Does a bounded part of the work. Returns whether the task needs another turn.
    fn turn(&self) -> bool;

    /// Is called at the time that [`Pool::remind`] has received.
    fn remind(&self);
}

/// The threads. They end when this value is dropped.
#[derive(Default)]
pub(super) struct Pool {
    shared: Arc<Shared>,
    has_threads: OnceLock<bool>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// Each task is here at most once, with the time at which it began to wait.
    queue: Queue<u64, (Arc<dyn Task>, Instant)>,
    reminders: BTreeMap<Reminder, Weak<dyn Task>>,
    reminders_set: u64,
    /// The time until which a thread sleeps. The other threads need not wake up then.
    alarm_at: Option<Instant>,
    is_stopped: bool,
}

/// The time of a reminder, and a unique number.
pub(super) type Reminder = (Instant, u64);

impl Pool {
    /// Starts the threads at the first call. Returns whether any of them runs.
    pub(super) fn start(&self) -> bool {
        let spawn = |threads: &Arc<Threads>| {
            let threads = Arc::clone(threads);
            thread::spawn("conclave-watch", move || threads.0.run())
                .inspect_err(|error| tracing::error!(%error, "cannot start the thread for watches"))
                .is_ok()
        };
        *self.has_threads.get_or_init(|| {
            let threads = Arc::new(Threads(Arc::clone(&self.shared)));
            (0..THREADS).filter(|_| spawn(&threads)).count() > 0
        })
    }

    /// Gives turns to a task that is neither waiting nor running.
    pub(super) fn push(&self, task: Arc<dyn Task>) {
        let mut state = self.shared.state.lock();
        if state.is_stopped {
            return;
        }
        state.push(task);
        drop(state);
        self.shared.changed.notify_one();
    }

    /// Sets a reminder that replaces `old`.
    pub(super) fn remind(
        &self,
        task: Weak<dyn Task>,
        at: Instant,
        old: Option<Reminder>,
    ) -> Reminder {
        let mut state = self.shared.state.lock();
        if let Some(old) = old {
            state.reminders.remove(&old);
        }
        state.reminders_set += 1;
        let reminder = (at, state.reminders_set);
        state.reminders.insert(reminder, task);
        reminder
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        self.shared.state.lock().is_stopped = true;
        self.shared.changed.notify_all();
    }
}

/// Drops the waiting tasks when the last thread has ended. They refer to the pool, so they would
/// keep the files of their stores open.
struct Threads(Arc<Shared>);

impl Drop for Threads {
    fn drop(&mut self) {
        let stopped = State { is_stopped: true, ..State::default() };
        let waiting = std::mem::replace(&mut *self.0.state.lock(), stopped);
        drop(waiting);
    }
}

impl State {
    fn push(&mut self, task: Arc<dyn Task>) {
        let (id, weight) = (task.account().id(), task.account().weight());
        task.account().request_watch_turn();
        self.queue.push(id, weight, 0, (task, Instant::now()));
    }
}

impl Shared {
    /// A task is never dropped under the lock, because the last task drops the [`Pool`].
    fn run(&self) {
        let mut state = self.state.lock();
        while !state.is_stopped {
            let now = Instant::now();
            if let Some(due) = state.reminders.first_entry().filter(|first| first.key().0 <= now) {
                let task = due.remove();
                MutexGuard::unlocked(&mut state, || task.upgrade().map(|task| task.remind()));
            } else if let Some((id, (task, since))) = state.queue.pop() {
                if state.alarm_at.is_none() && !state.reminders.is_empty() {
                    // The reminders of other stores must not wait for this turn.
                    self.changed.notify_one();
                }
                let weight = task.account().weight();
                let (again, worked) = MutexGuard::unlocked(&mut state, || {
                    charge(Work::Watch, || 0);
                    let (has_more, worked) = (task.turn(), now.elapsed());
                    task.account().finish_watch_turn();
                    task.account().add_wait(Resource::Watches, now - since);
                    task.account().add_work(Resource::Watches, worked);
                    (has_more.then_some(task), worked)
                });
                state.queue.charge(id, weight, worked.as_nanos() as u64);
                if let Some(task) = again {
                    state.push(task);
                }
            } else if let Some(&(at, _)) = state.reminders.keys().next()
                && state.alarm_at.is_none_or(|alarm_at| at < alarm_at)
            {
                state.alarm_at = Some(at);
                self.changed.wait_until(&mut state, at);
                state.alarm_at.take_if(|alarm_at| *alarm_at == at);
            } else {
                self.changed.wait(&mut state);
            }
        }
    }
}

//! Lets an async caller wait for the state without blocking its thread.
//!
//! The locks of a state block their caller, and an `OnDisk` even has locks of its own. A thread of
//! the node therefore *closes* the gate before it holds such a lock for long, for example to apply
//! commands or to sync a file. A reader first gets a *pass*, and then finds the lock free.
//!
//! The locks of tokio do not fit here, because they reserve the lock for the first waiting future.
//! If nobody polls that future, for example because its thread is in `read_local`, the node would
//! apply no further command. Here, a reader gets its pass only while it runs.

use std::{collections::BTreeMap, time::Duration};

use conclave_platform::thread::Condvar;
use parking_lot::{Mutex, MutexGuard};
use tokio::{sync::Notify, time::Instant};

use crate::state::Form;

/// Maximum time for which a thread leaves the gate open for those who have waited before it.
const PATIENCE_MAX: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub(crate) struct Gate {
    /// A `FileMachine` need not be `Sync`, so it has only one reader at a time.
    has_one_pass: bool,
    users: Mutex<Users>,
    wakes_threads: Condvar,
    wakes_tasks: Notify,
}

#[derive(Debug, Default)]
struct Users {
    is_closed: bool,
    passes: usize,
    /// When each waiting caller has begun to wait, by the number of its ticket.
    waiting: BTreeMap<u64, Instant>,
    next_ticket: u64,
}

/// The place of one caller among the waiting ones.
#[derive(Clone, Copy)]
struct Ticket {
    number: u64,
    since: Instant,
}

impl Users {
    fn ticket(&mut self) -> Ticket {
        self.next_ticket += 1;
        Ticket { number: self.next_ticket, since: Instant::now() }
    }

    fn list(&mut self, ticket: Ticket) {
        self.waiting.insert(ticket.number, ticket.since);
    }
}

/// Lets a reader use the state. Do not keep it across an `await`.
pub(crate) struct Pass<'a>(&'a Gate);

/// Keeps the readers out.
pub(crate) struct Closed<'a>(&'a Gate);

/// Takes a ticket off the list, also if the caller drops its future.
struct Waiting<'a>(&'a Gate, Ticket);

impl Gate {
    pub(crate) fn new(form: Form) -> Self {
        Self {
            has_one_pass: form == Form::InFile,
            users: Mutex::default(),
            wakes_threads: Condvar::default(),
            wakes_tasks: Notify::new(),
        }
    }

    /// Waits until the caller can read the state without blocking.
    pub(crate) async fn enter(&self) -> Pass<'_> {
        let waiting = Waiting(self, self.users.lock().ticket());
        loop {
            let opened = self.wakes_tasks.notified();
            if let Some(pass) = self.try_enter(&mut self.users.lock(), waiting.1) {
                return pass;
            }
            opened.await;
        }
    }

    /// For a reader that may block. It needs a pass only if it keeps other readers out.
    pub(crate) fn enter_blocking(&self) -> Option<Pass<'_>> {
        if !self.has_one_pass {
            return None;
        }
        let waiting = Waiting(self, self.users.lock().ticket());
        let mut users = self.users.lock();
        loop {
            if let Some(pass) = self.try_enter(&mut users, waiting.1) {
                return Some(pass);
            }
            self.wakes_threads.wait(&mut users);
        }
    }

    fn try_enter(&self, users: &mut Users, ticket: Ticket) -> Option<Pass<'_>> {
        if users.is_closed || (self.has_one_pass && users.passes > 0) {
            users.list(ticket);
            return None;
        }
        users.passes += 1;
        Some(Pass(self))
    }

    /// Blocks until the calling thread has the state to itself.
    pub(crate) fn close(&self) -> Closed<'_> {
        let waiting = Waiting(self, self.users.lock().ticket());
        let mut users = self.users.lock();
        self.give_way(&mut users, waiting.1);
        while users.is_closed {
            users.list(waiting.1);
            self.wakes_threads.wait(&mut users);
        }
        users.is_closed = true;
        while users.passes > 0 {
            self.wakes_threads.wait(&mut users);
        }
        Closed(self)
    }

    /// Lets the earlier callers go first. Otherwise a busy node would close the gate again before
    /// they have woken up.
    ///
    /// The thread waits at most as long as they have waited. A reader on a busy runtime thus gets
    /// more time after each miss. A future that nobody polls delays the node only once.
    fn give_way(&self, users: &mut MutexGuard<'_, Users>, own: Ticket) {
        let Some(since) = users.waiting.values().next() else { return };
        let until = Instant::now() + since.elapsed().min(PATIENCE_MAX);
        while users.waiting.range(..own.number).next().is_some() && Instant::now() < until {
            self.wakes_threads.wait_until(users, until);
        }
        users.waiting.retain(|number, _| *number > own.number);
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if self.0.users.lock().waiting.remove(&self.1.number).is_some() {
            self.0.wakes_threads.notify_all();
        }
    }
}

impl Drop for Pass<'_> {
    fn drop(&mut self) {
        self.0.users.lock().passes -= 1;
        self.0.wakes_threads.notify_all();
        if self.0.has_one_pass {
            self.0.wakes_tasks.notify_waiters();
        }
    }
}

impl Drop for Closed<'_> {
    fn drop(&mut self) {
        self.0.users.lock().is_closed = false;
        self.0.wakes_threads.notify_all();
        self.0.wakes_tasks.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use std::{
        pin::pin,
        sync::{
            Arc,
            atomic::{AtomicU64, Ordering::Relaxed},
        },
        task::{Context, Waker},
    };

    use conclave_platform::{task::spawn_blocking, thread};
    use tokio::time::sleep;

    use super::*;

    const BATCH: Duration = Duration::from_millis(100);

    #[testbed::test]
    async fn a_reader_gets_its_pass_between_two_batches_of_a_busy_node() {
        let gate = Arc::new(Gate::new(Form::Machine));
        let batches = Arc::new(AtomicU64::new(0));
        let (closing, counted) = (Arc::clone(&gate), Arc::clone(&batches));
        let applying = spawn_blocking(move || {
            for _ in 0..10 {
                let _closed = closing.close();
                thread::sleep(BATCH);
                counted.fetch_add(1, Relaxed);
            }
        });
        sleep(BATCH / 2).await;
        drop(gate.enter().await);
        assert_eq!(batches.load(Relaxed), 1);
        applying.await.unwrap();
    }

    #[testbed::test]
    async fn a_future_that_nobody_polls_keeps_nobody_out() {
        let gate = Gate::new(Form::InFile);
        let closed = gate.close();
        let mut forgotten = pin!(gate.enter());
        assert!(forgotten.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        sleep(100 * PATIENCE_MAX).await;
        drop(closed);
        drop(gate.enter_blocking().unwrap());
        let began = Instant::now();
        (0..10).for_each(|_| drop(gate.close()));
        assert!(began.elapsed() < 2 * PATIENCE_MAX);
        forgotten.await;
    }
}

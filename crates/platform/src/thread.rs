//! Starts threads, and lets them wait.
//!
//! A simulation switches threads only in the functions of this module. A thread must therefore not
//! hold a lock while it calls them, except the lock that it passes to a [`Condvar`].

use std::{
    collections::VecDeque,
    io,
    num::NonZeroUsize,
    pin::{Pin, pin},
    sync::OnceLock,
    time::Duration,
};

use futures::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use tokio::{runtime::Handle, sync::oneshot, time::Instant};

use crate::{current, is_system, task};

/// The number of CPU cores that this process can use, or 1 if the number is unknown.
pub fn cores() -> usize {
    match current() {
        None => std::thread::available_parallelism().map_or(1, NonZeroUsize::get),
        Some(platform) => platform.cores(),
    }
}

/// A running thread. Dropping this value does not end the thread.
#[derive(Debug)]
pub enum JoinHandle {
    /// A thread of the operating system.
    System(std::thread::JoinHandle<()>),
    /// A thread of a platform.
    Platform(tokio::task::JoinHandle<()>),
}

impl JoinHandle {
    /// Waits until the thread has returned or panicked.
    pub fn join(self) {
        match self {
            Self::System(thread) => drop(thread.join()),
            Self::Platform(task) => drop(block_on(task)),
        }
    }
}

/// Starts a thread.
pub fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle> {
    match current() {
        None => std::thread::Builder::new().name(name.into()).spawn(work).map(JoinHandle::System),
        Some(_) => Ok(JoinHandle::Platform(task::spawn_blocking(work))),
    }
}

/// Runs `work` on each of `threads` new threads, and waits for all of them.
pub fn run_on_many(threads: usize, work: &(dyn Fn() + Sync)) {
    match current() {
        None => std::thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(work)))),
        Some(platform) => {
            block_on(join_all((0..threads).map(|_| platform.thread(Box::new(work)))));
        }
    }
}

/// Like `std::thread::sleep`.
pub fn sleep(duration: Duration) {
    if is_system() { std::thread::sleep(duration) } else { block_on(tokio::time::sleep(duration)) }
}

/// Work that takes time on a real machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Work {
    /// A sync of the log.
    Log,
    /// A write of state files: a checkpoint, or a piece of a snapshot.
    State,
    /// A read from the disk of the state. Only the [probe](crate::disk::Probe) counts, because the
    /// reads of clients run in tasks, which a simulation cannot suspend.
    Read,
    /// Applying entries.
    Apply,
    /// A turn of a thread for watches.
    Watch,
}

/// Lets a simulation delay the calling thread by the time that this work would take. Has no effect
/// on the operating system.
#[inline]
pub fn charge(work: Work, bytes: impl FnOnce() -> usize) {
    if let Some(platform) = current() {
        platform.charge(work, bytes());
    }
}

/// Waits for a future inside [`spawn_blocking`](task::spawn_blocking).
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    complete(future, &block_on_erased)
}

type Erased<'a, 'b> = Pin<&'a mut (dyn Future<Output = ()> + 'b)>;

fn block_on_erased(future: Erased<'_, '_>) {
    match current() {
        None => Handle::current().block_on(future),
        Some(platform) => platform.block_on(future),
    }
}

/// Returns the result of a future that `run` polls to its end.
pub(crate) fn complete<T>(future: impl Future<Output = T>, run: &dyn Fn(Erased<'_, '_>)) -> T {
    let (future, mut result) = (pin!(future), None);
    run(pin!(async { result = Some(future.await) }));
    result.expect("the future is complete")
}

/// Like the `Condvar` of `parking_lot`. It has no spurious wake-ups either.
#[derive(Debug, Default)]
pub struct Condvar {
    system: parking_lot::Condvar,
    /// The waiting threads of a platform.
    waiters: OnceLock<Mutex<VecDeque<oneshot::Sender<()>>>>,
}

impl Condvar {
    /// Wakes one waiting thread.
    #[inline]
    pub fn notify_one(&self) {
        self.system.notify_one();
        if let Some(waiters) = self.waiters.get() {
            while waiters.lock().pop_front().is_some_and(|waiter| waiter.send(()).is_err()) {}
        }
    }

    /// Wakes all waiting threads.
    pub fn notify_all(&self) {
        self.system.notify_all();
        if let Some(waiters) = self.waiters.get() {
            waiters.lock().clear();
        }
    }

    /// Releases the lock until a notification arrives.
    pub fn wait<T>(&self, guard: &mut MutexGuard<'_, T>) {
        if is_system() {
            self.system.wait(guard);
        } else {
            let notified = self.join_waiters();
            let _ = MutexGuard::unlocked(guard, || block_on(notified));
        }
    }

    /// Like [`wait`](Self::wait), for at most `limit`.
    pub fn wait_for<T>(&self, guard: &mut MutexGuard<'_, T>, limit: Duration) {
        if is_system() {
            self.system.wait_for(guard, limit);
        } else {
            let notified = tokio::time::timeout(limit, self.join_waiters());
            let _ = MutexGuard::unlocked(guard, || block_on(notified));
        }
    }

    /// Like [`wait`](Self::wait), until `deadline` at the latest.
    pub fn wait_until<T>(&self, guard: &mut MutexGuard<'_, T>, deadline: Instant) {
        self.wait_for(guard, deadline.saturating_duration_since(Instant::now()));
    }

    fn join_waiters(&self) -> oneshot::Receiver<()> {
        let (waiter, notified) = oneshot::channel();
        let mut waiters = self.waiters.get_or_init(Mutex::default).lock();
        waiters.retain(|earlier| !earlier.is_closed());
        waiters.push_back(waiter);
        notified
    }
}

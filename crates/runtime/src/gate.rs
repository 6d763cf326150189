//! Spares a task the polls of futures that rarely have news.
//!
//! A task cannot know which of its futures has woken it, so it polls them all. If one event wakes
//! ten thousand streams, each needless poll reads memory that is no longer in the CPU's cache.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::task::{Context, Wake, Waker};

use futures::task::AtomicWaker;

/// Stands before some futures of a task. It is open at first, and after one of them has woken.
#[derive(Debug, Default)]
pub struct Gate(Arc<Signal>);

#[derive(Debug, Default)]
struct Signal {
    is_closed: AtomicBool,
    task: AtomicWaker,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.is_closed.store(false, SeqCst);
        self.task.wake();
    }
}

impl Gate {
    /// If the gate is open, closes it, and returns the waker with which to poll the futures.
    #[must_use]
    pub fn enter(&self, task: &Context<'_>) -> Option<Waker> {
        self.0.task.register(task.waker());
        (!self.0.is_closed.swap(true, SeqCst)).then(|| Arc::clone(&self.0).into())
    }

    /// Lets the next poll enter too. Call this if a future has not got the waker.
    pub fn keep_open(&self) {
        self.0.is_closed.store(false, SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gate_opens_only_after_a_wake_and_passes_it_on() {
        let (gate, outer) = (Gate::default(), Gate::default());
        let idle = Context::from_waker(Waker::noop());
        let task = outer.enter(&idle).unwrap();
        let task = Context::from_waker(&task);
        let waker = gate.enter(&task).unwrap();
        assert!(gate.enter(&task).is_none() && outer.enter(&idle).is_none());
        waker.wake();
        assert!(gate.enter(&task).is_some() && outer.enter(&idle).is_some());
        gate.keep_open();
        assert!(gate.enter(&task).is_some() && outer.enter(&idle).is_none());
    }
}

//! Lets another thread tell long background work from work that hangs.

use std::{
    cell::RefCell,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

thread_local!(static COUNTED: RefCell<Option<Progress>> = const { RefCell::new(None) });

/// A number that grows while some work [yields periodically](super::yield_periodically).
#[derive(Clone, Debug, Default)]
pub struct Progress(Arc<AtomicU64>);

impl Progress {
    /// Runs `work` on this thread, and counts its steps.
    pub fn count<T>(&self, work: impl FnOnce() -> T) -> T {
        let outer = COUNTED.replace(Some(self.clone()));
        let result = work();
        COUNTED.set(outer);
        result
    }

    /// The number of steps so far.
    #[must_use]
    pub fn steps(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

pub(super) fn step() {
    COUNTED.with_borrow(|counted| {
        if let Some(Progress(steps)) = counted {
            steps.fetch_add(1, Ordering::Relaxed);
        }
    });
}

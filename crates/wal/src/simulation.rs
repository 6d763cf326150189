//! Lets the log and the state engine run without threads of their own.
//!
//! This is the storage's part of `conclave-platform`. That crate needs tokio, and this one must
//! not.

use std::{cell::Cell, io, path::Path, sync::Arc};

use crate::Disk;

thread_local!(static CURRENT: Cell<Option<Simulation>> = const { Cell::new(None) });

/// A simulation that runs many nodes on one thread. On this thread, the storage starts no other
/// thread, never rests, and changes no priority.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub struct Simulation {
    /// Runs background work a little later, on the same thread.
    pub defer: fn(Box<dyn FnOnce() + Send>),
    /// Opens the directory of a node's log.
    pub open_log_disk: fn(&Path) -> io::Result<Arc<dyn Disk>>,
}

impl Simulation {
    /// Gives the calling thread to the simulation.
    pub fn install(self) {
        CURRENT.set(Some(self));
    }

    /// The simulation of the calling thread.
    #[must_use]
    pub fn current() -> Option<Self> {
        CURRENT.get()
    }
}

pub fn is_simulated() -> bool {
    CURRENT.get().is_some()
}

//! Unloads the keys and leases of an unused store from memory, and loads them again at the next
//! use.
//!
//! A cluster can have thousands of stores, and most of them are idle. An idle store keeps only its
//! counters, its users and its alarms in memory. Its keys and leases are in the last checkpoint.
//!
//! # Rules
//!
//! 1. A store is unloaded only if the last checkpoint contains all changes to the store's keys, to
//!    its leases and to the recorded outcomes of requests. So loading never needs the log.
//! 2. [`StateLock::read`] and [`StateLock::write`] load an unloaded store first. So the callers of
//!    these two methods never see a state without its keys. Only a caller of [`StateLock::peek`]
//!    can see such a state.
//! 3. Unloading does not change the answer to any request. So requests and watches can continue.
//!    The deadlines of leases stay valid, because they are not part of the unloaded data.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};
use std::time::Duration;

use conclave_storage::{Job, StateError, StateStore};
use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockUpgradableReadGuard, RwLockWriteGuard};

use crate::{
    cost::KEY_NANOS,
    reader::Reader,
    state::{Keys, Shared, State},
};

/// The lock around a store's state. `read` and `write` first load the keys and leases if they are
/// not in memory.
#[derive(Debug)]
pub(crate) struct StateLock {
    state: RwLock<State>,
    store: Arc<dyn StateStore>,
    pub(crate) is_loaded: Arc<AtomicBool>,
    /// Whether the keys or leases were used since the last attempt to unload them.
    is_used: AtomicBool,
    /// Held while a thread loads, unloads or replaces the state. [`peek`](Self::peek) does not wait
    /// for this lock.
    moving: Mutex<()>,
}

impl StateLock {
    pub(crate) fn new(state: State, store: Arc<dyn StateStore>) -> Self {
        Self {
            state: RwLock::new(state),
            store,
            is_loaded: Arc::new(AtomicBool::new(true)),
            is_used: AtomicBool::new(false),
            moving: Mutex::default(),
        }
    }

    pub(crate) fn is_loaded(&self) -> bool {
        self.is_loaded.load(Ordering::Acquire)
    }

    /// # Panics
    /// If the state engine fails while this method loads the state. To get an error instead, call
    /// [`load`](Self::load) first.
    pub(crate) fn read(&self) -> RwLockReadGuard<'_, State> {
        loop {
            let state = self.state.read();
            if self.is_loaded() {
                self.mark_used();
                return state;
            }
            drop(state);
            self.load_or_panic();
        }
    }

    /// # Panics
    /// Like [`read`](Self::read).
    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, State> {
        loop {
            let state = self.state.write();
            if self.is_loaded() {
                self.mark_used();
                return state;
            }
            drop(state);
            self.load_or_panic();
        }
    }

    /// Like [`read`](Self::read), for work that grows with the store. A writer that waits for an
    /// ordinary reader makes all new readers wait too. A writer that waits for this guard does not.
    pub(crate) fn read_long(&self) -> RwLockUpgradableReadGuard<'_, State> {
        loop {
            let state = self.state.upgradable_read();
            if self.is_loaded() {
                self.mark_used();
                return state;
            }
            drop(state);
            self.load_or_panic();
        }
    }

    /// Locks the state without loading it. If the store is unloaded, only the keys and leases are
    /// missing.
    pub(crate) fn peek(&self) -> RwLockReadGuard<'_, State> {
        self.state.read()
    }

    /// Like [`peek`](Self::peek), but takes the write lock. Use it to change data that is never
    /// unloaded.
    pub(crate) fn peek_mut(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write()
    }

    /// Like [`peek_mut`](Self::peek_mut), but returns `None` instead of waiting.
    pub(crate) fn try_peek_mut(&self) -> Option<RwLockWriteGuard<'_, State>> {
        self.state.try_write()
    }

    fn mark_used(&self) {
        // Usually the flag is already set. Do not write it again, because each write would slow
        // down the other threads that read it.
        if !self.is_used.load(Ordering::Relaxed) {
            self.is_used.store(true, Ordering::Relaxed);
        }
    }

    /// Loads the keys and leases if they are not in memory. This reads the state engine.
    pub(crate) fn load(&self) -> Result<(), StateError> {
        let _moving = self.moving.lock();
        if !self.is_loaded() {
            let keys = Keys::load(&*self.store.view())?;
            let mut state = self.state.write();
            state.resume(keys);
            self.is_loaded.store(true, Ordering::Release);
        }
        self.mark_used();
        Ok(())
    }

    fn load_or_panic(&self) {
        if let Err(error) = self.load() {
            panic!("the state engine failed while an unused store was loaded: {error}");
        }
    }

    /// Unloads the keys and leases if they were not used since the last call. The caller must
    /// ensure that the last checkpoint contains them. Returns whether they are unloaded now.
    pub(crate) fn unload(&self, is_memory_short: bool) -> bool {
        // If another thread is loading the state, the state is in use and must stay in memory.
        let Some(_moving) = self.moving.try_lock() else { return false };
        if !self.is_loaded() {
            return true;
        }
        if self.is_used.swap(false, Ordering::Relaxed) {
            return false;
        }
        let mut state = self.state.write();
        if !state.may_unload(is_memory_short) {
            return false;
        }
        let unloaded = state.unload();
        self.is_loaded.store(false, Ordering::Release);
        drop(state);
        drop(unloaded);
        true
    }

    /// Calls `replace` to replace the whole state. Does not load the old state first, so `replace`
    /// may find the old state without its keys.
    pub(crate) fn replace<T>(
        &self,
        replace: impl FnOnce(&mut State) -> Result<T, StateError>,
    ) -> Result<T, StateError> {
        let _moving = self.moving.lock();
        let mut state = self.state.write();
        let replaced = replace(&mut state)?;
        self.is_loaded.store(true, Ordering::Release);
        Ok(replaced)
    }

    #[cfg(test)]
    pub(crate) fn try_peek(&self) -> Option<RwLockReadGuard<'_, State>> {
        self.state.try_read()
    }
}

/// A job that loads the keys and leases of an unloaded store into memory.
#[derive(Debug)]
pub(crate) struct LoadJob(pub(crate) Arc<Shared>);

impl Job for LoadJob {
    fn run(self: Box<Self>) -> Result<(), StateError> {
        self.0.state.load()
    }

    fn cost(&self) -> Duration {
        Duration::from_nanos(self.0.state.peek().live_keys * KEY_NANOS)
    }
}

impl Reader {
    /// Whether the keys of the store are in memory. Takes no lock.
    #[must_use]
    pub fn is_loaded(&self) -> bool {
        self.shared.state.is_loaded()
    }

    /// Loads the keys of an unloaded store into memory. This can take a few milliseconds. Other
    /// methods also load the keys when necessary. But unlike this method, they panic if the state
    /// engine fails.
    ///
    /// # Errors
    /// Errors of the state engine.
    pub fn load(&self) -> Result<(), StateError> {
        self.shared.state.load()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use conclave_consensus::GroupId;
    use conclave_storage::{MemoryEngine, StateEngine};

    use crate::{Machine, Options};

    #[test]
    fn a_writer_that_waits_for_a_long_read_blocks_no_reader() {
        let store = MemoryEngine::new().store(GroupId(1), 0).unwrap();
        let (_, reader) = Machine::open(store, Options::default()).unwrap();
        let lock = &reader.shared.state;
        let _long = lock.read_long();
        std::thread::scope(|scope| {
            let writer =
                scope.spawn(|| lock.state.try_write_for(Duration::from_millis(50)).is_some());
            while !writer.is_finished() {
                assert!(lock.try_peek().is_some());
            }
            assert!(!writer.join().unwrap());
        });
    }
}

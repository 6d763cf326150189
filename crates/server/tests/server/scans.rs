//! Provides a state store for tests. A test can pause the scans of this store. A paused scan blocks
//! one of the threads that serve long reads.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use conclave_platform::thread::Condvar;
use conclave_storage::{Checkpoint, Scan, StateBuilder, StateError, StateStore, StateView};
use parking_lot::Mutex;

#[derive(Debug, Default)]
struct State {
    are_stopped: bool,
    waiting: usize,
}

/// Lets a test pause the scans of the stored data, and see how many scans wait. Only long reads,
/// such as `Hash` and `HashKV`, use these scans.
#[derive(Debug, Default)]
pub(crate) struct Scans {
    state: Mutex<State>,
    changed: Condvar,
}

impl Scans {
    /// Makes new scans wait until [`resume`](Self::resume) is called.
    pub(crate) fn stop(&self) {
        self.state.lock().are_stopped = true;
    }

    pub(crate) fn resume(&self) {
        self.state.lock().are_stopped = false;
        self.changed.notify_all();
    }

    pub(crate) fn waiting(&self) -> usize {
        self.state.lock().waiting
    }

    fn wait(&self) {
        let mut state = self.state.lock();
        state.waiting += 1;
        while state.are_stopped {
            self.changed.wait(&mut state);
        }
        state.waiting -= 1;
    }
}

#[derive(Debug)]
pub(crate) struct Store {
    pub(crate) store: Arc<dyn StateStore>,
    pub(crate) scans: Arc<Scans>,
}

#[derive(Debug)]
struct StoreView {
    view: Arc<dyn StateView>,
    scans: Arc<Scans>,
}

impl StateView for StoreView {
    fn checkpoint(&self) -> Option<Checkpoint> {
        self.view.checkpoint()
    }

    fn scan(&self, from: Bound<&[u8]>) -> Scan<'static> {
        self.scans.wait();
        self.view.scan(from)
    }
}

impl StateStore for Store {
    fn checkpoint(&self) -> Option<Checkpoint> {
        self.store.checkpoint()
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StateError> {
        self.store.get(key)
    }

    fn scan(&self, from: Bound<&[u8]>, to: Bound<&[u8]>, reverse: bool) -> Scan<'static> {
        self.store.scan(from, to, reverse)
    }

    fn ingest(
        &self,
        checkpoint: Checkpoint,
        run: &mut dyn Iterator<Item = (Bytes, Option<Bytes>)>,
    ) -> Result<(), StateError> {
        self.store.ingest(checkpoint, run)
    }

    fn view(&self) -> Arc<dyn StateView> {
        Arc::new(StoreView { view: self.store.view(), scans: Arc::clone(&self.scans) })
    }

    fn built(&self, generation: u64) -> Result<Arc<dyn StateView>, StateError> {
        self.store.built(generation)
    }

    fn build(&self, generation: u64) -> Result<Box<dyn StateBuilder>, StateError> {
        self.store.build(generation)
    }

    fn switch(&self, generation: u64) -> Result<(), StateError> {
        self.store.switch(generation)
    }

    fn generation(&self) -> u64 {
        self.store.generation()
    }

    fn size_bytes(&self) -> u64 {
        self.store.size_bytes()
    }
}

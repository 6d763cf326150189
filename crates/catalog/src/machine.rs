//! Applies the commands of the log to the catalog. The apply thread owns this state machine.

use std::{mem, sync::Arc};

use bytes::Bytes;
use conclave_consensus::{Entry, Kind, ProposalId, Slot, SnapshotMeta};
use conclave_storage::{
    Checkpoint, Job, PieceSink, PieceSource, Replies, SnapshotSink, SnapshotSource, StateError,
    StateMachine, StateStore, StateView,
};
use parking_lot::RwLock;

use crate::{CatalogObserver, Reader, catalog::Catalog, layout, reader::Shared, reply};

/// Maximum number of log entries that the apply thread applies without releasing the catalog's
/// lock. Readers can take the lock between two such batches.
const SLICE_ENTRIES: usize = 64;
/// Estimated memory per changed entry, in bytes. Includes the key-value pair that a checkpoint
/// writes for the entry.
const CHANGE_COST_BYTES: usize = 400;

/// The catalog as a replicated state machine.
#[derive(Debug)]
pub struct Machine {
    shared: Arc<RwLock<Shared>>,
    store: Arc<dyn StateStore>,
    observer: Option<Arc<dyn CatalogObserver>>,
    applied: Slot,
    /// The catalog version that the current checkpoint is writing. `None` if no checkpoint is in
    /// progress.
    frozen: Option<u64>,
}

impl Machine {
    /// Opens the catalog at its last checkpoint. The caller must then apply the log entries after
    /// this checkpoint.
    ///
    /// # Errors
    /// Errors of the state engine, and damaged data.
    pub fn open(
        store: Arc<dyn StateStore>,
        observer: Option<Arc<dyn CatalogObserver>>,
    ) -> Result<(Self, Reader), StateError> {
        let catalog = Catalog::load(&*store.view())?;
        let applied = store.checkpoint().map_or(Slot(0), |last| last.meta.slot);
        let shared = Arc::new(RwLock::new(Shared { durable: catalog.version, catalog }));
        let reader = Reader { shared: Arc::clone(&shared) };
        Ok((Self { shared, store, observer, applied, frozen: None }, reader))
    }

    /// A new handle for readers.
    #[must_use]
    pub fn reader(&self) -> Reader {
        Reader { shared: Arc::clone(&self.shared) }
    }

    /// The snapshot of a catalog's checkpoint. `None` if the view has no checkpoint.
    #[must_use]
    pub fn snapshot_of(view: Arc<dyn StateView>) -> Option<Box<dyn SnapshotSource>> {
        let record = view.checkpoint()?.record;
        let pairs = view.scan(std::ops::Bound::Unbounded);
        Some(Box::new(PieceSource::new(view, layout::format_of(&record), Ok(record), pairs)?))
    }

    /// The last applied slot.
    #[must_use]
    pub fn applied(&self) -> Slot {
        self.applied
    }
}

impl StateMachine for Machine {
    /// # Panics
    /// If `entries` skips a slot. The entries must follow the last applied entry without gaps.
    fn apply(
        &mut self,
        entries: &[Entry],
        waits: &dyn Fn(ProposalId) -> bool,
        replies: &mut Replies,
    ) {
        for slice in entries.chunks(SLICE_ENTRIES) {
            let mut shared = self.shared.write();
            let before = shared.catalog.version;
            for entry in slice {
                if entry.slot <= self.applied {
                    continue;
                }
                assert_eq!(entry.slot, self.applied.next(), "entries must have no gaps");
                self.applied = entry.slot;
                if entry.kind != Kind::Command {
                    continue;
                }
                let outcome = shared.catalog.execute(&entry.payload);
                if !entry.id.is_none() && waits(entry.id) {
                    replies.push((entry.id, reply::encode(outcome)));
                }
            }
            let changed = mem::take(&mut shared.catalog.untold);
            let has_changed = shared.catalog.version != before;
            drop(shared);
            if let Some(observer) = self.observer.as_ref().filter(|_| has_changed) {
                observer.changed(&changed);
            }
        }
    }

    fn begins_equal(&self) -> bool {
        true
    }

    fn last_applied(&self) -> Option<Slot> {
        Some(self.applied)
    }

    fn pending_bytes(&self) -> usize {
        self.shared.read().catalog.changed.len() * CHANGE_COST_BYTES
    }

    fn needs_checkpoint(&self) -> bool {
        self.shared.read().catalog.has_traces
    }

    fn checkpoint(&mut self, meta: SnapshotMeta) -> Option<Box<dyn Job>> {
        assert_eq!(meta.slot, self.applied, "a checkpoint must be taken at the last applied slot");
        if self.frozen.is_some() {
            return None;
        }
        let mut shared = self.shared.write();
        let changed = mem::take(&mut shared.catalog.changed);
        shared.catalog.has_traces = false;
        drop(shared);
        // It is safe to release the write lock before taking the read lock: only this thread
        // changes the catalog.
        let catalog = &self.shared.read().catalog;
        self.frozen = Some(catalog.version);
        Some(Box::new(CheckpointJob {
            store: Arc::clone(&self.store),
            checkpoint: Checkpoint { meta, record: catalog.record() },
            pairs: changed.into_iter().map(|key| catalog.pair(&key)).collect(),
        }))
    }

    fn checkpointed(&mut self) {
        let Some(version) = self.frozen.take() else { return };
        self.shared.write().durable = version;
        if let Some(observer) = &self.observer {
            observer.checkpointed();
        }
    }

    fn snapshot(&self) -> Option<Box<dyn SnapshotSource>> {
        Self::snapshot_of(self.store.view())
    }

    fn receive(&self, generation: u64) -> Result<Box<dyn SnapshotSink>, StateError> {
        let builder = self.store.build(generation)?;
        Ok(Box::new(PieceSink::new(builder, generation, layout::check_snapshot)))
    }

    fn install(&mut self, meta: &SnapshotMeta) -> Result<(), StateError> {
        let catalog = Catalog::load(&*self.store.built(meta.generation)?)?;
        self.store.switch(meta.generation)?;
        let old =
            mem::replace(&mut *self.shared.write(), Shared { durable: catalog.version, catalog });
        drop(old);
        (self.applied, self.frozen) = (meta.slot, None);
        if let Some(observer) = &self.observer {
            observer.replaced();
        }
        Ok(())
    }
}

/// Writes the changed entries of the catalog to the state engine.
#[derive(Clone, Debug)]
struct CheckpointJob {
    store: Arc<dyn StateStore>,
    checkpoint: Checkpoint,
    /// The key-value pairs to replace or remove, in ascending order.
    pairs: Vec<(Bytes, Option<Bytes>)>,
}

impl Job for CheckpointJob {
    fn run(self: Box<Self>) -> Result<(), StateError> {
        let Self { store, mut checkpoint, pairs } = *self;
        checkpoint.meta.generation = store.generation();
        store.ingest(checkpoint, &mut pairs.into_iter())
    }

    fn again(&self) -> Option<Box<dyn Job>> {
        Some(Box::new(self.clone()))
    }
}

//! Builds a generation from a snapshot. A *generation* is a complete state of a group. To limit its
//! memory use, the builder adds the received key-value pairs to a new LSM tree in several sorted
//! runs. It adds the checkpoint record last. Until this record is added, the generation counts as
//! unfinished.

use std::{fmt, sync::Arc};

use bytes::Bytes;
use conclave_fair::{Memory, Reservation};
use parking_lot::Mutex;

use super::{generation::Generation, store::Finished};
use crate::{Checkpoint, Pair, StateBuilder, StateError, state_memory::Order};

/// When the collected pairs reach this size in bytes, the builder adds them to the tree as one
/// sorted run.
const RUN_BYTES: usize = 32 * 1024 * 1024;

/// Builds a *generation*, which is a complete state of a group.
pub(super) struct LsmBuilder {
    generation: Option<Arc<Generation>>,
    finished: Arc<Mutex<Finished>>,
    order: Order,
    run: Vec<(Bytes, Option<Bytes>)>,
    run_bytes: usize,
    memory: Reservation,
}

impl LsmBuilder {
    pub(super) fn new(generation: Arc<Generation>, finished: Arc<Mutex<Finished>>) -> Self {
        Self {
            memory: generation.group().account().count(Memory::Unsaved, 0),
            generation: Some(generation),
            finished,
            order: Order::default(),
            run: Vec::new(),
            run_bytes: 0,
        }
    }

    fn flush(&mut self) -> Result<(), StateError> {
        self.run_bytes = 0;
        let run = std::mem::take(&mut self.run);
        match &self.generation {
            Some(generation) if !run.is_empty() => generation.ingest(None, &mut run.into_iter()),
            _ => Ok(()),
        }
    }
}

impl StateBuilder for LsmBuilder {
    fn add(&mut self, pairs: &mut dyn Iterator<Item = Pair>) -> Result<(), StateError> {
        for (key, value) in pairs {
            self.order.check(&key)?;
            self.run_bytes += key.len() + value.len();
            self.run.push((key, Some(value)));
            if self.run_bytes >= RUN_BYTES {
                self.flush()?;
            }
        }
        self.memory.resize(self.run_bytes);
        Ok(())
    }

    fn finish(mut self: Box<Self>, checkpoint: Checkpoint) -> Result<(), StateError> {
        self.flush()?;
        if let Some(generation) = &self.generation {
            generation.ingest(Some(checkpoint), &mut std::iter::empty())?;
        }
        if let Some(generation) = self.generation.take() {
            self.finished.lock().insert(generation.number(), generation);
        }
        Ok(())
    }
}

impl Drop for LsmBuilder {
    fn drop(&mut self) {
        if let Some(generation) = self.generation.take() {
            generation.delete_after_use();
        }
    }
}

impl fmt::Debug for LsmBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LsmBuilder")
            .field("generation", &self.generation)
            .field("run_bytes", &self.run_bytes)
            .finish_non_exhaustive()
    }
}

//! Saves the whole state as one checkpoint, in pieces of equal size. The *state engine* of
//! `conclave-storage` stores the pieces on disk.

use std::{
    fmt,
    ops::Bound,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use conclave_consensus::SnapshotMeta;
use conclave_storage::{Checkpoint, Job, StateError, StateStore, StateView};
use serde::{Deserialize, Serialize};

use crate::{
    Machine,
    machine::{SaveError, decode, encode},
    roster::Roster,
};

/// The version number of the format in which this module saves a state.
pub(crate) const FORMAT: u32 = 2;
/// The length of the pieces in which a state is stored. The last piece can be shorter.
const PIECE_BYTES: usize = 64 << 10;

/// Describes the state in a checkpoint. The pieces of the state are stored under the 4-byte keys 0,
/// 1, 2 and so on.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) roster: Roster,
    /// The length of the saved state.
    pub(crate) bytes: u64,
}

impl Record {
    fn pieces(&self) -> u32 {
        self.bytes.div_ceil(PIECE_BYTES as u64) as u32
    }
}

fn unreadable(why: SaveError) -> StateError {
    StateError::Damaged(format!(
        "this program cannot restore the saved state ({why}); if the type of the state has \
         changed, start the version of the program that saved it"
    ))
}

/// Checks the record of a snapshot that another node sends.
pub(crate) fn check_header(format: u32, record: &[u8]) -> Result<(), StateError> {
    if format != FORMAT {
        return Err(StateError::Damaged(format!("a snapshot has the unknown format {format}")));
    }
    decode::<Record>(record).map(drop).map_err(unreadable)
}

/// Reads the saved state. `None` if there is none.
pub(crate) fn load<M: Machine>(view: &dyn StateView) -> Result<Option<(M, Record)>, StateError> {
    let Some(last) = view.checkpoint() else { return Ok(None) };
    let record: Record = decode(&last.record).map_err(unreadable)?;
    let mut saved = Vec::with_capacity(record.bytes as usize);
    for pair in view.scan(Bound::Unbounded) {
        saved.extend_from_slice(&pair?.1);
    }
    if saved.len() as u64 != record.bytes {
        return Err(StateError::Damaged("a part of the saved state is missing".to_owned()));
    }
    let machine = M::restore(&saved).map_err(unreadable)?;
    Ok(Some((machine, record)))
}

/// Saves a clone of the state on the checkpoint thread.
pub(crate) struct SaveJob<M> {
    store: Arc<dyn StateStore>,
    meta: SnapshotMeta,
    roster: Roster,
    /// The state to save, shared by all copies of this job. If a save fails because the disk is
    /// full, another copy of the job retries the save and reuses the encoded bytes.
    state: Arc<Mutex<Option<Unsaved<M>>>>,
    saved_bytes: Arc<AtomicUsize>,
}

enum Unsaved<M> {
    Machine(M),
    Converted(Bytes),
}

impl<M: Machine> SaveJob<M> {
    pub(crate) fn new(
        store: Arc<dyn StateStore>,
        meta: SnapshotMeta,
        roster: Roster,
        machine: M,
        saved_bytes: Arc<AtomicUsize>,
    ) -> Self {
        let state = Arc::new(Mutex::new(Some(Unsaved::Machine(machine))));
        Self { store, meta, roster, state, saved_bytes }
    }

    fn convert(&self) -> Result<Bytes, StateError> {
        let failed = |why: SaveError| StateError::Engine(Arc::new(Unsavable(why)));
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let saved = match state.take() {
            Some(Unsaved::Machine(machine)) => {
                let saved = machine.save().map_err(failed)?;
                drop(machine);
                // After this save, the node deletes the log entries that the state includes. So
                // first make sure that the state can be restored from these bytes.
                M::restore(&saved).map(drop).map_err(failed)?;
                Bytes::from(saved)
            }
            Some(Unsaved::Converted(saved)) => saved,
            None => return Err(StateError::Closed),
        };
        *state = Some(Unsaved::Converted(saved.clone()));
        Ok(saved)
    }
}

/// The state machine cannot save its state.
#[derive(Debug, thiserror::Error)]
#[error("the state machine cannot save and restore its state: {0}; the log keeps all commands")]
struct Unsavable(SaveError);

impl<M: Machine> Job for SaveJob<M> {
    fn run(self: Box<Self>) -> Result<(), StateError> {
        let saved = self.convert()?;
        let before = match self.store.checkpoint() {
            Some(last) => decode::<Record>(&last.record).map_err(unreadable)?.pieces(),
            None => 0,
        };
        let record = Record { roster: self.roster.clone(), bytes: saved.len() as u64 };
        let after = record.pieces();
        let record = encode(&record).map_err(unreadable)?.into();
        let meta = SnapshotMeta { generation: self.store.generation(), ..self.meta.clone() };
        let mut run = (0..after.max(before)).map(|piece| {
            let from = piece as usize * PIECE_BYTES;
            let content =
                (piece < after).then(|| saved.slice(from..saved.len().min(from + PIECE_BYTES)));
            (Bytes::copy_from_slice(&piece.to_be_bytes()), content)
        });
        self.store.ingest(Checkpoint { meta, record }, &mut run)?;
        self.saved_bytes.store(saved.len(), Ordering::Relaxed);
        Ok(())
    }

    fn again(&self) -> Option<Box<dyn Job>> {
        Some(Box::new(Self {
            store: Arc::clone(&self.store),
            meta: self.meta.clone(),
            roster: self.roster.clone(),
            state: Arc::clone(&self.state),
            saved_bytes: Arc::clone(&self.saved_bytes),
        }))
    }
}

impl<M> fmt::Debug for SaveJob<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SaveJob").field("slot", &self.meta.slot).finish_non_exhaustive()
    }
}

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
    Machine, StartError,
    ledger::{Lanes, Ledger},
    machine::{SaveError, decode, encode_onto, restore_whole},
    roster::Roster,
};

/// The version number of the format in which this module saves a state.
pub(crate) const FORMAT: u32 = 2;
/// The length of the pieces in which a state is stored. The last piece can be shorter.
const PIECE_BYTES: usize = 64 << 10;
/// Begins a record that has a version. MessagePack never uses this byte. So a node that does not
/// know versions refuses the record, and cannot misread the state. A record with lanes
/// begins with this byte twice. A node that does not know lanes would drop them, and would later
/// apply a repeated command.
const VERSIONED: u8 = 0xc1;

/// Describes the state in a checkpoint. The pieces of the state are stored under the 4-byte keys 0,
/// 1, 2 and so on.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) roster: Roster,
    /// The length of the saved state.
    pub(crate) bytes: u64,
    /// The [`Machine::STATE_VERSION`] of the program that saved the state.
    #[serde(default)]
    pub(crate) version: u32,
    #[serde(default, skip_serializing_if = "Lanes::is_empty")]
    lanes: Lanes,
}

impl Record {
    pub(crate) fn into_ledger(self) -> Ledger {
        Ledger { roster: self.roster, lanes: self.lanes }
    }

    fn read(bytes: &[u8]) -> Result<Self, StateError> {
        let ([VERSIONED, VERSIONED, record @ ..] | [VERSIONED, record @ ..] | record) = bytes;
        decode(record).map_err(unreadable)
    }

    fn write(&self) -> Result<Bytes, StateError> {
        let marks = if self.lanes.is_empty() { usize::from(self.version > 0) } else { 2 };
        Ok(encode_onto(vec![VERSIONED; marks], self).map_err(unreadable)?.into())
    }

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
    Record::read(record).map(drop)
}

/// A saved state that is complete, but not restored yet.
pub(crate) struct Saved {
    pub(crate) record: Record,
    bytes: Vec<u8>,
}

impl Saved {
    /// A state without a group.
    pub(crate) fn detached(version: u32, bytes: Vec<u8>) -> Self {
        let record = Record { bytes: bytes.len() as u64, version, ..Record::default() };
        Self { record, bytes }
    }

    /// Creates the state, and migrates it if it is older than the program.
    pub(crate) fn restore<M: Machine>(&self) -> Result<M, SaveError> {
        let (saved, own) = (self.record.version, M::STATE_VERSION);
        if saved > own {
            return Err(SaveError::new(format!(
                "it has the version {saved}, but this program knows only {own}; upgrade the \
                 program on this node"
            )));
        }
        let restored = if saved < own {
            M::migrate_state(saved, &self.bytes)
        } else {
            restore_whole(&self.bytes)
        };
        restored.map_err(|why| {
            SaveError::new(format!(
                "{why}; it has the version {saved}; if a newer program has saved it, upgrade the \
                 program on this node; otherwise convert it in `Machine::migrate_state`, with a \
                 `STATE_VERSION` above {saved}"
            ))
        })
    }

    /// Like [`restore`](Self::restore), for the node's own state.
    pub(crate) fn restore_at_start<M: Machine>(&self) -> Result<M, StartError> {
        if self.record.version == 0 && M::STATE_VERSION == 0 {
            // Without versions, a changed type looks like damage.
            return Ok(restore_whole(&self.bytes).map_err(unreadable)?);
        }
        self.restore().map_err(|why| StartError::Incompatible(why.to_string()))
    }
}

/// Reads the saved state. `None` if there is none.
pub(crate) fn load(view: &dyn StateView) -> Result<Option<Saved>, StateError> {
    let Some(last) = view.checkpoint() else { return Ok(None) };
    let record = Record::read(&last.record)?;
    let mut saved = Vec::with_capacity(record.bytes as usize);
    for pair in view.scan(Bound::Unbounded) {
        saved.extend_from_slice(&pair?.1);
    }
    if saved.len() as u64 != record.bytes {
        return Err(StateError::Damaged("a part of the saved state is missing".to_owned()));
    }
    Ok(Some(Saved { record, bytes: saved }))
}

/// Saves a clone of the state on the checkpoint thread.
pub(crate) struct SaveJob<M> {
    store: Arc<dyn StateStore>,
    meta: SnapshotMeta,
    ledger: Ledger,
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
        ledger: Ledger,
        machine: M,
        saved_bytes: Arc<AtomicUsize>,
    ) -> Self {
        let state = Arc::new(Mutex::new(Some(Unsaved::Machine(machine))));
        Self { store, meta, ledger, state, saved_bytes }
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
                let restore = if M::STATE_VERSION > 0 { restore_whole::<M> } else { M::restore };
                restore(&saved).map(drop).map_err(failed)?;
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
            Some(last) => Record::read(&last.record)?.pieces(),
            None => 0,
        };
        let Ledger { roster, lanes } = self.ledger.clone();
        let record = Record { roster, lanes, bytes: saved.len() as u64, version: M::STATE_VERSION };
        let after = record.pieces();
        let record = record.write()?;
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
            ledger: self.ledger.clone(),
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::encode;

    #[test]
    fn a_node_that_knows_no_versions_reads_only_version_zero() {
        #[derive(Default, Serialize, Deserialize)]
        struct Released {
            roster: Roster,
            bytes: u64,
        }
        assert_eq!(Record::read(&encode(&Released::default()).unwrap()).unwrap().version, 0);
        for version in [0, 1] {
            let record = Record { version, ..Record::default() }.write().unwrap();
            assert_eq!(Record::read(&record).unwrap().version, version);
            assert_eq!(decode::<Released>(&record).is_ok(), version == 0);
        }
    }

    #[test]
    fn a_node_that_knows_no_lanes_refuses_a_record_with_lanes() {
        let lanes = Lanes::from([(1, Default::default())]);
        let record = Record { lanes, ..Record::default() }.write().unwrap();
        assert_eq!(Record::read(&record).unwrap().lanes.len(), 1);
        assert!(decode::<Record>(record.strip_prefix(&[VERSIONED]).unwrap()).is_err());
    }
}

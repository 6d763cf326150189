//! Runs a [`FileMachine`] as a [`StateMachine`].
//!
//! The file changes in place, so a checkpoint only syncs it. Its position is an encoded
//! [`SnapshotMeta`]. Each generation has a directory with its number as the name.

use std::{
    fmt, io, mem,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard},
};

use conclave_consensus::{Entry, Kind, ProposalId, Slot, SnapshotMeta};
use conclave_storage::{Job, Replies, SnapshotSink, SnapshotSource, StateError, StateMachine};

use super::transfer::{Arriving, Sending};
use crate::{
    FileMachine, StorageError,
    commands::{ToReply, apply_command},
    disk::{create_directory, damaged, remove_entries, state_error, sync_directory},
    gate::Gate,
    in_memory::ENTRY_BYTES,
    probe::Recording,
    state::advance,
    verdict::Verdict,
};

/// The name of the file in the directory of a generation.
pub(super) const DATA: &str = "data";

/// The lock is poisoned after a command has failed.
pub(super) type SharedFile<F> = Arc<Mutex<OpenFile<F>>>;

pub(super) struct OpenFile<F> {
    pub(super) machine: F,
    /// The last applied entry. The stored position is that of the last command or sync.
    pub(super) at: SnapshotMeta,
}

impl<F: FileMachine> OpenFile<F> {
    fn open(directory: &Path, generation: u64) -> Result<Self, StateError> {
        let own = directory.join(generation.to_string());
        if generation > 0 && !own.join(DATA).exists() {
            return Err(StateError::NoGeneration(generation));
        }
        create_directory(&own).map_err(state_error)?;
        let mut machine = F::open(&own.join(DATA)).map_err(failed)?;
        let position = machine.position().map_err(failed)?;
        let mut at = SnapshotMeta::default();
        if !position.is_empty() {
            at = SnapshotMeta::decode(&position).map_err(damaged)?;
            // After `kill -9`, the file can have transactions that only the kernel's cache holds.
            // The node is about to rely on them.
            machine.sync(&position).map_err(failed)?;
        }
        sync_directory(&own).map_err(state_error)?;
        Ok(Self { machine, at: SnapshotMeta { generation, ..at } })
    }
}

pub(super) fn failed(why: StorageError) -> StateError {
    match why.downcast::<io::Error>() {
        Ok(why) => state_error(*why),
        Err(why) => StateError::Engine(why.into()),
    }
}

pub(super) struct FileState<F: FileMachine> {
    file: SharedFile<F>,
    directory: PathBuf,
    to_reply: ToReply<F::Reply>,
    verdict: Verdict,
    /// The caller of `apply` and `install` has closed the gate. The other methods close it.
    gate: Arc<Gate>,
    /// A copy of the position in `file`, so that a slow reader delays only the next command.
    applied: Slot,
    generation: u64,
    /// The size of the commands since the last sync.
    pending_bytes: usize,
    /// How many of the `pending_bytes` the running checkpoint syncs.
    saving_bytes: Option<usize>,
    /// Whether `apply` has shown that it stores the position.
    is_proven: bool,
    pub(super) recording: Option<Recording>,
}

impl<F: FileMachine> FileState<F> {
    pub(super) fn open(
        directory: &Path,
        generation: u64,
        to_reply: ToReply<F::Reply>,
        verdict: Verdict,
        gate: Arc<Gate>,
    ) -> Result<Self, StateError> {
        let file = OpenFile::open(directory, generation)?;
        let own = generation.to_string();
        remove_entries(directory, |name| name != own).map_err(state_error)?;
        Ok(Self {
            applied: file.at.slot,
            file: Arc::new(Mutex::new(file)),
            directory: directory.to_owned(),
            to_reply,
            verdict,
            gate,
            generation,
            pending_bytes: 0,
            saving_bytes: None,
            is_proven: false,
            recording: None,
        })
    }

    pub(super) fn file(&self) -> SharedFile<F> {
        Arc::clone(&self.file)
    }

    fn apply_entry(&self, entry: &Entry) -> Option<F::Reply> {
        let Ok(mut file) = self.file.lock() else {
            self.verdict.fail("the state machine has panicked before".to_owned())
        };
        advance(&mut file.at, entry);
        if entry.kind != Kind::Command {
            return None;
        }
        if let Some(recording) = &self.recording {
            recording.add(entry);
        }
        let position = file.at.encode();
        let applied = apply_command(entry, &self.verdict, |command| {
            let reply = file.machine.apply(command, &position)?;
            if !self.is_proven && file.machine.position()? != position {
                return Err("`FileMachine::apply` has not stored the position".into());
            }
            Ok::<_, StorageError>(reply)
        });
        Some(applied.unwrap_or_else(|why| {
            self.verdict.fail(format!("cannot apply the command in slot {}: {why}", entry.slot))
        }))
    }

    /// Removes the directories of all generations but the current one.
    fn remove_other_generations(&self) -> Result<(), StateError> {
        let is_other = |name: &str| name.parse().is_ok_and(|other: u64| other != self.generation);
        remove_entries(&self.directory, is_other).map_err(state_error)
    }
}

fn lock<F>(file: &SharedFile<F>) -> Result<MutexGuard<'_, OpenFile<F>>, StateError> {
    file.lock().map_err(|_| StateError::Closed)
}

impl<F: FileMachine> StateMachine for FileState<F> {
    fn apply(
        &mut self,
        entries: &[Entry],
        waits: &dyn Fn(ProposalId) -> bool,
        replies: &mut Replies,
    ) {
        for entry in entries {
            let reply = self.apply_entry(entry);
            self.applied = entry.slot;
            self.pending_bytes += entry.payload.len() + ENTRY_BYTES;
            self.is_proven |= reply.is_some();
            if let Some(reply) = reply
                && waits(entry.id)
            {
                replies.push((entry.id, (self.to_reply)(reply)));
            }
        }
    }

    fn last_applied(&self) -> Option<Slot> {
        Some(self.applied)
    }

    fn pending_bytes(&self) -> usize {
        self.pending_bytes
    }

    fn checkpoint(&mut self, meta: SnapshotMeta) -> Option<Box<dyn Job>> {
        if self.saving_bytes.is_some() {
            return None;
        }
        let _closed = self.gate.close();
        lock(&self.file).ok()?.at = SnapshotMeta { generation: self.generation, ..meta };
        self.applied = meta.slot;
        self.saving_bytes = Some(self.pending_bytes);
        Some(Box::new(Syncing(self.file(), Arc::clone(&self.gate))))
    }

    fn checkpointed(&mut self) {
        self.pending_bytes -= self.saving_bytes.take().unwrap_or(0);
    }

    /// The snapshot has the current state, because the file has no older one.
    fn snapshot(&self) -> Option<Box<dyn SnapshotSource>> {
        let _closed = self.gate.close();
        let file = lock(&self.file).ok()?;
        if file.at.slot == Slot(0) {
            return None;
        }
        Some(Box::new(Sending::new(
            file.at.clone(),
            file.machine.freeze(),
            self.directory.join(DATA),
        )))
    }

    fn receive(&self, generation: u64) -> Result<Box<dyn SnapshotSink>, StateError> {
        if generation == self.generation {
            return Err(StateError::InUse(generation));
        }
        self.remove_other_generations()?;
        let complete = |path: &Path, position: &[u8]| F::open(path)?.sync(position);
        Ok(Box::new(Arriving::new(&self.directory, generation, complete).map_err(state_error)?))
    }

    fn install(&mut self, meta: &SnapshotMeta) -> Result<(), StateError> {
        let new = OpenFile::open(&self.directory, meta.generation)?;
        self.applied = new.at.slot;
        let old = mem::replace(&mut *lock(&self.file)?, new);
        drop(old);
        self.generation = meta.generation;
        self.pending_bytes = 0;
        self.saving_bytes = None;
        self.remove_other_generations()
    }
}

impl<F: FileMachine> fmt::Debug for FileState<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileState").field("directory", &self.directory).finish_non_exhaustive()
    }
}

struct Syncing<F>(SharedFile<F>, Arc<Gate>);

impl<F: FileMachine> Job for Syncing<F> {
    fn run(self: Box<Self>) -> Result<(), StateError> {
        let _closed = self.1.close();
        let mut file = lock(&self.0)?;
        let position = file.at.encode();
        file.machine.sync(&position).map_err(failed)
    }

    fn again(&self) -> Option<Box<dyn Job>> {
        Some(Box::new(Self(Arc::clone(&self.0), Arc::clone(&self.1))))
    }
}

impl<F> fmt::Debug for Syncing<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Syncing").finish_non_exhaustive()
    }
}

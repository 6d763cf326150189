//! Stores the ledger beside a state machine that has its own files.
//!
//! A *mark* is the ledger at one log position. Two files cannot change in one atomic step, so the
//! file `ledger/<generation>` has up to two marks: that of the last checkpoint, and that of the
//! running one. A checkpoint writes this file first, and then runs the machine's job. After a
//! crash, the node continues with the newest mark that the machine has reached.
//!
//! A snapshot is one piece with a mark, followed by the machine's pieces.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
};

use bytes::Bytes;
use conclave_consensus::{Ballot, Membership, Slot, SnapshotMeta};
use conclave_storage::{Job, SnapshotSink, SnapshotSource, StateError, StateMachine};
use serde::{Deserialize, Serialize};

use crate::{
    StartError, State,
    commands::Codec,
    disk::{damaged, ledger_directory, remove_entries, state_error},
    first_state,
    ledger::Ledger,
    machine::{decode, encode},
    sealed, snapshot_file,
    state::{Keeper, Opened, Purpose, Reader, Site, slot_of},
};

const MAGIC: &[u8] = b"conclave-embed ledger, format 1\n";

#[derive(Clone, Debug)]
struct Mark {
    meta: SnapshotMeta,
    ledger: Ledger,
}

/// The form of a [`Mark`] in a file and in a snapshot.
#[derive(Serialize, Deserialize)]
struct StoredMark {
    meta: Vec<u8>,
    ledger: Ledger,
}

fn encode_marks(marks: &[&Mark]) -> Result<Vec<u8>, StateError> {
    let store = |mark: &&Mark| StoredMark {
        meta: mark.meta.encode().to_vec(),
        ledger: mark.ledger.clone(),
    };
    encode(&marks.iter().map(store).collect::<Vec<_>>()).map_err(damaged)
}

/// Returns the marks as those of `generation`.
fn decode_marks(bytes: &[u8], generation: u64) -> Result<Vec<Mark>, StateError> {
    let stored: Vec<StoredMark> = decode(bytes).map_err(damaged)?;
    let restore = |StoredMark { meta, ledger }| {
        let meta = SnapshotMeta::decode(&meta).map_err(damaged)?;
        Ok(Mark { meta: SnapshotMeta { generation, ..meta }, ledger })
    };
    stored.into_iter().map(restore).collect()
}

/// Replaces the file of the marks' generation. The oldest mark comes first.
fn write_marks(directory: &Path, marks: &[&Mark]) -> Result<(), StateError> {
    let path = directory.join(marks[0].meta.generation.to_string());
    sealed::write(&path, &[MAGIC, &encode_marks(marks)?]).map_err(state_error)
}

/// `None` if the generation has no file.
fn read_marks(directory: &Path, generation: u64) -> Result<Option<Vec<Mark>>, StateError> {
    let path = directory.join(generation.to_string());
    let file = match fs::read(&path) {
        Err(why) if why.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file.map_err(state_error)?,
    };
    let content = sealed::content(&file).and_then(|content| content.strip_prefix(MAGIC));
    let content = content.ok_or_else(|| damaged(format!("{} is unreadable", path.display())))?;
    decode_marks(content, generation).map(Some)
}

/// The finished snapshots by generation: each one's mark, and the machine's own position.
type Finished = Arc<Mutex<BTreeMap<u64, (Mark, SnapshotMeta)>>>;

#[derive(Debug)]
pub(crate) struct Beside {
    machine: Box<dyn StateMachine>,
    directory: PathBuf,
    durable: Arc<Mark>,
    running: Option<Arc<Mark>>,
    finished: Finished,
}

impl Beside {
    pub(crate) fn open<S: State>(
        mut machine: Box<dyn StateMachine>,
        site: &Site<'_>,
        codec: Arc<dyn Codec<S::Command, S::Reply>>,
        reader: Arc<dyn Reader<S::View>>,
    ) -> Result<Opened<S>, StartError> {
        let directory = ledger_directory(site.directory)?;
        let slot = slot_of(&*machine);
        let mark = match &site.purpose {
            Purpose::Begin | Purpose::Plant(_) if slot > Slot(0) => {
                let why = format!(
                    "the node is new, but its state machine already ends at slot {slot}; keep the \
                     machine's files in `Storage::directory`, and use `Builder::restore` to begin \
                     with data"
                );
                return Err(StartError::Open(why.into()));
            }
            Purpose::Plant(members) => {
                let mark = plant(&mut *machine, site, members.clone())?;
                write_marks(&directory, &[&mark])?;
                mark
            }
            _ => find_mark(&directory, site, slot)?,
        };
        let saved = (mark.meta.slot > Slot(0)).then(|| mark.meta.clone());
        let ledger = mark.ledger.clone();
        let durable = Arc::new(mark);
        let keeper = Self { machine, directory, durable, running: None, finished: Arc::default() };
        keeper.remove_other_files()?;
        Ok(Opened { keeper: Box::new(keeper), saved, ledger, codec, reader, digests: None })
    }

    fn remove_other_files(&self) -> Result<(), StateError> {
        let own = self.durable.meta.generation.to_string();
        remove_entries(&self.directory, |name| name != own).map_err(state_error)
    }
}

/// The newest mark that a machine at `slot` has reached.
fn find_mark(directory: &Path, site: &Site<'_>, slot: Slot) -> Result<Mark, StateError> {
    let Some(marks) = read_marks(directory, site.generation)? else {
        if site.generation > 0 {
            return Err(StateError::NoGeneration(site.generation));
        }
        let ledger = Ledger::of(site.assignment.founders.clone());
        return Ok(Mark { meta: SnapshotMeta::default(), ledger });
    };
    marks.into_iter().rfind(|mark| mark.meta.slot <= slot).ok_or_else(|| {
        damaged(format!(
            "the state machine ends at slot {slot}, so it has lost a completed checkpoint; start \
             the node with an empty directory, and call `add` on a member"
        ))
    })
}

/// Installs the first state as a snapshot. The new group continues the slots of the old one, but
/// has its own members and terms.
fn plant(
    machine: &mut dyn StateMachine,
    site: &Site<'_>,
    config: Membership,
) -> Result<Mark, StartError> {
    let mut sink = machine.receive(1)?;
    let path = first_state::path(site.directory);
    let mut pieces = snapshot_file::Pieces::open(&path).map_err(state_error)?;
    while let Some(piece) = pieces.next().map_err(state_error)? {
        sink.piece(piece)?;
    }
    let received = sink.finish()?;
    machine.install(&received)?;
    let meta = SnapshotMeta { ballot: Ballot::term(1), config, ..received };
    Ok(Mark { meta, ledger: Ledger::of(site.assignment.founders.clone()) })
}

impl Keeper for Beside {
    fn machine(&self) -> &dyn StateMachine {
        &*self.machine
    }

    fn machine_mut(&mut self) -> &mut dyn StateMachine {
        &mut *self.machine
    }

    fn begin_checkpoint(&mut self, meta: SnapshotMeta, ledger: &Ledger) -> Option<Box<dyn Job>> {
        let meta = SnapshotMeta { generation: self.durable.meta.generation, ..meta };
        let machine_job = self.machine.checkpoint(meta.clone())?;
        let running = Arc::new(Mark { meta, ledger: ledger.clone() });
        let marks = [Arc::clone(&self.durable), Arc::clone(&running)];
        self.running = Some(running);
        Some(Box::new(Saving { directory: self.directory.clone(), marks, machine_job }))
    }

    fn end_checkpoint(&mut self) {
        self.machine.checkpointed();
        if let Some(running) = self.running.take() {
            self.durable = running;
        }
    }

    fn send_snapshot(&self, at: &SnapshotMeta, ledger: &Ledger) -> Option<Box<dyn SnapshotSource>> {
        // Before the first checkpoint, `at` can lack the members.
        if self.durable.meta.slot == Slot(0) {
            return None;
        }
        let pieces = self.machine.snapshot()?;
        let slot = pieces.meta().slot;
        // A file sends its current state. With an older ledger, the receiver would skip the newest
        // commands, and would lack their replies.
        let mark = if at.slot <= slot {
            Arc::new(Mark { meta: at.clone(), ledger: ledger.clone() })
        } else {
            let running = self.running.as_ref().filter(|mark| mark.meta.slot <= slot);
            Arc::clone(running.unwrap_or(&self.durable))
        };
        Some(Box::new(Sending { mark, has_begun: false, pieces }))
    }

    fn receive_snapshot(&self, generation: u64) -> Result<Box<dyn SnapshotSink>, StateError> {
        Ok(Box::new(Arriving {
            pieces: self.machine.receive(generation)?,
            mark: None,
            generation,
            directory: self.directory.clone(),
            finished: Arc::clone(&self.finished),
        }))
    }

    fn install_snapshot(&mut self, meta: &SnapshotMeta) -> Result<Ledger, StateError> {
        let generation = meta.generation;
        let mut finished = self.finished.lock().unwrap_or_else(PoisonError::into_inner);
        let found = finished.remove(&generation);
        finished.clear();
        drop(finished);
        let (mark, of_machine) = found.ok_or(StateError::NoGeneration(generation))?;
        self.machine.install(&of_machine)?;
        self.durable = Arc::new(mark);
        self.running = None;
        self.remove_other_files()?;
        Ok(self.durable.ledger.clone())
    }
}

#[derive(Debug)]
struct Saving {
    directory: PathBuf,
    marks: [Arc<Mark>; 2],
    machine_job: Box<dyn Job>,
}

impl Job for Saving {
    fn run(self: Box<Self>) -> Result<(), StateError> {
        write_marks(&self.directory, &[&self.marks[0], &self.marks[1]])?;
        self.machine_job.run()
    }

    fn again(&self) -> Option<Box<dyn Job>> {
        let machine_job = self.machine_job.again()?;
        let directory = self.directory.clone();
        Some(Box::new(Self { directory, marks: self.marks.clone(), machine_job }))
    }
}

#[derive(Debug)]
struct Sending {
    mark: Arc<Mark>,
    has_begun: bool,
    pieces: Box<dyn SnapshotSource>,
}

impl SnapshotSource for Sending {
    fn meta(&self) -> SnapshotMeta {
        self.mark.meta.clone()
    }

    fn next(&mut self, bytes_max: usize) -> Result<Option<Bytes>, StateError> {
        if self.has_begun {
            return self.pieces.next(bytes_max);
        }
        self.has_begun = true;
        Ok(Some(encode_marks(&[&self.mark])?.into()))
    }
}

#[derive(Debug)]
struct Arriving {
    pieces: Box<dyn SnapshotSink>,
    mark: Option<Mark>,
    generation: u64,
    directory: PathBuf,
    finished: Finished,
}

impl SnapshotSink for Arriving {
    fn piece(&mut self, bytes: Bytes) -> Result<(), StateError> {
        if self.mark.is_some() {
            return self.pieces.piece(bytes);
        }
        self.mark = decode_marks(&bytes, self.generation)?.pop();
        Ok(())
    }

    fn finish(self: Box<Self>) -> Result<SnapshotMeta, StateError> {
        let mark = self.mark.ok_or_else(|| damaged("a snapshot has no ledger"))?;
        let of_machine = self.pieces.finish()?;
        if of_machine.slot < mark.meta.slot {
            return Err(damaged("a state machine has sent less than its last checkpoint"));
        }
        write_marks(&self.directory, &[&mark])?;
        let meta = mark.meta.clone();
        let mut finished = self.finished.lock().unwrap_or_else(PoisonError::into_inner);
        finished.insert(self.generation, (mark, of_machine));
        Ok(meta)
    }
}

#[cfg(test)]
mod tests {
    use conclave_storage::{
        MapMachine,
        conformance::{OpenedMachine, state_machine},
    };

    use super::*;
    use crate::{
        Engine, OnDisk, claim::Claim, identity::Assignment, once::Calls, replicated::Replicated,
        roster::Roster, state::Form,
    };

    #[test]
    fn a_map_with_its_ledger_passes_the_suite_for_state_machines() {
        let assignment =
            Assignment::of_founder(1, Engine::Raft, Form::OnDisk, Roster::default(), 1);
        // The first byte marks a command of the program.
        let commands = ["\0a1", "\0b2", "\0a3", "\0c4", "\0b5", "\0d6"];
        state_machine(tempfile::tempdir().unwrap().path(), &commands, |directory, generation| {
            let state = OnDisk::new(|storage| {
                Ok(MapMachine::open(storage.store()?, |map, command| {
                    let old = map.get(&command[..1])?;
                    map.put(&command[..1], command.to_vec())?;
                    Ok(old.unwrap_or_default())
                }))
            });
            let site = Site::new(directory, generation, &assignment, Purpose::Resume);
            let opened = state.adapter().open(&site).unwrap();
            let saved = opened.saved.clone();
            let claim = Claim::lock(directory, Arc::default()).unwrap();
            let (machine, access) = Replicated::new(opened, &site, Calls::new(1, 1), claim);
            let list =
                move || access.reader.read(|reader| reader.read(|map| map.list("")).unwrap());
            OpenedMachine { machine: Box::new(machine), saved, contents: Box::new(list) }
        });
    }
}

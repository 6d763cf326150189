//! The suite accepts a right machine, and names the mistake of each wrong one.

use std::{
    collections::BTreeMap,
    fs,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use conclave_consensus::{Entry, Kind, Membership, ProposalId, Slot, SnapshotMeta};
use parking_lot::Mutex;

use super::{OpenedMachine, state_machine};
use crate::{Job, Replies, SnapshotSink, SnapshotSource, StateError, StateMachine};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Mistake {
    None,
    ClockInState,
    ClockInReply,
    AppliesEveryKind,
    SkipsUnawaited,
    CountsOnlyCommands,
    SavesWhenTheJobRuns,
    SavesNothing,
    ForgetsMembers,
    KeepsPendingBytes,
    UnloadsForGood,
    SendsCurrentState,
    SendsEmptyPiece,
    KeepsSendersGeneration,
    InstallsAtFinish,
    MergesSnapshot,
    OpensNewestGeneration,
    AcceptsHalfASnapshot,
}

type Words = BTreeMap<String, String>;

/// A map in one file for each generation. The command `a=1` sets a word, and `a=` removes it.
#[derive(Clone, Debug)]
struct Dictionary {
    mistake: Mistake,
    directory: PathBuf,
    generation: u64,
    words: Arc<Mutex<Words>>,
    applied: Slot,
    pending_bytes: usize,
}

fn clock() -> u64 {
    static TICKS: AtomicU64 = AtomicU64::new(0);
    TICKS.fetch_add(1, Ordering::Relaxed)
}

fn encode(meta: &SnapshotMeta, words: &Words) -> Vec<u8> {
    let lines: String = words.iter().map(|(word, meaning)| format!("{word}={meaning}\n")).collect();
    [&meta.encode(), lines.as_bytes(), b"."].concat()
}

fn decode(mut file: &[u8]) -> Option<(SnapshotMeta, Words)> {
    let meta = SnapshotMeta::decode_from(&mut file).ok()?;
    let lines = str::from_utf8(file).ok()?.strip_suffix('.')?.lines();
    let pairs = lines.filter_map(|line| line.split_once('='));
    Some((meta, pairs.map(|(word, meaning)| (word.to_owned(), meaning.to_owned())).collect()))
}

impl Dictionary {
    fn open(mistake: Mistake, directory: &Path, mut generation: u64) -> OpenedMachine<Words> {
        if mistake == Mistake::OpensNewestGeneration {
            let newest = (0..10).rfind(|number| directory.join(number.to_string()).exists());
            generation = newest.unwrap_or(0);
        }
        let mut machine = Self {
            mistake,
            directory: directory.to_owned(),
            generation,
            words: Arc::default(),
            applied: Slot(0),
            pending_bytes: 0,
        };
        let (saved, words) = machine.read(generation).unzip();
        *machine.words.lock() = words.unwrap_or_default();
        machine.applied = saved.as_ref().map_or(Slot(0), |meta| meta.slot);
        let words = Arc::clone(&machine.words);
        let contents = Box::new(move || words.lock().clone());
        OpenedMachine { machine: Box::new(machine), saved, contents }
    }

    fn read(&self, generation: u64) -> Option<(SnapshotMeta, Words)> {
        decode(&fs::read(self.directory.join(generation.to_string())).ok()?)
    }

    fn write(&self, meta: &SnapshotMeta, words: &Words) {
        fs::write(self.directory.join(meta.generation.to_string()), encode(meta, words)).unwrap();
    }

    fn execute(&self, command: &[u8]) -> String {
        let mut words = self.words.lock();
        let before = match String::from_utf8_lossy(command).split_once('=') {
            Some((word, "")) => words.remove(word),
            Some((word, _)) if self.mistake == Mistake::ClockInState => {
                words.insert(word.to_owned(), clock().to_string())
            }
            Some((word, meaning)) => words.insert(word.to_owned(), meaning.to_owned()),
            None => words.insert("invalid".to_owned(), command.len().to_string()),
        };
        if self.mistake == Mistake::ClockInReply {
            return clock().to_string();
        }
        before.unwrap_or_default()
    }
}

impl StateMachine for Dictionary {
    fn apply(
        &mut self,
        entries: &[Entry],
        waits: &dyn Fn(ProposalId) -> bool,
        replies: &mut Replies,
    ) {
        for entry in entries {
            let is_command = entry.kind == Kind::Command;
            if is_command || self.mistake != Mistake::CountsOnlyCommands {
                self.applied = entry.slot;
            }
            let is_skipped = self.mistake == Mistake::SkipsUnawaited && !waits(entry.id);
            if (is_command || self.mistake == Mistake::AppliesEveryKind) && !is_skipped {
                self.pending_bytes += entry.payload.len();
                replies.push((entry.id, self.execute(&entry.payload).into()));
            }
        }
    }

    fn last_applied(&self) -> Option<Slot> {
        Some(self.applied)
    }

    fn pending_bytes(&self) -> usize {
        self.pending_bytes
    }

    fn checkpoint(&mut self, mut meta: SnapshotMeta) -> Option<Box<dyn Job>> {
        if self.mistake == Mistake::ForgetsMembers {
            meta.config = Membership::default();
        }
        Some(Box::new(Save(self.clone(), meta, self.words.lock().clone())))
    }

    fn checkpointed(&mut self) {
        if self.mistake != Mistake::KeepsPendingBytes {
            self.pending_bytes = 0;
        }
    }

    fn unload(&mut self) {
        if self.mistake == Mistake::UnloadsForGood {
            self.words.lock().clear();
        }
    }

    fn snapshot(&self) -> Option<Box<dyn SnapshotSource>> {
        let (meta, mut words) = self.read(self.generation)?;
        if self.mistake == Mistake::SendsCurrentState {
            words = self.words.lock().clone();
        }
        let file = encode(&meta, &words).into();
        Some(Box::new(Sending { meta, file, adds_empty: self.mistake == Mistake::SendsEmptyPiece }))
    }

    fn receive(&self, generation: u64) -> Result<Box<dyn SnapshotSink>, StateError> {
        Ok(Box::new(Receiving { machine: self.clone(), generation, file: Vec::new() }))
    }

    fn install(&mut self, meta: &SnapshotMeta) -> Result<(), StateError> {
        let (_, words) = self.read(meta.generation).unwrap();
        if self.mistake != Mistake::MergesSnapshot {
            self.words.lock().clear();
        }
        self.words.lock().extend(words);
        self.generation = meta.generation;
        self.applied = meta.slot;
        Ok(())
    }
}

#[derive(Debug)]
struct Save(Dictionary, SnapshotMeta, Words);

impl Job for Save {
    fn run(self: Box<Self>) -> Result<(), StateError> {
        let Self(machine, meta, frozen) = *self;
        match machine.mistake {
            Mistake::SavesNothing => {}
            Mistake::SavesWhenTheJobRuns => machine.write(&meta, &machine.words.lock()),
            _ => machine.write(&meta, &frozen),
        }
        Ok(())
    }
}

#[derive(Debug)]
struct Sending {
    meta: SnapshotMeta,
    file: Bytes,
    adds_empty: bool,
}

impl SnapshotSource for Sending {
    fn meta(&self) -> SnapshotMeta {
        self.meta.clone()
    }

    fn next(&mut self, bytes_max: usize) -> Result<Option<Bytes>, StateError> {
        let piece = self.file.split_to(bytes_max.min(self.file.len()));
        Ok((!piece.is_empty() || std::mem::take(&mut self.adds_empty)).then_some(piece))
    }
}

#[derive(Debug)]
struct Receiving {
    machine: Dictionary,
    generation: u64,
    file: Vec<u8>,
}

impl SnapshotSink for Receiving {
    fn piece(&mut self, bytes: Bytes) -> Result<(), StateError> {
        self.file.extend_from_slice(&bytes);
        Ok(())
    }

    fn finish(self: Box<Self>) -> Result<SnapshotMeta, StateError> {
        let Self { machine, generation, file } = *self;
        let (mut meta, words) = match decode(&file) {
            Some(whole) => whole,
            None if machine.mistake == Mistake::AcceptsHalfASnapshot => Default::default(),
            None => return Err(StateError::Damaged("a snapshot is incomplete".to_owned())),
        };
        if machine.mistake != Mistake::KeepsSendersGeneration {
            meta.generation = generation;
        }
        machine.write(&meta, &words);
        if machine.mistake == Mistake::InstallsAtFinish {
            *machine.words.lock() = words;
        }
        Ok(meta)
    }
}

const COMMANDS: [&str; 6] = ["a=1", "b=2", "a=", "nonsense", "b=3", "c=4"];

/// The message with which the suite refuses the machine.
fn verdict(mistake: Mistake, commands: &[&str]) -> Option<String> {
    let directory = tempfile::tempdir().unwrap();
    let open = |directory: &Path, generation| Dictionary::open(mistake, directory, generation);
    let run = AssertUnwindSafe(|| state_machine(directory.path(), commands, open));
    let panic = catch_unwind(run).err()?;
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    Some(text.unwrap_or_else(|| *panic.downcast::<String>().unwrap()))
}

#[test]
fn a_right_machine_passes() {
    assert_eq!(verdict(Mistake::None, &COMMANDS), None);
    assert_eq!(verdict(Mistake::None, &["a=1", "a=2", "a=3"]), None);
}

#[test]
fn each_wrong_machine_fails_with_the_rule_that_it_breaks() {
    for (mistake, rule) in [
        (Mistake::ClockInState, "the same state on every replica"),
        (Mistake::ClockInReply, "the same replies on every replica"),
        (Mistake::AppliesEveryKind, "the kind Noop must not change the state"),
        (Mistake::SkipsUnawaited, "if no client waits"),
        (Mistake::CountsOnlyCommands, "`last_applied` must"),
        (Mistake::SavesWhenTheJobRuns, "exactly the state at the saved slot"),
        (Mistake::SavesNothing, "the state after a restart must have a slot in 4..=8, but has 0"),
        (Mistake::ForgetsMembers, "must keep the ballot and the members"),
        (Mistake::KeepsPendingBytes, "`pending_bytes` must fall"),
        (Mistake::UnloadsForGood, "must lose no data"),
        (Mistake::SendsCurrentState, "the state at the slot of its `meta`"),
        (Mistake::SendsEmptyPiece, "no piece may be empty"),
        (Mistake::KeepsSendersGeneration, "the generation given to `receive`"),
        (Mistake::InstallsAtFinish, "unchanged until `install`"),
        (Mistake::MergesSnapshot, "must replace the whole state"),
        (Mistake::OpensNewestGeneration, "the state after a restart must have a slot in 3..=4"),
        (Mistake::AcceptsHalfASnapshot, "if the last piece is missing"),
    ] {
        let verdict = verdict(mistake, &COMMANDS).unwrap_or_default();
        assert!(verdict.contains(rule), "{mistake:?}: {verdict:?}");
    }
}

#[test]
fn commands_that_would_prove_nothing_are_refused() {
    assert!(verdict(Mistake::None, &["a=1"]).unwrap().contains("at least three"));
    assert!(verdict(Mistake::None, &["a=1", "a=1", "b=1"]).unwrap().contains("each third"));
}

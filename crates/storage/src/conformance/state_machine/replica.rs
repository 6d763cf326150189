//! Drives one state machine as the host does, and compares it with the recorded history.

use std::{
    cell::Cell,
    collections::BTreeMap,
    fmt, fs, iter,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use conclave_consensus::{
    Ballot, Entry, Kind, Membership, NodeId, ProposalId, ReplicaId, Slot, SnapshotMeta,
};

use super::OpenedMachine;
use crate::{Job, Replies, SnapshotSink, SnapshotSource, StateMachine};

/// The size is small, so that even a small state needs several pieces.
const PIECE_BYTES: usize = 64;

type Open<'a, T> = dyn Fn(&Path, u64) -> OpenedMachine<T> + 'a;

/// A log, and what one machine has made of it.
pub(super) struct History<'a, T> {
    directory: &'a Path,
    open: &'a Open<'a, T>,
    replicas: Cell<usize>,
    entries: Vec<Entry>,
    /// The state after each slot, beginning with slot 0.
    states: Vec<T>,
    replies: BTreeMap<ProposalId, Bytes>,
    /// The slot at which each third of the commands ends. Its entry is not a command.
    pub(super) thirds: [usize; 3],
}

fn voters(count: u64) -> Membership {
    Membership::of_voters((1..=count).map(|id| (ReplicaId(id), NodeId(id))))
}

/// In each third of the log, a new leader adds its empty entry, commands, and a member.
fn log_of(commands: &[Bytes]) -> (Vec<Entry>, [usize; 3]) {
    let mut entries = Vec::new();
    let thirds = [1, 2, 3].map(|third: usize| {
        let commands = &commands[commands.len() * (third - 1) / 3..commands.len() * third / 3];
        let contents = iter::once((Kind::Noop, Bytes::new()))
            .chain(commands.iter().map(|command| (Kind::Command, command.clone())))
            .chain([(Kind::Config, voters(1 + third as u64).encode())]);
        for (kind, payload) in contents {
            let slot = Slot(entries.len() as u64 + 1);
            let id = match kind {
                Kind::Command => ProposalId { node: NodeId(1), sequence: slot.0 },
                Kind::Noop | Kind::Config => ProposalId::NONE,
            };
            entries.push(Entry { slot, ballot: Ballot::term(third as u64), kind, id, payload });
        }
        entries.len()
    });
    (entries, thirds)
}

impl<'a, T: PartialEq + fmt::Debug> History<'a, T> {
    pub(super) fn record(directory: &'a Path, commands: &[Bytes], open: &'a Open<'a, T>) -> Self {
        assert!(commands.len() >= 3, "give the suite at least three commands");
        let (entries, thirds) = log_of(commands);
        let mut opened = open(&new_directory(directory, 0), 0);
        let mut states = vec![(opened.contents)()];
        let mut replies = BTreeMap::new();
        for entry in &entries {
            replies.extend(apply(&mut *opened.machine, std::slice::from_ref(entry), true));
            let state = (opened.contents)();
            assert!(
                entry.kind == Kind::Command || states.last() == Some(&state),
                "an entry of the kind {:?} must not change the state",
                entry.kind
            );
            states.push(state);
        }
        for (from, to) in iter::once(0).chain(thirds).zip(thirds) {
            assert!(
                states[from] != states[to],
                "each third of the commands must change the result of `contents`, or the suite \
                 cannot notice lost changes"
            );
        }
        Self { directory, open, replicas: Cell::new(0), entries, states, replies, thirds }
    }

    pub(super) fn new_replica(&self) -> Replica<'_, T> {
        self.replicas.update(|count| count + 1);
        let directory = new_directory(self.directory, self.replicas.get());
        let opened = (self.open)(&directory, 0);
        assert_eq!(opened.saved, None, "a machine in an empty directory must have no checkpoint");
        let replica =
            Replica { history: self, directory, opened, generation: 0, applied: 0, durable: 0 };
        replica.check_state("all new machines must begin with the same state");
        replica
    }

    fn position(&self, slot: usize, generation: u64) -> SnapshotMeta {
        let members = 1 + self.thirds.iter().filter(|end| **end <= slot).count();
        let ballot = self.entries[slot - 1].ballot;
        SnapshotMeta { slot: Slot(slot as u64), ballot, config: voters(members as u64), generation }
    }
}

fn new_directory(parent: &Path, number: usize) -> PathBuf {
    let directory = parent.join(format!("replica-{number}"));
    if let Err(error) = fs::create_dir(&directory) {
        panic!("give the suite an empty directory: cannot create {}: {error}", directory.display());
    }
    directory
}

/// Returns the replies, including the late ones.
fn apply(machine: &mut dyn StateMachine, entries: &[Entry], is_awaited: bool) -> Replies {
    if let Some(job) = machine.load() {
        job.run().expect("the job of `load` must succeed");
    }
    let mut replies = Vec::new();
    machine.apply(entries, &|id| is_awaited && !id.is_none(), &mut replies);
    replies.extend(machine.take_late_replies().replies);
    replies
}

pub(super) fn pieces_of(mut source: Box<dyn SnapshotSource>) -> Vec<Bytes> {
    let next = || source.next(PIECE_BYTES).expect("a snapshot must be readable");
    let pieces: Vec<_> = iter::from_fn(next).collect();
    assert!(
        !pieces.is_empty() && pieces.iter().all(|piece| !piece.is_empty()),
        "a snapshot must have at least one piece, and no piece may be empty"
    );
    pieces
}

pub(super) struct Replica<'h, T> {
    history: &'h History<'h, T>,
    directory: PathBuf,
    opened: OpenedMachine<T>,
    /// The generation that the replica's log would name.
    generation: u64,
    applied: usize,
    /// The host may have removed the entries up to this slot from the log.
    durable: usize,
}

/// The job of a checkpoint, and its slot.
pub(super) struct Checkpointing(Box<dyn Job>, usize);

impl Checkpointing {
    pub(super) fn again(self) -> Option<Self> {
        Some(Self(self.0.again()?, self.1))
    }
}

impl<T: PartialEq + fmt::Debug> Replica<'_, T> {
    pub(super) fn machine(&mut self) -> &mut dyn StateMachine {
        &mut *self.opened.machine
    }

    pub(super) fn applied(&self) -> usize {
        self.applied
    }

    pub(super) fn check_state(&self, rule: &str) {
        let slot = self.applied;
        assert_eq!((self.opened.contents)(), self.history.states[slot], "{rule} (slot {slot})");
        if let Some(last) = self.opened.machine.last_applied() {
            let rule = "`last_applied` must be the slot of the last entry, of whichever kind";
            assert_eq!(last, Slot(slot as u64), "{rule}");
        }
    }

    pub(super) fn apply_to(&mut self, slot: usize, rule: &str) {
        let history = self.history;
        let entries = &history.entries[self.applied..slot];
        if entries.is_empty() {
            return;
        }
        let replies: BTreeMap<_, _> = apply(self.machine(), entries, true).into_iter().collect();
        self.applied = slot;
        self.check_state(rule);
        // A reply can be postponed beyond these entries, but not beyond the end of the log.
        let is_whole_log = entries.len() == history.entries.len();
        for entry in entries.iter().filter(|entry| is_whole_log || replies.contains_key(&entry.id))
        {
            assert_eq!(
                replies.get(&entry.id),
                history.replies.get(&entry.id),
                "the same commands must get the same replies on every replica (slot {})",
                entry.slot
            );
        }
    }

    pub(super) fn apply_unawaited_to(&mut self, slot: usize, rule: &str) {
        let entries = &self.history.entries[self.applied..slot];
        apply(self.machine(), entries, false);
        self.applied = slot;
        self.check_state(rule);
    }

    pub(super) fn begin_checkpoint(&mut self) -> Checkpointing {
        let meta = self.history.position(self.applied, self.generation);
        let job = self.machine().checkpoint(meta);
        Checkpointing(job.expect("`checkpoint` must return a job while none runs"), self.applied)
    }

    pub(super) fn run_checkpoint(&mut self, Checkpointing(job, slot): Checkpointing) {
        job.run().expect("the job of a checkpoint must succeed");
        self.durable = slot;
    }

    pub(super) fn checkpoint(&mut self) {
        let job = self.begin_checkpoint();
        self.run_checkpoint(job);
        self.machine().checkpointed();
        self.check_state("a checkpoint must not change the current state");
    }

    /// A machine may save more than its checkpoints, for example with each command. So any state
    /// between the last checkpoint and the last applied entry is right.
    fn check_saved(&self, meta: &SnapshotMeta, what: &str) {
        let slots = self.durable..=self.applied;
        let slot = meta.slot.0 as usize;
        assert!(slots.contains(&slot), "{what} must have a slot in {slots:?}, but has {slot}");
        if slot > 0 {
            let expected = self.history.position(slot, meta.generation);
            assert_eq!(*meta, expected, "{what} must keep the ballot and the members of its slot");
        }
    }

    pub(super) fn restart(self) -> Self {
        let Self { history, directory, opened, generation, applied, durable } = self;
        drop(opened);
        let opened = (history.open)(&directory, generation);
        let saved = opened.saved.clone().unwrap_or_default();
        let mut replica = Self { history, directory, opened, generation, applied, durable };
        replica.check_saved(&saved, "the state after a restart");
        assert_eq!(saved.generation, generation, "a restart must find the given generation");
        replica.applied = saved.slot.0 as usize;
        replica.check_state("a restart must find exactly the state at the saved slot");
        replica
    }

    pub(super) fn snapshot(&self) -> Box<dyn SnapshotSource> {
        let source = self.opened.machine.snapshot();
        let source = source.expect("`snapshot` must return the last checkpoint or snapshot");
        self.check_saved(&source.meta(), "a snapshot");
        source
    }

    pub(super) fn store(&mut self, pieces: &[Bytes], generation: u64) -> Box<dyn SnapshotSink> {
        let mut sink = self.machine().receive(generation).expect("`receive` must succeed");
        for piece in pieces {
            sink.piece(piece.clone()).expect("a sink must accept the pieces of a snapshot");
        }
        sink
    }

    pub(super) fn receive(
        &mut self,
        sent: &SnapshotMeta,
        pieces: &[Bytes],
        generation: u64,
    ) -> SnapshotMeta {
        let sink = self.store(pieces, generation);
        let received = sink.finish().expect("`finish` must accept a whole snapshot");
        assert_eq!(
            received,
            SnapshotMeta { generation, ..sent.clone() },
            "`finish` must return the sender's `meta`, with the generation given to `receive`"
        );
        received
    }

    /// From now on, a restart must find the received snapshot.
    pub(super) fn record_in_log(&mut self, received: &SnapshotMeta) {
        self.generation = received.generation;
        self.applied = received.slot.0 as usize;
        self.durable = self.applied;
    }

    pub(super) fn install(&mut self, received: &SnapshotMeta, rule: &str) {
        self.record_in_log(received);
        self.machine().install(received).expect("`install` must accept a finished snapshot");
        self.check_state(rule);
    }
}

//! The kinds of state that a node can run, and what the node needs from each kind.
//!
//! Each kind has an [`Adapter`], which opens the state as a [`StateMachine`]. The rest of the crate
//! does not know the kind.

use std::{
    error::Error,
    fmt,
    path::Path,
    sync::{Arc, PoisonError, RwLock},
};

use bytes::Bytes;
use conclave_consensus::{Entry, Kind, Membership, Slot, SnapshotMeta};
use conclave_storage::{Job, SnapshotSink, SnapshotSource, StateError, StateMachine};
use serde::{Deserialize, Serialize};

use crate::{
    SaveError, StartError, backup::Image, commands::Codec, digests::Digests, gate::Gate,
    identity::Assignment, ledger::Ledger, probe::Recording, verdict::Verdict,
};

/// Any error of a program's own storage. The operator `?` converts other errors to this type.
pub type StorageError = Box<dyn Error + Send + Sync>;

/// A state that a node can run. There are three kinds:
///
/// | kind | the state is | `View` |
/// |---|---|---|
/// | each [`Machine`](crate::Machine) | a value in memory | the value |
/// | [`InFile`](crate::InFile) | one file, such as an SQLite database | your `FileMachine` |
/// | [`OnDisk`](crate::OnDisk) | any [`StateMachine`], such as `MapMachine` | your reader |
///
/// You do not implement this trait. Use it as a bound for code that works with every kind.
#[diagnostic::on_unimplemented(
    note = "implement `Machine` for `{Self}`, or pass an `InFile` or an `OnDisk`"
)]
pub trait State: Sized + Send + 'static {
    /// A change of the state.
    type Command: Send + 'static;
    /// The result of a command.
    type Reply: Send + 'static;
    /// What [`Node::read`](crate::Node::read) passes to its closure.
    type View: 'static;

    #[doc(hidden)]
    #[expect(private_interfaces, reason = "the private type seals the trait")]
    fn adapter(self) -> Box<dyn Adapter<Self>>;

    /// Tests the program's storage with commands that a group has applied in this order.
    #[doc(hidden)]
    fn check_with<T: PartialEq + fmt::Debug>(
        _directory: &Path,
        _commands: &[Bytes],
        _contents: impl Fn(&Self::View) -> T + Clone + 'static,
    ) {
    }
}

/// The kind of a [`State`]. A group always keeps its kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Form {
    #[default]
    Machine,
    InFile,
    OnDisk,
}

impl Form {
    pub(crate) fn is_machine(&self) -> bool {
        *self == Self::Machine
    }

    /// Checks that a program with this kind of state can take part in a group.
    pub(crate) fn check(self, of_group: Self) -> Result<(), StartError> {
        if self == of_group {
            return Ok(());
        }
        Err(StartError::Incompatible(format!(
            "the group runs the kind `{of_group:?}`, but this node was started with `{self:?}`; a \
             group keeps its kind of state"
        )))
    }
}

/// A state that is not open yet.
pub(crate) trait Adapter<S: State>: Send {
    fn form(&self) -> Form;

    /// The saved form of the first state, if the program has given one.
    fn first_state(&self) -> Option<Result<Image, SaveError>> {
        None
    }

    /// A number that is equal for equal first states. `None` if there is no such number.
    fn founder_fingerprint(&self, _first_state: &Image) -> Option<u64> {
        None
    }

    fn open(self: Box<Self>, site: &Site<'_>) -> Result<Opened<S>, StartError>;
}

/// Where a state is opened, and why.
pub(crate) struct Site<'a> {
    pub(crate) directory: &'a Path,
    /// The generation of the state that the log names.
    pub(crate) generation: u64,
    pub(crate) assignment: &'a Assignment,
    pub(crate) purpose: Purpose,
    pub(crate) verdict: Verdict,
    pub(crate) gate: Arc<Gate>,
    pub(crate) recording: Option<Recording>,
}

impl<'a> Site<'a> {
    pub(crate) fn new(
        directory: &'a Path,
        generation: u64,
        assignment: &'a Assignment,
        purpose: Purpose,
    ) -> Self {
        let gate = Arc::new(Gate::new(assignment.form));
        Self {
            directory,
            generation,
            assignment,
            purpose,
            verdict: Verdict::default(),
            gate,
            recording: None,
        }
    }
}

#[derive(PartialEq)]
pub(crate) enum Purpose {
    /// The node has run before.
    Resume,
    /// The node is new.
    Begin,
    /// The node is new, and its first state becomes the checkpoint of a group with these members.
    Plant(Membership),
    /// The caller only reads the state.
    Rescue,
}

/// An open state.
pub(crate) struct Opened<S: State> {
    pub(crate) keeper: Box<dyn Keeper>,
    /// The log position of `ledger`. `None` before the first checkpoint.
    pub(crate) saved: Option<SnapshotMeta>,
    pub(crate) ledger: Ledger,
    pub(crate) codec: Arc<dyn Codec<S::Command, S::Reply>>,
    pub(crate) reader: Arc<dyn Reader<S::View>>,
    /// `None` if this kind of state has no digests.
    pub(crate) digests: Option<Arc<Digests>>,
}

/// A state machine that stores the node's [`Ledger`] with each checkpoint and each snapshot.
pub(crate) trait Keeper: Send + fmt::Debug {
    /// The program's state machine. Its checkpoints and snapshots need not have the ledger.
    fn machine(&self) -> &dyn StateMachine;

    fn machine_mut(&mut self) -> &mut dyn StateMachine;

    fn begin_checkpoint(&mut self, meta: SnapshotMeta, ledger: &Ledger) -> Option<Box<dyn Job>>;

    fn end_checkpoint(&mut self) {
        self.machine_mut().checkpointed();
    }

    /// `_at` and `_ledger` are the node's current position and ledger.
    fn send_snapshot(
        &self,
        _at: &SnapshotMeta,
        _ledger: &Ledger,
    ) -> Option<Box<dyn SnapshotSource>> {
        self.machine().snapshot()
    }

    fn receive_snapshot(&self, generation: u64) -> Result<Box<dyn SnapshotSink>, StateError> {
        self.machine().receive(generation)
    }

    fn install_snapshot(&mut self, meta: &SnapshotMeta) -> Result<Ledger, StateError>;
}

/// The last slot of a machine that was just opened, or that has just installed a snapshot.
pub(crate) fn slot_of(machine: &dyn StateMachine) -> Slot {
    machine.last_applied().or_else(|| Some(machine.snapshot()?.meta().slot)).unwrap_or_default()
}

/// Moves a log position to the next entry.
pub(crate) fn advance(at: &mut SnapshotMeta, entry: &Entry) {
    at.slot = entry.slot;
    at.ballot = entry.ballot;
    if entry.kind == Kind::Config {
        at.config = Membership::decode(&entry.payload).expect("the core has checked it");
    }
}

/// Gives the node's callers access to the state.
pub(crate) trait Reader<V>: Send + Sync {
    /// Calls `read` once, unless the state is closed or a command has failed in the middle.
    fn visit(&self, read: &mut dyn FnMut(&V));

    /// Clones a state in memory, and saves the clone. `None` for the other kinds, whose back-up is
    /// a snapshot.
    fn image(&self) -> Option<Result<Image, SaveError>> {
        None
    }

    /// Takes a digest of the current state, unless there is one.
    fn take_digest(&self) {}

    /// Closes the files of the state.
    fn close(&self) {}
}

impl<V> dyn Reader<V> {
    pub(crate) fn read<T>(&self, read: impl FnOnce(&V) -> T) -> Option<T> {
        let mut read = Some(read);
        let mut result = None;
        self.visit(&mut |view| result = read.take().map(|read| read(view)));
        result
    }
}

/// Passes the view of a reader to a closure.
type Visit<R, V> = fn(&R, &mut dyn FnMut(&V));

/// A reader that keeps files open. The handle of a node outlives its shutdown, so the shutdown must
/// be able to drop the reader.
pub(crate) struct Closable<R, V> {
    reader: RwLock<Option<R>>,
    visit: Visit<R, V>,
}

impl<R, V> Closable<R, V> {
    pub(crate) fn new(reader: R, visit: Visit<R, V>) -> Self {
        Self { reader: RwLock::new(Some(reader)), visit }
    }
}

impl<R: Send + Sync, V> Reader<V> for Closable<R, V> {
    fn visit(&self, read: &mut dyn FnMut(&V)) {
        if let Some(reader) = &*self.reader.read().unwrap_or_else(PoisonError::into_inner) {
            (self.visit)(reader, read);
        }
    }

    fn close(&self) {
        let reader = self.reader.write().unwrap_or_else(PoisonError::into_inner).take();
        // A file can be slow to close, so the lock is already free.
        drop(reader);
    }
}

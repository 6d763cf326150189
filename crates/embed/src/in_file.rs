//! The interface for a state that is one file.

mod check;
mod machine;
mod transfer;

use std::{
    fmt,
    marker::PhantomData,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    path::Path,
    sync::Arc,
};

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};

pub use self::check::check_file_machine;
use self::machine::{FileState, SharedFile};
pub(crate) use self::transfer::snapshot_of_file;
use crate::{
    ReplyFormat, StartError, State, StorageError,
    beside::Beside,
    commands::Typed,
    disk::machine_directory,
    state::{Adapter, Closable, Form, Opened, Site},
};

/// Writes a frozen state to a new file. See [`FileMachine::freeze`].
pub type Frozen = Box<dyn FnOnce(&Path) -> Result<(), StorageError> + Send>;

/// A replicated state that is one file with transactions, such as an SQLite database. The file can
/// be much larger than the memory. Pass [`InFile`] to [`Builder::start`](crate::Builder::start).
/// The example `sqlite` implements this trait.
///
/// The file stores a *position*: a few bytes that tell which commands it has. After a crash, the
/// node reads the position, and applies the later commands from its log.
///
/// # Rules
///
/// - **Be deterministic.** A command must have the same effect on every node. In SQL, that excludes
///   `random()`, the current time, and `LIMIT` without `ORDER BY`.
/// - **Change the data and the position in one transaction.** A crash may undo the newest
///   transactions, but must not damage the file.
/// - **Return an error only if the storage fails.** The node then stops. Report an invalid command
///   in the reply, because it would stop all nodes.
/// - **Only read in [`Node::read`](crate::Node::read).** A change there would reach no other node.
///
/// [`check_file_machine`] tests an implementation. Commands have the same format and the same rules
/// for new versions as those of a [`Machine`](crate::Machine).
pub trait FileMachine: Sized + Send + 'static {
    /// A change of the state.
    type Command: Serialize + DeserializeOwned + Send;
    /// The result of a command, for the caller that proposed it.
    type Reply: Serialize + DeserializeOwned + Send + 'static;

    /// Opens the file. If it does not exist, creates it with the same first state on every node.
    /// The file has its own directory, so it can have companions such as a journal.
    ///
    /// # Errors
    /// If the file cannot be opened.
    fn open(path: &Path) -> Result<Self, StorageError>;

    /// The position that was stored last. It is empty in a new file.
    ///
    /// # Errors
    /// If the file cannot be read.
    fn position(&self) -> Result<Vec<u8>, StorageError>;

    /// Applies a command and stores `position`, in one transaction. The transaction needs no sync,
    /// because the log already has the command.
    ///
    /// # Errors
    /// If the storage fails.
    fn apply(
        &mut self,
        command: Self::Command,
        position: &[u8],
    ) -> Result<Self::Reply, StorageError>;

    /// Stores `position`, and makes all transactions durable. The node then deletes the old part
    /// of its log. The position can equal the stored one. The node applies no command meanwhile.
    ///
    /// # Errors
    /// If the storage fails.
    fn sync(&mut self, position: &[u8]) -> Result<(), StorageError>;

    /// Holds on to the current state, for example with a read transaction, and returns quickly. The
    /// result later writes this state to one new file, on another thread, while the node applies
    /// further commands. The node calls this method for a back-up, and for a member that needs a
    /// snapshot.
    ///
    /// # Errors
    /// If the storage fails.
    fn freeze(&self) -> Result<Frozen, StorageError>;
}

/// The [`State`] of a [`FileMachine`]: `builder.start(InFile::<Database>::new())`.
pub struct InFile<F>(PhantomData<fn() -> F>);

impl<F: FileMachine> InFile<F> {
    /// The node keeps the file in its own directory.
    #[must_use]
    pub fn new() -> Self {
        Self(PhantomData)
    }
}

impl<F: FileMachine> Default for InFile<F> {
    fn default() -> Self {
        Self::new()
    }
}

impl<F> fmt::Debug for InFile<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InFile").finish_non_exhaustive()
    }
}

impl<F: FileMachine> State for InFile<F> {
    type Command = F::Command;
    type Reply = F::Reply;
    type View = F;

    #[expect(private_interfaces, reason = "the private type seals the trait")]
    fn adapter(self) -> Box<dyn Adapter<Self>> {
        Box::new(self)
    }

    fn check_with<T: PartialEq + fmt::Debug>(
        directory: &Path,
        commands: &[Bytes],
        contents: impl Fn(&F) -> T + Clone + 'static,
    ) {
        check::check_recorded(directory, commands, contents);
    }
}

impl<F: FileMachine> Adapter<Self> for InFile<F> {
    fn form(&self) -> Form {
        Form::InFile
    }

    fn open(self: Box<Self>, site: &Site<'_>) -> Result<Opened<Self>, StartError> {
        let directory = machine_directory(site.directory)?;
        let (codec, to_reply) = Typed::pair(Some(ReplyFormat::SERDE));
        let verdict = site.verdict.clone();
        let gate = Arc::clone(&site.gate);
        let mut machine =
            FileState::<F>::open(&directory, site.generation, to_reply, verdict, gate)?;
        machine.recording.clone_from(&site.recording);
        let reader = Closable::new(machine.file(), |file: &SharedFile<F>, read| {
            let Ok(file) = file.lock() else { return };
            // A panic of one caller must not poison the lock, because that would stop the node.
            let outcome = catch_unwind(AssertUnwindSafe(|| read(&file.machine)));
            drop(file);
            if let Err(panic) = outcome {
                resume_unwind(panic);
            }
        });
        Beside::open(Box::new(machine), site, codec, Arc::new(reader))
    }
}

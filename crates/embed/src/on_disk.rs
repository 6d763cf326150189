//! Runs any [`StateMachine`].

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use conclave_storage::{LsmOptions, StateError, StateMachine, StateStore};

use crate::{
    StartError, State, StorageError,
    beside::Beside,
    commands::Raw,
    disk::{machine_directory, open_store},
    state::{Adapter, Closable, Form, Opened, Site},
};

type Open<R> = dyn FnOnce(&Storage) -> Result<(Box<dyn StateMachine>, R), StorageError> + Send;

/// A state that is any [`StateMachine`], such as [`MapMachine`](conclave_storage::MapMachine).
/// Commands and replies are bytes. `R` is your *reader*: the handle through which
/// [`Node::read`](crate::Node::read) sees the state.
/// [State on disk](crate::state_on_disk) has an example.
///
/// # Rules
///
/// - Follow the contract of [`StateMachine`], and test it with
///   [`state_machine`](conclave_storage::conformance::state_machine).
/// - Keep all files in [`Storage::directory`] or in [`Storage::store`].
/// - In an empty directory, begin with the same state on every node. To begin with data, use
///   [`Builder::restore`](crate::Builder::restore).
/// - `read` and `wait_until` wait asynchronously while the machine is in `apply` or `install`. The
///   job of a checkpoint runs beside the reads, so it must not hold a lock that your reader needs.
/// - A machine that saves more often than its checkpoints must implement
///   [`last_applied`](StateMachine::last_applied). The node then skips the entries that it has.
pub struct OnDisk<R> {
    open: Box<Open<R>>,
}

impl<R> OnDisk<R> {
    /// The node calls `open` once, at its start. `open` returns the machine and its reader.
    pub fn new<M: StateMachine + 'static>(
        open: impl FnOnce(&Storage) -> Result<(M, R), StorageError> + Send + 'static,
    ) -> Self {
        let open = move |storage: &Storage| -> Result<(Box<dyn StateMachine>, R), StorageError> {
            let (machine, reader) = open(storage)?;
            Ok((Box::new(machine), reader))
        };
        Self { open: Box::new(open) }
    }
}

impl<R: Send + Sync + 'static> State for OnDisk<R> {
    type Command = Bytes;
    type Reply = Bytes;
    type View = R;

    #[expect(private_interfaces, reason = "the private type seals the trait")]
    fn adapter(self) -> Box<dyn Adapter<Self>> {
        Box::new(self)
    }
}

impl<R: Send + Sync + 'static> Adapter<Self> for OnDisk<R> {
    fn form(&self) -> Form {
        Form::OnDisk
    }

    fn open(self: Box<Self>, site: &Site<'_>) -> Result<Opened<Self>, StartError> {
        let storage = Storage {
            node_directory: site.directory.to_owned(),
            directory: machine_directory(site.directory)?,
            generation: site.generation,
        };
        let (machine, reader) = (self.open)(&storage).map_err(StartError::Open)?;
        let reader = Closable::new(reader, |reader, read| read(reader));
        Beside::open(machine, site, Arc::new(Raw), Arc::new(reader))
    }
}

impl<R> fmt::Debug for OnDisk<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OnDisk").finish_non_exhaustive()
    }
}

/// The place for the files of a state machine. See [`OnDisk`].
#[derive(Debug)]
pub struct Storage {
    node_directory: PathBuf,
    directory: PathBuf,
    generation: u64,
}

impl Storage {
    /// A directory that belongs to the state machine alone. It is empty at the node's first start.
    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Which state the machine must open: the number that [`StateMachine::receive`] got for the
    /// last accepted snapshot, or 0 if there was none.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Opens an ordered map on disk, in the right generation, with a cache of 32 MiB.
    ///
    /// # Errors
    /// Errors of the state engine. The map can be open only once.
    pub fn store(&self) -> Result<Arc<dyn StateStore>, StateError> {
        self.store_with(&LsmOptions::default())
    }

    /// Like [`store`](Self::store), with other options.
    ///
    /// # Errors
    /// The errors of `store`.
    pub fn store_with(&self, options: &LsmOptions) -> Result<Arc<dyn StateStore>, StateError> {
        open_store(&self.node_directory, self.generation, options)
    }
}

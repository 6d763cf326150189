//! The layout of a node's directory, and the node's log.

use std::{
    fmt,
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::DirBuilderExt as _,
    path::{self, Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use conclave_consensus::{Epoch, NodeId};
use conclave_replica::begin_epoch;
use conclave_storage::{
    DirectoryLock, HOST_GROUP, LogStore, LsmEngine, LsmOptions, RealDisk, Simulation,
    StateEngine as _, StateError, StateStore, Wal, WalOptions,
};
use tokio::time::{sleep, timeout};

use crate::{
    StartError,
    identity::{Assignment, Identity},
    metrics::Count,
    upkeep::GROUP,
};

/// The directory of the log.
const LOG: &str = "log";
/// The directory of the state engine. It has the saved state of a `Machine`, or `Storage::store`.
const STATE: &str = "state";
/// The directory for the own files of a state on disk.
const MACHINE: &str = "machine";
/// The directory for the ledger of a state on disk.
const LEDGER: &str = "ledger";
/// The directories that together hold the state.
pub(crate) const STATE_DIRECTORIES: [&str; 3] = [STATE, MACHINE, LEDGER];
/// Size of one segment file of the log. Two files of this size always exist.
const SEGMENT_BYTES: u64 = 16 << 20;
/// Maximum size of the entries that the log writes in one step. With its overhead, such a write
/// still fits into half a segment file, so the log never needs larger files.
pub(crate) const WRITE_BYTES_MAX: usize = SEGMENT_BYTES as usize * 3 / 8;
/// Maximum time to wait for the log and the state engine of an earlier node. Each has its own
/// thread, which can end a moment after the node.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// The open log of a node.
#[derive(Debug)]
pub(crate) struct Disk {
    pub(crate) log: Arc<Wal>,
    /// The number of times that the node has started.
    pub(crate) epoch: Epoch,
    /// `Wal::stats` has this count too, but blocks while a write hangs.
    pub(crate) syncs: Arc<Count>,
}

impl Disk {
    /// Opens the log in a locked directory. `is_new` is true if the node has never run its replica.
    pub(crate) async fn open(
        directory: &Path,
        identity: &Identity,
        assignment: &Assignment,
        is_new: bool,
    ) -> Result<Self, StartError> {
        let in_use = || StartError::InUse(directory.to_owned());
        timeout(RELEASE_TIMEOUT, poll_until(|| is_closed(directory)))
            .await
            .map_err(|_| in_use())?;
        if is_new {
            // An interrupted first start may have left an empty log, or a part of a state.
            remove_entries(directory, |name| name == LOG || STATE_DIRECTORIES.contains(&name))
                .map_err(|why| unusable(directory, why))?;
        }
        let disk = match open_log_disk(directory) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => return Err(in_use()),
            disk => disk.map_err(|why| unusable(directory, why))?,
        };
        let log_id = assignment.group ^ identity.node.rotate_left(32);
        let syncs = Arc::new(Count::default());
        let observer = Some(Arc::clone(&syncs) as _);
        let options =
            WalOptions { log_id, segment_bytes: SEGMENT_BYTES, observer, ..WalOptions::default() };
        let log = Arc::new(Wal::open(disk, options)?);
        // A node that has lost its log has forgotten its votes, so it must not start.
        if !is_new && log.state(HOST_GROUP).meta.is_empty() {
            return Err(StartError::LogMissing(directory.to_owned()));
        }
        let epoch = begin_epoch(log.as_ref(), assignment.group, NodeId(identity.node))?;
        Ok(Self { log, epoch, syncs })
    }

    /// The generation of the state to which the log belongs.
    pub(crate) fn generation(&self) -> u64 {
        self.log.state(GROUP).reset.map_or(0, |reset| reset.generation)
    }
}

/// Opens the directory of the log. A simulation has its own disk, which loses unsynced writes.
fn open_log_disk(directory: &Path) -> io::Result<Arc<dyn conclave_storage::Disk>> {
    let log = directory.join(LOG);
    let state = directory.join(STATE);
    // The log also watches the free space of the state, which can be on another file system.
    let neighbour = if state.exists() { &state } else { directory };
    match Simulation::current() {
        Some(simulation) => (simulation.open_log_disk)(&log),
        None => Ok(Arc::new(RealDisk::open(log)?.with_neighbour(neighbour))),
    }
}

pub(crate) fn open_store(
    directory: &Path,
    generation: u64,
    options: &LsmOptions,
) -> Result<Arc<dyn StateStore>, StateError> {
    LsmEngine::open(directory.join(STATE), options)?.store(GROUP, generation)
}

/// Whether the log and the state engine are closed. Each holds a lock until its thread has ended.
pub(crate) fn is_closed(directory: &Path) -> bool {
    ![LOG, STATE].iter().any(|name| DirectoryLock::is_held(&directory.join(name)))
}

pub(crate) async fn poll_until(is_true: impl Fn() -> bool) {
    while !is_true() {
        sleep(Duration::from_millis(1)).await;
    }
}

pub(crate) fn machine_directory(directory: &Path) -> Result<PathBuf, StartError> {
    subdirectory(directory, MACHINE)
}

pub(crate) fn ledger_directory(directory: &Path) -> Result<PathBuf, StartError> {
    subdirectory(directory, LEDGER)
}

fn subdirectory(directory: &Path, name: &str) -> Result<PathBuf, StartError> {
    let path = directory.join(name);
    create_directory(&path).map_err(|why| unusable(&path, why))?;
    Ok(path)
}

/// Creates a directory durably, unless it exists. Only the owner can enter it.
pub(crate) fn create_directory(path: &Path) -> io::Result<()> {
    if !path.is_dir() {
        DirBuilder::new().mode(0o700).create(path)?;
    }
    sync_directory(&path::absolute(path)?.with_file_name(""))
}

pub(crate) fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Removes those files and subdirectories of a directory whose names are unwanted.
pub(crate) fn remove_entries(
    directory: &Path,
    is_unwanted: impl Fn(&str) -> bool,
) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_name().to_str().is_some_and(&is_unwanted) {
            let remove = if entry.path().is_dir() { fs::remove_dir_all } else { fs::remove_file };
            remove(entry.path())?;
        }
    }
    Ok(())
}

/// A directory that is removed with this value.
#[derive(Debug)]
pub(crate) struct Scratch(PathBuf);

impl Scratch {
    pub(crate) fn create(path: PathBuf) -> io::Result<Self> {
        create_directory(&path)?;
        Ok(Self(path))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

pub(crate) fn unusable(directory: &Path, why: io::Error) -> StartError {
    StartError::Directory { directory: directory.to_owned(), why }
}

pub(crate) fn state_error(why: io::Error) -> StateError {
    match why.kind() {
        io::ErrorKind::StorageFull => StateError::Full,
        _ => StateError::Engine(Arc::new(why)),
    }
}

pub(crate) fn damaged(why: impl fmt::Display) -> StateError {
    StateError::Damaged(why.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_closed_only_when_both_directories_are_unlocked() {
        let directory = tempfile::tempdir().unwrap();
        for name in [LOG, STATE] {
            let lock = DirectoryLock::acquire(&directory.path().join(name)).unwrap();
            assert!(!is_closed(directory.path()));
            drop(lock);
            assert!(is_closed(directory.path()));
        }
    }
}

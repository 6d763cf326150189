//! Opens the log and the saved state of a node.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use conclave_consensus::{Epoch, NodeId};
use conclave_replica::begin_epoch;
use conclave_storage::{
    DirectoryLock, HOST_GROUP, LogStore, LsmEngine, LsmOptions, RealDisk, Simulation, StateError,
    StateStore, Wal, WalOptions, open_state,
};
use tokio::time::{Instant, sleep};

use crate::{
    StartError,
    identity::{Assignment, Identity},
    upkeep::GROUP,
};

/// The directory of the log.
const LOG: &str = "log";
/// The directory of the saved state.
const STATE: &str = "state";
/// Size of one segment file of the log. Two files of this size always exist.
const SEGMENT_BYTES: u64 = 16 << 20;
/// Maximum size of the entries that the log writes in one step. With its overhead, a write can be
/// up to a quarter larger than its entries. The whole write must fit into half a segment file.
pub(crate) const WRITE_BYTES_MAX: usize = SEGMENT_BYTES as usize * 3 / 8;
/// Size of the cache for the saved state. The state is always read as a whole, so a cache does not
/// help and can be small.
const CACHE_BYTES: u64 = 1 << 20;
/// Maximum time to wait for the files of a node that was just dropped in this process. The dropped
/// node's threads may keep the files open for a moment.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// The open files of a node. They stay open as long as a thread or a request uses them.
#[derive(Debug)]
pub(crate) struct Disk {
    pub(crate) log: Arc<Wal>,
    pub(crate) state: Arc<dyn StateStore>,
    /// The number of times that the node has started.
    pub(crate) epoch: Epoch,
    pub(crate) generation: u64,
    pub(crate) files: Files,
}

/// The directories of the log and of the state. Each is locked while its files are open.
#[derive(Debug)]
pub(crate) struct Files([PathBuf; 2]);

impl Disk {
    /// Opens the files in a directory. `is_new` is true if the node has never run its replica. The
    /// function waits for a moment if a recently dropped node still uses the files.
    pub(crate) async fn open(
        directory: &Path,
        identity: &Identity,
        assignment: &Assignment,
        is_new: bool,
    ) -> Result<Self, StartError> {
        if is_new {
            // An interrupted first start may have left an empty log.
            remove(&directory.join(LOG)).map_err(|why| unusable(directory, why))?;
            remove(&directory.join(STATE)).map_err(|why| unusable(directory, why))?;
        }
        let until = Instant::now() + RELEASE_TIMEOUT;
        loop {
            match Self::try_open(directory, identity, assignment, is_new) {
                Err(StartError::InUse(_)) if Instant::now() < until => {
                    sleep(Duration::from_millis(5)).await;
                }
                outcome => return outcome,
            }
        }
    }

    fn try_open(
        directory: &Path,
        identity: &Identity,
        assignment: &Assignment,
        is_new: bool,
    ) -> Result<Self, StartError> {
        let in_use = || StartError::InUse(directory.to_owned());
        let state = directory.join(STATE);
        let disk = match open_log_disk(&directory.join(LOG), &state) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => return Err(in_use()),
            disk => disk.map_err(|why| unusable(directory, why))?,
        };
        let engine = match LsmEngine::open(state, &LsmOptions { cache_bytes: CACHE_BYTES }) {
            Err(StateError::Locked(_)) => return Err(in_use()),
            engine => engine?,
        };
        let log_id = assignment.group ^ identity.node.rotate_left(32);
        let options = WalOptions { log_id, segment_bytes: SEGMENT_BYTES, ..WalOptions::default() };
        let log = Arc::new(Wal::open(disk, options)?);
        // A node that has lost its log has forgotten its votes, so it must not start.
        if !is_new && log.state(HOST_GROUP).meta.is_empty() {
            return Err(StartError::LogMissing(directory.to_owned()));
        }
        let epoch = begin_epoch(log.as_ref(), assignment.group, NodeId(identity.node))?;
        let state = open_state(&engine, &*log, GROUP)?;
        let generation = state.generation();
        let files = Files([directory.join(LOG), directory.join(STATE)]);
        Ok(Self { log, state, epoch, generation, files })
    }
}

impl Files {
    pub(crate) async fn wait_until_closed(&self) {
        // Check the locks, not the references. After the last reference is gone, the log still has
        // to wait for its thread before it closes.
        while self.0.iter().any(|directory| DirectoryLock::is_held(directory)) {
            sleep(Duration::from_millis(1)).await;
        }
    }
}

/// Opens the directory of the log. A simulation has its own disk, which loses unsynced writes.
fn open_log_disk(log: &Path, state: &Path) -> io::Result<Arc<dyn conclave_storage::Disk>> {
    match Simulation::current() {
        Some(simulation) => (simulation.open_log_disk)(log),
        None => Ok(Arc::new(RealDisk::open(log)?.with_neighbour(state))),
    }
}

pub(crate) fn unusable(directory: &Path, why: io::Error) -> StartError {
    StartError::Directory { directory: directory.to_owned(), why }
}

/// Removes a directory if it exists.
fn remove(directory: &Path) -> io::Result<()> {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn files_are_closed_only_when_both_directories_are_unlocked() {
        let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let files = Files(directories.each_ref().map(|directory| directory.path().to_owned()));
        for directory in &files.0 {
            let lock = DirectoryLock::acquire(directory).unwrap();
            assert!(timeout(Duration::from_millis(20), files.wait_until_closed()).await.is_err());
            drop(lock);
            files.wait_until_closed().await;
        }
    }
}

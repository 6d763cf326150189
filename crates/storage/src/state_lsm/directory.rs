//! The directory of a state engine: its lock, the names of its files, and the *marker* file that
//! identifies it as a state directory.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
};

use conclave_consensus::GroupId;
use conclave_wal::{LOCK_NAME, create_directory};

use super::from_io;
use crate::{DirectoryLock, DiskSpace, StateError};

const MARKER: &str = "CONCLAVE-STATE";
const MARKER_NEW: &str = "CONCLAVE-STATE.new";
const MARKER_TEXT: &str = "conclave state directory, format 1\n";
/// An empty file in each generation above zero to which its group has switched.
const USED: &str = "USED";

/// A locked state directory. The lock is released when the value is dropped.
#[derive(Debug)]
pub(super) struct Directory {
    path: PathBuf,
    _lock: DirectoryLock,
    /// Whether a test pretends that the disk is full.
    #[cfg(test)]
    pub(super) is_full: std::sync::atomic::AtomicBool,
}

impl Directory {
    /// Opens and locks a state directory. If the directory is missing or empty, this creates a new
    /// state directory.
    pub(super) fn open(path: &Path) -> Result<Self, StateError> {
        create_directory(path).map_err(from_io)?;
        let marker = path.join(MARKER);
        let marked = marker.try_exists().map_err(from_io)?;
        if marked {
            let text = fs::read_to_string(&marker).map_err(from_io)?;
            if text != MARKER_TEXT {
                return Err(foreign(path, format!("{MARKER} says {:?}", text.trim_end())));
            }
        } else if let Some(file) = other_file(path).map_err(from_io)? {
            return Err(foreign(path, format!("it holds {file:?} and no {MARKER}")));
        }
        let lock = DirectoryLock::acquire(path).map_err(|error| match error.kind() {
            io::ErrorKind::ResourceBusy => StateError::Locked(path.display().to_string()),
            _ => from_io(error),
        })?;
        if !marked {
            write_marker(path).map_err(from_io)?;
        }
        // The last process may have died before it synced the name of the marker, of a group, or of
        // this directory.
        sync_directory(path).map_err(from_io)?;
        match sync_directory(&path.join("..")) {
            Err(error) if !is_unsupported(&error) => return Err(from_io(error)),
            _ => {}
        }
        Ok(Self {
            path: path.to_owned(),
            _lock: lock,
            #[cfg(test)]
            is_full: false.into(),
        })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Free bytes on the disk, or `u64::MAX` if the number is unknown.
    pub(super) fn free_bytes(&self) -> u64 {
        #[cfg(test)]
        if self.is_full.load(std::sync::atomic::Ordering::SeqCst) {
            return 0;
        }
        DiskSpace::of(&self.path).map_or(u64::MAX, |space| space.free_bytes)
    }

    /// The bytes that an ordinary merge may write. A large merge stays well away from the reserve,
    /// because the node would refuse the writes of all stores meanwhile. A small one may use it.
    pub(super) fn spare_bytes(&self) -> u64 {
        let free_bytes = self.free_bytes();
        let reserve_bytes = DiskSpace::of(&self.path).map_or(0, |space| space.reserve_bytes());
        free_bytes.saturating_sub(2 * reserve_bytes).max(free_bytes.min(reserve_bytes))
    }

    fn group(&self, group: GroupId) -> PathBuf {
        self.path.join(format!("group-{}", group.0))
    }

    /// The directory path for one generation of a group. The directory need not exist. A
    /// *generation* is one complete state of the group.
    pub(super) fn generation(&self, group: GroupId, generation: u64) -> PathBuf {
        self.group(group).join(generation_name(generation))
    }

    /// Creates the directory of a group if necessary, and makes its name durable.
    pub(super) fn create_group(&self, group: GroupId) -> Result<(), StateError> {
        match fs::create_dir(self.group(group)) {
            Ok(()) => sync_directory(&self.path).map_err(from_io),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            Err(error) => Err(from_io(error)),
        }
    }

    /// Deletes the directory of a group if it exists, and makes the deletion durable.
    pub(super) fn remove_group(&self, group: GroupId) -> Result<(), StateError> {
        match fs::remove_dir_all(self.group(group)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(from_io(error)),
            _ => sync_directory(&self.path).map_err(from_io),
        }
    }

    /// Syncs the directory of a group, so that the names of its generations are durable.
    pub(super) fn sync_group(&self, group: GroupId) -> Result<(), StateError> {
        sync_directory(&self.group(group)).map_err(from_io)
    }

    /// Syncs the directory of one generation of a group, if it exists.
    pub(super) fn sync_generation(
        &self,
        group: GroupId,
        generation: u64,
    ) -> Result<(), StateError> {
        match sync_directory(&self.generation(group, generation)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(from_io(error)),
            _ => Ok(()),
        }
    }

    /// Deletes the directory of one generation of a group, if it exists.
    pub(super) fn remove_generation(
        &self,
        group: GroupId,
        generation: u64,
    ) -> Result<(), StateError> {
        match fs::remove_dir_all(self.generation(group, generation)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(from_io(error)),
            _ => Ok(()),
        }
    }

    /// The numbers of a group's generations that have a directory.
    pub(super) fn generations(&self, group: GroupId) -> Result<BTreeSet<u64>, StateError> {
        let mut found = BTreeSet::new();
        let entries = match fs::read_dir(self.group(group)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(found),
            entries => entries.map_err(from_io)?,
        };
        for entry in entries {
            let name = entry.map_err(from_io)?.file_name();
            let number = name.to_str().and_then(|name| name.strip_prefix("generation-"));
            found.extend(number.and_then(|number| number.parse::<u64>().ok()));
        }
        Ok(found)
    }

    /// Records that a generation has replaced generation zero. The mark only reveals a caller's
    /// mistake, so it needs no sync, and a full disk is no reason to fail.
    pub(super) fn mark_used(&self, group: GroupId, generation: u64) {
        if generation > 0 && !self.is_used(group, generation) {
            let _ = File::create(self.generation(group, generation).join(USED));
        }
    }

    pub(super) fn is_used(&self, group: GroupId, generation: u64) -> bool {
        self.generation(group, generation).join(USED).exists()
    }
}

fn generation_name(generation: u64) -> String {
    format!("generation-{generation}")
}

fn foreign(path: &Path, why: String) -> StateError {
    StateError::Foreign { path: path.display().to_string(), why }
}

/// Returns the name of a *foreign* file, which is a file that does not belong to the state engine.
/// `None` if the directory has no such file. Call this only if the directory has no marker. The
/// lock file and an unfinished marker are not foreign: an interrupted creation of the state
/// directory can leave them behind.
fn other_file(path: &Path) -> io::Result<Option<String>> {
    for entry in fs::read_dir(path)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name != LOCK_NAME && name != MARKER_NEW {
            return Ok(Some(name));
        }
    }
    Ok(None)
}

fn write_marker(path: &Path) -> io::Result<()> {
    let new = path.join(MARKER_NEW);
    let mut file = File::create(&new)?;
    file.write_all(MARKER_TEXT.as_bytes())?;
    file.sync_all()?;
    fs::rename(new, path.join(MARKER))
}

/// Whether a directory can never be synced, like the read-only parent of a mount point.
fn is_unsupported(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidInput, PermissionDenied, ReadOnlyFilesystem};
    matches!(error.kind(), InvalidInput | PermissionDenied | ReadOnlyFilesystem)
}

fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

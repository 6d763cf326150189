//! Finds and opens the data to restore: a snapshot, or the data directory of a stopped etcd.

use std::{
    fs::{self, File, TryLockError},
    io::{self, BufReader},
    path::{Path, PathBuf},
};

use bytes::Bytes;
use conclave_bolt::Database;
use conclave_kv::snapshot_file::{LogError, LogState, LogTail, log_state};
use sha2::{Digest as _, Sha256};

use super::RestoreError;
use crate::snapshot_file::{HashCheck, SnapshotFile};

/// The data to restore.
pub(super) struct Source {
    pub(super) path: PathBuf,
    pub(super) database: Database<File>,
    /// The changes that are in etcd's log but not yet in its database.
    pub(super) commands: Vec<(u64, Bytes)>,
    /// A SHA-256 hash that identifies the data.
    pub(super) digest: Vec<u8>,
}

impl Source {
    pub(super) fn open(from: &Path, check: HashCheck) -> Result<Self, RestoreError> {
        let Some(member) = member_of(from) else {
            let SnapshotFile { database, hash } = SnapshotFile::open(from, check)?;
            let (path, digest) = (from.to_owned(), hash.to_vec());
            return Ok(Self { path, database, commands: Vec::new(), digest });
        };
        let path = member.join("snap").join("db");
        let _locked = lock(&path)?;
        let SnapshotFile { mut database, hash } = SnapshotFile::open(&path, HashCheck::Skipped)?;
        let state = log_state(&mut database)
            .map_err(|source| RestoreError::Import { path: path.clone(), source })?;
        let log_dir = member.join("wal");
        let commands = read_log(&log_dir, state)
            .map_err(|source| RestoreError::Log { path: log_dir, source })?;
        let mut digest = Sha256::new();
        digest.update(hash);
        commands.iter().for_each(|(_, command)| digest.update(command));
        Ok(Self { path, database, commands, digest: digest.finalize().to_vec() })
    }
}

/// Returns the path of the subdirectory `member` in etcd's data directory. `from` must be etcd's
/// data directory or the database inside it.
fn member_of(from: &Path) -> Option<PathBuf> {
    if from.is_dir() {
        return Some(from.join("member"));
    }
    let member = from.parent()?.parent()?;
    let is_inside = from.ends_with("snap/db") && member.join("wal").is_dir();
    is_inside.then(|| member.to_owned())
}

/// Locks the database. etcd holds this lock as long as it runs.
fn lock(path: &Path) -> Result<File, RestoreError> {
    let failed = |source| RestoreError::Io { action: "read", path: path.to_owned(), source };
    let file = File::open(path).map_err(failed)?;
    match file.try_lock_shared() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(RestoreError::Running(path.to_owned())),
        Err(TryLockError::Error(source)) => Err(failed(source)),
    }
}

/// Reads the changes that the database lacks.
fn read_log(directory: &Path, state: LogState) -> Result<Vec<(u64, Bytes)>, LogError> {
    // The name of each file contains the file's number and the index of its first entry.
    let mut files = Vec::new();
    for file in fs::read_dir(directory)? {
        let path = file?.path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let numbers = name.strip_suffix(".wal").and_then(|name| name.split_once('-'));
        if let Some((number, first)) = numbers
            && let (Ok(number), Ok(first)) =
                (u64::from_str_radix(number, 16), u64::from_str_radix(first, 16))
        {
            files.push((number, first, path));
        }
    }
    files.sort();
    let needed = files.iter().rposition(|(_, first, _)| *first <= state.index + 1);
    let files = &files[needed.unwrap_or_default()..];
    if files.is_empty() {
        let why =
            "it has no files of etcd's log; if etcd ran with --wal-dir, copy that directory here";
        return Err(io::Error::new(io::ErrorKind::NotFound, why).into());
    }
    let mut tail = LogTail::new(state.index).with_auth(state.has_auth);
    for (at, (.., path)) in files.iter().enumerate() {
        tail.read(BufReader::new(File::open(path)?), at + 1 == files.len())?;
    }
    let commands = tail.commands()?;
    match commands.first() {
        Some((index, _)) if state.has_alarms => {
            Err(LogError::NotApplicable { index: *index, what: "was written during an alarm" })
        }
        _ => Ok(commands),
    }
}

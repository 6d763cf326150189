//! Finds and opens the data to restore: a snapshot, or the data directory of a stopped etcd.

use std::{
    fs::{self, File, TryLockError},
    io::{self, BufReader},
    path::{Path, PathBuf},
};

use bytes::Bytes;
use conclave_bolt::Database;
use conclave_config::layout::ETCD_MEMBER;
use conclave_datadir::snapshot_file::{HashCheck, SnapshotFile};
use conclave_kv::snapshot_file::{self, LogError, LogOrigin, LogTail};
use sha2::{Digest as _, Sha256};

use super::{RestoreError, founders::EtcdCluster};

/// The data to restore.
pub(super) struct Source {
    pub(super) path: PathBuf,
    pub(super) database: Database<File>,
    /// The changes that are in etcd's log but not yet in its database.
    pub(super) commands: Vec<(u64, Bytes)>,
    /// The SHA-256 of the database's file.
    hash: [u8; 32],
    /// Whether the data is a data directory. If not, `origin` and `cluster` are empty.
    pub(super) is_directory: bool,
    pub(super) origin: LogOrigin,
    pub(super) cluster: EtcdCluster,
}

impl Source {
    /// `wal_dir` is the value of etcd's flag `--wal-dir`.
    pub(super) fn open(
        from: &Path,
        wal_dir: Option<&Path>,
        check: HashCheck,
    ) -> Result<Self, RestoreError> {
        match member_of(from) {
            Some(member) => Self::of_member(&member, wal_dir),
            None => Self::of_file(from, check),
        }
    }

    fn of_file(path: &Path, check: HashCheck) -> Result<Self, RestoreError> {
        let SnapshotFile { database, hash } = SnapshotFile::open(path, check)?;
        let (commands, origin, cluster) = Default::default();
        Ok(Self {
            path: path.to_owned(),
            database,
            commands,
            hash,
            is_directory: false,
            origin,
            cluster,
        })
    }

    /// Opens etcd's directory `member`. If it has no log, the log must be in `wal_dir`.
    pub(super) fn of_member(member: &Path, wal_dir: Option<&Path>) -> Result<Self, RestoreError> {
        let path = member.join("snap").join("db");
        let _locked = lock(&path)?;
        let mut file = Self::of_file(&path, HashCheck::Skipped)?;
        let of_database = |source| RestoreError::Import { path: path.clone(), source };
        let inside = member.join("wal");
        let log_dir = wal_dir.filter(|_| !inside.is_dir()).unwrap_or(&inside);
        let of_log = |source| RestoreError::Log { path: log_dir.to_owned(), source };
        let mut tail = LogTail::of(&mut file.database).map_err(of_database)?;
        read_log(log_dir, &mut tail).map_err(of_log)?;
        let origin = tail.origin().clone();
        // After a restore by etcd 3.4, the database still lists the members of the old cluster.
        let members = match origin.restored_members() {
            Some(members) => members.to_vec(),
            None => snapshot_file::members(&mut file.database).map_err(of_database)?,
        };
        let cluster = EtcdCluster::of(&members, origin.member_id);
        let commands = tail.commands().map_err(of_log)?;
        Ok(Self { commands, is_directory: true, origin, cluster, ..file })
    }

    /// A SHA-256 hash that identifies the data for a new cluster with this number of members.
    pub(super) fn digest(&mut self, members: usize) -> Result<Vec<u8>, RestoreError> {
        if !self.is_directory {
            return Ok(self.hash.to_vec());
        }
        let mut digest = Sha256::new();
        if members == 1 {
            digest.update(self.hash);
        } else {
            // Each member may have a directory of its own, whose files differ even for equal data.
            let read = snapshot_file::replicated_entries(&mut self.database, &mut |entry| {
                for part in entry {
                    digest.update((part.len() as u64).to_be_bytes());
                    digest.update(part);
                }
            });
            read.map_err(|source| RestoreError::Import { path: self.path.clone(), source })?;
        }
        self.commands.iter().for_each(|(_, command)| digest.update(command));
        Ok(digest.finalize().to_vec())
    }
}

/// Returns the path of the subdirectory `member` in etcd's data directory. `from` must be etcd's
/// data directory or the database inside it.
fn member_of(from: &Path) -> Option<PathBuf> {
    if from.is_dir() {
        return Some(from.join(ETCD_MEMBER));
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
fn read_log(directory: &Path, tail: &mut LogTail) -> Result<(), LogError> {
    // The name of each file contains the file's number and the index of its first entry.
    let mut files = Vec::new();
    let listing = directory.try_exists()?.then(|| fs::read_dir(directory)).transpose()?;
    for file in listing.into_iter().flatten() {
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
    let needed = files.iter().rposition(|(_, first, _)| *first <= tail.after().saturating_add(1));
    let files = &files[needed.unwrap_or_default()..];
    if files.is_empty() {
        let why =
            "it has no files of etcd's log; if etcd ran with --wal-dir, copy that directory here";
        return Err(io::Error::new(io::ErrorKind::NotFound, why).into());
    }
    for (at, (.., path)) in files.iter().enumerate() {
        tail.read(BufReader::new(File::open(path)?), at + 1 == files.len())?;
    }
    Ok(())
}

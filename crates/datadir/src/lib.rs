#![doc = include_str!("../README.md")]
//!
//! ```text
//! <data-dir>/LOCK       held (flock) for as long as a node runs on the directory
//! <data-dir>/IDENTITY   JSON: format, cluster, member and its initial configuration; synced
//! <data-dir>/PEERS      JSON: the id of each other member's data directory
//! <data-dir>/RETENTIONS protobuf: how long each member keeps the archive and the back-ups
//! <data-dir>/REVOKED    text: the revoked keys, if there are any
//! <data-dir>/fixtures   the certificate that the node made for clients (`--auto-tls`)
//! <data-dir>/…          the log and the state of the node's stores
//! ```
//!
//! As in etcd, the directory determines the member and its cluster after the first start. The node
//! ignores flags that contradict the directory. The node refuses a directory that belongs to etcd
//! or to another engine, has a newer format, or has data without an identity. The node does not
//! change a directory that it refuses. The operating system releases the lock on the directory when
//! the process exits or is killed.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod backup_list;
pub mod backup_names;
mod contents;
mod default_quota;
mod error;
pub mod identity;
pub mod large_file;
pub mod log_dir;
mod record;
mod required_level;
pub mod restorer;
pub mod snapshot_file;
#[cfg(test)]
mod tests;

use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use conclave_kv::feature;
use conclave_platform::thread;
use conclave_storage::RealDisk;
use parking_lot::Mutex;
use tokio::time::Instant;

pub use self::contents::has_etcd_data;
use self::contents::{refuse_etcd, refuse_foreign, refuse_near_data};
pub use self::default_quota::DefaultQuota;
pub use self::error::DataDirError;
pub use self::error::failed;
use self::record::{Forced, Record, SharedRecord};
pub use self::required_level::RequiredLevel;
use conclave_config::{
    ClusterState, Config,
    engine::Engine,
    layout::{
        CLEAN_STOP, CLEAN_STOP_NEW, FIXTURES, IDENTITY, IDENTITY_NEW, LOCK, LOG, PEERS, PEERS_NEW,
        RETENTIONS, RETENTIONS_NEW, REVOKED, REVOKED_NEW, STATE,
    },
};

use crate::identity::Bootstrap;

/// The oldest format that this version reads. A new directory has this format until its member
/// promises a feature level.
pub(crate) const FORMAT: u32 = 2;
/// The newest format that this version reads.
pub(crate) const FORMAT_MAX: u32 = format_at(feature::LEVEL);

/// Returns the directory format for `feature_level`. If a version of Conclave does not support this
/// level, the format is unknown to that version. So that version refuses the directory.
const fn format_at(feature_level: u32) -> u32 {
    feature_level + 2
}

/// Maximum time to wait for the lock of the directory.
const LOCK_WAIT_MAX: Duration = Duration::from_secs(1);
/// Pause before the next attempt to lock the directory.
const LOCK_PAUSE: Duration = Duration::from_millis(10);

/// The temporary name of a subdirectory that [`DataDir::clear`] is about to delete.
const REMOVED: &str = "removed";
/// The files of a node, in the order in which [`DataDir::clear`] removes them. The order matters if
/// the node crashes halfway. At its next start, the node must see from the remaining files that the
/// member has no data.
const CONTENTS: [&str; 14] = [
    REMOVED,
    CLEAN_STOP,
    CLEAN_STOP_NEW,
    PEERS,
    PEERS_NEW,
    RETENTIONS,
    RETENTIONS_NEW,
    REVOKED,
    REVOKED_NEW,
    FIXTURES,
    STATE,
    LOG,
    IDENTITY_NEW,
    IDENTITY,
];

/// A data directory that this process has locked. Dropping this value releases the lock.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    /// The contents of the identity file. `None` until the file has been read.
    record: Option<Arc<Mutex<Record>>>,
    /// The log's directory, if it is not inside the data directory.
    wal_dir: Option<PathBuf>,
    lock: Arc<File>,
}

/// Reads the initial configuration of a member from its data directory. Returns `None` if no member
/// has used this directory yet. Changes nothing.
///
/// As in etcd, the flags that describe the cluster and this member matter only at the first start.
///
/// # Errors
/// Fails if the directory does not belong to a node, or contradicts `config`.
pub fn stored_bootstrap(path: &Path, config: &Config) -> Result<Option<Bootstrap>, DataDirError> {
    Ok(StoredMember::find(path, config)?.map(|stored| stored.bootstrap))
}

/// A member that has started before, as its data directory describes it.
#[derive(Debug)]
pub struct StoredMember {
    /// The ids and the first members that the directory records.
    pub bootstrap: Bootstrap,
    record: Record,
}

impl StoredMember {
    /// Reads the data directory of a member, and does not change it. Returns `None` if no member
    /// has used this directory yet. See [`stored_bootstrap`].
    pub fn find(path: &Path, config: &Config) -> Result<Option<Self>, DataDirError> {
        refuse_etcd(path)?;
        let mut record = None;
        if path.is_dir() {
            refuse_foreign(path, config.wal_dir.as_deref())?;
            record = record::read(path)?;
        }
        let Some(record) = record else {
            // A member that joins a cluster gets its data from the other members.
            if !config.rejoin && config.initial_cluster_state == ClusterState::New {
                refuse_near_data(path)?;
            }
            return Ok(None);
        };
        let bootstrap = record.bootstrap(path)?;
        record.check(path, config)?;
        log_dir::find(path, record.wal_dir.as_deref(), config.wal_dir.as_deref())?;
        Ok(Some(Self { bootstrap, record }))
    }

    /// Whether the member must replace its data before it can run again. This is the case after the
    /// other members have proved that the data is wrong. Exception: with `--force-new-cluster` the
    /// member keeps its data, because it has no other member to copy from.
    pub fn must_rebuild(&self, config: &Config) -> bool {
        self.record.fenced && !self.must_leave_cluster(config)
    }

    /// Whether `--rejoin` was already set when this member's data was proved wrong. If so, the flag
    /// must not delete the data, because the operator set it without knowing about the wrong data.
    pub fn was_fenced_with_rejoin(&self) -> bool {
        self.record.fenced_with_rejoin
    }

    /// The flags that have no effect because they contradict the contents of the data directory.
    pub fn ignored(&self, config: &Config) -> Vec<&'static str> {
        self.record.ignored(&self.bootstrap, config)
    }

    /// Whether this member must leave its cluster and continue alone (`--force-new-cluster`).
    ///
    /// - The flag takes effect only once. Before the flag can take effect again, the member must
    ///   start once without the flag.
    /// - If a crash interrupted the change, the next start completes it, even without the flag.
    pub fn must_leave_cluster(&self, config: &Config) -> bool {
        match self.record.forced {
            None => config.force_new_cluster,
            Some(forced) => forced == Forced::Begun,
        }
    }
}

impl DataDir {
    /// Locks the directory. If the directory is missing, creates it first.
    ///
    /// # Errors
    /// See [`DataDirError`]. An error leaves the contents of the directory unchanged.
    pub fn claim(path: &Path) -> Result<Self, DataDirError> {
        Self::claim_with_log_dir(path, None)
    }

    /// [Claims](Self::claim) a data directory. The data directory may contain `wal_dir`: the method
    /// does not treat `wal_dir` as data of another program.
    pub fn claim_with_log_dir(path: &Path, wal_dir: Option<&Path>) -> Result<Self, DataDirError> {
        let created = create(path)?;
        if !created {
            refuse_foreign(path, wal_dir)?;
        }
        Self::lock(path)
    }

    /// Locks an existing directory, whatever it contains.
    pub fn lock(path: &Path) -> Result<Self, DataDirError> {
        Ok(Self { path: path.to_owned(), record: None, wal_dir: None, lock: lock(path)?.into() })
    }

    /// Opens a [locked](Self::lock) directory as the member to which it belongs.
    pub fn open_stored(&mut self) -> Result<Bootstrap, DataDirError> {
        let missing = || failed("find the identity in", &self.path)(io::ErrorKind::NotFound.into());
        let record = record::read(&self.path)?.ok_or_else(missing)?;
        let bootstrap = record.bootstrap(&self.path)?;
        let wal_dir = log_dir::find(&self.path, record.wal_dir.as_deref(), None);
        // Keep the record even if the log is missing, so that the caller can read its level.
        self.record = Some(Arc::new(Mutex::new(record)));
        self.wal_dir = wal_dir?;
        Ok(bootstrap)
    }

    /// Locks the directory of a stopped member, or a copy of it, and returns the member and its
    /// engine. A log inside the directory comes first: in a copy, the recorded `--wal-dir` can be
    /// the path of another member's log.
    pub fn open_stopped(path: &Path) -> Result<(Self, Bootstrap, Engine), DataDirError> {
        let missing = || failed("find the identity in", path)(io::ErrorKind::NotFound.into());
        record::read(path)?.ok_or_else(missing)?;
        let mut locked = Self::lock(path)?;
        let record = record::read(path)?.ok_or_else(missing)?;
        let (bootstrap, engine) = (record.bootstrap(path)?, record.engine(path)?);
        if !log_dir::holds_log(&log_dir::default_dir(path)) {
            locked.wal_dir = log_dir::find(path, record.wal_dir.as_deref(), None)?;
        }
        locked.record = Some(Arc::new(Mutex::new(record)));
        Ok((locked, bootstrap, engine))
    }

    /// Checks that a new member can use the directories that its flags name. Call this before the
    /// cluster's membership is changed for that member.
    pub fn check_new_member(config: &Config) -> Result<(), DataDirError> {
        let _claimed = Self::claim_with_log_dir(&config.data_dir, config.wal_dir.as_deref())?;
        if let Some(log_dir) = log_dir::choose(&config.data_dir, config.wal_dir.as_deref())? {
            // Create and lock the log's directory now, so that an error appears before the
            // membership changes.
            RealDisk::open(&log_dir).map_err(failed("use the log directory", &log_dir))?;
        }
        Ok(())
    }

    /// [Claims](Self::claim) the directory, and checks that it belongs to this member. If the
    /// directory is new, writes the member's identity into it instead. The identity is durable when
    /// this method returns.
    ///
    /// # Errors
    /// See [`DataDirError`]. An error leaves the contents of the directory unchanged.
    pub fn open(path: &Path, bootstrap: &Bootstrap, config: &Config) -> Result<Self, DataDirError> {
        let mut claimed = Self::claim_with_log_dir(path, config.wal_dir.as_deref())?;
        let record = match record::read(path)? {
            // Another process may have written the identity before this process got the lock.
            Some(found) => {
                let stored = found.bootstrap(path)?;
                if stored.identity != bootstrap.identity
                    || stored.incarnation != bootstrap.incarnation
                {
                    return Err(DataDirError::Locked(path.to_owned()));
                }
                claimed.wal_dir =
                    log_dir::find(path, found.wal_dir.as_deref(), config.wal_dir.as_deref())?;
                found
            }
            None => {
                let mut record = Record::of(bootstrap, config);
                claimed.wal_dir = log_dir::choose(path, config.wal_dir.as_deref())?;
                record.wal_dir.clone_from(&claimed.wal_dir);
                record.write(path)?;
                record
            }
        };
        claimed.record = Some(Arc::new(Mutex::new(record)));
        Ok(claimed)
    }

    /// Updates the identity file after the member has started:
    ///
    /// - Stores the current directory of the log.
    /// - Removes the mark `Forced::Done` if `--force-new-cluster` is not set. This mark says that
    ///   the flag has already taken effect. The node ignores the flag as long as the mark exists.
    pub fn record_start(&mut self, config: &Config) -> Result<(), DataDirError> {
        let Some(mut record) = self.record.as_ref().map(|record| record.lock()) else {
            return Ok(());
        };
        let forced =
            record.forced.filter(|forced| config.force_new_cluster || *forced == Forced::Begun);
        if (&self.wal_dir, forced) != (&record.wal_dir, record.forced) {
            (record.wal_dir, record.forced) = (self.wal_dir.clone(), forced);
            record.write(&self.path)?;
        }
        Ok(())
    }

    /// Records that this member begins to leave its cluster. From now on, this member is the only
    /// member of a new cluster. `next` is the id of the new cluster. Repeated calls have no further
    /// effect.
    pub fn leave_cluster(&mut self, next: u64) -> Result<(), DataDirError> {
        match self.record.as_ref().map(|record| record.lock()) {
            Some(mut record) if record.forced != Some(Forced::Begun) => {
                record.leave_cluster(next);
                record.write(&self.path)
            }
            _ => Ok(()),
        }
    }

    /// Records that `--force-new-cluster` is complete. Call this after the log no longer contains
    /// the old members.
    pub fn record_recovery(&mut self) -> Result<(), DataDirError> {
        let Some(mut record) = self.record.as_ref().map(|record| record.lock()) else {
            return Ok(());
        };
        (record.forced, record.fenced) = (Some(Forced::Done), false);
        record.write(&self.path)
    }

    /// Records that the other members have proved that this member's data is wrong.
    pub fn fence(&self, has_rejoin: bool) -> Result<(), DataDirError> {
        let Some(mut record) = self.record.as_ref().map(|record| record.lock()) else {
            return Ok(());
        };
        (record.fenced, record.fenced_with_rejoin) = (true, has_rejoin);
        record.write(&self.path)
    }

    /// Whether [`fence`](Self::fence) has marked the directory.
    pub fn is_fenced(&self) -> bool {
        self.record.as_ref().is_some_and(|record| record.lock().fenced)
    }

    /// The id of the cluster that this member has begun to leave, if a crash has interrupted that.
    pub fn leaves_cluster(&self) -> Option<u64> {
        let record = self.record.as_ref()?.lock();
        if record.forced == Some(Forced::Begun) { record.former_clusters().pop() } else { None }
    }

    /// The clusters that this member has left, the oldest first. The log was created in the first
    /// of these clusters.
    pub fn former_clusters(&self) -> Vec<u64> {
        self.record.as_ref().map(|record| record.lock().former_clusters()).unwrap_or_default()
    }

    /// The feature level that a version must support to open the directory. `None` if the directory
    /// was [claimed](Self::claim) but not [opened](Self::open).
    pub fn required_level(&self) -> Option<RequiredLevel> {
        self.shared_record().map(RequiredLevel::new)
    }

    /// A handle to the stored flag that says whether the default quota applies. `None` if the
    /// directory was [claimed](Self::claim) but not [opened](Self::open).
    pub fn default_quota(&self) -> Option<DefaultQuota> {
        self.shared_record().map(DefaultQuota::new)
    }

    fn shared_record(&self) -> Option<SharedRecord> {
        let record = Arc::clone(self.record.as_ref()?);
        Some(SharedRecord::new(&self.path, record, &self.lock))
    }

    /// The directory of the write-ahead log.
    pub fn log_dir(&self) -> PathBuf {
        self.wal_dir.clone().unwrap_or_else(|| log_dir::default_dir(&self.path))
    }

    /// Removes all files of the node. Use this only if this member has no data, or if other members
    /// also have its data.
    ///
    /// # Errors
    /// Fails if the operating system refuses to remove a file.
    pub fn clear(&self) -> Result<(), DataDirError> {
        for name in CONTENTS {
            if name == LOG
                && let Some(Record { wal_dir: Some(log_dir), .. }) = record::read(&self.path)?
            {
                log_dir::clear(&log_dir)?;
            }
            let mut path = self.path.join(name);
            if path.is_dir() && name != REMOVED {
                // Rename the directory before deleting it, because a rename is atomic. A crash
                // during a direct deletion could leave a partial directory, which the next start
                // could not use.
                let moved = self.path.join(REMOVED);
                fs::rename(&path, &moved).map_err(failed("remove", &path))?;
                sync_directory(&self.path)?;
                path = moved;
            }
            let gone =
                if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
            match gone {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(failed("remove", &path)(error));
                }
                _ => sync_directory(&self.path)?,
            }
        }
        Ok(())
    }

    /// The path of the data directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// Creates the directory if it is missing. Returns whether the directory was created. Also syncs
/// the parent of a new directory, so that the new directory survives a power failure.
pub fn create(path: &Path) -> Result<bool, DataDirError> {
    if path.is_dir() {
        return Ok(false);
    }
    let mut builder = DirBuilder::new();
    builder.recursive(true);
    #[cfg(unix)]
    {
        use std::os::unix::fs::DirBuilderExt;
        builder.mode(0o700);
    }
    builder.create(path).map_err(failed("create the data directory", path))?;
    let parent = match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    sync_directory(parent)?;
    Ok(true)
}

/// Locks the directory. Retries for a short time, because a stopping process or an unfinished write
/// to the identity file may briefly hold the lock.
fn lock(path: &Path) -> Result<File, DataDirError> {
    let file = path.join(LOCK);
    let lock = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&file)
        .map_err(failed("open the lock file", &file))?;
    let until = Instant::now() + LOCK_WAIT_MAX;
    loop {
        match lock.try_lock() {
            Ok(()) => return Ok(lock),
            Err(TryLockError::WouldBlock) if Instant::now() < until => thread::sleep(LOCK_PAUSE),
            Err(TryLockError::WouldBlock) => return Err(DataDirError::Locked(path.to_owned())),
            Err(TryLockError::Error(source)) => {
                let action = "lock the data directory by";
                return Err(DataDirError::Io { action, path: file, source });
            }
        }
    }
}

/// Makes the entries of a directory durable.
pub fn sync_directory(path: &Path) -> Result<(), DataDirError> {
    File::open(path)
        .and_then(|directory| directory.sync_all())
        .map_err(failed("sync the directory", path))
}

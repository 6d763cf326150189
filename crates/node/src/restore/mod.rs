//! Creates a member's data directory from the data of an etcd cluster.
//!
//! The restore first builds the data directory in the subdirectory `UNFINISHED_RESTORE`. Then it
//! moves the files and directories to their final paths. It moves the identity file last, and no
//! node accepts the directory without this file. So an interrupted restore never looks complete.
//!
//! # The cluster's id
//! The id is derived from the members, the cluster's token, the restored data and `revision_bump`.
//! So two members get different cluster ids if they were restored from different data. The ids also
//! differ if only one of the two members was restored. Members with different cluster ids refuse
//! each other.
//!
//! Each member of a stopped etcd can be restored from its own directory. A majority with equal data
//! then forms a cluster. This cluster has every acknowledged write, because each such write is in
//! the logs of a majority.

mod adoption;
mod founders;
mod source;

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use conclave_consensus::{Ballot, LogOp, Slot, SnapshotMeta};
use conclave_kv::{
    feature,
    snapshot_file::{self, ImportError, LogError},
};
use conclave_storage::{LogError as OwnLogError, LogStore as _};
use sha2::{Digest as _, Sha256};
use thiserror::Error;

pub(crate) use self::adoption::adopt;
use self::source::Source;
use conclave_config::{
    Config,
    layout::{IDENTITY, LOG, STATE, UNFINISHED_RESTORE, is_in_use},
};
pub use conclave_datadir::restorer::{Options, Restored};
use conclave_datadir::{
    DataDir, DataDirError,
    identity::{self, Bootstrap, IdentityError},
    restorer::{Provenance, Restorer},
    snapshot_file::{Protection, SnapshotFileError},
};
use conclave_store::storage::{DATA, NodeStorage, OpenError};

use crate::error::NodeError;

/// The reasons why a restore can fail.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The snapshot's file cannot be used.
    #[error(transparent)]
    File(#[from] SnapshotFileError),
    /// The database cannot be imported.
    #[error("{}: {source}", .path.display())]
    Import {
        /// The path of the database.
        path: PathBuf,
        /// Why the database cannot be imported.
        r#source: ImportError,
    },
    /// The log of a stopped etcd cannot be read or applied.
    #[error("{}: {source}{}", .path.display(), remedy(.source))]
    Log {
        /// The path of the log's directory.
        path: PathBuf,
        /// Why the log cannot be read or applied.
        r#source: LogError,
    },
    /// The data directory belongs to an etcd that is running.
    #[error(
        "etcd is running on {}: stop it first, or use `conclave snapshot save FILE` with its \
         --endpoints, and restore that file on all members",
        .0.display()
    )]
    Running(PathBuf),
    /// An operation of the operating system failed.
    #[error("cannot {action} {}: {source}", .path.display())]
    Io {
        /// The operation that failed, as the error message names it.
        action: &'static str,
        /// The file or directory that the operation concerned.
        path: PathBuf,
        /// The error of the operating system.
        r#source: io::Error,
    },
    /// The data directory already contains a member's data.
    #[error("the data directory {} is not empty: it already belongs to a member", .0.display())]
    InUse(PathBuf),
    /// The flags do not describe a valid member.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The new data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The new log or state cannot be opened.
    #[error(transparent)]
    Node(#[from] NodeError),
    /// The new log cannot be written.
    #[error(transparent)]
    OwnLog(#[from] OwnLogError),
}

impl From<OpenError> for RestoreError {
    fn from(error: OpenError) -> Self {
        Self::Node(error.into())
    }
}

/// Returns advice for an operator if the log of an etcd member cannot be applied.
fn remedy(error: &LogError) -> &'static str {
    match error {
        LogError::NotApplicable { .. } | LogError::Gap { .. } | LogError::TooLong => {
            ": start this etcd once more, wait until it serves, stop it with SIGTERM, and restore \
             again"
        }
        LogError::KeyTooLong { .. } => {
            ": start this etcd once more, delete the key, compact the history, stop it with \
             SIGTERM, and restore again"
        }
        _ => "",
    }
}

/// Creates the data directory of `config` from a snapshot, or from the data directory of a stopped
/// etcd. A node that is started with the same configuration serves the data.
///
/// # Errors
/// See [`RestoreError`]. After an error, the data directory has no data.
pub fn restore(config: &Config, from: &Path, options: Options) -> Result<Restored, RestoreError> {
    restore_from(config, from, None, options).map(|(restored, _)| restored)
}

/// Restores data directories for the command `conclave snapshot restore`.
#[derive(Debug)]
pub struct NodeRestorer;

impl Restorer for NodeRestorer {
    fn restore(
        &self,
        config: &Config,
        from: &Path,
        from_wal_dir: Option<&Path>,
        options: Options,
    ) -> Result<(Restored, Provenance), Box<dyn std::error::Error + Send + Sync>> {
        Ok(restore_from(config, from, from_wal_dir, options)?)
    }

    fn export(
        &self,
        data_dir: &Path,
        store: &str,
        file: &Path,
    ) -> Result<u64, Box<dyn std::error::Error + Send + Sync>> {
        crate::export::export(data_dir, store, file)
    }
}

/// Like [`restore`]. `from_wal_dir` is the value of etcd's flag `--wal-dir`.
fn restore_from(
    config: &Config,
    from: &Path,
    from_wal_dir: Option<&Path>,
    options: Options,
) -> Result<(Restored, Provenance), RestoreError> {
    let mut source = Source::open(from, from_wal_dir, options.hash_check)?;
    let path = &config.data_dir;
    let _claimed = DataDir::claim_with_log_dir(path, config.wal_dir.as_deref())?;
    if is_in_use(path) {
        return Err(RestoreError::InUse(path.clone()));
    }
    let bootstrap = restored_bootstrap(config, &mut source, options.revision_bump)?;
    let provenance = Provenance {
        cluster_id: bootstrap.identity.cluster_id,
        log_end: source.is_directory.then_some(source.origin.last),
        etcd_voters: source.cluster.voters.len(),
    };

    let unfinished = path.join(UNFINISHED_RESTORE);
    let built = DataDir::open(&unfinished, &bootstrap, config)?;
    let restored = keep_protection(&mut source, path)
        .and_then(|()| fill(&built, &bootstrap, source, options.revision_bump))
        .and_then(|restored| complete(path, &unfinished).map(|()| restored));
    if restored.is_err() {
        // `clear` also removes the log if the log has a separate directory. An error in this
        // clean-up does no harm, because no node uses the remaining files without the identity
        // file.
        let _ = built.clear();
        let _ = fs::remove_dir_all(&unfinished);
        let _ = Protection::default().set_pending(path);
    }
    Ok((restored?, provenance))
}

/// Leaves the recipients and the revoked keys of the data for the new cluster.
fn keep_protection(source: &mut Source, data_dir: &Path) -> Result<(), RestoreError> {
    let failed =
        |action, path: &Path, source| RestoreError::Io { action, path: path.into(), source };
    let protection = Protection::read(&mut source.database)
        .map_err(|error| failed("read", &source.path, error))?;
    protection.set_pending(data_dir).map_err(|error| failed("write to", data_dir, error))
}

fn restored_bootstrap(
    config: &Config,
    source: &mut Source,
    revision_bump: u64,
) -> Result<Bootstrap, RestoreError> {
    let mut bootstrap = identity::bootstrap(config)?;
    let digest = source.digest(bootstrap.members.len())?;
    let cluster_id = &mut bootstrap.identity.cluster_id;
    *cluster_id = restored_cluster_id(*cluster_id, &digest, revision_bump);
    Ok(bootstrap)
}

fn restored_cluster_id(of_members: u64, data: &[u8], revision_bump: u64) -> u64 {
    let mut hash = Sha256::new();
    hash.update(of_members.to_be_bytes());
    hash.update(data);
    hash.update(revision_bump.to_be_bytes());
    let first = hash.finalize().first_chunk().map_or(0, |first| u64::from_be_bytes(*first));
    // Avoid the value 0, which means "no id".
    first.max(1)
}

/// Writes the restored data to the state, and creates an empty log that starts right after the
/// state's last entry.
fn fill(
    built: &DataDir,
    bootstrap: &Bootstrap,
    mut source: Source,
    revision_bump: u64,
) -> Result<Restored, RestoreError> {
    let storage = NodeStorage::open(bootstrap, built, None)?;
    let group = storage.group(DATA)?;
    let meta =
        SnapshotMeta { slot: Slot(1), ballot: Ballot::term(1), ..group.boot(bootstrap)?.state };
    snapshot_file::import(&mut source.database, &group.state, meta, revision_bump)
        .map_err(|error| RestoreError::Import { path: source.path.clone(), source: error })?;
    let from_log = source.commands.len();
    let (revision, meta) = snapshot_file::apply(&group.state, source.commands)
        .map_err(|error| RestoreError::Log { path: source.path, source: error })?;
    storage.wal.append(&[(DATA, vec![LogOp::Reset(Box::new(meta))])])?;
    storage.wal.sync()?;
    // A restored cluster is a new one, so it takes the newest level at its start.
    built.required_level().expect("the directory is open").raise(feature::LEVEL)?;
    Ok(Restored { revision, from_log })
}

/// Moves the parts of the finished data directory to their final places.
fn complete(path: &Path, unfinished: &Path) -> Result<(), RestoreError> {
    let failed = |source| RestoreError::Io {
        action: "complete the data directory",
        path: path.to_owned(),
        source,
    };
    let sync = || File::open(path).and_then(|directory| directory.sync_all()).map_err(failed);
    for part in [STATE, LOG] {
        match fs::rename(unfinished.join(part), path.join(part)) {
            // The log is not in this directory if `--wal-dir` names another directory.
            Err(error) if error.kind() == io::ErrorKind::NotFound && part == LOG => {}
            moved => moved.map_err(failed)?,
        }
    }
    sync()?;
    fs::rename(unfinished.join(IDENTITY), path.join(IDENTITY)).map_err(failed)?;
    fs::remove_dir_all(unfinished).map_err(failed)?;
    sync()
}

#[cfg(test)]
mod tests {
    use conclave_consensus::GroupId;
    use conclave_datadir::{snapshot_file::HashCheck, stored_bootstrap};
    use conclave_kv::Machine;
    use conclave_storage::{MemoryEngine, StateEngine as _};

    use super::*;

    #[test]
    fn members_with_different_revisions_belong_to_different_clusters() {
        let root = tempfile::tempdir().unwrap();
        let file = root.path().join("snapshot.db");
        let store = MemoryEngine::new().store(GroupId(1), 0).unwrap();
        let reader = Machine::open(store, conclave_kv::Options::default()).unwrap().1;
        conclave_datadir::snapshot_file::save(&file, |out| {
            let mut export = conclave_datadir::snapshot_file::export(
                &reader,
                snapshot_file::LogPosition::default(),
                root.path(),
            )
            .unwrap();
            conclave_datadir::snapshot_file::write(&mut export, out).unwrap();
            Ok::<_, SnapshotFileError>(())
        })
        .unwrap();
        let cluster_of = |name: &str, revision_bump| {
            let config = Config { data_dir: root.path().join(name), ..Config::default() };
            let options = Options { hash_check: HashCheck::Required, revision_bump };
            restore(&config, &file, options).unwrap();
            stored_bootstrap(&config.data_dir, &config).unwrap().unwrap().identity.cluster_id
        };
        let cluster_id = cluster_of("a", 5);
        assert_eq!(cluster_of("b", 5), cluster_id);
        assert_ne!(cluster_of("c", 6), cluster_id);
    }
}

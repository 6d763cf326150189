//! Defines the interface through which a command restores a data directory.

use std::{error::Error, fmt, path::Path};

use conclave_config::Config;
use conclave_kv::snapshot_file::LogPosition;

use crate::snapshot_file::HashCheck;

/// Converts between etcd's data and data directories. The node implements this trait.
pub trait Restorer: fmt::Debug + Sync {
    /// Creates the data directory of `config` from a snapshot, or from the data directory of a
    /// stopped etcd. `from_wal_dir` is the value of etcd's flag `--wal-dir`.
    ///
    /// # Errors
    /// A message for the operator. After an error, the data directory has no data.
    fn restore(
        &self,
        config: &Config,
        from: &Path,
        from_wal_dir: Option<&Path>,
        options: Options,
    ) -> Result<(Restored, Provenance), Box<dyn Error + Send + Sync>>;

    /// Saves a store from the data directory of a stopped member, with all entries of its log.
    /// Returns the size of the file.
    ///
    /// # Errors
    /// A message for the operator.
    fn export(
        &self,
        data_dir: &Path,
        store: &str,
        file: &Path,
    ) -> Result<u64, Box<dyn Error + Send + Sync>>;
}

/// Settings of a restore, apart from the settings of the member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// Whether to require and verify the checksum of a snapshot's file.
    pub hash_check: HashCheck,
    /// The number that the restore adds to the newest revision. If the number is not 0, all
    /// revisions before the resulting revision count as compacted.
    pub revision_bump: u64,
}

/// The result of a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Restored {
    /// The newest revision in the restored data.
    pub revision: i64,
    /// The number of changes that were in etcd's log but not yet in its database.
    pub from_log: usize,
}

/// What an operator needs to compare the restores of several members.
pub struct Provenance {
    /// The id of the new cluster.
    pub cluster_id: u64,
    /// The end of etcd's log. `None` for a snapshot.
    pub log_end: Option<LogPosition>,
    /// The number of voters that etcd's data directory lists. 0 for a snapshot.
    pub etcd_voters: usize,
}

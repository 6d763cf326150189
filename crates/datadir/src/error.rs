//! Defines the reasons why a node cannot use a data directory.

use std::{
    io,
    path::{Path, PathBuf},
};

use conclave_config::{
    engine::Engine,
    layout::{LOG, STATE, UNFINISHED_ADOPTION, UNFINISHED_RESTORE, quoted},
};
use conclave_consensus::Quorums;
use thiserror::Error;

use super::{FORMAT, FORMAT_MAX};
use crate::identity::IdentityError;

/// Why a directory cannot be a node's data directory.
///
/// Errors without a variant of their own are returned as [`Io`](Self::Io).
#[derive(Debug, Error)]
pub enum DataDirError {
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
    /// Another process holds the lock.
    #[error("the data directory {} is locked by a running node", .0.display())]
    Locked(PathBuf),
    /// The directory contains data of etcd.
    #[error(
        "{path} is a data directory of etcd: give another --data-dir; a node that starts on this \
         directory with etcd's flags prints the command that restores the data",
        path = .0.display()
    )]
    Etcd(PathBuf),
    /// The directory has no identity file, but has a file with a name that a node uses.
    #[error(
        "the data directory {} has no identity file, but it has {found:?}: {}",
        .path.display(), remedy(path, found)
    )]
    Foreign {
        /// The path of the data directory.
        path: PathBuf,
        /// The name of the file.
        found: String,
    },
    /// The identity file cannot be read.
    #[error("the identity file {} is damaged: {reason}", .path.display())]
    Damaged {
        /// The path of the identity file.
        path: PathBuf,
        /// Why the file cannot be read.
        reason: String,
    },
    /// The directory was written by a version of Conclave that uses a different format.
    #[error(
        "the data directory {} has format {found}; this version of conclave reads formats {FORMAT} \
         to {FORMAT_MAX}{}",
        .path.display(), advice(*.found)
    )]
    Format {
        /// The path of the data directory.
        path: PathBuf,
        /// The format of the directory.
        found: u32,
    },
    /// The flags do not describe a valid member.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The directory belongs to another cluster. The node no longer returns this error, because
    /// after the first start the directory determines the cluster.
    #[error(
        "the data directory {} belongs to cluster {found:x} (member {name:?}), not to cluster \
         {expected:x} that the flags describe",
        .path.display()
    )]
    OtherCluster {
        /// The path of the data directory.
        path: PathBuf,
        /// The id of the cluster to which the directory belongs.
        found: u64,
        /// The name of the member that wrote the directory.
        name: String,
        /// The id of the cluster that the flags describe.
        expected: u64,
    },
    /// The directory contains data of another consensus engine.
    #[error(
        "the data directory {} holds the data of a cluster that runs on {found}; it cannot be run \
         with --engine {configured}",
        .path.display()
    )]
    OtherEngine {
        /// The path of the data directory.
        path: PathBuf,
        /// The engine that wrote the data.
        found: Engine,
        /// The engine that the flags select.
        configured: Engine,
    },
    /// The quorum sizes in the directory differ from those in the flags. The node no longer returns
    /// this error. See [`OtherCluster`](Self::OtherCluster).
    #[error(
        "the cluster of the data directory {} has other quorum sizes than --elect-quorum={} and \
         --commit-quorum={}: leave both flags out, because only the first start of a cluster uses \
         them",
        .path.display(), .configured.elect, .configured.commit
    )]
    OtherQuorums {
        /// The path of the data directory.
        path: PathBuf,
        /// The quorum sizes that the flags set.
        configured: Quorums,
    },
    /// The directory belongs to another member of the cluster. The node no longer returns this
    /// error. See [`OtherCluster`](Self::OtherCluster).
    #[error(
        "the data directory {} belongs to member {found:x} ({name:?}) of this cluster, not to \
         member {expected:x}",
        .path.display()
    )]
    OtherMember {
        /// The path of the data directory.
        path: PathBuf,
        /// The id of the member to which the directory belongs.
        found: u64,
        /// The name of the member to which the directory belongs.
        name: String,
        /// The id of the member that the flags describe.
        expected: u64,
    },
}

/// Errors about a directory that a member cannot use. These errors were added after Conclave's
/// first release, so they are not variants of `DataDirError`.
#[derive(Debug, Error)]
pub enum Unusable {
    /// The member is new, but the log's directory is not empty.
    #[error(
        "it is not empty (it has {found:?}), but the data directory {} is new: give an empty \
         --wal-dir, or the data directory that belongs to this log",
        .path.display()
    )]
    LogInUse {
        /// The path of the directory.
        path: PathBuf,
        /// What the node has found.
        found: String,
    },
    /// The log's directory is the data directory itself.
    #[error("it is also the --data-dir: give the log a separate directory")]
    LogIsDataDir,
    /// The log is not in the expected directory.
    #[error(
        "the log of this member is in {found}: move it with `mkdir -p {log_dir} && mv \
         {found}/*.wal {log_dir}/`, or give --wal-dir={found}",
        found = quoted(.found), log_dir = quoted(.log_dir)
    )]
    LogElsewhere {
        /// The configured directory of the log.
        log_dir: PathBuf,
        /// What the node has found.
        found: PathBuf,
    },
    /// The directory is new, but its parent or one of its subdirectories is a data directory.
    #[error(
        "it has no data, but {other} has: start with --data-dir={other}, or give a separate \
         directory to start an empty cluster",
        other = quoted(.0)
    )]
    DataNearby(PathBuf),
    /// The contents of etcd's directory `member` are directly in the data directory.
    #[error(
        "etcd's files belong in the subdirectory member: correct --data-dir, or run `cd {} && \
         mkdir -p member && mv snap wal member/`",
        quoted(.0)
    )]
    LooseMember(PathBuf),
    /// There are two logs, and one of them is outdated.
    #[error("{} holds a log of this member too: move the older one away", .0.display())]
    TwoLogs(PathBuf),
    /// The log's directory is missing or empty.
    #[error(
        "it holds no log, but this member has run: mount its disk, or give the --wal-dir where \
         the log is; if the log was lost, restore log and state from one copy, or, only if other \
         members run, empty the data directory and start with --rejoin"
    )]
    LogGone,
    /// Another node runs on a copy of this member's data.
    #[error(
        "member {member:x} is already running at {address} on a copy of this data directory; stop \
         that node first, or start this one on an empty directory"
    )]
    RunsElsewhere {
        /// The id of the member.
        member: u64,
        /// The address at which the member runs.
        address: String,
    },
    /// The other members have proved that this member's data is wrong.
    #[error(
        "the data of this member is wrong, because it differs from that of the other members \
         (alarm CORRUPT): start this member with its usual flags and --rejoin, which replaces the \
         data"
    )]
    WrongData,
    /// This member's data differs from the majority's, and `--rejoin` was set before the difference
    /// was found. In this case, the flag does not delete the data. An operator must decide, because
    /// the majority could be wrong.
    #[error(
        "the data of this member is wrong, because it differs from that of the other members \
         (alarm CORRUPT); --rejoin was already set, so it does not replace the data: copy the \
         data if you want to check it later, empty the data directory, and start this member \
         again with --rejoin"
    )]
    WrongDataKept,
}

impl Unusable {
    /// Wraps this error in a `DataDirError` about the log directory `path`.
    pub(super) fn for_log_dir(self, path: PathBuf) -> DataDirError {
        let source = io::Error::other(self);
        DataDirError::Io { action: "use the log directory", path, source }
    }

    /// Wraps this error in a `DataDirError` about the data directory `path`.
    pub fn for_data_dir(self, path: &Path) -> DataDirError {
        failed("use the data directory", path)(io::Error::other(self))
    }
}

/// Advice for the operator if a directory has no identity file.
fn remedy(path: &Path, found: &str) -> String {
    match found {
        // The directory may also have files of the operator, such as the snapshot.
        UNFINISHED_RESTORE => format!(
            "a restore was interrupted or still runs; if it was interrupted, run `rm -rf {}`, \
             empty the --wal-dir if there is one, and restore again",
            [STATE, LOG, UNFINISHED_RESTORE].map(|name| quoted(path.join(name))).join(" ")
        ),
        UNFINISHED_ADOPTION => "start the node, so that it finishes the restore of etcd".to_owned(),
        _ => "conclave needs this name, so move that file away, or put the file IDENTITY back if \
              it was lost"
            .to_owned(),
    }
}

/// Advice for the operator if a directory has an unknown format.
fn advice(found: u32) -> &'static str {
    if found > FORMAT_MAX {
        ": a newer version wrote it, so start that version or a later one"
    } else {
        ""
    }
}

/// Wraps an error of the operating system.
pub fn failed<'a>(
    action: &'static str,
    path: &'a Path,
) -> impl FnOnce(io::Error) -> DataDirError + 'a {
    move |source| DataDirError::Io { action, path: path.to_owned(), source }
}

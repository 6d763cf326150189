//! Defines the reasons why a node cannot use a data directory.

use std::{
    io,
    path::{Path, PathBuf},
};

use conclave_config::{
    engine::Engine,
    layout::{LOG, STATE, UNFINISHED_ADOPTION, UNFINISHED_RESTORE, quoted},
};
use thiserror::Error;

use super::{FORMAT, FORMAT_MAX};
use crate::identity::IdentityError;

/// Why a directory cannot be a node's data directory.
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
    /// The member is new, but the log's directory is not empty.
    #[error(
        "cannot use the log directory {}: it is not empty (it has {found:?}), but the data \
         directory {} is new: give an empty --wal-dir, or the data directory that belongs to this \
         log",
        .log_dir.display(), .path.display()
    )]
    LogInUse {
        /// The path of the data directory.
        path: PathBuf,
        /// The configured directory of the log.
        log_dir: PathBuf,
        /// What the node has found.
        found: String,
    },
    /// The log's directory is the data directory itself.
    #[error(
        "cannot use the log directory {}: it is also the --data-dir: give the log a separate \
         directory",
        .0.display()
    )]
    LogIsDataDir(PathBuf),
    /// The log is not in the expected directory.
    #[error(
        "cannot use the log directory {}: the log of this member is in {from}: move it with `mkdir \
         -p {to} && mv {from}/*.wal {to}/`, or give --wal-dir={from}",
        .log_dir.display(), from = quoted(.found), to = quoted(.log_dir)
    )]
    LogElsewhere {
        /// The configured directory of the log.
        log_dir: PathBuf,
        /// What the node has found.
        found: PathBuf,
    },
    /// There are two logs, and one of them is outdated.
    #[error(
        "cannot use the log directory {}: {} holds a log of this member too: move the older one \
         away",
        .log_dir.display(), .other.display()
    )]
    TwoLogs {
        /// The configured directory of the log.
        log_dir: PathBuf,
        /// The directory of the other log.
        other: PathBuf,
    },
    /// The log's directory is missing or empty.
    #[error(
        "cannot use the log directory {}: it holds no log, but this member has run: mount its \
         disk, or give the --wal-dir where the log is; if the log was lost, restore log and state \
         from one copy, or, only if other members run, empty the data directory and start with \
         --rejoin",
        .0.display()
    )]
    LogGone(PathBuf),
    /// The directory is new, but its parent or one of its subdirectories is a data directory.
    #[error(
        "cannot use the data directory {}: it has no data, but {used} has: start with \
         --data-dir={used}, or give a separate directory to start an empty cluster",
        .path.display(), used = quoted(.other)
    )]
    DataNearby {
        /// The path of the data directory.
        path: PathBuf,
        /// The directory that has data.
        other: PathBuf,
    },
    /// The contents of etcd's directory `member` are directly in the data directory.
    #[error(
        "cannot use the data directory {}: etcd's files belong in the subdirectory member: correct \
         --data-dir, or run `cd {} && mkdir -p member && mv snap wal member/`",
        .0.display(), quoted(.0)
    )]
    LooseMember(PathBuf),
    /// Another node runs on a copy of this member's data.
    #[error(
        "cannot use the data directory {}: member {member:x} is already running at {address} on a \
         copy of this data directory; stop that node first, or start this one on an empty \
         directory",
        .path.display()
    )]
    RunsElsewhere {
        /// The path of the data directory.
        path: PathBuf,
        /// The id of the member.
        member: u64,
        /// The address at which the member runs.
        address: String,
    },
    /// The other members have proved that this member's data is wrong.
    #[error(
        "cannot use the data directory {}: the data of this member is wrong, because it differs \
         from that of the other members (alarm CORRUPT){}",
        .path.display(), wrong_data_remedy(*.had_rejoin)
    )]
    WrongData {
        /// The path of the data directory.
        path: PathBuf,
        /// Whether `--rejoin` was set before the difference was found. The flag then does not
        /// delete the data. An operator must decide, because the majority could be wrong.
        had_rejoin: bool,
    },
}

fn wrong_data_remedy(had_rejoin: bool) -> &'static str {
    if had_rejoin {
        "; --rejoin was already set, so it does not replace the data: copy the data if you want to \
         check it later, empty the data directory, and start this member again with --rejoin"
    } else {
        ": start this member with its usual flags and --rejoin, which replaces the data"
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

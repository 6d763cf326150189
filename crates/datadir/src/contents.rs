//! Checks which files a directory contains. Files of other programs can stay in a data directory,
//! as with etcd. But a node never starts empty beside data that it was probably meant to serve.

use std::{fs, path::Path};

use conclave_config::layout::{
    self, BESIDE_ETCD, ETCD_MEMBER, LOG, PEERS, SET_ASIDE, STATE, UNFINISHED_ADOPTION,
    UNFINISHED_RESTORE,
};

use super::{
    REMOVED,
    error::{DataDirError, failed},
    log_dir,
};

/// The names that a new member must not find in its directory, because it would change or delete
/// these files. The names that explain the problem best are first.
const RESERVED: [&str; 6] = [UNFINISHED_RESTORE, UNFINISHED_ADOPTION, STATE, LOG, PEERS, REMOVED];
/// Visible files that file systems and file managers create by themselves.
const UNRELATED_FILES: [&str; 9] = [
    "lost+found",
    "aquota.user",
    "aquota.group",
    "@eaDir",
    "$RECYCLE.BIN",
    "System Volume Information",
    "Thumbs.db",
    "desktop.ini",
    "Icon\r",
];

/// Whether the directory has data of etcd, or may have such data that this process cannot see.
pub fn has_etcd_data(path: &Path) -> bool {
    let member = path.join(ETCD_MEMBER);
    // `mv` creates `member/member` if its destination already exists.
    let mut parts = ["snap", "wal", ETCD_MEMBER].into_iter();
    member.is_dir() && parts.any(|part| member.join(part).try_exists().unwrap_or(true))
}

pub(super) fn refuse_etcd(path: &Path) -> Result<(), DataDirError> {
    if has_etcd_data(path) {
        return Err(DataDirError::Etcd(path.to_owned()));
    }
    Ok(())
}

/// Whether to ignore a file with this name. File systems, file managers and editors create such
/// files, so they do not show that another program uses the directory.
pub(super) fn is_unrelated(name: &str) -> bool {
    name.starts_with('.') || name.ends_with('~') || UNRELATED_FILES.contains(&name)
}

/// Whether an adoption of etcd's data has left a directory with this name.
pub(super) fn is_of_adoption(name: &str) -> bool {
    name.starts_with(SET_ASIDE) || name == UNFINISHED_ADOPTION
}

/// Refuses a data directory that has no identity file, but has etcd's data or a reserved name. The
/// log's directory `wal_dir` is allowed, because it can be inside the data directory.
pub(super) fn refuse_foreign(path: &Path, wal_dir: Option<&Path>) -> Result<(), DataDirError> {
    if layout::is_in_use(path) {
        return Ok(());
    }
    refuse_etcd(path)?;
    if path.join("snap").join("db").exists() {
        return Err(DataDirError::LooseMember(path.to_owned()));
    }
    let (absolute, wal_dir) = (log_dir::absolute(path), wal_dir.map(log_dir::absolute));
    for name in RESERVED {
        let is_log_dir =
            wal_dir.as_ref().is_some_and(|wal_dir| wal_dir.starts_with(absolute.join(name)));
        if path.join(name).symlink_metadata().is_ok() && !is_log_dir {
            return Err(DataDirError::Foreign { path: path.to_owned(), found: name.to_owned() });
        }
    }
    Ok(())
}

/// Refuses the directory of a new cluster if its parent or a subdirectory is a data directory.
pub(super) fn refuse_near_data(path: &Path) -> Result<(), DataDirError> {
    // Check the parent only for the names that the systemd unit and the recommended restore use.
    // With any other name, the operator has chosen to put one directory into the other.
    if let Some(parent) = log_dir::absolute(path).parent()
        && ["data", BESIDE_ETCD].iter().any(|name| path.ends_with(name))
        && (layout::is_in_use(parent) || has_etcd_data(parent))
    {
        return Err(DataDirError::DataNearby { path: path.to_owned(), other: parent.to_owned() });
    }
    if !path.is_dir() {
        return Ok(());
    }
    for entry in fs::read_dir(path).map_err(failed("read the data directory", path))? {
        let entry = entry.map_err(failed("read the data directory", path))?;
        let (name, inner) = (entry.file_name().to_string_lossy().into_owned(), entry.path());
        let has_data = layout::is_in_use(&inner) || has_etcd_data(&inner);
        if has_data && !is_unrelated(&name) && !is_of_adoption(&name) {
            return Err(DataDirError::DataNearby { path: path.to_owned(), other: inner });
        }
    }
    Ok(())
}

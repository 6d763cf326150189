//! Checks which files a directory contains. The node never writes into a directory that contains
//! data of another program.

use std::{fs, path::Path};

use super::{
    error::{DataDirError, failed},
    log_dir,
};
use crate::layout::{self, IDENTITY_NEW, LOCK, UNFINISHED_RESTORE};

/// The files that remain if the first start of a node is interrupted before it writes the identity
/// file.
const FIRST_START_FILES: [&str; 2] = [LOCK, IDENTITY_NEW];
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

pub(super) fn refuse_etcd(path: &Path) -> Result<(), DataDirError> {
    let member = path.join("member");
    if member.join("snap").exists() || member.join("wal").exists() {
        return Err(DataDirError::Etcd(path.to_owned()));
    }
    Ok(())
}

/// Whether to ignore a file with this name. File systems, file managers and editors create such
/// files, so they do not show that another program uses the directory.
pub(super) fn is_unrelated(name: &str) -> bool {
    name.starts_with('.') || name.ends_with('~') || UNRELATED_FILES.contains(&name)
}

/// Refuses a data directory that has no identity file but contains files of unknown origin. The
/// log's directory `wal_dir` is allowed, because it can be inside the data directory.
pub(super) fn refuse_foreign(path: &Path, wal_dir: Option<&Path>) -> Result<(), DataDirError> {
    if layout::is_in_use(path) {
        return Ok(());
    }
    if path.join(UNFINISHED_RESTORE).exists() {
        // An interrupted restore can leave several files. Name `UNFINISHED_RESTORE` in the error,
        // because that file name explains the problem.
        let found = UNFINISHED_RESTORE.to_owned();
        return Err(DataDirError::Foreign { path: path.to_owned(), found });
    }
    let (absolute, wal_dir) = (log_dir::absolute(path), wal_dir.map(log_dir::absolute));
    let entries = fs::read_dir(path).map_err(failed("read the data directory", path))?;
    for entry in entries {
        let found = entry.map_err(failed("read the data directory", path))?.file_name();
        let is_log_dir =
            wal_dir.as_ref().is_some_and(|wal_dir| wal_dir.starts_with(absolute.join(&found)));
        let found = found.to_string_lossy();
        if !FIRST_START_FILES.contains(&found.as_ref()) && !is_unrelated(&found) && !is_log_dir {
            return Err(DataDirError::Foreign { path: path.to_owned(), found: found.into_owned() });
        }
    }
    Ok(())
}

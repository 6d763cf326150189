//! Finds the log's directory. The log is inside the data directory, unless `--wal-dir` names
//! another directory for the log.
//!
//! The data directory records the log's location, so later starts do not need the flag. The node
//! never creates a new log while the old one exists elsewhere, because the old log contains the
//! votes of this member.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use conclave_config::layout::{LOCK, LOG, has_run};

use super::{
    contents::{is_of_adoption, is_unrelated},
    error::{DataDirError, failed},
};

/// The default directory of the log in a data directory.
pub(super) fn default_dir(data_dir: &Path) -> PathBuf {
    data_dir.join(LOG)
}

/// Chooses the log's directory for the first start of a member. Returns `None` for the default
/// directory inside the data directory.
///
/// # Errors
/// Fails if the log's directory is not empty, or is the data directory itself.
pub(super) fn choose(
    data_dir: &Path,
    given: Option<&Path>,
) -> Result<Option<PathBuf>, DataDirError> {
    let Some(given) = separate_dir(data_dir, given)? else { return Ok(None) };
    match first_file(&given)? {
        Some(found) => {
            Err(DataDirError::LogInUse { path: data_dir.to_owned(), log_dir: given, found })
        }
        None => Ok(Some(given)),
    }
}

/// For a member that has started before, finds the log's directory. Returns `None` for the default
/// directory inside the data directory.
///
/// # Errors
/// Fails if the log is in an unexpected directory, if there are two logs, or if the log is missing.
pub(super) fn find(
    data_dir: &Path,
    known: Option<&Path>,
    given: Option<&Path>,
) -> Result<Option<PathBuf>, DataDirError> {
    let wanted = match given {
        Some(_) => separate_dir(data_dir, given)?,
        None => known.map(Path::to_owned),
    };
    let log_dir = absolute(&wanted.clone().unwrap_or_else(|| default_dir(data_dir)));
    let places = [Some(default_dir(data_dir)), known.map(Path::to_owned)];
    let others = places
        .into_iter()
        .flatten()
        .map(|place| absolute(&place))
        .filter(|place| *place != log_dir);
    let other = others.into_iter().find(|place| holds_log(place));
    match (other, holds_log(&log_dir)) {
        (None, true) => Ok(wanted),
        (Some(other), true) => Err(DataDirError::TwoLogs { log_dir, other }),
        (Some(found), false) => Err(DataDirError::LogElsewhere { log_dir, found }),
        // There is no log. If the member has run before, its log is lost or the disk is not
        // mounted, so fail. If the member has never run, its first start was interrupted, so create
        // a new log.
        (None, false) if has_run(data_dir) => Err(DataDirError::LogGone(log_dir)),
        (None, false) => Ok(wanted),
    }
}

/// Returns the directory from `--wal-dir`. Returns `None` if the flag is not set or names the
/// default directory inside the data directory.
pub fn separate_dir(
    data_dir: &Path,
    given: Option<&Path>,
) -> Result<Option<PathBuf>, DataDirError> {
    let Some(given) = given else { return Ok(None) };
    let (log_dir, data) = (absolute(given), absolute(data_dir));
    if log_dir == data {
        return Err(DataDirError::LogIsDataDir(log_dir));
    }
    Ok(Some(log_dir).filter(|log_dir| *log_dir != default_dir(&data)))
}

/// Returns the absolute path, and resolves its symbolic links. The path does not have to exist yet.
pub fn absolute(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let real = |known: &Path| {
        let real = fs::canonicalize(known).ok()?;
        let rest = path.strip_prefix(known).ok()?;
        Some(if rest.as_os_str().is_empty() { real } else { real.join(rest) })
    };
    path.ancestors().find_map(real).unwrap_or_else(|| path.clone())
}

/// Removes the files of a log, from the newest to the oldest. With this order, the remaining files
/// are still a valid log if the node crashes halfway.
pub(super) fn clear(log_dir: &Path) -> Result<(), DataDirError> {
    let mut files = log_files(log_dir).unwrap_or_default();
    files.sort();
    for file in files.iter().rev() {
        fs::remove_file(file).map_err(failed("remove", file))?;
        super::sync_directory(log_dir)?;
    }
    Ok(())
}

pub(super) fn holds_log(directory: &Path) -> bool {
    log_files(directory).is_ok_and(|files| !files.is_empty())
}

/// Lists the files of the log in a directory.
pub fn log_files(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let files = fs::read_dir(directory)?
        .collect::<io::Result<Vec<_>>>()?
        .into_iter()
        .map(|entry| entry.path());
    Ok(files.filter(|path| path.extension().is_some_and(|kind| kind == "wal")).collect())
}

/// Returns the first file in the directory. Ignores the lock file, and files created by file
/// managers and similar programs.
fn first_file(directory: &Path) -> Result<Option<String>, DataDirError> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        entries => entries.map_err(failed("read the log directory", directory))?,
    };
    for entry in entries {
        let name = entry.map_err(failed("read the log directory", directory))?.file_name();
        let name = name.to_string_lossy();
        if name != LOCK && !is_unrelated(&name) && !is_of_adoption(&name) {
            return Ok(Some(name.into_owned()));
        }
    }
    Ok(None)
}

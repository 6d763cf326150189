//! Handles files that cannot be opened because the process or the system has no free file
//! descriptors.
//!
//! Such a shortage is not a failure of the disk, and other parts of the process will release
//! descriptors. So the log and the state engine wait for a free descriptor instead of stopping the
//! node. While they wait, writes cannot complete.

use std::{
    fs::File,
    io, thread,
    time::{Duration, Instant},
};

use rustix::{
    io::Errno,
    process::{Resource, getrlimit},
};

/// Pause between two attempts to open a file.
const PAUSE: Duration = Duration::from_millis(10);
/// Maximum time to wait for a descriptor. A longer shortage means that the limit of open files is
/// too low.
const PATIENCE: Duration = Duration::from_secs(30);
/// Maximum number of files that a checkpoint or a small merge has open at the same time.
const FILES_OF_A_CHANGE: usize = 16;

/// Maximum number of tables that the state engine keeps open for all groups together.
pub fn tables_max() -> usize {
    (getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) / 8).clamp(128, 8192) as usize
}

/// Whether the error reports a shortage of descriptors.
pub fn is_shortage(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}

/// Opens a file. Waits for a free descriptor if necessary.
///
/// # Errors
/// Fails if no descriptor becomes free in time. The error then says how to raise the limit of open
/// files. Any other error of `attempt` is returned without waiting.
pub fn open<T>(mut attempt: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    wait(&mut attempt, is_shortage).map_err(|error| {
        if is_shortage(&error) {
            io::Error::other(format!(
                "{error}; raise the limit of open files (LimitNOFILE= or ulimit -n)"
            ))
        } else {
            error
        }
    })
}

/// Waits until there are enough free descriptors for an *ingestion*, which adds a checkpoint to the
/// state engine. Call this before the ingestion, because an ingestion cannot be resumed if it runs
/// out of descriptors.
pub fn await_room() {
    let room =
        || (0..FILES_OF_A_CHANGE).map(|_| File::open("/dev/null")).collect::<io::Result<Vec<_>>>();
    // Ignore errors here. If files still cannot be opened, the following ingestion returns the
    // error.
    let _ = wait(room, is_shortage);
}

/// Repeats an attempt while it fails for lack of a file descriptor, for at most `PATIENCE`.
pub fn wait<T, E>(
    mut attempt: impl FnMut() -> Result<T, E>,
    is_shortage: impl Fn(&E) -> bool,
) -> Result<T, E> {
    let mut outcome = attempt();
    if !outcome.as_ref().is_err_and(&is_shortage) {
        return outcome;
    }
    tracing::warn!("no file descriptors are left: the log or the state waits for one");
    let began = Instant::now();
    while outcome.as_ref().is_err_and(&is_shortage) && began.elapsed() < PATIENCE {
        thread::sleep(PAUSE);
        outcome = attempt();
    }
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_shortage_of_descriptors_is_retried() {
        let mut left = 3;
        let opened = open(|| {
            left -= 1;
            if left > 0 { Err(Errno::MFILE.into()) } else { Ok("file") }
        });
        assert_eq!((opened.unwrap(), left), ("file", 0));
        let mut attempts = 0;
        let refused = open(|| {
            attempts += 1;
            Err::<(), _>(Errno::ACCESS.into())
        });
        assert_eq!((refused.unwrap_err().kind(), attempts), (io::ErrorKind::PermissionDenied, 1));
    }
}

//! Measures how long the disk needs to make a write durable. This time matters, because a client
//! gets the answer to a write only after the write is durable.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use conclave_admin::Failure;
use conclave_platform::{process::Signals, task::spawn_blocking};
use conclave_storage::{Disk, RealDisk};
use tokio::time::Instant;

use super::Finding;

/// The directory for the measurement, below the data directory. A node ignores this directory,
/// because it is hidden.
const DIRECTORY: &str = ".conclave-check";
/// Size of a write, as in the test that etcd recommends for disks.
const WRITE_BYTES: usize = 2300;
/// Maximum number of writes. The measurement can end earlier, after [`TIME_MAX`].
const WRITES_MAX: usize = 500;
const TIME_MAX: Duration = Duration::from_secs(5);
/// At least 99% of the syncs must finish within this time. etcd recommends the same limit. On
/// slower disks, leaders can lose their leadership.
const SYNC_MAX: Duration = Duration::from_millis(10);

const REMEDY: &str =
    "Use a local SSD that no other program keeps busy, or a separate one for the log (--wal-dir).";

/// Measures how long the disk of `directory` needs to sync small writes. The log of a node uses the
/// disk in the same way.
///
/// # Errors
/// Fails if the user interrupts the command. Even then, this function removes the files that it has
/// created.
pub(super) async fn syncs(directory: &Path, interrupts: &mut Signals) -> Result<Finding, Failure> {
    let is_stopped = Arc::new(AtomicBool::new(false));
    let (path, stop) = (directory.join(DIRECTORY), Arc::clone(&is_stopped));
    let mut measuring = spawn_blocking(move || measure(path, &stop));
    let measured = tokio::select! {
        measured = &mut measuring => measured?,
        _ = interrupts.next() => {
            is_stopped.store(true, Relaxed);
            let _ = measuring.await;
            return Err("interrupted".into());
        }
    };
    Ok(match measured {
        Ok(mut syncs) => {
            syncs.sort_unstable();
            let (median, slow) = (syncs[syncs.len() / 2], syncs[syncs.len() * 99 / 100]);
            let measured = format!("median {median:.1?}, 99 % below {slow:.1?}");
            Finding::new("disk syncs", slow <= SYNC_MAX, measured, REMEDY)
        }
        Err(error) => Finding::new(
            "disk syncs",
            false,
            format!("cannot write in {}: {error}", directory.display()),
            "Let the user that runs the node write in this directory, and free some space.",
        ),
    })
}

/// Writes and syncs a file repeatedly, and returns the duration of each sync. The result is never
/// empty.
fn measure(path: PathBuf, is_stopped: &AtomicBool) -> io::Result<Vec<Duration>> {
    let _removal = Removal(path.clone());
    let disk = RealDisk::open(&path)?;
    let name = "writes";
    // If an earlier measurement was killed, its file can still exist.
    if disk.list()?.iter().any(|found| found == name) {
        disk.remove(name)?;
    }
    let file = disk.create(name, (WRITE_BYTES * WRITES_MAX) as u64)?;
    file.sync()?;
    let began = Instant::now();
    let mut syncs = Vec::with_capacity(WRITES_MAX);
    while syncs.is_empty() || syncs.len() < WRITES_MAX && began.elapsed() < TIME_MAX {
        if is_stopped.load(Relaxed) {
            break;
        }
        let before = Instant::now();
        file.write_at((syncs.len() * WRITE_BYTES) as u64, &[1; WRITE_BYTES])?;
        file.sync()?;
        syncs.push(before.elapsed());
    }
    Ok(syncs)
}

/// Removes a directory when this value is dropped.
struct Removal(PathBuf);

impl Drop for Removal {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[tokio::test]
    async fn the_measurement_leaves_no_file() {
        let directory = tempfile::tempdir().unwrap();
        let mut interrupts = Signals::new().unwrap();
        let finding = syncs(directory.path(), &mut interrupts).await.unwrap();
        assert!(finding.measured.starts_with("median"), "{finding:?}");
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
        let finding = syncs(&directory.path().join("missing/file"), &mut interrupts).await.unwrap();
        assert!(finding.well || !finding.remedy.is_empty());
    }
}

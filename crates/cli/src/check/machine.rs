//! Checks the limits of this machine: free space and open files.

use std::path::Path;

use conclave_admin::output::bytes;
use conclave_runtime::open_files;
use conclave_storage::DiskSpace;

use super::Finding;

/// Minimum free space for an empty node. The node needs space for checkpoints and for the log,
/// which keeps entries for members that lag behind.
const SPACE_MIN: u64 = 2 << 30;
/// Free space that a new member needs: `COPIES` times the size of the cluster's data. While a
/// member receives a snapshot or merges tables, it stores both the old and the new files.
const COPIES: u64 = 2;

/// Compares the free space with the size of the cluster's data.
pub(super) fn space(directory: &Path, data_bytes: u64) -> Finding {
    let needed = SPACE_MIN.saturating_add(data_bytes.saturating_mul(COPIES));
    let remedy = "Free some space, or use a larger disk.";
    match DiskSpace::of(directory) {
        Ok(DiskSpace { free_bytes: free, .. }) => {
            let measured = format!("{} free, {} needed", bytes(free), bytes(needed));
            Finding::new("free space", free >= needed, measured, remedy)
        }
        Err(error) => Finding::new("free space", false, error.to_string(), remedy),
    }
}

/// Raises the limit of open files as a node does at its start, and then checks the limit.
pub(super) fn open_files() -> Finding {
    let limit = open_files::raise_limit().unwrap_or_else(|_| open_files::limit());
    let measured = if limit == u64::MAX { "no limit".to_owned() } else { limit.to_string() };
    Finding::new(
        "open files",
        limit >= open_files::RECOMMENDED_LIMIT,
        measured,
        "Raise the hard limit to at least 4096: LimitNOFILE= for systemd, or ulimit -Hn.",
    )
}

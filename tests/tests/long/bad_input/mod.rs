//! Gives invalid input to a real node. In each case, the node must report a clear error and lose no
//! data.
//!
//! The variable `CONCLAVE_BIN` names the program. The default is a debug build of the workspace.

mod clocks;
mod coordination;
mod directories;
mod disk_full;
mod flags;
mod garbage;
mod kills;
mod log_files;
mod ports;
mod read_only;
mod rejoining;
mod requests;

use std::path::Path;

use anyhow::Result;
use conclave_tests::solo::Solo;
use testbed::until;

/// Starts a new node, and waits until its log has a second segment. The node prepares this segment
/// in the background, which takes long on a busy machine.
async fn start_with_two_segments(directory: &Path) -> Result<Solo> {
    let solo = Solo::start(directory)?;
    let second = solo.data_dir().join("log/00000002.wal");
    until("the second segment is prepared", async || Ok(second.exists())).await?;
    Ok(solo)
}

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

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use tokio::time::sleep;

const PATIENCE: Duration = Duration::from_secs(30);

async fn until(what: &str, holds: impl AsyncFn() -> Result<bool>) -> Result<()> {
    let began = Instant::now();
    while !holds().await? {
        ensure!(began.elapsed() < PATIENCE, "not within {PATIENCE:?}: {what}");
        sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}

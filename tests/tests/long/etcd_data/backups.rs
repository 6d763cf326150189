//! Restores the back-up files that a node saves in its back-up directory.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Result, ensure};
use conclave_client::Client;
use conclave_tests::solo::Solo;
use xtask::server::Ports;

use super::{check, restore, sample};

/// Finds a finished back-up.
fn find(saved: &Path) -> Option<PathBuf> {
    let mut files = fs::read_dir(saved).ok()?.filter_map(|entry| Some(entry.ok()?.path()));
    files.find(|file| file.extension().is_some_and(|extension| extension == "db"))
}

/// Starts a node on existing data, with back-ups enabled. Waits for the first back-up, kills the
/// node, and returns the path of the back-up.
async fn back_up(directory: &Path, ports: Ports) -> Result<PathBuf> {
    let saved = directory.join("saved");
    let flag = format!("--backup-dir={}", saved.display());
    let _solo = Solo::launch_at(directory, ports, &[flag])?.ready()?;
    Ok(testbed::until("a back-up", async || find(&saved)).await)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_of_a_node_is_restored_with_everything() -> Result<()> {
    let (from, to) = (tempfile::tempdir()?, tempfile::tempdir()?);
    let ports = Ports::free(2);
    restore(from.path(), &sample("3.7/snapshot.db"), ports[0])?;
    let file = back_up(from.path(), ports[0]).await?;
    let told = restore(to.path(), &file, ports[1])?;
    ensure!(told.starts_with("Restored revision 11 to "), "{told}");
    check(to.path(), ports[1], "snapshot.txt").await?;
    Ok(())
}

fn client(solo: &Solo) -> Result<Client> {
    Ok(Client::connect([format!("http://127.0.0.1:{}", solo.ports().client)])?)
}

/// To write a back-up, a node must sort all changes. It can sort up to 32 MiB in memory. This test
/// has more data, so the node needs a temporary file.
#[tokio::test(flavor = "multi_thread")]
async fn a_backup_larger_than_the_memory_for_it_is_restored() -> Result<()> {
    const KEYS: u8 = 33;
    const VALUE_BYTES: usize = 1 << 20;
    let (from, to) = (tempfile::tempdir()?, tempfile::tempdir()?);
    let mut solo = Solo::start(from.path())?;
    let source = client(&solo)?;
    for key in 0..KEYS {
        source.put(key.to_string(), vec![key; VALUE_BYTES]).await?;
    }
    solo.kill()?;
    let file = back_up(from.path(), solo.ports()).await?;

    let ports = Ports::free(1)[0];
    restore(to.path(), &file, ports)?;
    let restored = Solo::launch_at(to.path(), ports, &[])?.ready()?;
    let target = client(&restored)?;
    for key in 0..KEYS {
        let found = target.get(key.to_string()).await?;
        ensure!(found.is_some_and(|kv| kv.value == vec![key; VALUE_BYTES]), "key {key} differs");
    }
    Ok(())
}

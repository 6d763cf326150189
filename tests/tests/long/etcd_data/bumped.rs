//! Tests a restore that increases the revision. Clients that used the lost cluster must notice that
//! the restored cluster lacks some changes.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use conclave_client::{Client, Keys, Revision, Watch, WatchError};
use conclave_tests::solo::Solo;
use tokio::time::timeout;
use xtask::server::Ports;

use super::{NAME, PATIENCE, login, peer_url, restore_member, sample};

#[tokio::test(flavor = "multi_thread")]
async fn after_a_bump_only_the_newest_revision_is_readable() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let (from, ports) = (sample("3.7/snapshot.db"), Ports::free(1)[0]);
    let members = format!("{NAME}={}", peer_url(ports));
    // The snapshot has revision 11.
    let bump = ["--bump-revision=100", "--mark-compacted"];
    let told = restore_member(directory.path(), &from, NAME, ports, &members, &bump)?;
    ensure!(told.starts_with("Restored revision 111 to "), "{told}");
    let _solo = Solo::launch_at(directory.path(), ports, &[])?.ready()?;

    let original = fs::read_to_string(sample("snapshot.txt"))?;
    let (_, newest) = original.split_once("\n11: ").context("no revision 11")?;
    let older: String = (1..111).map(|revision| format!("{revision}: compacted\n")).collect();
    let (found, expected) = (login(ports).await?.everything().await?, older + "111: " + newest);
    ensure!(found == expected, "expected:\n{expected}\nfound:\n{found}");

    // This client has seen revision 15 of the lost cluster.
    let client = Client::connect([format!("http://127.0.0.1:{}", ports.client)])?;
    let client = client.as_user("root", "secret");
    let mut watcher = client.watch(Watch::new(Keys::all()).after(Revision(15)));
    let ended = timeout(PATIENCE, watcher.next()).await?;
    ensure!(
        matches!(ended, Err(WatchError::Compacted { revision: Revision(111) })),
        "the watch continued: {ended:?}"
    );
    ensure!(client.put("new", "1").await? == Revision(112), "the revision does not continue");
    Ok(())
}

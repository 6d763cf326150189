//! Tests nodes whose disks are full. The tests mount small file systems, which needs root
//! privileges. Without these privileges, the tests print a message and check nothing.

use std::{
    fs,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use conclave_api::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest};
use conclave_tests::{
    load::Client,
    small_disk::SmallDisk,
    solo::{Refusal, Solo, Written},
    trial::{Setup, Trial},
};
use tonic::{Code, Status};

const VALUE_BYTES: usize = 1 << 20;
/// Maximum time until a node notices that its disk has room again.
const PATIENCE: Duration = Duration::from_secs(60);

/// Tests a node whose log or state is on a full disk. `part` is the name of the log or state
/// subdirectory in the node's data directory.
///
/// 1. Moves `part` to a small disk.
/// 2. Writes up to `values_max` values. If the disk still has room, fills it with an unrelated
///    file.
/// 3. Checks that the node refuses new data, but that reads, deletions and a restart succeed.
/// 4. Enlarges the disk. The node must accept new data again, without a restart.
async fn fill(part: &str, mebibytes: u64, values_max: u64) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut solo = Solo::start(directory.path())?;
    solo.kill()?;
    let Some(disk) = SmallDisk::replace(&solo.data_dir().join(part), mebibytes)? else {
        return Ok(());
    };
    solo.restart()?;
    let (mut bulk, mut kv) = (solo.client()?, solo.client()?);
    put(&mut kv, "before").await?;
    let (written, why) = Written::until_refused(&mut bulk, values_max, VALUE_BYTES).await;
    ensure!(why.as_ref().is_none_or(is_refusal), "{why:?}");
    ensure!(written.count() >= 5, "only {} values before the disk was full", written.count());
    println!("the {part} has {} values of 1 MiB", written.count());
    if why.is_none() {
        disk.occupy()?;
        let until = Instant::now() + PATIENCE;
        while put(&mut kv, "filler").await.is_ok() {
            ensure!(Instant::now() < until, "the node does not notice that the disk is full");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    let refused = put(&mut kv, "new").await.err().context("the disk has room again")?;
    ensure!(is_refusal(&refused), "{refused:?}");
    written.check(&mut kv).await?;
    let deletion = DeleteRangeRequest { key: "before".into(), ..DeleteRangeRequest::default() };
    ensure!(kv.delete_range(deletion).await?.into_inner().deleted == 1);
    solo.check_alive()?;
    solo.kill()?;
    solo.restart().context("a restart on the full disk")?;
    let mut kv = solo.client()?;
    written.check(&mut kv).await?;

    // The restarted node notices the full disk only when the log needs more space. So the first
    // writes can still succeed.
    let until = Instant::now() + PATIENCE;
    while put_value(&mut kv, "filler", vec![0; VALUE_BYTES]).await.is_ok() {
        ensure!(Instant::now() < until, "the restarted node does not notice that the disk is full");
    }
    disk.enlarge(1024)?;
    put_when_there_is_room(&mut kv).await?;
    solo.check_alive()?;
    written.check(&mut kv).await?;
    solo.kill()?;
    solo.restart()?;
    written.check(&mut solo.client()?).await?;
    let log = solo.log_text();
    ensure!(log.contains("the disk is almost full") && log.contains("the disk has room again"));
    drop(solo);
    Ok(())
}

async fn put_when_there_is_room(kv: &mut Client) -> Result<()> {
    let until = Instant::now() + PATIENCE;
    while let Err(status) = put(kv, "after").await {
        ensure!(is_refusal(&status) && Instant::now() < until, "{status:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

async fn put(kv: &mut Client, key: &'static str) -> Result<(), Status> {
    put_value(kv, key, "value".into()).await
}

async fn put_value(kv: &mut Client, key: &'static str, value: Vec<u8>) -> Result<(), Status> {
    let put = PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() };
    kv.put(put).await.map(drop)
}

/// Whether the status is a refusal because of a full disk, on this member or on other members.
fn is_refusal(status: &Status) -> bool {
    status.code() == Code::ResourceExhausted
        && status.message().starts_with("etcdserver: no space left on the ")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_full_log_waits_for_space() -> Result<()> {
    fill("log", 140, 8).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_full_state_waits_for_space() -> Result<()> {
    fill("state", 10, 400).await
}

/// Without a quota, only the disk limits the size of the store.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_quota_waits_for_space() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let flags = ["--quota-backend-bytes=-1".to_owned()];
    let mut solo = Solo::launch(directory.path(), &flags)?.ready()?;
    solo.kill()?;
    let Some(disk) = SmallDisk::replace(&solo.data_dir().join("state"), 10)? else {
        return Ok(());
    };
    solo.restart()?;
    let (mut bulk, mut kv) = (solo.client()?, solo.client()?);
    let (written, why) = Written::until_refused(&mut bulk, 400, VALUE_BYTES).await;
    ensure!(written.count() >= 5 && why.as_ref().is_some_and(is_refusal), "{written:?} {why:?}");
    written.check(&mut kv).await?;
    disk.enlarge(1024)?;
    put_when_there_is_room(&mut kv).await?;
    written.check(&mut kv).await?;
    solo.check_alive()?;
    drop(solo);
    Ok(())
}

/// Two members have full disks, so neither store has a quorum that can store new data. The other
/// members must refuse new data too, instead of letting their clients wait.
#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_with_full_disks_on_most_members_waits_for_space() -> Result<()> {
    let mut trial = Trial::start(&Setup::default()).await?;
    let mut disks = Vec::new();
    for node in 1..3 {
        trial.cluster.servers_mut()[node].kill()?;
        let Some(disk) = SmallDisk::replace(&trial.data_dir(node).join("log"), 140)? else {
            return Ok(());
        };
        disks.push(disk);
        trial.restart_ended()?;
    }
    let mut stores = Vec::new();
    for store in trial.stores() {
        let connect =
            |node| trial.target(node, store).channel(Duration::from_secs(3)).map(Client::new);
        let mut clients: Vec<Client> = trial.nodes().map(connect).collect::<Result<_>>()?;
        put(&mut clients[0], "before").await?;
        let (written, why) = Written::until_refused(&mut clients[0], 4, VALUE_BYTES).await;
        ensure!(why.is_none(), "{why:?}");
        stores.push((clients, written));
    }
    for disk in &disks {
        disk.occupy()?;
    }
    for (clients, written) in &mut stores {
        for (node, kv) in clients.iter_mut().enumerate() {
            let until = Instant::now() + PATIENCE;
            // After a moment, a member with a full disk forwards its calls to one that has space.
            loop {
                let outcome = put(kv, "filler").await;
                if let Err(refused) = &outcome {
                    ensure!(is_refusal(refused), "{node}: {refused:?}");
                    if refused.message().ends_with("the disks of other members") {
                        break;
                    }
                }
                ensure!(Instant::now() < until, "node {node} still answers {outcome:?}");
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            written.check(kv).await?;
        }
        let deletion = DeleteRangeRequest { key: "before".into(), ..DeleteRangeRequest::default() };
        ensure!(clients[0].delete_range(deletion).await?.into_inner().deleted == 1);
    }

    for disk in &disks {
        disk.enlarge(1024)?;
    }
    for (clients, written) in &mut stores {
        for kv in clients {
            put_when_there_is_room(kv).await?;
            written.check(kv).await?;
        }
    }
    trial.cluster.check_alive()
}

/// Normally, the log keeps thousands of old entries for followers that lag behind. On a full disk,
/// the log must remove these entries too.
#[tokio::test(flavor = "multi_thread")]
async fn a_log_full_of_large_values_has_room_again_after_a_compaction() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut solo = Solo::start(directory.path())?;
    solo.kill()?;
    let Some(_disk) = SmallDisk::replace(&solo.data_dir().join("log"), 140)? else {
        return Ok(());
    };
    solo.restart()?;
    let mut kv = solo.client()?;
    let (written, why) = Written::until_refused(&mut kv, 200, VALUE_BYTES).await;
    ensure!(why.as_ref().is_none_or(is_refusal), "{why:?}");
    println!("{} values of 1 MiB", written.count());
    let all = DeleteRangeRequest { key: "a".into(), range_end: "z".into(), ..Default::default() };
    let header = kv.delete_range(all).await?.into_inner().header;
    let revision = header.context("no header")?.revision;
    kv.compact(CompactionRequest { revision, physical: true }).await?;
    put_when_there_is_room(&mut kv).await?;
    solo.check_alive()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_first_start_on_a_full_disk_can_be_repeated() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let Some(disk) = SmallDisk::mount(directory.path(), 10) else { return Ok(()) };
    let refused = Refusal { code: 1, line: "no space left on the log's device".to_owned() };
    let mut solo = Solo::launch(directory.path(), &[])?;
    let refusal = solo.ended(0)?;
    ensure!(refusal == refused, "{refusal:?}");
    // The failed start must not leave partial files. Partial files would use space, or change the
    // result of the next start.
    fs::write(directory.path().join("other"), vec![0; 5 << 20])?;
    let refusal = solo.restart_refused()?;
    ensure!(refusal == refused, "{refusal:?}");
    disk.enlarge(300)?;
    solo.restart()?;
    Written::keys(&mut solo.client()?, 10).await?.check(&mut solo.client()?).await?;
    drop(solo);
    Ok(())
}

/// On btrfs, an overwrite needs new space, even in a file whose blocks were allocated.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_on_a_full_btrfs_deletes_and_starts_again() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut solo = Solo::start(directory.path())?;
    solo.kill()?;
    // The copies of the segments are written blocks, as in a node that has filled them with zeros.
    let Some(disk) = SmallDisk::replace_by_btrfs(&solo.data_dir(), 400)? else { return Ok(()) };
    solo.restart()?;
    let mut kv = solo.client()?;
    for key in ["a", "b", "c"] {
        put(&mut kv, key).await?;
    }
    let last_piece = solo.data_dir().join("log/fffffffe.free");
    testbed::until("the log has its ballast", async || last_piece.exists()).await;
    for key in ["a", "b", "c"] {
        disk.occupy()?;
        let deletion = DeleteRangeRequest { key: key.into(), ..DeleteRangeRequest::default() };
        ensure!(solo.client()?.delete_range(deletion).await?.into_inner().deleted == 1);
        solo.kill()?;
        disk.occupy()?;
        solo.restart().context("a restart on the full disk")?;
    }
    disk.vacate()?;
    put_when_there_is_room(&mut solo.client()?).await?;
    solo.check_alive()
}

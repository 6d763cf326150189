//! Tests a store that frees space while clients use it: leases expire although the store is full,
//! and clients read and write during a defragmentation.

use std::{collections::BTreeSet, fs, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_api::etcdserverpb::{DefragmentRequest, maintenance_client::MaintenanceClient};
use conclave_client::{EtcdError, Put, Txn};
use testbed::eventually;
use tokio::time::Instant;

use crate::client::{
    quota::{fill, quota, status},
    servers::{PATIENCE, Servers},
};

/// Number of transactions that write the data for the defragmentation.
const PARTS: usize = 64;
/// Number of keys that each transaction puts.
const KEYS: usize = 128;
const VALUE_BYTES: usize = 4 << 10;
const WRITTEN_BYTES: i64 = (PARTS * KEYS * VALUE_BYTES) as i64;
/// Minimum number of writes, and of reads, that the server must answer during the defragmentation.
/// A server that blocked its clients would answer none.
const SERVED_MIN: usize = 5;

#[testbed::test]
async fn leases_expire_in_a_full_store() -> Result<()> {
    let servers = Servers::with_flags(1, &quota())?;
    let client = servers.client()?;
    // A full store grants no leases. So the client gets its lease before it fills the store, and
    // renews it until the store is full.
    let lease = client.lease(Duration::from_secs(3)).await?;
    client.write(Put::new("session", "1").with_lease(lease.id())).await?;
    fill(&client).await?;
    ensure!(client.get("session").await?.is_some(), "the lease expired before the store was full");
    lease.leave();
    eventually(async || Ok(client.leases().await?.is_empty())).await?;
    ensure!(client.get("session").await?.is_none(), "the lease has expired, but not its key");
    let refused = client.put("small", "1").await.expect_err("the store is still full");
    ensure!(refused.is(EtcdError::NoSpace), "{refused}");
    Ok(())
}

fn key(part: usize, nth: usize) -> String {
    format!("{part}/{nth}")
}

fn value(part: usize) -> Vec<u8> {
    vec![part as u8; VALUE_BYTES]
}

/// Lists the table files of the first server. The name of each file is a number. A defragmentation
/// writes files with higher numbers, and then removes the older files.
fn tables(servers: &Servers) -> Result<BTreeSet<u64>> {
    let directory = servers.data_dir(0).join("state/group-1/generation-0/tables");
    let files = fs::read_dir(directory)?;
    files.map(|file| Ok(file?.file_name().to_string_lossy().parse::<u64>()?)).collect()
}

/// In etcd, `Defragment` blocks all requests until it has rewritten all data. Conclave merges the
/// data in the background instead. This test does not measure latency. It counts the requests that
/// are answered during the merge.
#[tokio::test(flavor = "multi_thread")]
async fn clients_read_and_write_during_a_defragmentation() -> Result<()> {
    let servers = Servers::one()?;
    let client = servers.client()?;
    for part in 0..PARTS {
        let put = |txn: Txn, nth| txn.then(Put::new(key(part, nth), value(part)));
        client.txn((0..KEYS).fold(Txn::new(), put)).await?;
    }
    // Wait until most of the data is on the disk. The last changes stay in memory.
    eventually(async || Ok(status(&servers, 0).await?.db_size > WRITTEN_BYTES / 4 * 3)).await?;

    let before = tables(&servers)?;
    MaintenanceClient::new(servers.way(0)?).defragment(DefragmentRequest::default()).await?;
    let (began, mut served) = (Instant::now(), 0);
    loop {
        let has_begun = tables(&servers)?.last() > before.last();
        client.put("new", "1").await?;
        let part = served % PARTS;
        let found = client.get(key(part, 0)).await?.context("a key is lost")?;
        ensure!(found.value == value(part), "a key has another value");
        if !tables(&servers)?.is_superset(&before) {
            break;
        }
        served += usize::from(has_begun);
        ensure!(began.elapsed() < PATIENCE, "the merge does not end");
    }
    println!("{served} writes and reads during the merge");
    ensure!(served >= SERVED_MIN, "only {served} writes and reads during the merge");
    Ok(())
}

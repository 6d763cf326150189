//! Tests `conclave import` with a running etcd.

use std::{
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Result, ensure};
use conclave_client::{Client, Delete, Get, Keys, LeaseId, Put};
use conclave_tests::{solo::Solo, trial::program};
use testbed::until;
use xtask::{command, server::Ports};

use super::{PATIENCE, peer, start_etcd};

const HOUR: Duration = Duration::from_secs(3600);

/// Puts keys with and without a lease, and deletes some of them. The key `PREFIX/last` is written
/// last.
pub(super) async fn change(source: &Client, prefix: &str, lease: LeaseId) -> Result<()> {
    source.grant(lease, HOUR).await?;
    for at in 0..50 {
        source.put(format!("{prefix}/{at}"), "value").await?;
        source.write(Put::new(format!("{prefix}/{at}/leased"), "value").with_lease(lease)).await?;
    }
    source.remove(Delete::new(Keys::prefix(format!("{prefix}/1")))).await?;
    source.put(format!("{prefix}/last"), "value").await?;
    Ok(())
}

async fn wait_for(client: &Client, key: &'static str) -> Result<()> {
    until(key, async || Ok(client.get(key).await?.is_some())).await
}

/// Lists each key with its value and lease, and then each lease with its granted time to live.
pub(super) async fn everything(client: &Client) -> Result<Vec<String>> {
    let found = client.read(Get::new(Keys::all())).await?;
    let keys = found.kvs.into_iter().map(|kv| format!("{:?}", (kv.key, kv.value, kv.lease)));
    let mut all: Vec<String> = keys.collect();
    let mut leases = client.leases().await?;
    leases.sort_unstable();
    for lease in leases {
        let granted = client.lease_status(lease, false).await?.map(|status| status.granted);
        all.push(format!("{lease:?}: {granted:?}"));
    }
    Ok(all)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_etcd_is_copied_with_its_later_changes() -> Result<()> {
    let Some(etcd) = peer("etcd") else { return Ok(()) };
    let directory = tempfile::tempdir()?;
    let ports = Ports::free(1)[0];
    let data_dir = directory.path().join("etcd").display().to_string();
    let _etcd = start_etcd(&etcd, &data_dir, ports)?;
    let from = format!("http://127.0.0.1:{}", ports.client);
    // The client repeats its first request until etcd answers.
    let source = Client::connect([from.as_str()])?.with_timeout(PATIENCE);
    change(&source, "first", LeaseId(7)).await?;

    let solo = Solo::start(directory.path())?;
    let to = format!("http://127.0.0.1:{}", solo.ports().client);
    let target = Client::connect([to.as_str()])?;
    let import = Command::new(program()?)
        .args(["import", "--follow", "--from", &from, "--endpoints", &to])
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;
    let copied = async {
        wait_for(&target, "first/last").await?;
        change(&source, "second", LeaseId(8)).await?;
        source.revoke(LeaseId(7)).await?;
        source.put("end", "value").await?;
        wait_for(&target, "end").await
    };
    let copied = copied.await;
    command::terminate(&import);
    let ended = import.wait_with_output()?;
    let errors = String::from_utf8_lossy(&ended.stderr);
    ensure!(copied.is_ok() && ended.status.success(), "{copied:?}, {errors}");
    let (found, expected) = (everything(&target).await?, everything(&source).await?);
    ensure!(found == expected, "expected:\n{expected:#?}\nfound:\n{found:#?}");
    Ok(())
}

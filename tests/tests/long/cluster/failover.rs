//! Tests that other nodes take over from a node that dies, or whose disk becomes slow.

use std::{fs, os::unix::fs::PermissionsExt as _, process::Command};

use anyhow::{Result, ensure};
use conclave_api::etcdserverpb::kv_client::KvClient;
use conclave_tests::{
    access::{DEFAULT, STORE},
    requests::{everything, put},
    trial::{ELECTION, Setup, Trial, program},
};
use futures::future::try_join_all;
use tokio::time::{Instant, sleep};

/// A preloaded library. It delays the syncs of a process while the file `$SLOW_DISKS/PID` exists.
const SLOW_SYNCS: &str = r#"
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>
int fdatasync(int file) {
    char path[4096];
    snprintf(path, sizeof path, "%s/%d", getenv("SLOW_DISKS"), getpid());
    if (access(path, F_OK) == 0) usleep(300000);
    return syscall(SYS_fdatasync, file);
}
"#;

#[testbed::test]
async fn a_killed_leader_is_replaced_before_any_election_timeout_ends() -> Result<()> {
    let flags = vec!["--election-timeout=6000".to_owned()];
    let mut trial = Trial::start(&Setup { flags, ..Setup::default() }).await?;
    let leader = trial.leader().await?;
    let mut clients = Vec::new();
    for node in trial.nodes().filter(|node| *node != leader) {
        for store in trial.stores() {
            let mut client = KvClient::new(trial.target(node, store).channel(20 * ELECTION)?);
            client.put(put("key", "before")).await?;
            clients.push(client);
        }
    }
    trial.cluster.servers_mut()[leader].kill()?;
    let killed = Instant::now();
    try_join_all(clients.into_iter().map(|mut client| async move {
        // The node without a replica may still send this call to the dead node.
        let _ = client.range(everything()).await;
        client.put(put("key", "after")).await
    }))
    .await?;
    println!("all nodes wrote {:?} after the kill", killed.elapsed());
    ensure!(killed.elapsed() < 5 * ELECTION, "the nodes waited for a timeout");
    Ok(())
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_slow_disk_loses_its_leaderships_and_forwarded_calls() -> Result<()> {
    let dir = tempfile::tempdir()?;
    fs::write(dir.path().join("slow.c"), SLOW_SYNCS)?;
    let flags = ["-shared", "-fPIC", "-o", "slow.so", "slow.c"];
    ensure!(Command::new("cc").args(flags).current_dir(&dir).status()?.success(), "cc failed");
    let (wrapper, at) = (dir.path().join("conclave"), dir.path().display());
    let variables = format!("SLOW_DISKS='{at}' LD_PRELOAD='{at}/slow.so'");
    fs::write(
        &wrapper,
        format!("#!/bin/sh\n{variables} exec '{}' \"$@\"\n", program()?.display()),
    )?;
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755))?;

    let mut trial = Trial::start(&Setup { program: Some(wrapper), ..Setup::default() }).await?;
    let slow = trial.leader().await?;
    fs::write(dir.path().join(trial.cluster.servers()[slow].pid().to_string()), "")?;
    // Only `default` gets writes, so the named store sleeps.
    let mut client = KvClient::new(trial.target(3, DEFAULT).channel(20 * ELECTION)?);
    let began = Instant::now();
    while leads(&mut trial, slow).await? || !trial.log_text(slow).contains("disk is much slower") {
        ensure!(began.elapsed() < testbed::LIMIT, "the slow node still leads, or has not warned");
        client.put(put("key", "value")).await?;
        sleep(ELECTION / 10).await;
    }
    println!("other nodes lead after {:?}", began.elapsed());

    // After five election timeouts, a leader would return the store to the preferred node.
    let id = trial.member_id(slow).await?;
    let mut forwarded = KvClient::new(trial.target(3, STORE).channel(20 * ELECTION)?);
    for _ in 0..16 {
        sleep(ELECTION / 2).await;
        let header = forwarded.put(put("key", "value")).await?.into_inner().header;
        ensure!(header.is_some_and(|header| header.member_id != id), "the slow node got the call");
        ensure!(!leads(&mut trial, slow).await?, "the slow node leads again");
    }
    Ok(())
}

#[cfg(target_os = "linux")]
async fn leads(trial: &mut Trial, node: usize) -> Result<bool> {
    Ok(trial.leader_of(STORE).await? == node || trial.leader_of(DEFAULT).await? == node)
}

//! Tests interrupted restores, and members that were restored with different cluster tokens or
//! addresses.

use std::{
    fs,
    path::Path,
    process::{Command, Stdio},
};

use anyhow::{Context as _, Result, ensure};
use conclave_tests::{
    solo::{Solo, anywhere, refused},
    trial::program,
};
use testbed::until;
use xtask::{engine::Engine, server::Ports};

use super::{NAME, check, login, peer_url, restore, restore_member, sample};

/// Starts a restore, and kills it as soon as its data directory contains `file`.
fn restore_until(data_dir: &Path, file: &str) -> Result<()> {
    let mut restoring = Command::new(program()?)
        .args(["snapshot", "restore", "--data-dir"])
        .args([data_dir, &sample("3.7/snapshot.db")])
        .stdout(Stdio::null())
        .spawn()?;
    while !data_dir.join(file).exists() && restoring.try_wait()?.is_none() {}
    restoring.kill()?;
    restoring.wait()?;
    Ok(())
}

/// Starts a restore and interrupts it while it creates the log. The log exceeds a file size limit,
/// so the operating system always kills the process at this point.
fn restore_until_log(data_dir: &Path) -> Result<()> {
    let status = Command::new("sh")
        .args(["-c", "ulimit -c 0 && ulimit -f 1000 && exec \"$0\" \"$@\""])
        .arg(program()?)
        .args(["snapshot", "restore", "--data-dir"])
        .args([data_dir, &sample("3.7/snapshot.db")])
        .stdout(Stdio::null())
        .status()?;
    ensure!(status.code().is_none(), "the restore was not killed: {status}");
    Ok(())
}

/// Checks the directory of an interrupted restore. A node and a second restore must refuse this
/// directory. After the recommended command, a restore must succeed.
async fn check_interrupted(directory: &Path) -> Result<()> {
    let (data_dir, ports) = (directory.join(NAME), Ports::free(1)[0]);
    let flags = [format!("--data-dir={}", data_dir.display())];
    let flags: Vec<String> = flags.into_iter().chain(anywhere()).collect();
    let started = refused(directory, &flags, &[])?.line;
    let snapshot = sample("3.7/snapshot.db");
    let repeated = restore(directory, &snapshot, ports).map_err(|why| why.to_string());
    for why in [Some(started.clone()), repeated.err()] {
        let why = why.context("a half directory was accepted")?;
        ensure!(why.contains("a restore was interrupted"), "{why}");
    }
    super::adopting::follow(&started)?;
    restore(directory, &snapshot, ports)?;
    check(directory, ports, "snapshot.txt").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_restore_leaves_a_directory_that_says_how_to_continue() -> Result<()> {
    let directory = tempfile::tempdir()?;
    restore_until_log(&directory.path().join(NAME))?;
    check_interrupted(directory.path()).await?;
    for file in ["interrupted-restore", "interrupted-restore/state", "state", "log"] {
        let directory = tempfile::tempdir()?;
        let data_dir = directory.path().join(NAME);
        restore_until(&data_dir, file)?;
        // Check the directory only if the restore was interrupted. On a busy machine, the restore
        // can end before the signal arrives.
        if !data_dir.join("IDENTITY").exists() {
            check_interrupted(directory.path()).await?;
        }
    }
    Ok(())
}

/// Waits until `member` logs that it refuses a member of another cluster. Returns the two cluster
/// ids from that line: the other cluster's id, then the id of the member's own cluster.
async fn clusters(member: &Solo) -> Result<[String; 2]> {
    let told = async || {
        let log = member.log_text();
        let (theirs, rest) =
            log.split_once("it belongs to cluster ")?.1.split_once(", this node to cluster ")?;
        Some([theirs.to_owned(), rest.split_once('"')?.0.to_owned()])
    };
    Ok(until("a refusal", told).await)
}

#[tokio::test(flavor = "multi_thread")]
async fn members_restored_with_different_tokens_refuse_each_other() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let ports = Ports::free(2);
    let members = format!("m1={},m2={}", peer_url(ports[0]), peer_url(ports[1]));
    let start = |at: usize, token: &str| {
        let (name, engine) = (["m1", "m2"][at], Engine::Raft);
        let (directory, from) = (directory.path().join(name), sample("3.7/snapshot.db"));
        let token = format!("--initial-cluster-token={token}");
        restore_member(&directory, &from, name, ports[at], &members, &[&token])?;
        Solo::found(&directory, name, ports[at], &members, engine)
    };
    let (mut one, mut other) = (start(0, "this")?, start(1, "that")?);
    let [theirs, ours] = clusters(&one).await?;
    ensure!(clusters(&other).await? == [ours, theirs], "the members name different clusters");
    for member in [&one, &other] {
        ensure!(!member.log_text().contains("ready to serve"), "a member serves alone");
    }
    // Members that were restored with the same token form a cluster.
    other.kill()?;
    fs::remove_dir_all(other.data_dir())?;
    drop(other);
    let _other = start(1, "this")?.ready()?;
    one.wait_ready()?;
    let expected = fs::read_to_string(sample("snapshot.txt"))?;
    ensure!(login(ports[0]).await?.everything().await? == expected);
    Ok(())
}

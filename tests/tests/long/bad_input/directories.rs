//! Starts nodes on data directories that belong to another node or are already in use.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Result, ensure};
use conclave_tests::solo::{Refusal, Solo, Written, anywhere, refused};
use xtask::workspace;

/// All files under a directory with their contents. The result includes only the first megabyte of
/// each file, because log segments are preallocated and mostly empty.
fn contents(directory: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    const BYTES: usize = 1 << 20;
    let mut all = BTreeMap::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            all.extend(contents(&path)?);
        } else {
            let mut bytes = fs::read(&path)?;
            bytes.truncate(BYTES);
            all.insert(path, bytes);
        }
    }
    Ok(all)
}

/// Starts a node on a directory and expects the start to fail. Flags that are not in `flags` have
/// their default values.
fn start_on(directory: &Path, flags: &[&str]) -> Result<Refusal> {
    let elsewhere = tempfile::tempdir()?;
    let data_dir = format!("--data-dir={}", directory.display());
    let flags: Vec<String> =
        flags.iter().map(|&flag| flag.to_owned()).chain([data_dir]).chain(anywhere()).collect();
    refused(elsewhere.path(), &flags, &[])
}

#[tokio::test(flavor = "multi_thread")]
async fn flags_of_the_first_start_are_ignored_later() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut solo = Solo::start(directory.path())?;
    let written = Written::keys(&mut solo.client()?, 50).await?;
    solo.kill()?;
    // In each case, the node restarts with new addresses. Some cases also change the node's name,
    // the cluster token or the member list.
    for flags in [
        vec![],
        vec!["--name=other"],
        vec!["--initial-cluster-token=another"],
        vec!["--initial-cluster=x=http://127.0.0.1:1,y=http://127.0.0.1:2"],
        vec!["--initial-cluster=no member", "--initial-cluster-state=existing"],
    ] {
        let data_dir = format!("--data-dir={}", solo.data_dir().display());
        let flags: Vec<String> = flags.into_iter().map(str::to_owned).chain([data_dir]).collect();
        let from = solo.log_text().len();
        let mut again = Solo::launch(directory.path(), &flags)?.ready()?;
        written.check(&mut again.client()?).await?;
        let told = again.log_text().split_off(from).contains(
            "ignored flags: after the first start, the data directory determines their values",
        );
        ensure!(
            told == flags.iter().any(|flag| flag.contains("token") || flag.contains("x=http")),
            "{flags:?}"
        );
        again.kill()?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_a_running_nodes_directory_is_refused() -> Result<()> {
    let directories = [tempfile::tempdir()?, tempfile::tempdir()?];
    let mut solo = Solo::start(directories[0].path())?;
    let written = Written::keys(&mut solo.client()?, 50).await?;
    // Pause the node, so that it does not rename or remove files during the copy.
    solo.pause()?;
    workspace::copy_dir(&solo.data_dir(), &directories[1].path().join("n1"))?;
    solo.resume()?;
    let mut copy = Solo::launch(directories[1].path(), &["--name=copy".to_owned()])?;
    let refusal = copy.ended(0)?;
    ensure!(refusal.line.contains("is already running at 127.0.0.1:"), "{refusal:?}");
    solo.check_alive()?;
    solo.kill()?;
    drop(copy);
    let copy = Solo::launch(directories[1].path(), &["--name=copy".to_owned()])?.ready()?;
    written.check(&mut copy.client()?).await
}

/// Starts the node with a log directory that it must refuse. Returns the error.
fn refused_with(solo: &Solo, wal_dir: &Path) -> Result<String> {
    Ok(start_on(&solo.data_dir(), &["--name=n1", &format!("--wal-dir={}", wal_dir.display())])?
        .line)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_can_have_a_separate_directory() -> Result<()> {
    let [directory, other, disks] =
        [tempfile::tempdir()?, tempfile::tempdir()?, tempfile::tempdir()?];
    let (fast, away) = (disks.path().join("fast"), disks.path().join("away"));
    let flag = |path: &Path| vec![format!("--wal-dir={}", path.display())];
    let mut solo = Solo::launch(directory.path(), &flag(&fast))?.ready()?;
    let written = Written::keys(&mut solo.client()?, 200).await?;
    ensure!(!solo.data_dir().join("log").exists() && fast.join("00000001.wal").exists());
    solo.kill()?;
    solo.restart()?;
    written.check(&mut solo.client()?).await?;
    solo.kill()?;

    // The directory `fast` contains the log of the node `solo`. Another node must refuse to use
    // this log. `solo` must refuse to start without this log.
    let told = start_on(other.path(), &["--name=n1", &flag(&fast)[0]])?.line;
    ensure!(told.contains("is not empty") && told.contains("give an empty --wal-dir"), "{told}");
    let told = refused_with(&solo, &disks.path().join("empty"))?;
    ensure!(
        told.contains("the log of this member is in") && told.contains("move it with `"),
        "{told}"
    );
    fs::rename(&fast, &away)?;
    let told = refused_with(&solo, &fast)?;
    ensure!(told.contains("holds no log, but this member has run: mount its disk"), "{told}");
    ensure!(!fast.exists(), "a disk that is not mounted was written to");
    let mut stranger = Solo::launch(other.path(), &flag(&disks.path().join("strange")))?.ready()?;
    stranger.kill()?;
    let told = refused_with(&solo, &disks.path().join("strange"))?;
    ensure!(told.contains("the log belongs to node"), "{told}");

    // The log directory has moved. Only the next start needs `--wal-dir`, because the node then
    // remembers the new path.
    for flags in [flag(&away), vec![]] {
        let mut moved = Solo::launch(directory.path(), &flags)?.ready()?;
        written.check(&mut moved.client()?).await?;
        moved.kill()?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_can_be_moved_out_of_the_data_directory() -> Result<()> {
    let [directory, disks] = [tempfile::tempdir()?, tempfile::tempdir()?];
    let mut solo = Solo::start(directory.path())?;
    let written = Written::keys(&mut solo.client()?, 200).await?;
    solo.kill()?;
    let fast = disks.path().join("a fast disk");
    let told = refused_with(&solo, &fast)?;
    let command = told.split('`').nth(1).unwrap_or("false");
    ensure!(std::process::Command::new("sh").args(["-c", command]).status()?.success(), "{told}");
    let solo =
        Solo::launch(directory.path(), &[format!("--wal-dir={}", fast.display())])?.ready()?;
    written.check(&mut solo.client()?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_locked_by_a_running_node_is_refused() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut solo = Solo::start(directory.path())?;
    let written = Written::keys(&mut solo.client()?, 50).await?;
    let elsewhere = tempfile::tempdir()?;
    let refusal = refused(elsewhere.path(), &solo.same_member(), &[])?;
    let told =
        format!("the data directory {} is locked by a running node", solo.data_dir().display());
    ensure!(refusal == Refusal { code: 1, line: told }, "{refusal:?}");

    solo.check_alive()?;
    written.check(&mut solo.client()?).await?;
    solo.kill()?;
    solo.restart()?;
    written.check(&mut solo.client()?).await
}

#[test]
fn a_damaged_directory_of_etcd_is_refused() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let snap = directory.path().join("member").join("snap");
    fs::create_dir_all(&snap)?;
    fs::create_dir_all(directory.path().join("member").join("wal"))?;
    fs::write(snap.join("db"), "bolt")?;
    let before = contents(directory.path())?;
    let refusal = start_on(directory.path(), &[])?;
    let is_named = refusal.line.contains("member/snap/db: this is no bbolt database");
    ensure!(refusal.code == 1 && is_named, "{refusal:?}");
    ensure!(contents(directory.path())? == before, "the directory was touched");
    Ok(())
}

#[test]
fn a_directory_with_a_file_whose_name_the_node_needs_is_refused() -> Result<()> {
    let directory = tempfile::tempdir()?;
    fs::write(directory.path().join("log"), "Dear")?;
    let refusal = start_on(directory.path(), &[])?;
    let told = format!(
        "the data directory {} has no identity file, but it has \"log\": conclave needs this \
         name, so move that file away, or put the file IDENTITY back if it was lost",
        directory.path().display()
    );
    ensure!(refusal == Refusal { code: 1, line: told }, "{refusal:?}");
    ensure!(contents(directory.path())?.len() == 1, "the directory was touched");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_identity_is_refused() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut solo = Solo::start(directory.path())?;
    let written = Written::keys(&mut solo.client()?, 50).await?;
    solo.kill()?;
    let identity = solo.data_dir().join("IDENTITY");
    let good = fs::read(&identity)?;
    fs::write(&identity, &good[..good.len() / 2])?;
    let refusal = solo.restart_refused()?;
    let told = format!("the identity file {} is damaged: ", identity.display());
    ensure!(refusal.code == 1 && refusal.line.starts_with(&told), "{refusal:?}");
    fs::write(&identity, good)?;
    solo.restart()?;
    written.check(&mut solo.client()?).await
}

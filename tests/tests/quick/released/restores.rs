//! Restores the archives and the back-ups of the releases into new clusters, as the manual says.
//!
//! The samples of the levels 5 to 8 have back-ups, and those of the levels 6 to 8 have an archive.
//! Only the level 7 encrypts them.

use std::path::Path;

use anyhow::{Context, Result};
use conclave_tests::{solo::Solo, trial::program};

use crate::released::{
    answers::Answers,
    levels::{PEER, Sample},
    run,
    samples::{paths, unpack},
};

/// With this flag, the stores keep their revisions and their history.
const NO_BUMP: &str = "--bump-revision=0";

/// The flag with the private key, if the sample has one.
fn identity(directory: &Path) -> String {
    let key = directory.join("archive.key");
    if key.exists() { format!("--identity={}", key.display()) } else { String::new() }
}

async fn restore_archive(sample: Sample) -> Result<()> {
    let lost = unpack(&sample.name())?;
    let new = tempfile::tempdir()?;
    let node = Solo(sample.launch(new.path()).start()?);
    let archive = format!("file://{}/archive {}", lost.path().display(), identity(lost.path()));
    sample.run(&program()?, &node, &format!("archive restore {archive} {NO_BUMP}"))?;
    // A running `default` gets only the present keys.
    let expected = Answers::saved(lost.path())?.without_history("default");
    sample.answers(&node).await?.without_history("default").check_data(&expected)
}

async fn restore_backups(sample: Sample) -> Result<()> {
    let lost = unpack(&sample.name())?;
    let new = tempfile::tempdir()?;
    let identity = identity(lost.path());
    let backups = lost.path().join("backup");
    let is_of_default = |path: &Path| {
        path.parent() == Some(&backups) && path.extension().is_some_and(|kind| kind == "db")
    };
    let newest = paths(&backups)?.into_iter().rfind(|path| is_of_default(path));
    let newest = newest.context("no back-up of default")?;
    let member =
        format!("--name=n1 --initial-cluster=n1={PEER} --initial-advertise-peer-urls={PEER}");
    let engine = sample.engine.flag();
    let restore = format!("snapshot restore {} {identity} {member} {engine}", newest.display());
    run(&program()?, new.path(), &format!("{restore} --data-dir=n1"))?;
    let node = Solo(sample.launch(new.path()).start()?);
    let restore = format!("store restore {} {identity} {NO_BUMP}", backups.display());
    sample.run(&program()?, &node, &restore)?;
    sample.answers(&node).await?.check_data(&Answers::saved(lost.path())?)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_backups_of_522afc4c_restore_all_stores() -> Result<()> {
    restore_backups(Sample::of(5)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_backups_of_1df066be_restore_all_stores() -> Result<()> {
    restore_backups(Sample::of(6)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_archive_of_1df066be_restores_all_stores() -> Result<()> {
    restore_archive(Sample::of(6)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_encrypted_backups_of_1d915abc_restore_all_stores() -> Result<()> {
    restore_backups(Sample::of(7)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_encrypted_archive_of_1d915abc_restores_all_stores() -> Result<()> {
    restore_archive(Sample::of(7)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_backups_of_1b99059a_restore_all_stores() -> Result<()> {
    restore_backups(Sample::of(8)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_archive_of_1b99059a_restores_all_stores() -> Result<()> {
    restore_archive(Sample::of(8)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_backups_of_37b70fd9_restore_all_stores() -> Result<()> {
    restore_backups(Sample::OF_0_2_0).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_archive_of_37b70fd9_restores_all_stores() -> Result<()> {
    restore_archive(Sample::OF_0_2_0).await
}

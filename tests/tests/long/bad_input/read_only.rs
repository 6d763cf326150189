//! Tests nodes on file systems that refuse writes. The tests mount such file systems, which needs
//! root privileges. Without these privileges, the tests print a message and check nothing.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Result, ensure};
use conclave_tests::solo::{Refusal, Solo, Written, anywhere, refused};
use xtask::skipped;

use crate::bad_input::start_with_two_segments;

/// If a node's disk is read-only, the node's error message ends with this text.
const REASON: &str = "Read-only file system (os error 30); check the disk, mount it with write \
                      access, and start the node again";

/// A mounted file system. The file system is unmounted when this value is dropped.
struct Mounted(PathBuf);

impl Mounted {
    /// Mounts `what` at a directory. If the system does not allow this, prints the reason and
    /// returns `None`.
    fn new(option: &str, what: &Path, at: &Path) -> Result<Option<Self>> {
        let mounted = Command::new("mount").arg(option).args([what, at]).output();
        let why = match mounted {
            Ok(output) if output.status.success() => return Ok(Some(Self(at.to_owned()))),
            Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
            Err(error) => error.to_string(),
        };
        println!("{} cannot be mounted ({why})", what.display());
        skipped::record("nodes with read-only disks need the right to mount file systems");
        Ok(None)
    }

    fn remount(&self, options: &str) -> Result<()> {
        let options = format!("remount,{options}");
        let status = Command::new("mount").args(["-o", &options]).arg(&self.0).status()?;
        ensure!(status.success(), "mount -o {options} failed");
        Ok(())
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        // `-l` is necessary because a node that is being killed can still have open files.
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

fn check(refusal: &Refusal) -> Result<()> {
    ensure!(refusal.code == 1 && refusal.line.ends_with(REASON), "{refusal:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_on_a_read_only_disk_does_not_start_and_says_why() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut solo = Solo::start(directory.path())?;
    let written = Written::keys(&mut solo.client()?, 50).await?;
    solo.kill()?;
    let data_dir = solo.data_dir();
    for part in [data_dir.clone(), data_dir.join("log"), data_dir.join("state")] {
        let Some(disk) = Mounted::new("--bind", &part, &part)? else { return Ok(()) };
        disk.remount("bind,ro")?;
        check(&solo.restart_refused()?)?;
        let new = [format!("--data-dir={}", part.join("new").display())];
        check(&refused(
            directory.path(),
            &new.into_iter().chain(anywhere()).collect::<Vec<_>>(),
            &[],
        )?)?;
    }
    solo.restart()?;
    written.check(&mut solo.client()?).await
}

/// An ext4 file system becomes read-only if its disk reports an error. The test gets the same
/// effect with the mount option `abort`.
#[tokio::test(flavor = "multi_thread")]
async fn a_disk_that_becomes_read_only_ends_the_node_and_loses_nothing() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let [image, data_dir] = ["image", "n1"].map(|name| directory.path().join(name));
    File::create(&image)?.set_len(256 << 20)?;
    fs::create_dir(&data_dir)?;
    if !Command::new("mkfs.ext4")
        .args(["-q", "-F"])
        .arg(&image)
        .status()
        .is_ok_and(|made| made.success())
    {
        skipped::record("a disk that becomes read-only needs mkfs.ext4");
        return Ok(());
    }
    let Some(disk) = Mounted::new("-oloop,errors=remount-ro", &image, &data_dir)? else {
        return Ok(());
    };
    // Wait until the node has created the second log segment, so that no sync is running when the
    // disk fails. A running sync would get a different error than later writes.
    let mut solo = start_with_two_segments(directory.path()).await?;
    let written = Written::keys(&mut solo.client()?, 200).await?;
    let from = solo.log_text().len();
    disk.remount("abort")?;
    let (_, refused) = Written::until_refused(&mut solo.client()?, 1, 100).await;
    ensure!(refused.is_some(), "a write was acknowledged");
    let refusal = solo.ended(from)?;
    ensure!(refusal.line.starts_with("log "), "{refusal:?}");
    // After this exit code, systemd leaves the node down.
    ensure!(refusal.code == 3 && refusal.line.ends_with(REASON), "{refusal:?}");
    check(&solo.restart_refused()?)?;

    drop(disk);
    let disk = Mounted::new("-oloop", &image, &data_dir)?;
    solo.restart()?;
    written.check(&mut solo.client()?).await?;
    Written::keys(&mut solo.client()?, 10).await?;
    // The node must end before its disk is unmounted.
    drop(solo);
    drop(disk);
    Ok(())
}

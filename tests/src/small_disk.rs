//! Mounts small file systems, so that a test can fill a real disk. This needs root privileges.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Result, ensure};
use conclave_storage::DiskSpace;
use xtask::{skipped, workspace};

/// The file of another program. Its name begins with a dot, so the log ignores the file.
const OTHER: &str = ".other";

/// A small file system. It is unmounted when this value is dropped.
#[derive(Debug)]
pub struct SmallDisk {
    path: PathBuf,
}

/// Whether a command succeeds. If not, prints the reason, and records the test as skipped.
fn succeeds(command: &mut Command, need: &str) -> bool {
    let why = match command.output() {
        Ok(output) if output.status.success() => return true,
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => error.to_string(),
    };
    println!("a small file system cannot be mounted ({why})");
    skipped::record(&format!("nodes with full disks need {need}"));
    false
}

impl SmallDisk {
    /// Mounts a file system in memory. Returns `None` if the operating system does not allow this.
    #[must_use]
    pub fn mount(path: &Path, mebibytes: u64) -> Option<Self> {
        let size = format!("size={mebibytes}m");
        Self::mount_by(Command::new("mount").args(["-t", "tmpfs", "-o", &size, "tmpfs"]), path)
    }

    fn mount_by(mount: &mut Command, path: &Path) -> Option<Self> {
        let is_mounted = succeeds(mount.arg(path), "the right to mount file systems");
        is_mounted.then(|| Self { path: path.to_owned() })
    }

    /// Replaces a directory with a file system in memory that has the same contents.
    ///
    /// # Errors
    /// Fails if the contents cannot be copied.
    pub fn replace(path: &Path, mebibytes: u64) -> Result<Option<Self>> {
        Self::replace_by(path, || Self::mount(path, mebibytes))
    }

    /// Like [`replace`](Self::replace), with an image of btrfs beside the directory.
    ///
    /// # Errors
    /// Fails if the image cannot be created, or the contents cannot be copied.
    pub fn replace_by_btrfs(path: &Path, mebibytes: u64) -> Result<Option<Self>> {
        let image = path.with_extension("image");
        File::create(&image)?.set_len(mebibytes << 20)?;
        if !succeeds(Command::new("mkfs.btrfs").arg(&image), "mkfs.btrfs") {
            return Ok(None);
        }
        Self::replace_by(path, || {
            Self::mount_by(Command::new("mount").args(["-o", "loop"]).arg(&image), path)
        })
    }

    fn replace_by(path: &Path, mount: impl FnOnce() -> Option<Self>) -> Result<Option<Self>> {
        let before = path.with_extension("before");
        fs::rename(path, &before)?;
        fs::create_dir(path)?;
        let disk = mount();
        if disk.is_some() {
            workspace::copy_dir(&before, path)?;
        }
        Ok(disk)
    }

    /// Fills the rest of the disk with the file of another program.
    ///
    /// # Errors
    /// Fails if a write fails for another reason than a full disk.
    pub fn occupy(&self) -> Result<()> {
        let filled = self.append(u64::MAX);
        ensure!(filled.is_err_and(|error| error.kind() == io::ErrorKind::StorageFull));
        Ok(())
    }

    /// Lets the file of another program grow until this percentage of the disk is used.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn crowd(&self, percent: u64) -> Result<()> {
        let space = DiskSpace::of(&self.path)?;
        let left_bytes = space.size_bytes / 100 * (100 - percent);
        Ok(self.append(space.free_bytes.saturating_sub(left_bytes))?)
    }

    /// Writes single blocks, because btrfs refuses a larger write while a few blocks are free.
    fn append(&self, bytes: u64) -> io::Result<()> {
        const BLOCK: [u8; 4096] = [0; 4096];
        let mut file = File::options().create(true).append(true).open(self.path.join(OTHER))?;
        (0..bytes).step_by(BLOCK.len()).try_for_each(|_| file.write_all(&BLOCK))
    }

    /// Removes the file of the other program.
    ///
    /// # Errors
    /// Fails if there is no such file.
    pub fn vacate(&self) -> Result<()> {
        Ok(fs::remove_file(self.path.join(OTHER))?)
    }

    /// Changes the size of a file system in memory.
    ///
    /// # Errors
    /// Fails if the operating system refuses.
    pub fn enlarge(&self, mebibytes: u64) -> Result<()> {
        let size = format!("remount,size={mebibytes}m");
        let status = Command::new("mount").args(["-o", &size]).arg(&self.path).status()?;
        ensure!(status.success(), "remount failed");
        Ok(())
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // `-l` is necessary because a node that is being killed can still have open files.
        let _ = Command::new("umount").arg("-l").arg(&self.path).status();
    }
}

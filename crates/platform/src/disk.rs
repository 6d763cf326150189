//! Measures the file system of a directory: its space, and how fast it answers.

use std::{
    fs::File,
    io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use crate::thread::{Work, charge};

const BLOCK_BYTES: usize = 4096;

/// The used and the free bytes, as `df` shows them.
///
/// # Errors
/// Errors of the operating system.
pub fn used_and_free(directory: &Path) -> io::Result<(u64, u64)> {
    if let Some(platform) = crate::current() {
        return Ok(platform.disk(directory));
    }
    let found = rustix::fs::statvfs(directory)?;
    let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
    Ok((bytes(found.f_blocks.saturating_sub(found.f_bfree)), bytes(found.f_bavail)))
}

/// Gives a disk one block of work, so that the caller can measure the time. The block is in a file
/// without a name, which even a crash does not leave behind.
///
/// The methods block. They fail on systems other than Linux, and on file systems without
/// `O_TMPFILE`.
#[derive(Debug)]
pub struct Probe {
    directory: PathBuf,
    file: Option<File>,
}

impl Probe {
    /// Does not touch the disk yet.
    #[must_use]
    pub fn new(directory: PathBuf) -> Self {
        Self { directory, file: None }
    }

    /// Writes and syncs the block, as a log does.
    ///
    /// # Errors
    /// Errors of the operating system.
    pub fn write(&mut self) -> io::Result<()> {
        charge(Work::Log, || 0);
        if crate::is_system() { write_block(self.file()?) } else { Ok(()) }
    }

    /// Reads the block from the disk, and not from the kernel's cache.
    ///
    /// # Errors
    /// Errors of the operating system.
    pub fn read(&mut self) -> io::Result<()> {
        charge(Work::Read, || BLOCK_BYTES);
        if !crate::is_system() {
            return Ok(());
        }
        let file = self.file()?;
        #[cfg(target_os = "linux")]
        rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed)?;
        file.read_exact_at(&mut [0; BLOCK_BYTES], 0)
    }

    fn file(&mut self) -> io::Result<&File> {
        let file = match self.file.take() {
            Some(file) => file,
            None => create_nameless(&self.directory)?,
        };
        Ok(self.file.insert(file))
    }
}

fn write_block(file: &File) -> io::Result<()> {
    // Some file systems would store a block of zeros as a hole.
    file.write_all_at(&[0xa5; BLOCK_BYTES], 0)?;
    file.sync_data()
}

#[cfg(target_os = "linux")]
fn create_nameless(directory: &Path) -> io::Result<File> {
    use rustix::fs::{Mode, OFlags, open};

    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    let file = File::from(open(directory, flags, Mode::RUSR | Mode::WUSR)?);
    write_block(&file)?;
    Ok(file)
}

#[cfg(not(target_os = "linux"))]
fn create_nameless(_: &Path) -> io::Result<File> {
    Err(io::ErrorKind::Unsupported.into())
}

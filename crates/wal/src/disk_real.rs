//! A directory of the file system as a [`Disk`], with a lock against other processes.

use std::{
    fs::{self, File, OpenOptions, TryLockError},
    io::{self, IoSlice},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
};

use rustix::{
    fs::{FallocateFlags, fallocate},
    io::{Errno, pwritev},
};

use crate::{Disk, DiskFile, DiskSpace, descriptors};

/// The zeros of one write to a new file: one page. Linux caches a longer write as one unit (a
/// *large folio*), and each small append of the log then makes the whole unit dirty.
static ZEROS: [u8; 4 << 10] = [0; 4 << 10];
/// The thread that writes zeros yields its CPU core after this many bytes.
const ZEROS_TURN_BYTES: u64 = 64 << 10;
/// Maximum number of zero bytes that are written between two syncs. Without these intermediate
/// syncs, a whole segment of zeros could pile up and delay the next sync of the log.
const ZEROS_UNSYNCED_BYTES_MAX: u64 = 1 << 20;
/// The name of the file that a [`DirectoryLock`] locks.
pub const LOCK_NAME: &str = "LOCK";

/// A lock that this process holds on a directory. Dropping this value releases the lock. When the
/// process ends for any reason, the operating system releases the lock, although the lock file
/// remains.
#[derive(Debug)]
pub struct DirectoryLock {
    _file: File,
}

impl DirectoryLock {
    /// Creates the directory if necessary, makes its name durable, and locks it.
    ///
    /// # Errors
    /// `ResourceBusy` if this process or another process already holds the lock, and other errors
    /// of the operating system.
    pub fn acquire(directory: &Path) -> io::Result<Self> {
        create_directory(directory)?;
        let path = directory.join(LOCK_NAME);
        let file = OpenOptions::new().create(true).write(true).truncate(false).open(&path)?;
        match file.try_lock() {
            Ok(()) => Ok(Self { _file: file }),
            Err(TryLockError::WouldBlock) => Err(io::Error::new(
                io::ErrorKind::ResourceBusy,
                format!("{} is locked by a running node", directory.display()),
            )),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    /// Whether this process or another process holds the lock of a directory. A [`RealDisk`] and
    /// the engine for states on disk hold this lock while they are open.
    ///
    /// If the lock is free, the check holds it for a moment. So a concurrent
    /// [`acquire`](Self::acquire) can fail.
    #[must_use]
    pub fn is_held(directory: &Path) -> bool {
        let Ok(file) = File::open(directory.join(LOCK_NAME)) else { return false };
        let is_held = matches!(file.try_lock(), Err(TryLockError::WouldBlock));
        // Closing the file is not enough, because a new child process may have a copy of it.
        let _ = file.unlock();
        is_held
    }
}

/// Creates a directory and its parents, and makes each name durable. Only the owner can enter them.
pub fn create_directory(directory: &Path) -> io::Result<()> {
    if directory.is_dir() {
        return Ok(());
    }
    let parent = match directory.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    create_directory(parent)?;
    let mut builder = fs::DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    match builder.create(directory) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => File::open(parent)?.sync_all(),
    }
}

/// A directory of the file system, locked against other processes. The disk ignores subdirectories
/// and the lock file.
#[derive(Debug)]
pub struct RealDisk {
    path: PathBuf,
    /// A second directory. [`Disk::space`] also measures the file system of this directory.
    neighbour: Option<PathBuf>,
    directory: File,
    _lock: DirectoryLock,
}

impl RealDisk {
    /// Opens the directory and locks it until the disk is dropped. Creates the directory if
    /// necessary.
    ///
    /// # Errors
    /// `ResourceBusy` if a running node holds the lock, and other errors of the operating system.
    pub fn open(path: impl Into<PathBuf>) -> io::Result<Self> {
        let path = path.into();
        let lock = DirectoryLock::acquire(&path)?;
        let directory = File::open(&path)?;
        Ok(Self { path, neighbour: None, directory, _lock: lock })
    }

    /// Adds a second directory, which can be on another file system. [`Disk::space`] then reports
    /// the fuller of the two file systems.
    ///
    /// Pass the state engine's directory if it is on a separate file system. The log then notices
    /// when either file system is full.
    #[must_use]
    pub fn with_neighbour(self, directory: impl Into<PathBuf>) -> Self {
        Self { neighbour: Some(directory.into()), ..self }
    }

    /// The path of the directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Disk for RealDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                continue;
            }
            let name = entry.file_name().to_string_lossy().into_owned();
            if name != LOCK_NAME {
                names.push(name);
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let path = self.path.join(name);
        let file = descriptors::open(|| OpenOptions::new().read(true).write(true).open(&path))?;
        Ok(Arc::new(RealFile { file }))
    }

    fn create(&self, name: &str, size_bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        self.create_in_time(name, size_bytes, &|| false)
    }

    fn create_in_time(
        &self,
        name: &str,
        size_bytes: u64,
        is_urgent: &dyn Fn() -> bool,
    ) -> io::Result<Arc<dyn DiskFile>> {
        // Fail early if the file does not fit. Without this check, some file systems use up all
        // free space before the allocation fails. During that time, other threads cannot write.
        let lacks_space = |space: DiskSpace| space.size_bytes > 0 && space.free_bytes < size_bytes;
        if DiskSpace::of(&self.path).is_ok_and(lacks_space) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let path = self.path.join(name);
        let file = descriptors::open(|| {
            OpenOptions::new().read(true).write(true).create_new(true).open(&path)
        })?;
        let is_allocated = allocate(&file, size_bytes)?;
        // A run of the tests starts a thousand nodes, which would write 60 GB of zeros.
        #[cfg(feature = "testing")]
        if is_allocated && std::env::var_os("CONCLAVE_TEST_NO_ZEROS").is_some() {
            return Ok(Arc::new(RealFile { file }));
        }
        // Write the zeros although the blocks are already allocated. The file system changes its
        // metadata when an allocated range is written for the first time. Writing the zeros causes
        // this change now, so later writes do not have this cost.
        let (mut offset, mut unsynced_bytes) = (0, 0);
        while offset < size_bytes {
            let is_urgent = is_urgent();
            if is_urgent && is_allocated {
                break;
            }
            let piece = (size_bytes - offset).min(ZEROS_TURN_BYTES);
            write_zeros(&file, offset, offset + piece)?;
            offset += piece;
            if is_urgent {
                continue;
            }
            thread::yield_now();
            unsynced_bytes += piece;
            if unsynced_bytes >= ZEROS_UNSYNCED_BYTES_MAX {
                file.sync_data()?;
                unsynced_bytes = 0;
            }
        }
        Ok(Arc::new(RealFile { file }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.path.join(from), self.path.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path.join(name))
    }

    fn sync_names(&self) -> io::Result<()> {
        self.directory.sync_all()
    }

    fn space(&self) -> Option<DiskSpace> {
        let directories = std::iter::once(&self.path).chain(&self.neighbour);
        let spaces = directories.filter_map(|directory| DiskSpace::of(directory).ok());
        spaces.min_by_key(DiskSpace::free_percent_of_reserve)
    }

    fn own_space(&self) -> Option<DiskSpace> {
        // Some file systems report a size of 0. Their space is unknown.
        DiskSpace::of(&self.path).ok().filter(|space| space.size_bytes > 0)
    }

    #[cfg(target_os = "linux")]
    fn copies_on_write(&self) -> bool {
        // The types that `statfs` reports for btrfs, ZFS and bcachefs.
        const TYPES: [u32; 3] = [0x9123_683e, 0x2fc1_2fc1, 0xca45_1a4e];
        rustix::fs::fstatfs(&self.directory)
            .is_ok_and(|found| TYPES.contains(&(found.f_type as u32)))
    }
}

fn write_zeros(file: &File, from: u64, to: u64) -> io::Result<()> {
    (from..to).step_by(ZEROS.len()).try_for_each(|offset| {
        file.write_all_at(&ZEROS[..ZEROS.len().min((to - offset) as usize)], offset)
    })
}

/// Allocates the blocks of a new file, so that a full disk is noticed before megabytes of zeros are
/// written. Some file systems cannot allocate blocks in advance. On those, a full disk is noticed
/// only while the zeros are written, and this function returns false.
fn allocate(file: &File, size_bytes: u64) -> io::Result<bool> {
    if size_bytes == 0 {
        return Ok(true);
    }
    match fallocate(file, FallocateFlags::empty(), 0, size_bytes) {
        Err(error @ (Errno::NOSPC | Errno::DQUOT)) => Err(error.into()),
        result => Ok(result.is_ok()),
    }
}

#[derive(Debug)]
struct RealFile {
    file: File,
}

impl DiskFile for RealFile {
    fn size_bytes(&self) -> io::Result<u64> {
        self.file.metadata().map(|metadata| metadata.len())
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(into, offset)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, offset)
    }

    /// Fills the last page with zeros. If a write covers only a part of a page that is not cached,
    /// the kernel first reads this page from the disk.
    fn append_at(&self, offset: u64, bytes: &[u8], unused_to: u64) -> io::Result<()> {
        let end = offset + bytes.len() as u64;
        let zeros = end.next_multiple_of(ZEROS.len() as u64).min(unused_to).saturating_sub(end);
        let parts = [IoSlice::new(bytes), IoSlice::new(&ZEROS[..zeros as usize])];
        let written = match pwritev(&self.file, &parts, offset) {
            Err(Errno::INTR) => 0,
            written => written?.min(bytes.len()),
        };
        self.write_at(offset + written as u64, &bytes[written..])
    }

    fn truncate(&self, size_bytes: u64) -> io::Result<()> {
        self.file.set_len(size_bytes)
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_locked_directory_is_refused_by_name() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a/b");
        let disk = RealDisk::open(&path).unwrap();
        let error = RealDisk::open(&path).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ResourceBusy);
        assert!(error.to_string().ends_with("a/b is locked by a running node"), "{error}");
        drop(disk);
        RealDisk::open(&path).unwrap();
    }

    #[test]
    fn a_file_that_does_not_fit_is_refused_before_its_allocation() {
        let directory = tempfile::tempdir().unwrap();
        let disk = RealDisk::open(directory.path()).unwrap();
        let space = DiskSpace::of(directory.path()).unwrap();
        let error = disk.create("a", 2 * space.size_bytes).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        assert!(disk.list().unwrap().is_empty());
    }

    #[test]
    fn an_urgent_file_has_all_its_zeros() {
        let directory = tempfile::tempdir().unwrap();
        let disk = RealDisk::open(directory.path()).unwrap();
        disk.create_in_time("a", 300_000, &|| true).unwrap();
        assert!(fs::read(directory.path().join("a")).unwrap() == [0; 300_000]);
    }

    #[test]
    fn an_append_fills_its_last_page_but_only_with_unused_bytes() {
        let directory = tempfile::tempdir().unwrap();
        let file = RealDisk::open(directory.path()).unwrap().create("a", 10_000).unwrap();
        // The offset and the end of the bytes, the end of the unused bytes, and that of the zeros.
        for [offset, end, unused_to, zeros_to] in [
            [100, 5_000, 10_000, 8_192],
            [100, 4_096, 10_000, 4_096],
            [8_000, 9_000, 10_000, 10_000],
            [0, 10, 20, 20],
            [0, 10, 0, 10],
        ] {
            let mut expected = vec![1; 10_000];
            file.write_at(0, &expected).unwrap();
            expected[offset..end].fill(2);
            expected[end..zeros_to].fill(0);
            file.append_at(offset as u64, &expected[offset..end], unused_to as u64).unwrap();
            assert!(fs::read(directory.path().join("a")).unwrap() == expected, "{offset}..{end}");
        }
    }

    #[test]
    fn new_files_have_their_full_size_and_the_lock_is_not_listed() {
        let directory = tempfile::tempdir().unwrap();
        let disk = RealDisk::open(directory.path()).unwrap();
        let file = disk.create("b", 3 << 20).unwrap();
        assert_eq!(file.size_bytes().unwrap(), 3 << 20);
        assert_eq!(disk.create("b", 1).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        fs::create_dir(directory.path().join("subdirectory")).unwrap();
        disk.create("a", 0).unwrap();
        assert_eq!(disk.list().unwrap(), ["a", "b"]);
        file.write_at(5, b"xyz").unwrap();
        file.sync().unwrap();
        disk.rename("b", "c").unwrap();
        disk.remove("a").unwrap();
        disk.sync_names().unwrap();
        let mut read = [1; 5];
        disk.open("c").unwrap().read_at(4, &mut read).unwrap();
        assert_eq!(&read, b"\0xyz\0");
        assert_eq!(
            file.read_at((3 << 20) - 2, &mut read).unwrap_err().kind(),
            io::ErrorKind::UnexpectedEof
        );
        assert_eq!(disk.open("a").unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}

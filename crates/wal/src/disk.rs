//! The file operations that the log needs. With the trait [`Disk`], the same log runs on a real
//! disk and on a simulated disk.
//!
//! A disk is one flat directory. The bytes of a file are durable only after [`DiskFile::sync`].
//! Creations, renames and removals of files are durable only after [`Disk::sync_names`]. After a
//! power cut, any subset of the unsynced changes can remain.

use std::{fmt, io, sync::Arc};

use crate::DiskSpace;

/// One flat directory of files.
pub trait Disk: Send + Sync + fmt::Debug {
    /// The names of all files, sorted.
    ///
    /// # Errors
    /// Errors of the operating system.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Opens an existing file.
    ///
    /// # Errors
    /// `NotFound` if the file does not exist, and other errors of the operating system.
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;

    /// Creates a file that contains `size_bytes` zeros, and allocates all its blocks. Later writes
    /// into this file change no metadata, so their syncs write only data. The content is durable
    /// after `sync`, and the name is durable after `sync_names`.
    ///
    /// # Errors
    /// `AlreadyExists`, `StorageFull`, and other errors of the operating system.
    fn create(&self, name: &str, size_bytes: u64) -> io::Result<Arc<dyn DiskFile>>;

    /// Like [`create`](Self::create). Once `is_urgent` returns true, the disk can skip the work
    /// that only makes later syncs faster.
    ///
    /// # Errors
    /// See [`create`](Self::create).
    fn create_in_time(
        &self,
        name: &str,
        size_bytes: u64,
        _is_urgent: &dyn Fn() -> bool,
    ) -> io::Result<Arc<dyn DiskFile>> {
        self.create(name, size_bytes)
    }

    /// Renames a file. If a file with the new name already exists, it is replaced.
    ///
    /// # Errors
    /// Errors of the operating system.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file.
    ///
    /// # Errors
    /// Errors of the operating system.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Makes all previous creations, renames and removals durable.
    ///
    /// # Errors
    /// After a failure, it is unknown which names are durable. The caller must not retry.
    fn sync_names(&self) -> io::Result<()>;

    /// The size and free space of the file system. `None`, the default, means that they are
    /// unknown.
    fn space(&self) -> Option<DiskSpace> {
        None
    }

    /// The space of the file system that contains this disk's own files. In contrast,
    /// [`space`](Self::space) can describe another file system: if a [`RealDisk`](crate::RealDisk)
    /// also watches a second directory, `space` reports the fuller of the two file systems.
    fn own_space(&self) -> Option<DiskSpace> {
        self.space()
    }

    /// Whether an overwrite needs new space, as on btrfs and ZFS. The log then holds back half a
    /// segment for the time when the disk is full. The default is false.
    fn copies_on_write(&self) -> bool {
        false
    }
}

/// An open file.
pub trait DiskFile: Send + Sync + fmt::Debug {
    /// The file's length.
    ///
    /// # Errors
    /// Errors of the operating system.
    fn size_bytes(&self) -> io::Result<u64>;

    /// Reads exactly `into.len()` bytes at `offset`.
    ///
    /// # Errors
    /// `UnexpectedEof` if the file ends before the last requested byte, and other errors of the
    /// operating system.
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()>;

    /// Writes all of `bytes` at `offset`. The bytes are durable only after `sync`.
    ///
    /// # Errors
    /// `StorageFull`, and other errors of the operating system. A part of the bytes may have been
    /// written. On a copy-on-write file system, even a write into allocated blocks can fail with
    /// `StorageFull`.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Like [`write_at`](Self::write_at), but the caller does not need the bytes between the end of
    /// this write and the offset `unused_to`. The file may replace them with zeros.
    ///
    /// # Errors
    /// See [`write_at`](Self::write_at).
    fn append_at(&self, offset: u64, bytes: &[u8], _unused_to: u64) -> io::Result<()> {
        self.write_at(offset, bytes)
    }

    /// Sets the file's length to `size_bytes`.
    ///
    /// # Errors
    /// Errors of the operating system.
    fn truncate(&self, size_bytes: u64) -> io::Result<()>;

    /// Makes all previous writes durable (`fdatasync`).
    ///
    /// # Errors
    /// A failure is fatal. The kernel may have marked the cached pages as clean without writing
    /// them, so a successful retry proves nothing (Rebello et al., *Can Applications Recover from
    /// fsync Failures?*, ATC '20).
    fn sync(&self) -> io::Result<()>;
}

//! Measures the free space of a file system, and defines a *reserve*: space that ordinary writes
//! must leave free.
//!
//! The reserve exists because even deleting data needs free space. First, the log must store the
//! deletion. Later, a merge in the state engine must write its result before it deletes the old
//! tables. So a node refuses client writes while the free space is below the reserve.

use std::{io, path::Path};

/// Maximum size of the reserve in bytes. A reserve of this size has room for a checkpoint, a
/// segment of the log and a merge of a few tables.
const RESERVE_BYTES_MAX: u64 = 128 << 20;
/// On a small file system, the reserve is the size of the file system divided by this number.
const RESERVE_SHARE: u64 = 20;

/// The size and free space of a file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// Bytes that this process can still write.
    pub free_bytes: u64,
    /// The size of the file system.
    pub size_bytes: u64,
}

impl DiskSpace {
    /// Measures the file system that contains `path`.
    ///
    /// # Errors
    /// Errors of the operating system.
    pub fn of(path: &Path) -> io::Result<Self> {
        let found = rustix::fs::statvfs(path)?;
        let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
        Ok(Self { free_bytes: bytes(found.f_bavail), size_bytes: bytes(found.f_blocks) })
    }

    /// Size of the reserve: ordinary writes must leave this many bytes free.
    #[must_use]
    pub fn reserve_bytes(&self) -> u64 {
        RESERVE_BYTES_MAX.min(self.size_bytes / RESERVE_SHARE)
    }

    /// The free space as a percentage of the reserve. Use it to compare file systems of different
    /// sizes.
    pub(crate) fn free_percent_of_reserve(&self) -> u64 {
        self.free_bytes.saturating_mul(100) / self.reserve_bytes().max(1)
    }

    /// Whether the reserve is still free after this many bytes are written.
    #[must_use]
    pub fn has_room_for(&self, bytes: u64) -> bool {
        self.free_bytes >= self.reserve_bytes().saturating_add(bytes)
    }
}

/// Whether the error means that the file system or a quota has no space left.
pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_fits_the_size_of_the_disk() {
        let space = |free_bytes, size_bytes| DiskSpace { free_bytes, size_bytes };
        assert_eq!(space(0, 1 << 40).reserve_bytes(), RESERVE_BYTES_MAX);
        assert_eq!(space(0, 200 << 20).reserve_bytes(), 10 << 20);
        assert!(space(11 << 20, 200 << 20).has_room_for(1 << 20));
        assert!(!space(11 << 20, 200 << 20).has_room_for(2 << 20));
    }

    #[test]
    fn a_small_disk_with_room_is_less_full_than_a_large_one_without() {
        let small = DiskSpace { free_bytes: 40 << 20, size_bytes: 200 << 20 };
        let large = DiskSpace { free_bytes: 130 << 20, size_bytes: 1 << 40 };
        assert!(small.has_room_for(small.reserve_bytes() / 4));
        assert!(!large.has_room_for(large.reserve_bytes() / 4));
        assert!(large.free_percent_of_reserve() < small.free_percent_of_reserve());
    }

    #[test]
    fn the_space_of_a_directory_is_known() {
        let directory = tempfile::tempdir().unwrap();
        let space = DiskSpace::of(directory.path()).unwrap();
        assert!(space.free_bytes <= space.size_bytes && space.size_bytes > 0, "{space:?}");
        assert!(DiskSpace::of(&directory.path().join("missing")).is_err());
    }
}

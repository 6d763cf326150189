//! Simulates the ways in which a disk runs out of space.

use std::io;

use super::SimDisk;
use crate::DiskSpace;

/// The limits of a disk. By default, it has none.
#[derive(Debug, Default)]
pub(super) struct Space {
    /// Maximum total length of the files.
    capacity_bytes: Option<u64>,
    files_max: Option<usize>,
    /// The free space that the disk reports, whatever its files need.
    reported_free_bytes: Option<u64>,
    /// The used space that the disk reports with it. It determines the reserve.
    reported_used_bytes: u64,
    /// The free space on the disk of the state engine, if the log has a disk of its own.
    state_free_bytes: Option<u64>,
    refuses_writes: bool,
    /// The space for new files and for writes. `None` if an overwrite needs no space.
    copy_bytes: Option<u64>,
    /// The space of removed files that is not free yet.
    late_bytes: u64,
    /// The number of attempts to write before that space is free.
    late_attempts: u32,
}

impl SimDisk {
    /// Limits the total length of all files. If the files already exceed the limit, the disk also
    /// refuses to overwrite existing data, like a copy-on-write file system. `u64::MAX` removes the
    /// limit.
    pub fn limit(&self, capacity_bytes: u64) {
        self.lock().space.capacity_bytes = (capacity_bytes != u64::MAX).then_some(capacity_bytes);
    }

    /// Whether the total length of the files is limited.
    #[must_use]
    pub fn is_limited(&self) -> bool {
        self.lock().space.capacity_bytes.is_some()
    }

    /// Limits the number of files.
    pub fn hold_at_most(&self, files: usize) {
        self.lock().space.files_max = Some(files);
    }

    /// Sets the free space that the disk reports. This limits no write.
    pub fn report_free(&self, bytes: u64) {
        self.lock().space.reported_free_bytes = Some(bytes);
    }

    /// Sets the used space that the disk reports together with the space of
    /// [`report_free`](Self::report_free).
    pub fn report_used(&self, bytes: u64) {
        self.lock().space.reported_used_bytes = bytes;
    }

    /// Puts the state engine on a second disk, which has this much free space.
    pub fn report_free_for_state(&self, bytes: u64) {
        self.lock().space.state_free_bytes = Some(bytes);
    }

    /// If `refuses` is true, each write fails after half of its bytes, as on a full copy-on-write
    /// file system. The disk also refuses to rename or remove files.
    pub fn refuse_writes(&self, refuses: bool) {
        self.lock().space.refuses_writes = refuses;
    }

    /// Makes each write use up space, so that only the removal of a file gives space back. The disk
    /// has `free_bytes`, but does not report them.
    pub fn copy_on_write(&self, free_bytes: u64) {
        let space = &mut self.lock().space;
        space.copy_bytes = Some(free_bytes);
        space.late_bytes = 0;
    }

    /// As on ZFS, removed files give their space back only after this many attempts to write.
    pub fn free_after(&self, attempts: u32) {
        self.lock().space.late_attempts = attempts;
    }
}

fn full_if(is_full: bool) -> io::Result<()> {
    if is_full { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
}

impl Space {
    /// Fails if the disk has no room for another file beside this many.
    pub(super) fn check_files(&self, files: usize) -> io::Result<()> {
        full_if(self.files_max.is_some_and(|files_max| files >= files_max))
    }

    /// Fails if the files cannot have this total length.
    pub(super) fn check_capacity(&self, total_bytes: impl FnOnce() -> u64) -> io::Result<()> {
        full_if(self.capacity_bytes.is_some_and(|capacity| total_bytes() > capacity))
    }

    /// Fails while the disk refuses all changes of existing files.
    pub(super) fn check_changes(&self) -> io::Result<()> {
        full_if(self.refuses_writes)
    }

    /// Takes the space that a copy-on-write file system needs for a write or a new file.
    pub(super) fn take(&mut self, bytes: u64) -> io::Result<()> {
        if let Some(free_bytes) = &mut self.copy_bytes {
            match self.late_attempts.checked_sub(1) {
                Some(rest) => self.late_attempts = rest,
                None => *free_bytes += std::mem::take(&mut self.late_bytes),
            }
            *free_bytes = free_bytes.checked_sub(bytes).ok_or(io::ErrorKind::StorageFull)?;
        }
        Ok(())
    }

    /// Gives back the space of a removed file.
    pub(super) fn release(&mut self, bytes: u64) {
        self.late_bytes += bytes;
    }

    pub(super) fn copies_on_write(&self) -> bool {
        self.copy_bytes.is_some()
    }

    /// The space of the log's disk, whose files have `used_bytes`.
    pub(super) fn of_log(&self, used_bytes: u64) -> Option<DiskSpace> {
        if let Some(free_bytes) = self.reported_free_bytes {
            return Some(self.reported(free_bytes));
        }
        let size_bytes = self.capacity_bytes?;
        Some(DiskSpace { free_bytes: size_bytes.saturating_sub(used_bytes), size_bytes })
    }

    /// The space of the log's disk or of the state engine's disk, whichever has less.
    pub(super) fn least(&self, used_bytes: u64) -> Option<DiskSpace> {
        let of_state = self.state_free_bytes.map(|free_bytes| self.reported(free_bytes));
        self.of_log(used_bytes).into_iter().chain(of_state).min_by_key(|space| space.free_bytes)
    }

    fn reported(&self, free_bytes: u64) -> DiskSpace {
        DiskSpace { free_bytes, size_bytes: free_bytes + self.reported_used_bytes }
    }
}

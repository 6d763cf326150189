//! Gives the disk of a machine a size. Only the reports of its nodes depend on it: no write fails.

use std::{fs, path::Path};

use crate::world::world;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Disk {
    size_bytes: u64,
    other_bytes: u64,
}

/// Lets a machine have a disk of this size. It holds the state files of the machine's node, and
/// `other_bytes` of further files. The log does not count, because its files have a fixed size.
pub fn set_disk(machine: &str, size_bytes: u64, other_bytes: u64) {
    world().disks.lock().insert(machine.to_owned(), Disk { size_bytes, other_bytes });
}

/// The used and the free bytes. Without [`set_disk`], the disk is empty and large.
pub(crate) fn measure(machine: &str, data_dir: &Path) -> (u64, u64) {
    let Some(disk) = world().disks.lock().get(machine).copied() else { return (0, 1 << 40) };
    let used_bytes = disk.other_bytes + bytes_below(&data_dir.join("state"));
    (used_bytes, disk.size_bytes.saturating_sub(used_bytes))
}

fn bytes_below(directory: &Path) -> u64 {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let sizes = entries.map(|entry| match entry.metadata() {
        Ok(found) if found.is_dir() => bytes_below(&entry.path()),
        found => found.map_or(0, |file| file.len()),
    });
    sizes.sum()
}

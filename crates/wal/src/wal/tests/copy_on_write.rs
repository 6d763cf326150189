//! Tests the log on a full disk that follows the rule of btrfs and ZFS: an overwrite needs new
//! space, even in a file whose blocks were allocated.

use conclave_consensus::{GroupId, LogOp, Slot};

use super::workload::{options, put};
use crate::{
    HOST_GROUP, LogError, LogStore, Wal, WalOptions,
    conformance::log_contents,
    sim_disk::{Fate, SimDisk},
};

const GROUP: GroupId = GroupId(1);
const AMPLE_BYTES: u64 = 1 << 30;

/// Opens a log, and records the start as a node does.
fn start(disk: &SimDisk) -> Result<Wal, LogError> {
    let log = Wal::open(disk.mount(), WalOptions { segment_bytes: 64 << 10, ..options() })?;
    log.append(&[(HOST_GROUP, vec![LogOp::Meta("a start".into())])])?;
    log.sync()?;
    Ok(log)
}

/// Writes the next entry. Returns whether the log still has its reserve.
fn write(log: &Wal) -> Result<bool, LogError> {
    let slot = log.state(GROUP).last.next();
    let appended = log.try_append(&[(GROUP, vec![put(slot.0, 1, 100)])])?;
    log.sync()?;
    assert_eq!(appended.elements, 1);
    Ok(appended.has_reserve)
}

/// A log with one entry, on a disk that another program has filled afterwards.
fn on_full_disk() -> (SimDisk, Wal) {
    let disk = SimDisk::default();
    disk.copy_on_write(AMPLE_BYTES);
    let log = start(&disk).unwrap();
    assert!(write(&log).unwrap());
    disk.copy_on_write(0);
    (disk, log)
}

#[test]
fn the_log_takes_deletions_and_has_its_reserve_again_when_there_is_room() {
    let (disk, log) = on_full_disk();
    let files = disk.files().len();
    for _ in 0..2 {
        for _ in 0..10 {
            assert!(!write(&log).unwrap(), "the node must refuse new data");
            // The other program takes all space that becomes free.
            disk.copy_on_write(0);
        }
        disk.copy_on_write(AMPLE_BYTES);
        assert!(write(&log).unwrap());
        assert_eq!(disk.after_power_cut(Fate::Lost).files().len(), files);
        disk.copy_on_write(0);
    }
}

#[test]
fn a_write_waits_for_the_space_that_zfs_frees_late() {
    let (disk, log) = on_full_disk();
    disk.free_after(16);
    assert!(!write(&log).unwrap());
}

#[test]
fn a_node_starts_again_after_its_log_has_used_all_space() {
    let (mut disk, log) = on_full_disk();
    let mut synced = Slot(1);
    while write(&log).is_ok() {
        synced = synced.next();
    }
    assert!(synced > Slot(100), "{synced:?}");
    drop(log);
    for _ in 0..4 {
        disk = disk.after_power_cut(Fate::Kept);
        disk.copy_on_write(0);
        let log = start(&disk).unwrap();
        assert_eq!(log.state(GROUP).last, synced);
        assert!(!write(&log).unwrap());
        synced = synced.next();
    }
}

#[test]
fn the_ballast_goes_when_the_log_moves_to_another_file_system() {
    let (disk, log) = on_full_disk();
    let other = SimDisk::holding(&disk.files());
    let contents = log_contents(&start(&other).unwrap());
    assert_eq!(contents, log_contents(&log));
    assert_eq!(Vec::from_iter(other.files().into_keys()), ["00000001.wal"]);
}

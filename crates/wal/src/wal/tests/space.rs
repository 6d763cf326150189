//! Tests how the log switches to new segments and reuses old ones. Also tests how it copies the
//! entries that keep old segments in use.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use conclave_consensus::{GroupId, LogOp, LogSlice, Slot, SlotRange};

use super::workload::{open, options, put};
use crate::{
    HOST_GROUP, LogStore, Preparation, RealDisk, Wal, WalOptions,
    conformance::log_contents,
    sim_disk::{Fate, SimDisk},
    wal::{frame, segment},
};

const BUSY: GroupId = GroupId(1);
const IDLE: GroupId = GroupId(2);

/// Writes entries of equal size. After each write, removes the entries that are more than `kept`
/// slots behind the new entry.
fn write(log: &Wal, slots: std::ops::Range<u64>, kept: u64) {
    for slot in slots {
        let cut = LogOp::CutBelow(Slot(slot.saturating_sub(kept)));
        log.append(&[(BUSY, vec![put(slot, 1, 100), cut])]).unwrap();
        log.sync().unwrap();
    }
}

fn segments(disk: &SimDisk) -> usize {
    disk.files().keys().filter(|name| name.ends_with(".wal")).count()
}

#[test]
fn old_segments_are_reused() {
    let disk = SimDisk::default();
    let log = open(&disk).unwrap();
    write(&log, 1..500, 3);
    let stats = log.stats();
    assert!(stats.rotations > 30, "{stats:?}");
    assert!(stats.segments_freed >= stats.rotations - 2, "{stats:?}");
    assert!(stats.segments_recycled >= stats.rotations - 3, "{stats:?}");
    assert!(disk.files().len() <= 3, "{:?}", disk.files().keys());
    assert_eq!(log.size_bytes(), disk.files().len() as u64 * options().segment_bytes);
}

#[test]
fn segments_that_are_released_together_are_reused_while_the_disk_has_space() {
    let disk = SimDisk::default();
    let spares = || disk.files().keys().filter(|name| name.ends_with(".free")).count();
    disk.report_free(1 << 30);
    let log = open(&disk).unwrap();
    write(&log, 1..100, 1000);
    write(&log, 100..101, 1);
    assert_eq!(spares(), 4);
    write(&log, 101..150, 1000);
    assert_eq!(spares(), 0);
    assert!(log.stats().segments_recycled >= 4);

    write(&log, 150..151, 1);
    assert!(spares() > 1);
    disk.report_used(1 << 30);
    disk.report_free(0);
    log.try_append(&[]).unwrap();
    assert_eq!(spares(), 1);
}

#[test]
fn a_group_that_only_cuts_frees_segments_without_a_rotation() {
    let disk = SimDisk::default();
    let log = open(&disk).unwrap();
    write(&log, 1..100, 1000);
    assert!(segments(&disk) > 5);
    log.append(&[(BUSY, vec![LogOp::CutBelow(Slot(98))])]).unwrap();
    log.sync().unwrap();
    assert!(segments(&disk) <= 2, "{:?}", disk.files().keys());
}

#[test]
fn an_idle_group_does_not_keep_old_segments() {
    let disk = SimDisk::default();
    let log = open(&disk).unwrap();
    log.append(&[
        (HOST_GROUP, vec![LogOp::Meta(Bytes::from_static(b"identity"))]),
        (IDLE, vec![LogOp::Meta(Bytes::from_static(b"vote")), put(5, 1, 40), put(6, 1, 40)]),
    ])
    .unwrap();
    let before = log_contents(&log)[&IDLE].clone();
    write(&log, 1..400, 3);
    assert!(segments(&disk) <= options().pinned_segments_max + 1, "{:?}", disk.files().keys());
    assert!(log.stats().entries_copied >= 4);
    drop(log);
    let log = open(&disk.after_power_cut(Fate::Lost)).unwrap();
    assert_eq!(log_contents(&log)[&IDLE], before);
    assert_eq!(log.state(HOST_GROUP).meta, Bytes::from_static(b"identity"));
    let LogSlice::Entries(entries) =
        log.read(IDLE, SlotRange { from: Slot(5), to: Slot(9) }, 9999).unwrap()
    else {
        panic!("these entries were never cut");
    };
    assert_eq!(entries.len(), 2);
}

#[test]
fn the_entries_of_an_idle_group_are_copied_gradually() {
    let disk = SimDisk::default();
    let log = open(&disk).unwrap();
    for slot in 1..=40 {
        log.append(&[(IDLE, vec![put(slot, 1, 100)])]).unwrap();
    }
    log.sync().unwrap();
    let (before, held) = (log_contents(&log)[&IDLE].clone(), segments(&disk));
    write(&log, 1..1000, 3);
    assert!(segments(&disk) <= 6 * held, "{:?}", disk.files().keys());
    let settled = segments(&disk);
    write(&log, 1000..3000, 3);
    assert!(segments(&disk) <= settled + 4, "the log does not grow with history");
    assert_eq!(log_contents(&log)[&IDLE], before);
}

#[test]
fn a_log_of_live_entries_is_not_copied() {
    let disk = SimDisk::default();
    let log = open(&disk).unwrap();
    write(&log, 1..300, 1000);
    assert_eq!(log.stats().entries_copied, 0);
}

#[test]
fn an_idle_group_does_not_keep_a_full_disk_full() {
    let disk = SimDisk::default();
    let log = open(&disk).unwrap();
    log.append(&[(IDLE, vec![put(1, 1, 40)])]).unwrap();
    let before = log_contents(&log)[&IDLE].clone();
    let mut next = 1;
    while log.stats().rotations < 2 {
        write(&log, next..next + 1, 1000);
        next += 1;
    }
    disk.report_used(1 << 30);
    disk.report_free(0);
    log.try_append(&[(BUSY, vec![LogOp::CutBelow(Slot(next - 1))])]).unwrap();
    assert_eq!(log.stats().segments_freed, 2, "{:?}", disk.files().keys());
    drop(log);
    let log = open(&disk.after_power_cut(Fate::Lost)).unwrap();
    assert_eq!(log_contents(&log)[&IDLE], before);
}

#[test]
fn old_entries_may_take_a_quarter_of_the_space() {
    let disk = SimDisk::default();
    let log = open(&disk).unwrap();
    write(&log, 1..300, 1000);
    assert_eq!(log.wanted_cut(BUSY), None, "the space is unknown");
    disk.report_free(3 * log.size_bytes());
    assert_eq!(log.wanted_cut(BUSY), None);
    disk.report_free(0);
    assert_eq!(log.wanted_cut(IDLE), None);
    let before = segments(&disk);
    let below = log.wanted_cut(BUSY).expect("the log takes the whole disk");
    log.append(&[(BUSY, vec![LogOp::CutBelow(below)])]).unwrap();
    log.sync().unwrap();
    let after = segments(&disk);
    // The limit applies only to full segments. So allow two extra segments: the active one and the
    // prepared one.
    assert!((before / 4..=before / 4 + 2).contains(&after), "{before}, {after}");
}

#[test]
fn old_entries_stay_if_only_the_disk_of_the_state_is_full() {
    let disk = SimDisk::default();
    let log = open(&disk).unwrap();
    write(&log, 1..300, 1000);
    disk.report_free(3 * log.size_bytes());
    disk.report_free_for_state(0);
    assert_eq!(log.wanted_cut(BUSY), None);
}

/// All frames have the same size. So in a reused segment, an intact old frame directly follows the
/// last new frame. The log can recognise the old frame only by its segment number.
#[test]
fn old_frames_in_a_reused_segment_are_ignored() {
    let disk = SimDisk::default();
    let log = open(&disk).unwrap();
    let mut met = 0;
    for slot in 1..300 {
        write(&log, slot..slot + 1, 3);
        let contents = log_contents(&log);
        let files: BTreeMap<_, _> =
            disk.files().into_iter().filter(|(name, _)| name.ends_with(".wal")).collect();
        let (newest, bytes) = files.last_key_value().unwrap();
        let number = u32::from_str_radix(&newest[..8], 16).unwrap();
        let stale = (1..number).any(|earlier| {
            let stamp = frame::Stamp { log_id: log.log_id(), segment: earlier };
            (segment::HEADER_BYTES..bytes.len())
                .step_by(8)
                .any(|at| frame::at(bytes, at, stamp).is_some())
        });
        met += u32::from(stale);
        let again = open(&SimDisk::holding(&files)).unwrap();
        assert_eq!(log_contents(&again), contents);
        assert_eq!(again.stats().tail_bytes_cut, 0);
    }
    assert!(met > 100, "only {met} logs had stale frames behind their end");
}

#[test]
fn the_size_of_segments_can_change_at_a_restart() {
    let disk = SimDisk::default();
    let log = open(&disk).unwrap();
    write(&log, 1..60, 3);
    drop(log);
    let larger = WalOptions { segment_bytes: 8192, ..options() };
    let log = Wal::open(disk.mount(), larger).unwrap();
    log.append(&[(BUSY, vec![put(60, 1, 3000)])]).unwrap();
    write(&log, 61..200, 3);
    drop(log);
    let log = open(&disk).unwrap();
    write(&log, 200..300, 3);
    assert_eq!(log.state(BUSY).last, Slot(299));
}

#[test]
fn after_the_segments_have_grown_the_small_files_go_and_the_large_ones_are_reused() {
    let disk = SimDisk::default();
    let log = open(&disk).unwrap();
    write(&log, 1..60, 3);
    log.append(&[(BUSY, vec![put(60, 1, 3000)])]).unwrap();
    let recycled = log.stats().segments_recycled;
    write(&log, 61..400, 3);
    log.try_append(&[]).unwrap();
    assert_eq!(log.size_bytes(), disk.files().len() as u64 * 8192);
    assert!(log.stats().segments_recycled > recycled);
}

#[test]
fn segments_are_prepared_in_the_background() {
    let directory = tempfile::tempdir().unwrap();
    let disk = Arc::new(RealDisk::open(directory.path()).unwrap());
    let options =
        WalOptions { preparation: Preparation::Background, segment_bytes: 16 << 10, ..options() };
    let log = Wal::open(disk, options.clone()).unwrap();
    write(&log, 1..800, 3);
    assert!(log.stats().rotations > 3);
    let contents = log_contents(&log);
    drop(log);
    let disk = Arc::new(RealDisk::open(directory.path()).unwrap());
    assert_eq!(log_contents(&Wal::open(disk, options).unwrap()), contents);
}

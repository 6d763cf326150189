//! Tests that a full disk only interrupts the log: the log continues as soon as there is room.

use std::{io, time::Duration};

use conclave_consensus::{
    Ballot, Entry, GroupId, Kind, LogOp, LogSlice, ProposalId, Slot, SlotRange,
};

use super::workload::{Element, FATES, Workload, open, options, put};
use crate::{
    Appended, HOST_GROUP, LogError, LogStore, Preparation, Wal, WalOptions,
    conformance::log_contents,
    sim_disk::{Fate, SimDisk},
};

const GROUP: GroupId = GroupId(1);
const UNLIMITED: usize = usize::MAX;

fn workload(entries: u64) -> Workload {
    Workload::of((1..=entries).map(|slot| (vec![(GROUP, vec![put(slot, 1, 100)])], true)).collect())
}

/// Appends and syncs `elements` one at a time, until the disk is full. Returns the number of synced
/// elements.
fn fill(log: &Wal, elements: &[Element]) -> usize {
    for (at, element) in elements.iter().enumerate() {
        let appended = log.try_append(std::slice::from_ref(element)).unwrap();
        if appended.elements == 0 {
            assert!(!appended.has_reserve);
            return at;
        }
        log.sync().unwrap();
    }
    elements.len()
}

fn until(condition: impl Fn() -> bool) {
    for _ in 0..1_000 {
        if condition() {
            return;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    panic!("the condition never became true");
}

#[test]
fn a_full_disk_interrupts_the_log_and_loses_nothing() {
    for preparation in [Preparation::Inline, Preparation::Background] {
        let options = WalOptions { preparation, ..options() };
        let workload = workload(200);
        let elements = workload.elements();
        let disk = SimDisk::default();
        disk.hold_at_most(4);
        let log = Wal::open(disk.mount(), options).unwrap();
        let held = fill(&log, &elements);
        assert!((20..199).contains(&held), "{held}");
        assert_eq!(log.try_append(&elements[held..]).unwrap().elements, 0);
        log.sync().unwrap();
        assert_eq!(workload.position(&log, held, held), Some(held), "reads go on");
        for fate in FATES {
            let log = open(&disk.after_power_cut(fate)).unwrap();
            assert_eq!(workload.position(&log, held, held), Some(held), "{fate:?}");
        }
        disk.hold_at_most(UNLIMITED);
        until(|| log.try_append(&[]).unwrap().has_reserve);
        let rest = &elements[held..];
        let all = Appended { elements: rest.len(), has_reserve: true };
        assert_eq!(log.try_append(rest).unwrap().elements, all.elements);
        log.sync().unwrap();
        assert_eq!(workload.position(&log, 200, 200), Some(200));
        let log = open(&disk.after_power_cut(Fate::Lost)).unwrap();
        assert_eq!(workload.position(&log, 200, 200), Some(200));
    }
}

#[test]
fn the_log_says_in_time_that_its_reserve_is_gone() {
    let disk = SimDisk::default();
    disk.hold_at_most(2);
    let options = WalOptions { preparation: Preparation::Background, ..options() };
    let log = Wal::open(disk.mount(), options).unwrap();
    let elements = workload(100).elements();
    let mut held = 0;
    while log.stats().rotations == 0 {
        held += log.try_append(&elements[held..=held]).unwrap().elements;
    }
    until(|| !log.try_append(&[]).unwrap().has_reserve);
    assert!(fill(&log, &elements[held..]) > 2, "the active segment still has room");
}

/// Opens a log with segments of 64 KiB, which a background thread prepares.
fn open_larger(disk: &SimDisk) -> Wal {
    let larger =
        WalOptions { segment_bytes: 64 << 10, preparation: Preparation::Background, ..options() };
    Wal::open(disk.mount(), larger).unwrap()
}

/// Fills a small disk with segments. The last segment still has room, and the log knows that there
/// is no space for the next segment. Returns the log, and the number of synced elements.
fn open_without_reserve(elements: &[Element]) -> (Wal, usize) {
    let disk = SimDisk::default();
    disk.hold_at_most(4);
    let (log, mut held) = (open_larger(&disk), 0);
    // The fourth segment is the last one that fits on the disk.
    while log.stats().rotations < 3 {
        held += log.try_append(&elements[held..=held]).unwrap().elements;
        log.sync().unwrap();
    }
    until(|| !log.try_append(&[]).unwrap().has_reserve);
    (log, held)
}

#[test]
#[ignore = "long: much data"]
fn a_cut_makes_room_on_a_full_disk() {
    let (log, held) = open_without_reserve(&workload(3_000).elements());
    let cut = (GROUP, vec![LogOp::CutBelow(Slot(held as u64))]);
    // The test does not call `sync` here. A real node would not call it either, because no client
    // waits for a `CutBelow`. So `try_append` itself must sync. Otherwise the log releases no
    // segment.
    assert_eq!(log.try_append(&[cut]).unwrap().elements, 1);
    until(|| log.try_append(&[]).unwrap().has_reserve);
}

#[test]
#[ignore = "long: much data"]
fn a_cut_makes_room_for_an_element_that_waits() {
    let elements = workload(3_000).elements();
    let (log, mut held) = open_without_reserve(&elements);
    held += fill(&log, &elements[held..]);
    let cut = (GROUP, vec![LogOp::CutBelow(Slot(held as u64))]);
    let waiting = elements[held].clone();
    assert_eq!(log.try_append(&[cut, waiting.clone()]).unwrap().elements, 1);
    until(|| log.try_append(std::slice::from_ref(&waiting)).unwrap().elements == 1);
}

/// On a full copy-on-write disk, a write into an allocated segment can fail partway.
#[test]
fn a_full_copy_on_write_disk_interrupts_the_log_and_loses_nothing() {
    let workload = Workload::busy(24);
    let elements = workload.elements();
    let mut kept = 0;
    for refused_at in 1..elements.len() {
        let disk = SimDisk::default();
        let log = open(&disk).unwrap();
        assert_eq!(log.try_append(&elements[..refused_at]).unwrap().elements, refused_at);
        log.sync().unwrap();
        disk.refuse_writes(true);
        let begun = refused_at + log.try_append(&elements[refused_at..]).unwrap().elements;
        // When the disk refuses a write, the log still accepts the elements and keeps their bytes
        // in memory. But if the log first needs a new segment, it accepts no element.
        kept += usize::from(begun > refused_at);
        for _ in 0..2 {
            assert_eq!(matches!(log.sync(), Err(LogError::Full)), begun > refused_at);
            let none = Appended { elements: 0, has_reserve: false };
            assert_eq!(log.try_append(&elements[begun..]).unwrap(), none);
        }
        for fate in [Fate::Lost, Fate::Kept, Fate::Torn(refused_at as u64)] {
            let log = open(&disk.after_power_cut(fate)).unwrap();
            assert!(workload.position(&log, refused_at, begun).is_some(), "{fate:?}");
        }
        disk.refuse_writes(false);
        log.sync().unwrap();
        assert_eq!(workload.position(&log, begun, begun), Some(begun));
        let rest = elements.len() - begun;
        assert_eq!(log.try_append(&elements[begun..]).unwrap().elements, rest);
        log.sync().unwrap();
        let contents = log_contents(&log);
        drop(log);
        for fate in [Fate::Lost, Fate::Torn(refused_at as u64)] {
            let log = open(&disk.after_power_cut(fate)).unwrap();
            assert_eq!(log_contents(&log), contents, "{refused_at}, {fate:?}");
        }
    }
    assert!(kept > elements.len() / 2, "{kept}");
}

#[test]
fn entries_can_be_read_before_the_full_disk_accepts_them() {
    let disk = SimDisk::default();
    let log = open(&disk).unwrap();
    let elements = workload(4).elements();
    log.try_append(&elements[..2]).unwrap();
    disk.refuse_writes(true);
    assert_eq!(log.try_append(&elements[2..]).unwrap().elements, 2);
    let read = || {
        let (mut read, to) = (Vec::new(), Slot(5));
        while read.len() < 4 {
            let range = SlotRange { from: Slot(read.len() as u64 + 1), to };
            let LogSlice::Entries(entries) = log.read(GROUP, range, 10_000).unwrap() else {
                panic!("no slot was cut");
            };
            read.extend(entries);
        }
        read
    };
    let before = read();
    disk.refuse_writes(false);
    log.sync().unwrap();
    assert_eq!(read(), before);
}

/// After a failed sync, the kernel may have dropped the data. This is true even if the sync failed
/// because the disk was full.
#[test]
fn a_sync_that_fails_for_lack_of_space_closes_the_log() {
    let disk = SimDisk::default();
    let log = open(&disk).unwrap();
    log.try_append(&[(GROUP, vec![put(1, 1, 10)])]).unwrap();
    disk.fail_next_sync_of("", io::ErrorKind::StorageFull);
    assert!(matches!(log.sync(), Err(LogError::Io { operation: "sync", .. })));
    assert!(matches!(log.sync(), Err(LogError::Failed)));
    assert!(matches!(log.try_append(&[]), Err(LogError::Failed)));
}

#[test]
fn a_node_can_record_its_start_on_a_full_disk() {
    let disk = SimDisk::default();
    disk.hold_at_most(1);
    let elements = workload(1_000).elements();
    let log = open_larger(&disk);
    until(|| !log.try_append(&[]).unwrap().has_reserve);
    let held = fill(&log, &elements);
    // Fill the log with the smallest possible operations, until it refuses them. The log must still
    // have space for the record that the node writes each time it starts.
    while log.try_append(&[(GROUP, vec![LogOp::CutBelow(Slot(1))])]).unwrap().elements == 1 {}
    for start in 0..3 {
        let log = open_larger(&disk);
        let record = format!("start {start} of the node").into_bytes();
        log.append(&[(HOST_GROUP, vec![LogOp::Meta(record.into())])]).unwrap();
        log.sync().unwrap();
        assert_eq!(log.state(GROUP).last, Slot(held as u64));
    }
}

#[test]
fn a_restarted_node_can_elect_itself_on_a_full_disk() {
    let disk = SimDisk::default();
    disk.hold_at_most(1);
    let log = open_larger(&disk);
    until(|| !log.try_append(&[]).unwrap().has_reserve);
    let held = fill(&log, &workload(1_000).elements());
    drop(log);
    for slot in held as u64 + 1..=held as u64 + 2 {
        let log = open_larger(&disk);
        until(|| !log.try_append(&[]).unwrap().has_reserve);
        log.append(&[(HOST_GROUP, vec![LogOp::Meta("start of the node".into())])]).unwrap();
        let (slot, ballot, id) = (Slot(slot), Ballot::term(slot), ProposalId::NONE);
        let first = Entry { slot, ballot, kind: Kind::Noop, id, payload: "".into() };
        let election = [vec![LogOp::Meta("vote".into())], vec![LogOp::Put(first.into())]]
            .map(|ops| (GROUP, ops));
        assert_eq!(log.try_append(&election).unwrap().elements, 2);
        log.sync().unwrap();
        assert_eq!(log.state(GROUP).last, slot);
    }
}

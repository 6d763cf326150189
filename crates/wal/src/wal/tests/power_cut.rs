//! Cuts the power during each disk operation of a small log, and tries several outcomes for the
//! unsynced data. The log must always open. Its content must include all synced data, and must be a
//! prefix of the appended data.

use std::ops::RangeInclusive;

use bytes::Bytes;
use conclave_consensus::{GroupId, LogOp, Slot};

use super::workload::{Element, FATES, Workload, open, options, put};
use crate::{
    LogError, LogStore, Wal, WalOptions,
    sim_disk::{Fate, SimDisk},
};

/// Opens the log and runs the workload until the power cut. The power cut can also interrupt the
/// call of `open`.
fn run_until_cut(workload: &Workload, cut_at: u64) -> (SimDisk, usize, usize) {
    let disk = SimDisk::default();
    disk.cut_in(cut_at + 1);
    let (synced, begun) = open(&disk).map_or((0, 0), |log| workload.run(&log));
    (disk, synced, begun)
}

fn operations(workload: &Workload) -> u64 {
    let disk = SimDisk::default();
    let log = open(&disk).unwrap();
    let elements = workload.elements().len();
    assert_eq!(workload.run(&log), (elements, elements));
    let stats = log.stats();
    assert!(
        stats.rotations >= 8 && stats.segments_recycled >= 2 && stats.entries_copied >= 2,
        "{stats:?}"
    );
    disk.operations()
}

/// Opens the log after a power cut. Returns how many elements of the workload the log contains.
fn reopen(
    workload: &Workload,
    disk: &SimDisk,
    synced: usize,
    begun: usize,
    what: &dyn std::fmt::Debug,
) -> usize {
    let log = open(disk).unwrap_or_else(|error| panic!("{what:?}: refused: {error}"));
    workload
        .position(&log, synced, begun)
        .unwrap_or_else(|| panic!("{what:?}: not a prefix of {synced}..={begun}"))
}

#[test]
fn a_power_cut_loses_no_synced_entry() {
    let workload = Workload::busy(24);
    for cut_at in 0..operations(&workload) {
        let (disk, synced, begun) = run_until_cut(&workload, cut_at);
        for fate in FATES {
            let what = (cut_at, fate);
            let disk = disk.after_power_cut(fate);
            let held = reopen(&workload, &disk, synced, begun, &what);
            // The log must accept more elements. The boot has removed incomplete data from the end
            // of the log, and that data must not come back.
            let log = open(&disk).unwrap();
            assert_eq!(
                workload.position(&log, held, held),
                Some(held),
                "{what:?}: a second boot must find the same"
            );
            let elements = workload.elements();
            let rest = &elements[held..];
            if let [next, ..] = rest {
                // Append only one element. An old frame with the next sequence number can begin
                // exactly where the new frame ends. The old frame must not become valid again.
                log.append(std::slice::from_ref(next)).unwrap();
                log.sync().unwrap();
                reopen(&workload, &disk.after_power_cut(Fate::Lost), held + 1, held + 1, &what);
            }
            finish(&workload, &log, rest.get(1..).unwrap_or_default());
            drop(log);
            let all = elements.len();
            reopen(&workload, &disk.after_power_cut(Fate::Lost), all, all, &what);
        }
    }
}

#[test]
fn a_power_cut_while_the_segments_grow_loses_no_synced_entry() {
    let sizes = [600; 12].into_iter().chain([1_500, 600, 600, 9_000]).chain([3_000; 24]);
    let batch = |(slot, size): (u64, usize)| {
        let ops = vec![put(slot, 1, size), LogOp::CutBelow(Slot(slot))];
        (vec![(GroupId(1), ops)], true)
    };
    let workload = Workload::of((1..).zip(sizes).map(batch).collect());
    let elements = workload.elements();
    let whole = SimDisk::default();
    let (synced, _) = workload.run(&open(&whole).unwrap());
    assert_eq!(synced, elements.len());
    for cut_at in 0..whole.operations() {
        let (disk, synced, begun) = run_until_cut(&workload, cut_at);
        for fate in FATES {
            let disk = disk.after_power_cut(fate);
            let held = reopen(&workload, &disk, synced, begun, &(cut_at, fate));
            finish(&workload, &open(&disk).unwrap(), &elements[held..]);
        }
    }
}

fn finish(workload: &Workload, log: &Wal, rest: &[Element]) {
    for element in rest {
        log.append(std::slice::from_ref(element)).unwrap();
    }
    log.sync().unwrap();
    let all = workload.history.len() - 1;
    assert_eq!(workload.position(log, all, all), Some(all));
}

/// The process is killed first, and the power fails later. Between these two events, a new process
/// opens the log. The new process still sees the unsynced file names and bytes, and must make them
/// durable.
#[test]
fn a_power_cut_after_a_killed_process_loses_no_synced_entry() {
    let workload = Workload::busy(24);
    for dies_at in 0..operations(&workload) {
        let (disk, synced, begun) = run_until_cut(&workload, dies_at);
        disk.exit();
        let log = open(&disk).unwrap_or_else(|error| panic!("{dies_at}: refused: {error}"));
        let held = workload.position(&log, synced, begun).unwrap();
        finish(&workload, &log, &workload.elements()[held..]);
        drop(log);
        let all = workload.history.len() - 1;
        for fate in [Fate::Lost, Fate::Reordered(dies_at), Fate::Torn(dies_at)] {
            reopen(&workload, &disk.after_power_cut(fate), all, all, &(dies_at, fate));
        }
    }
}

#[test]
fn a_power_cut_during_recovery_loses_no_synced_entry() {
    let workload = Workload::busy(14);
    for cut_at in (0..).map(|step| step * 3 + 1).take_while(|cut_at| *cut_at < 150) {
        let (disk, synced, begun) = run_until_cut(&workload, cut_at);
        for fate in [Fate::Torn(7), Fate::Reordered(8), Fate::Kept] {
            let first = disk.after_power_cut(fate);
            let probe = disk.after_power_cut(fate);
            drop(open(&probe).unwrap());
            for again in 0..probe.operations() {
                let second = disk.after_power_cut(fate);
                second.cut_in(again + 1);
                assert!(open(&second).is_err(), "opening must report the power cut");
                for fate in [Fate::Lost, Fate::Torn(again), Fate::Reordered(again), Fate::Kept] {
                    let third = second.after_power_cut(fate);
                    reopen(&workload, &third, synced, begun, &(cut_at, again, fate));
                }
            }
            reopen(&workload, &first, synced, begun, &(cut_at, fate));
        }
    }
}

#[test]
fn recovered_entries_are_durable_without_an_earlier_sync() {
    let workload = Workload::busy(6);
    let disk = SimDisk::default();
    let log = open(&disk).unwrap();
    for element in workload.elements() {
        log.append(&[element]).unwrap();
    }
    // Only the process dies. The page cache keeps the unsynced data.
    drop(log);
    let all = workload.history.len() - 1;
    let held = reopen(&workload, &disk, 0, all, &"process crash");
    assert_eq!(held, all);
    let held = reopen(&workload, &disk.after_power_cut(Fate::Lost), 0, all, &"power cut after it");
    assert_eq!(held, all, "entries that one boot returned must exist after the next");
}

#[test]
fn recovered_entries_are_durable_after_a_failed_sync() {
    let workload = Workload::busy(3);
    let disk = SimDisk::default();
    let log = open(&disk).unwrap();
    for element in workload.elements() {
        log.append(&[element]).unwrap();
    }
    disk.fail_sync_in(1);
    assert!(log.sync().is_err());
    drop(log);
    let all = workload.history.len() - 1;
    disk.exit();
    let held = reopen(&workload, &disk, 0, all, &"after the failure");
    reopen(&workload, &disk.after_power_cut(Fate::Lost), held, held, &"power cut after it");
}

#[test]
fn a_torn_tail_is_counted() {
    let workload = Workload::busy(3);
    let disk = SimDisk::default();
    let log = open(&disk).unwrap();
    workload.run(&log);
    for element in workload.elements() {
        log.append(&[element]).unwrap();
    }
    drop(log);
    let cut: Vec<u64> = (0..20)
        .map(|seed| open(&disk.after_power_cut(Fate::Torn(seed))).unwrap().stats().tail_bytes_cut)
        .collect();
    assert!(cut.iter().any(|bytes| *bytes > 0), "{cut:?}");
    assert_eq!(open(&disk.after_power_cut(Fate::Lost)).unwrap().stats().tail_bytes_cut, 0);
}

/// A new segment starts with the state records of all groups. With many groups, these records span
/// several sectors, and a power cut can lose some sectors. In that case, the log still needs the
/// previous segment.
#[test]
fn a_power_cut_during_a_rotation_loses_no_promise() {
    const BUSY: GroupId = GroupId(1);
    let open = |disk: &SimDisk| {
        Wal::open(disk.mount(), WalOptions { segment_bytes: 8 << 10, ..options() })
    };
    let write = |log: &Wal, slots: RangeInclusive<u64>| -> Result<(), LogError> {
        for slot in slots {
            let cut = LogOp::CutBelow(Slot(slot.saturating_sub(2)));
            log.append(&[(BUSY, vec![put(slot, 1, 500), cut])])?;
            log.sync()?;
        }
        Ok(())
    };
    let run = |disk: &SimDisk| {
        let log = open(disk)?;
        let promise = |group: u64| Bytes::from(format!("promise {group}"));
        let quiet = (2..=30).map(|group| (GroupId(group), vec![LogOp::Meta(promise(group))]));
        log.append(&quiet.collect::<Vec<_>>())?;
        write(&log, 1..=40)
    };
    let promises = |log: &Wal| -> Vec<_> {
        let quiet = log.groups().into_iter().filter(|group| *group != BUSY);
        quiet.map(|group| (group, log.state(group))).collect()
    };
    let whole = SimDisk::default();
    run(&whole).unwrap();
    for cut_at in 0..whole.operations() {
        let cut = SimDisk::default();
        cut.cut_in(cut_at + 1);
        assert!(run(&cut).is_err());
        for seed in 0..8 {
            let disk = cut.after_power_cut(Fate::Torn(seed));
            let log = open(&disk).unwrap();
            let before = promises(&log);
            // These writes free the previous segment, but do not fill the current segment.
            let last = log.state(BUSY).last.0;
            write(&log, last + 1..=last + 5).unwrap();
            drop(log);
            let log = open(&disk.after_power_cut(Fate::Lost)).unwrap();
            assert_eq!(promises(&log), before, "{cut_at}, {seed}");
        }
    }
}

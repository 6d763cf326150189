//! Cuts the power during the disk operations of a log. A power cut can leave many different disk
//! states, depending on which pending writes survive. The sweep tests many of these states
//! ([`outcomes`]).
//!
//! After each power cut:
//!
//! * The log must open and contain all synced data.
//! * Its content must be a prefix of the appended data.
//! * A second boot must find the same content.
//! * The log must accept new data.
//!
//! The sweep tests each distinct disk state only once. Two states are equal if all files have the
//! same names and bytes.

use std::{
    collections::BTreeSet,
    hash::{DefaultHasher, Hash, Hasher},
    time::Instant,
};

use conclave_sim::{
    disk::{Fate, SECTOR, SimDisk},
    rng::Rng,
};
use conclave_storage::{LogStore, Wal};

use super::workload::{Element, Reached, Workload};

/// The size of the sweep.
struct Extent {
    segment_bytes: u64,
    rounds: u64,
    /// The distance between two tested power cuts, in disk operations.
    stride: u64,
    /// The number of seeds for [`Fate::Scattered`]. Each seed decides at random which version of
    /// each sector survives a power cut.
    scattered: u64,
    /// The sweep also cuts the power during the boot that follows a power cut. It does this once
    /// every `boot_stride` disk states.
    boot_stride: u64,
}

/// Maximum age of a pending write at a power cut, in disk operations. The log syncs so often that
/// older writes are always durable.
const PENDING_OPS_MAX: u64 = 8;

/// Lists what can happen to the pending writes if the power fails during disk operation `cut_at`.
fn outcomes(extent: &Extent, cut_at: u64) -> Vec<(Fate, u64)> {
    let mut fates = vec![(Fate::Lost, 0), (Fate::Kept, 0)];
    let sectors = extent.segment_bytes.div_ceil(SECTOR as u64);
    for upto in cut_at.saturating_sub(PENDING_OPS_MAX)..=cut_at {
        fates.extend((0..=sectors).map(|sector| (Fate::Prefix { upto, sector }, 0)));
    }
    fates.extend((1..=extent.scattered).map(|seed| (Fate::Scattered, seed)));
    fates
}

/// A hash of the disk's content.
fn image(disk: &SimDisk) -> u64 {
    let mounted = disk.mount();
    let mut hasher = DefaultHasher::new();
    for name in mounted.list().unwrap() {
        let file = mounted.open(&name).unwrap();
        let mut bytes = vec![0; file.size_bytes().unwrap() as usize];
        file.read_at(0, &mut bytes).unwrap();
        (name, bytes).hash(&mut hasher);
    }
    hasher.finish()
}

/// Opens the log after a power cut. Returns the log and the number of workload elements in it.
fn reopen(
    workload: &Workload,
    disk: &SimDisk,
    reached: Reached,
    what: &dyn std::fmt::Debug,
) -> (Wal, usize) {
    let log = workload.open(disk).unwrap_or_else(|error| panic!("{what:?}: refused: {error}"));
    let held = workload.position(&log, reached);
    let held = held.unwrap_or_else(|| panic!("{what:?}: not a prefix of {reached:?}"));
    (log, held)
}

fn exactly(held: usize) -> Reached {
    Reached { synced: held, begun: held }
}

/// Checks the content of the log after a power cut, and again after a second boot. Then appends the
/// missing elements, and checks the log after further power cuts.
fn check(
    workload: &Workload,
    elements: &[Element],
    disk: &SimDisk,
    reached: Reached,
    what: &dyn std::fmt::Debug,
) {
    let (log, held) = reopen(workload, disk, reached, what);
    drop(log);
    let (log, _) = reopen(workload, disk, exactly(held), what);
    let mut rest = elements[held..].iter();
    if let Some(next) = rest.next() {
        // The disk can still contain a frame that the last boot discarded. Append only one element,
        // so that this old frame can remain after the new frame. The old frame must not become
        // valid again, even if it has exactly the sequence number that the log expects next.
        log.append(std::slice::from_ref(next)).unwrap();
        log.sync().unwrap();
        drop(log);
        disk.power_cut_with(Fate::Lost);
        let (log, _) = reopen(workload, disk, exactly(held + 1), what);
        for element in rest {
            log.append(std::slice::from_ref(element)).unwrap();
        }
        log.sync().unwrap();
    }
    disk.power_cut_with(Fate::Lost);
    reopen(workload, disk, exactly(elements.len()), what);
}

/// The number of disk operations in the whole workload.
fn operations(workload: &Workload) -> u64 {
    let disk = SimDisk::new(Rng::new(0));
    let log = workload.open(&disk).unwrap();
    assert_eq!(workload.run(&log), exactly(workload.len()));
    let stats = log.stats();
    assert!(
        stats.rotations >= 5 && stats.segments_recycled >= 2 && stats.entries_copied >= 2,
        "{stats:?}"
    );
    drop(log);
    (1..).find(|cut_at| !workload.run_until_cut(*cut_at, 0).0.is_dead()).unwrap() - 1
}

/// Cuts the power at many points of the workload. Returns the number of different disk states after
/// these power cuts.
fn sweep(extent: &Extent) -> u64 {
    let workload = Workload::new(extent.segment_bytes, extent.rounds);
    let elements = workload.elements();
    let (operations, started) = (operations(&workload), Instant::now());
    let (mut cuts, mut states) = (0, 0);
    for cut_at in (1..=operations).step_by(extent.stride as usize) {
        cuts += 1;
        let mut seen = BTreeSet::new();
        for (fate, seed) in outcomes(extent, cut_at) {
            let (disk, reached) = workload.run_until_cut(cut_at, seed);
            disk.power_cut_with(fate);
            if !seen.insert(image(&disk)) {
                continue;
            }
            states += 1;
            check(&workload, &elements, &disk, reached, &(cut_at, fate, seed));
            if states % extent.boot_stride == 0 {
                states += cuts_inside_boot(&workload, &elements, cut_at, fate, seed);
            }
        }
    }
    println!(
        "crash points: {states} states from {cuts} of {operations} operations in segments of {} \
         bytes, {:.1} s",
        extent.segment_bytes,
        started.elapsed().as_secs_f64()
    );
    states
}

/// Cuts the power again while the log opens after a power cut.
fn cuts_inside_boot(
    workload: &Workload,
    elements: &[Element],
    cut_at: u64,
    fate: Fate,
    seed: u64,
) -> u64 {
    let mut states = 0;
    for again in 1.. {
        let mut seen = BTreeSet::new();
        for second in [Fate::Lost, Fate::Kept, Fate::Scattered] {
            let (disk, reached) = workload.run_until_cut(cut_at, seed);
            disk.power_cut_with(fate);
            disk.cut_in(again);
            if workload.open(&disk).is_ok() {
                // The boot ended before the disk operation with the number `again`, so there are no
                // more operations to interrupt.
                return states;
            }
            disk.power_cut_with(second);
            if seen.insert(image(&disk)) {
                states += 1;
                check(workload, elements, &disk, reached, &(cut_at, fate, seed, again, second));
            }
        }
    }
    states
}

#[test]
fn nothing_synced_is_lost_at_a_part_of_all_crash_points() {
    let small =
        Extent { segment_bytes: 2048, rounds: 60, stride: 1, scattered: 16, boot_stride: 5 };
    let large =
        Extent { segment_bytes: 8192, rounds: 120, stride: 7, scattered: 16, boot_stride: 5 };
    let states = sweep(&small) + sweep(&large);
    assert!(states > 4000, "{states} states");
}

#[test]
#[ignore = "prove crash-points: takes minutes"]
fn nothing_synced_is_lost_at_any_crash_point() {
    let small =
        Extent { segment_bytes: 2048, rounds: 100, stride: 1, scattered: 64, boot_stride: 5 };
    let large =
        Extent { segment_bytes: 8192, rounds: 300, stride: 1, scattered: 64, boot_stride: 5 };
    let states = sweep(&small) + sweep(&large);
    println!("crash points: {states} states in all");
    assert!(states > 20_000, "{states} states");
}

#[cfg(feature = "mutants")]
#[test]
#[should_panic(expected = "not a prefix")]
fn a_disk_that_ignores_syncs_is_detected() {
    let workload = Workload::new(2048, 6);
    let disk = SimDisk::new(Rng::new(0));
    let log = workload.open(&disk).unwrap();
    conclave_consensus::Mutant::choose_here(Some(conclave_consensus::Mutant::LogSyncDoesNothing));
    let reached = workload.run(&log);
    conclave_consensus::Mutant::choose_here(None);
    drop(log);
    disk.power_cut_with(Fate::Lost);
    check(&workload, &workload.elements(), &disk, reached, &"syncs ignored");
}

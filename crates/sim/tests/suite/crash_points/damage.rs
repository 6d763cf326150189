//! Damages the files of a closed log. Each test case flips one bit, shortens one file, or
//! overwrites the end of one file with zeros. The cases cover every bit, every length to which a
//! file can be shortened, and every offset at which the zeros can begin.
//!
//! The log must never silently return wrong data. It must report an error that names the place of
//! the damage.
//!
//! The exception is damage in the last synced batch. Such damage looks like a *torn tail*, which is
//! an incomplete write after a power cut. So the log removes that batch.

use std::collections::BTreeMap;

use conclave_sim::{disk::SimDisk, rng::Rng};
use conclave_storage::{LogError, Wal};

use super::workload::{Reached, Workload};

/// The files of a log by name.
type Files = BTreeMap<String, Vec<u8>>;

fn read(disk: &SimDisk) -> Files {
    let mounted = disk.mount();
    let read = |name: String| {
        let file = mounted.open(&name).unwrap();
        let mut bytes = vec![0; file.size_bytes().unwrap() as usize];
        file.read_at(0, &mut bytes).unwrap();
        (name, bytes)
    };
    mounted.list().unwrap().into_iter().map(read).collect()
}

fn holding(files: &Files) -> SimDisk {
    let disk = SimDisk::new(Rng::new(0));
    let mounted = disk.mount();
    for (name, bytes) in files {
        let file = mounted.create(name, bytes.len() as u64).unwrap();
        file.write_at(0, bytes).unwrap();
        file.sync().unwrap();
    }
    mounted.sync_names().unwrap();
    disk
}

/// Writes a log of at least three segments, syncs it and closes it. Returns the workload and the
/// log's files.
fn written() -> (Workload, Files) {
    let logs = (12..).map(|rounds| {
        let workload = Workload::new(2048, rounds);
        let disk = SimDisk::new(Rng::new(0));
        workload.run(&workload.open(&disk).unwrap());
        let files: Files =
            read(&disk).into_iter().filter(|(name, _)| name.ends_with(".wal")).collect();
        (workload, files)
    });
    logs.take(20).find(|(_, files)| files.len() >= 3).unwrap()
}

/// Counts the results of opening a damaged log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Told {
    /// Number of logs that failed to open, with an error that names the place of the damage.
    refused: u32,
    /// Number of logs that removed the damaged part, because it looked like an incomplete last
    /// write.
    cut: u32,
    /// Number of logs in which the damage changed no relevant data.
    whole: u32,
}

/// Checks the result of opening a log that was damaged at byte `at` of the file `name`.
fn judge(
    workload: &Workload,
    opened: Result<Wal, LogError>,
    name: &str,
    at: usize,
    told: &mut Told,
) {
    match opened {
        Ok(log) => {
            let allowed = Reached { synced: workload.proven(), begun: workload.len() };
            match workload.position(&log, allowed) {
                Some(held) if held == workload.len() => told.whole += 1,
                Some(_) => told.cut += 1,
                None => panic!("{name} damaged at {at}: the log silently returned changed data"),
            }
        }
        Err(LogError::Damaged { segment, offset, .. }) => {
            assert_eq!(segment, name, "damaged at {at}");
            assert!(offset as usize <= at, "{name} damaged at {at}, reported at {offset}");
            told.refused += 1;
        }
        Err(LogError::Foreign { file, .. }) => {
            assert_eq!(file, name, "damaged at {at}");
            told.refused += 1;
        }
        Err(other) => panic!("{name} damaged at {at}: {other}"),
    }
}

#[test]
fn every_flipped_bit_is_reported_or_in_the_last_synced_batch() {
    let (workload, files) = written();
    let mut told = Told::default();
    for (name, bytes) in &files {
        for bit in 0..bytes.len() * 8 {
            let mut files = files.clone();
            files.get_mut(name).unwrap()[bit / 8] ^= 1 << (bit % 8);
            judge(&workload, workload.open(&holding(&files)), name, bit / 8, &mut told);
        }
    }
    println!("flipped bits: {told:?}");
    assert!(told.refused > 20_000 && told.cut > 100 && told.whole > 100, "{told:?}");
}

#[test]
fn every_shortened_file_is_reported() {
    let (workload, files) = written();
    for (name, bytes) in &files {
        for length in 0..bytes.len() {
            let mut files = files.clone();
            files.get_mut(name).unwrap().truncate(length);
            match workload.open(&holding(&files)) {
                Err(LogError::Damaged { segment, offset, .. }) => {
                    assert_eq!((&segment, offset), (name, length as u64));
                }
                other => panic!("{name} cut to {length}: {other:?}"),
            }
        }
    }
}

/// If the end of a segment is zeroed, the next segment proves that data is missing. There is no
/// such proof for the last segment. So if the end of the last segment is zeroed, the log may return
/// an earlier state, but never wrong data.
#[test]
fn every_zeroed_end_is_reported_or_gives_an_earlier_state() {
    let (workload, files) = written();
    let (last, _) = files.last_key_value().unwrap();
    let (mut refused, mut earlier) = (0, 0);
    for (name, bytes) in &files {
        for length in 0..bytes.len() {
            let Some(changed) = (length..bytes.len()).find(|at| bytes[*at] != 0) else { break };
            let mut files = files.clone();
            files.get_mut(name).unwrap()[length..].fill(0);
            match workload.open(&holding(&files)) {
                Ok(log) => {
                    let earliest = if name == last { 0 } else { workload.len() };
                    let allowed = Reached { synced: earliest, begun: workload.len() };
                    assert!(
                        workload.position(&log, allowed).is_some(),
                        "{name} zeroed from {length}"
                    );
                    earlier += 1;
                }
                Err(LogError::Damaged { segment, offset, .. }) => {
                    assert!(
                        segment == *name && offset as usize <= changed,
                        "{name} zeroed from {length}: {segment} {offset}"
                    );
                    refused += 1;
                }
                Err(LogError::Foreign { file, .. }) => assert_eq!(file, *name),
                Err(other) => panic!("{name} zeroed from {length}: {other}"),
            }
        }
    }
    assert!(refused > 1000 && earlier > 100, "{refused} refused, {earlier} earlier");
}

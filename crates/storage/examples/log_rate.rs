//! Compares the write-ahead log with plain writes that are followed by `fdatasync`. The result is
//! the number of durable batches per second. In both cases, the same thread writes the same number
//! of bytes into preallocated files of the same file system.
//!
//! `cargo run --release -p conclave-storage --example log_rate -- [directory] [seconds per
//! measurement]`
//!
//! The two measurements alternate in short turns, so that a change in the disk's speed affects
//! both.

use std::{
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use conclave_consensus::{Ballot, Entry, GroupId, Kind, LogOp, NodeId, ProposalId, Slot};
use conclave_storage::{Disk, LogStore, RealDisk, Wal, WalOptions};

const ENTRY_BYTES: usize = 256;
const FILE_BYTES: u64 = 64 << 20;
const TURNS: u32 = 50;
/// Number of batches that the log keeps. Each step of the measurement removes the entries of older
/// batches, as a node does.
const KEPT_BATCHES: u64 = 4;
/// Number of entries in a batch during the warm-up.
const WARM_UP_ENTRIES: u64 = 8192;

type Failure = Box<dyn std::error::Error>;

fn main() -> Result<(), Failure> {
    let mut arguments = std::env::args().skip(1);
    let parent = arguments.next().map_or_else(std::env::temp_dir, Into::into);
    let seconds: f64 = arguments.next().map_or(Ok(2.0), |text| text.parse())?;
    let directory = tempfile::tempdir_in(parent)?;
    let turn = Duration::from_secs_f64(seconds / f64::from(TURNS));
    println!("{:>10} {:>14} {:>14} {:>8}", "batch", "raw/s", "log/s", "ratio");
    for batch_bytes in [4 << 10, 64 << 10] {
        let mut raw =
            Raw::create(&directory.path().join(format!("raw-{batch_bytes}")), batch_bytes)?;
        let mut log =
            Log::create(&directory.path().join(format!("log-{batch_bytes}")), batch_bytes)?;
        let mut turns = Vec::new();
        for _ in 0..TURNS {
            turns.push((rate(turn, || raw.step())?, rate(turn, || log.step())?));
        }
        let raw_rate = median(turns.iter().map(|(raw, _)| *raw));
        let log_rate = median(turns.iter().map(|(_, log)| *log));
        let ratio = median(turns.iter().map(|(raw, log)| log / raw));
        println!(
            "{:>6} KiB {raw_rate:>14.0} {log_rate:>14.0} {:>7.1}%",
            batch_bytes >> 10,
            ratio * 100.0
        );
    }
    Ok(())
}

/// Returns the median. Unlike the mean, the median does not change when other programs write to the
/// disk in short bursts.
fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Repeats `step` for the time `turn`. Returns the number of steps per second.
fn rate(turn: Duration, mut step: impl FnMut() -> Result<(), Failure>) -> Result<f64, Failure> {
    let (began, mut steps) = (Instant::now(), 0);
    while began.elapsed() < turn {
        step()?;
        steps += 1;
    }
    Ok(f64::from(steps) / began.elapsed().as_secs_f64())
}

/// A file that is overwritten again and again, from start to end.
#[derive(Debug)]
struct Raw {
    file: Arc<dyn conclave_storage::DiskFile>,
    batch: Vec<u8>,
    offset: u64,
}

impl Raw {
    fn create(path: &Path, batch_bytes: usize) -> Result<Self, Failure> {
        let disk = RealDisk::open(path)?;
        let file = disk.create("raw", FILE_BYTES)?;
        file.sync()?;
        disk.sync_names()?;
        Ok(Self { file, batch: vec![0x5a; batch_bytes], offset: 0 })
    }

    fn step(&mut self) -> Result<(), Failure> {
        self.file.write_at(self.offset, &self.batch)?;
        self.file.sync()?;
        self.offset = (self.offset + self.batch.len() as u64) % FILE_BYTES;
        Ok(())
    }
}

/// A write-ahead log with a single group. Each step appends one batch of entries.
#[derive(Debug)]
struct Log {
    log: Wal,
    payload: Bytes,
    entries: u64,
    slot: u64,
}

impl Log {
    fn create(path: &Path, batch_bytes: usize) -> Result<Self, Failure> {
        let disk = Arc::new(RealDisk::open(path)?);
        let log = Wal::open(
            disk,
            WalOptions { log_id: 1, segment_bytes: FILE_BYTES, ..WalOptions::default() },
        )?;
        let payload = Bytes::from(vec![0x5a; ENTRY_BYTES]);
        let mut this = Self { log, payload, entries: WARM_UP_ENTRIES, slot: 1 };
        // Start to measure only when the log reuses its segments. From then on, the log only
        // overwrites existing blocks, like `Raw`.
        while this.log.stats().segments_recycled < 2 {
            this.step()?;
        }
        this.entries = (batch_bytes / ENTRY_BYTES) as u64;
        Ok(this)
    }

    fn step(&mut self) -> Result<(), Failure> {
        let end = self.slot + self.entries;
        let entry = |slot| Entry {
            slot: Slot(slot),
            ballot: Ballot::term(1),
            kind: Kind::Command,
            id: ProposalId { node: NodeId(1), sequence: slot },
            payload: self.payload.clone(),
        };
        let puts = LogOp::Put((self.slot..end).map(entry).collect());
        let ops =
            vec![puts, LogOp::CutBelow(Slot(end.saturating_sub(KEPT_BATCHES * self.entries)))];
        self.log.append(&[(GroupId(1), ops)])?;
        self.log.sync()?;
        self.slot = end;
        Ok(())
    }
}

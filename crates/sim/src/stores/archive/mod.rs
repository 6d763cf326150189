//! Archives the stores with the code of a real node, and checks what can be restored.
//!
//! The nodes upload to a [`bucket`] with faults, through a [`link`]. At random times, the simulator
//! copies the bucket: such a copy is what a lost cluster leaves behind. After the run, [`restores`]
//! compares each copy with a [`twin`] of each store, which has applied all chosen entries.

mod bucket;
mod link;
mod restores;
#[cfg(test)]
mod tests;
mod twin;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use conclave_archive::{HistoryId, MemoryBucket, Time, upload::Limits};
use conclave_catalog::CATALOG;
use conclave_consensus::{Entry, GroupId, NodeId};
use tokio::runtime::Builder;

pub(super) use self::link::Uploader;
use self::{bucket::FaultyBucket, twin::Twin};
use super::{Run, context::Context, world::World};
use crate::{
    check::Violation,
    clock::{MS, SECOND, SimTime},
    rng::Rng,
};

const HISTORY: HistoryId = HistoryId(1);
/// The wall clock of a node is ahead by at most this time.
const SKEW_MAX: SimTime = 200 * MS;
/// Mean time between two copies of the bucket.
const COPY_EVERY: SimTime = 6 * SECOND;
/// Maximum time after the last write until the archive is complete.
const CATCH_UP: SimTime = 15 * SECOND;

/// Statistics of the archive in a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ArchiveCounters {
    /// Number of requests that the bucket has failed.
    pub failures: u64,
    /// Number of gaps in the final archive.
    pub gaps: u64,
    /// Number of restored stores that were compared with their history.
    pub restores: u64,
    /// Number of these stores that fell back to match another store.
    pub held_back: u64,
    /// Number of prepared parts that restores have committed.
    pub settled: u64,
    /// Number of stores that could not be restored together with the others.
    pub conflicts: u64,
    /// Number of restores whose sum over all accounts was checked.
    pub sums: u64,
}

impl ArchiveCounters {
    /// Adds the counters of another run.
    pub fn add(&mut self, other: &Self) {
        self.failures += other.failures;
        self.gaps += other.gaps;
        self.restores += other.restores;
        self.held_back += other.held_back;
        self.settled += other.settled;
        self.conflicts += other.conflicts;
        self.sums += other.sums;
    }
}

/// The archive of a run, and what the checks need.
pub(super) struct Archiving {
    bucket: Arc<FaultyBucket>,
    limits: Limits,
    interval: Duration,
    keep: Duration,
    twins: BTreeMap<GroupId, Twin>,
    copies: Vec<(SimTime, Arc<MemoryBucket>)>,
    rng: Rng,
    pub(super) counters: ArchiveCounters,
}

/// The reading of an exact wall clock.
fn wall(now: SimTime) -> Time {
    Time(1_800_000_000_000 + now / MS)
}

fn block_on<T>(work: impl Future<Output = T>) -> T {
    let runtime = Builder::new_current_thread().build();
    runtime.expect("a runtime without I/O needs nothing from the system").block_on(work)
}

impl Archiving {
    /// The limits are small, so that a short run has many bases, and gaps.
    pub(super) fn new(run: &Run) -> Self {
        let (mut rng, mut limits) = (Rng::new(!run.seed), Limits::default());
        limits.tail_bytes = *rng.pick(&[32 << 10, 256 << 10, 64 << 20]);
        limits.object_bytes = (*rng.pick(&[8 << 10, 1 << 20])).min(limits.tail_bytes / 4);
        limits.base_after_bytes = *rng.pick(&[1, 64 << 10, 4 << 20]);
        Self {
            bucket: Arc::new(FaultyBucket::new(
                rng.fork(),
                if run.calm { 0 } else { run.duration },
            )),
            limits,
            interval: Duration::from_secs(rng.between(1, 3)),
            keep: Duration::from_secs(*rng.pick(&[5, 3_600])),
            twins: BTreeMap::new(),
            copies: Vec::new(),
            rng,
            counters: ArchiveCounters::default(),
        }
    }
}

impl Context {
    /// Sets the clocks that the uploads read.
    pub(super) fn set_wall_clocks(&self) {
        self.run.archive.iter().for_each(|archive| archive.bucket.set_time(self.now));
    }

    /// Records entries that a node is about to apply.
    pub(super) fn note_for_archive(&mut self, node: NodeId, group: GroupId, entries: &[Entry]) {
        self.set_wall_clocks();
        let level = self.run.first_level();
        if let Some(archive) = self.run.archive.as_mut().filter(|_| group != CATALOG) {
            let twin = archive.twins.entry(group).or_insert_with(|| Twin::new(group, level));
            entries.iter().for_each(|entry| twin.apply(node, entry, self.now));
        }
    }
}

impl World {
    /// Runs until `end`, and copies the bucket at random times and at the end.
    pub(super) fn run_and_copy(&mut self, end: SimTime) -> Result<(), Violation> {
        let mut at = self.context.now;
        while let Some(archive) = self.context.run.archive.as_mut().filter(|_| at < end) {
            at = end.min(at + archive.rng.interval(COPY_EVERY));
            self.run_until(at)?;
            self.copy_bucket(at);
        }
        self.run_until(end)
    }

    fn copy_bucket(&mut self, now: SimTime) {
        if let Some(archive) = &mut self.context.run.archive {
            archive.copies.push((now, archive.bucket.copy()));
        }
    }

    /// Waits for the last uploads, and checks all copies of the bucket.
    pub(super) fn check_archive(&mut self) -> Result<(), Violation> {
        if self.context.run.archive.is_some() {
            let end = self.context.now + CATCH_UP;
            self.run_until(end)?;
            self.copy_bucket(end);
        }
        let Context { run, checks, .. } = &mut self.context;
        let Some(archive) = &mut run.archive else { return Ok(()) };
        block_on(archive.check(&checks.catalog, self.users.clients.is_some()))
    }
}

//! Controls the speed of merges and ingestions. An *ingestion* adds the changes of a checkpoint to
//! the tree as a sorted run. A *merge* combines several runs.
//!
//! A merge pauses regularly. When many runs wait to be merged, these pauses become shorter. If the
//! backlog keeps growing, ingestions slow down gradually, so that writers never stop suddenly.
//! Merges and ingestions also sync their output in pieces (see [`Output`]).

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
};

use lsm_tree::compaction::filter::{CompactionFilter, Context, Factory, ItemAccessor, Verdict};

use crate::scheduling;

/// Merges shorten their pauses when the number of fresh runs exceeds this limit. A run is *fresh*
/// if it is ingested but not merged yet.
const CALM_RUNS: usize = 32;
/// Maximum pause of a merge, as a multiple of its working time.
const MERGE_RESTS_MAX: usize = 3;
/// The length of the pauses changes in steps. This is the number of fresh runs per step:
///
/// * Above [`CALM_RUNS`], the pauses of a merge become one step shorter every `RUNS_A_REST` runs.
/// * Above [`FREE_RUNS`], the pauses of an ingestion become one step longer every `RUNS_A_REST`
///   runs.
const RUNS_A_REST: usize = 4;
/// Ingestions slow down when more than this number of ingested runs wait for a merge.
const FREE_RUNS: usize = 48;
/// Number of bytes that a merge or an ingestion writes between two syncs.
const SYNC_BYTES: u64 = 512 << 10;
/// Number of bytes between two syncs of a merge that runs without pauses. A merge runs without
/// pauses when many runs are waiting. The merge must catch up with the ingestions, and frequent
/// syncs would slow the merge down.
const SYNC_BYTES_WITHOUT_RESTS: u64 = 8 << 20;

/// Shared state that lets the merges and ingestions of a tree adjust their speed to each other.
#[derive(Debug)]
pub(super) struct Effort {
    tables: PathBuf,
    /// One flag is set when the engine closes, and the other flag when the group closes. In both
    /// cases, a running merge stops immediately and leaves the tree unchanged.
    closing: [Arc<AtomicBool>; 2],
    /// The number of ingested runs that are not merged yet.
    fresh_runs: AtomicUsize,
    /// The running merge writes only tables with this number or a higher one.
    first_table: AtomicU64,
}

impl Effort {
    pub(super) fn new(tables: PathBuf, closing: [Arc<AtomicBool>; 2]) -> Self {
        Self { tables, closing, fresh_runs: AtomicUsize::new(0), first_table: AtomicU64::new(0) }
    }

    pub(super) fn set_fresh_runs(&self, runs: usize) {
        self.fresh_runs.store(runs, Ordering::Relaxed);
    }

    /// Call this before each merge. `next_table` is the number that the tree will give to its next
    /// table.
    pub(super) fn begin_merge(&self, next_table: u64) {
        self.first_table.store(next_table, Ordering::Relaxed);
    }

    fn rests_of_merge(&self) -> u32 {
        let behind = self.fresh_runs.load(Ordering::Relaxed).saturating_sub(CALM_RUNS);
        MERGE_RESTS_MAX.saturating_sub(behind.div_ceil(RUNS_A_REST)) as u32
    }

    fn sync_bytes_of_merge(&self) -> u64 {
        if self.rests_of_merge() == 0 { SYNC_BYTES_WITHOUT_RESTS } else { SYNC_BYTES }
    }

    fn rests_of_ingestion(&self) -> u32 {
        let behind = self.fresh_runs.load(Ordering::Relaxed).saturating_sub(FREE_RUNS);
        behind.div_ceil(RUNS_A_REST) as u32
    }

    /// Pauses an ingestion if too many runs wait to be merged. Call this for each pair of the
    /// ingestion.
    pub(super) fn ingest_pair(&self) {
        scheduling::yield_and_rest(|| self.rests_of_ingestion());
    }

    /// Creates the `Output` for a new ingestion. `next_table` is the number that the tree will give
    /// to its next table.
    pub(super) fn begin_ingestion(&self, next_table: u64) -> Output {
        Output::new(self.tables.clone(), next_table)
    }
}

/// The tables that a running merge or ingestion writes.
///
/// The tables are synced in small pieces, to keep the syncs of the log fast. A log sync waits for
/// all earlier writes to the disk, including writes to other files. So syncing a whole table at
/// once would delay all groups.
pub(super) struct Output {
    tables: PathBuf,
    /// The tables of this output have this number or a higher one. A concurrent merge or ingestion
    /// may own some of the higher numbers, because all tables share one sequence of numbers.
    first_table: u64,
    unsynced_bytes: u64,
    /// The size of each table at its last sync.
    synced: BTreeMap<u64, u64>,
}

impl Output {
    fn new(tables: PathBuf, first_table: u64) -> Self {
        Self { tables, first_table, unsynced_bytes: 0, synced: BTreeMap::new() }
    }

    /// Call this for each pair that an ingestion has written, with the size of the pair.
    pub(super) fn wrote(&mut self, size_bytes: usize) {
        self.wrote_some(size_bytes, SYNC_BYTES);
    }

    /// Like [`wrote`](Self::wrote), but syncs after every `sync_bytes` bytes.
    fn wrote_some(&mut self, size_bytes: usize, sync_bytes: u64) {
        self.unsynced_bytes += size_bytes as u64;
        if self.unsynced_bytes < sync_bytes {
            return;
        }
        self.unsynced_bytes = 0;
        // Ignore errors here. A table can be missing because another ingestion has failed and
        // deleted it. When a table is complete, the tree syncs it again and reports errors.
        if let Err(error) = self.sync(sync_bytes / 4 * 3) {
            tracing::debug!(%error, "cannot sync an unfinished table");
        }
    }

    /// Syncs the tables that have grown by `grown_bytes_min` since their last sync. A compressed
    /// table grows much less than the size of its pairs. Returns the number of synced tables.
    fn sync(&mut self, grown_bytes_min: u64) -> io::Result<usize> {
        let mut grown = 0;
        for entry in fs::read_dir(&self.tables)? {
            let entry = entry?;
            let number = entry.file_name().to_str().and_then(|name| name.parse::<u64>().ok());
            let Some(number) = number.filter(|number| *number >= self.first_table) else {
                continue;
            };
            let size_bytes = entry.metadata()?.len();
            let synced = self.synced.entry(number).or_default();
            if size_bytes >= *synced + grown_bytes_min {
                *synced = size_bytes;
                File::open(entry.path())?.sync_data()?;
                grown += 1;
            }
        }
        Ok(grown)
    }
}

/// A filter that keeps every pair. The tree calls it for each pair of a merge, which gives the
/// merge regular opportunities to pause, to sync its output, and to stop.
pub(super) struct Watching(pub(super) Arc<Effort>);

impl Factory for Watching {
    fn name(&self) -> &str {
        "effort"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        let first_table = self.0.first_table.load(Ordering::Relaxed);
        let output = Output::new(self.0.tables.clone(), first_table);
        Box::new(Merge { effort: self.0.clone(), output })
    }
}

struct Merge {
    effort: Arc<Effort>,
    output: Output,
}

impl CompactionFilter for Merge {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> lsm_tree::Result<Verdict> {
        let sync_bytes = self.effort.sync_bytes_of_merge();
        self.output.wrote_some(item.key().len() + item.value()?.len(), sync_bytes);
        let turn_ended = scheduling::yield_and_rest(|| self.effort.rests_of_merge());
        if turn_ended
            && self.effort.closing.iter().any(|is_closing| is_closing.load(Ordering::Relaxed))
        {
            return Err(io::Error::from(io::ErrorKind::Interrupted).into());
        }
        Ok(Verdict::Keep)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_waiting_runs_speed_up_merges_and_slow_down_ingestions() {
        let effort = Effort::new(PathBuf::new(), Default::default());
        let rests = |runs| {
            effort.set_fresh_runs(runs);
            (effort.rests_of_merge(), effort.rests_of_ingestion())
        };
        assert_eq!(
            [0, 32, 33, 40, 41, 48].map(rests),
            [(3, 0), (3, 0), (2, 0), (1, 0), (0, 0), (0, 0)]
        );
        assert_eq!([49, 56, 116].map(rests), [(0, 1), (0, 2), (0, 17)]);
        let sync_bytes = |runs| {
            effort.set_fresh_runs(runs);
            effort.sync_bytes_of_merge()
        };
        assert_eq!([40, 41].map(sync_bytes), [SYNC_BYTES, SYNC_BYTES_WITHOUT_RESTS]);
    }

    #[test]
    fn each_part_of_the_output_is_synced_once() {
        let directory = tempfile::TempDir::new().unwrap();
        let write = |table: u64, size_bytes: usize| {
            fs::write(directory.path().join(table.to_string()), vec![7; size_bytes]).unwrap();
        };
        let mut output = Output::new(directory.path().to_owned(), 8);
        write(7, 1);
        write(8, 1);
        write(9, 1);
        assert_eq!(output.sync(1).unwrap(), 2, "table 7 belongs to an earlier change");
        assert_eq!(output.sync(1).unwrap(), 0);
        write(9, 2);
        assert_eq!(output.sync(1).unwrap(), 1);
        write(9, SYNC_BYTES as usize / 2);
        output.wrote(SYNC_BYTES as usize);
        assert_eq!(output.synced[&9], 2, "the pairs were compressed");
        write(9, SYNC_BYTES as usize);
        output.wrote(SYNC_BYTES as usize - 1);
        assert_eq!(output.synced[&9], 2);
        output.wrote(1);
        assert_eq!((output.synced[&9], output.unsynced_bytes), (SYNC_BYTES, 0));
    }
}

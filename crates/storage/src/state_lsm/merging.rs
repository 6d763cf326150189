//! Decides which runs to merge and when. A run is a sorted sequence of changes. Each *ingestion*
//! adds a run with the changes of a checkpoint. Every merge rewrites data, so the engine merges
//! only when the benefit is worth this cost.
//!
//! # Two strategies
//!
//! The *stacked* strategy is for workloads that mostly add new keys. The runs then have few keys in
//! common. If runs have no common keys, merging them frees no space. Such a merge only limits the
//! number of runs that a read must search. So this strategy merges rarely:
//!
//! * A *stack* holds runs of similar size. When a stack has [`STACK_RUNS`] runs, the strategy
//!   merges them into one run, and adds this run to the next stack.
//! * Each pair is written once at ingestion. After that, the pair is rewritten at most once for
//!   each sixteenfold growth of the tree.
//! * In a large tree, the ingested runs are large too, and costly to merge. So the engine merges
//!   them only when there are [`LARGE_RUNS`] of them.
//!
//! The *levelled* strategy is for data that is replaced and removed. Merging such data with older
//! data frees space, and leaves fewer old versions for scans to skip. The module uses the levelled
//! strategy of the crate `lsm_tree`. That strategy requires at most one run in each level below
//! level 0.
//!
//! Each merge measures how many bytes it frees. The engine uses this figure to choose the strategy.
//! A count of pairs would mislead: a small index entry is replaced whenever a large value is added.
//!
//! A levelled merge rewrites a whole level for a few new runs. A tree below [`WHOLE_BYTES_MAX`]
//! therefore stacks its runs until they are half as large as the old data, and then merges all
//! levels in one step. If the disk has no room for two copies, the tree uses the smaller steps of
//! the levelled strategy. Below [`LEVEL_BYTES_MIN`], even these steps rewrite all data, so they
//! also wait until the new runs are half as large as the old data.
//!
//! On request, a *reclamation* moves all data down to the last level. It frees the space of all
//! replaced and removed pairs. It takes one step under the same conditions as above, and otherwise
//! goes one level after the other. Afterwards no such pairs are left, and the tree stacks its runs.
//!
//! # Levels
//!
//! A level with a smaller number is higher and has newer data. Ingestion adds runs to level 0.
//! ```text
//! 0  ingested runs
//! 2  a stack of merged runs        1 and 3 have a merged run that moves down next
//! 4  a stack of larger runs        5 has the merged runs of a full stack 4
//! 6  the bottom, where removed keys vanish
//! ```
//! Merging a single level takes two steps. The first step writes the result to the empty level
//! below. The second step moves the result down to the next stack. After a crash between the two
//! steps, the tree is still complete, and the move happens later.

use std::{collections::BTreeMap, io, sync::Arc};

use lsm_tree::{
    AbstractTree, AnyTree, SeqNo, TableId,
    compaction::{CompactionStrategy, Leveled, MoveDown, PullDown},
};

use super::compression::Sizes;

/// When a stack has this many runs, the engine merges them into one run. A stack consists of the
/// runs of one level. With a higher number, reads must search more runs. With a lower number, data
/// is rewritten more often.
const STACK_RUNS: usize = 16;
/// If the ingested runs have a total size of at least [`LARGE_BYTES`], the engine merges them only
/// when their count reaches this number.
const LARGE_RUNS: usize = 32;
/// Minimum total size at which the ingested runs count as large. The engine merges large runs when
/// there are [`LARGE_RUNS`] of them, and smaller runs when there are [`STACK_RUNS`] of them.
const LARGE_BYTES: u64 = 192 * 1024 * 1024;
/// When level 0 has this many runs, the levelled strategy merges them into the level below.
const LEVELLED_RUNS: u8 = 8;
/// Size of a table, in bytes, at which a merge begins the next table.
const TABLE_BYTES: u64 = 64 * 1024 * 1024;
/// Minimum combined size of the first two non-empty levels below level 0. If these levels hold less
/// data, the engine merges them into one level before it uses the levelled strategy. The value is
/// the size of the strategy's first level.
const LEVEL_BYTES_MIN: u64 = LEVELLED_RUNS as u64 * TABLE_BYTES;
/// Size of a tree from which the engine no longer merges the whole tree in one step. No other merge
/// of the tree runs during a step, so a long step lets ingested runs pile up.
const WHOLE_BYTES_MAX: u64 = 3 << 30;
/// Threshold for the levelled strategy. A merge combines newer pairs with older pairs. The tree
/// uses the levelled strategy only if the pairs that the last merge found replaced or removed had
/// at least `1 / REPLACED_SHARE` of the size of the newer pairs.
const REPLACED_SHARE: u64 = 4;
/// The index of the last level.
const BOTTOM: usize = 6;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Level {
    runs: usize,
    bytes: u64,
}

type Levels = [Level; BOTTOM + 1];

/// A change of the tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// Merges all runs of the two given levels into one run, and puts this run into the second of
    /// these levels.
    Merge(usize, usize),
    /// Moves the runs of one level on top of another level, without rewriting them.
    Move(usize, usize),
    /// Rewrites the last level to drop replaced and removed pairs. The previous merge had to keep
    /// these pairs, because a reader still used an old view of the data.
    Rewrite,
    /// Merges all runs of all levels into one run in the last level.
    Whole,
    /// Lets the levelled strategy choose what to merge.
    Level,
}

/// Chooses the next step, or `None` if no merge is necessary.
fn next_step(levels: &Levels, is_levelled: bool) -> Option<Step> {
    if is_levelled && !has_little_new_data(levels) {
        return Some(to_levels(levels).unwrap_or(Step::Level));
    }
    let is_empty_below = |level: usize| levels[level + 1..].iter().all(|level| level.runs == 0);
    for level in [0, 2, 4] {
        if levels[level + 1].runs > 0 && level + 2 < BOTTOM {
            return Some(Step::Move(level + 1, level + 2));
        }
        if is_full(levels, level) {
            let to = if is_empty_below(level) { BOTTOM } else { level + 1 };
            return Some(Step::Merge(level, to));
        }
    }
    None
}

/// Whether a levelled merge would rewrite the whole tree for a small amount of new data.
fn has_little_new_data(levels: &Levels) -> bool {
    let new_bytes = total_bytes(&levels[..BOTTOM]);
    levels[BOTTOM].bytes < LEVEL_BYTES_MIN && new_bytes < levels[BOTTOM].bytes / 2
}

/// Whether a tree whose data is often replaced has enough new data for [`Step::Whole`].
fn has_much_new_data(levels: &Levels) -> bool {
    let has_many_runs = levels[0].runs >= usize::from(LEVELLED_RUNS);
    let has_stack = levels[1..BOTTOM].iter().any(|level| level.runs > 0);
    (has_many_runs || has_stack) && total_bytes(&levels[..BOTTOM]) >= levels[BOTTOM].bytes / 2
}

fn total_bytes(levels: &[Level]) -> u64 {
    levels.iter().map(|level| level.bytes).sum()
}

/// Whether a level has so many runs that they must be merged.
fn is_full(levels: &Levels, level: usize) -> bool {
    let is_large = level == 0 && levels[level].bytes >= LARGE_BYTES;
    levels[level].runs >= if is_large { LARGE_RUNS } else { STACK_RUNS }
}

/// Maximum number of bytes that a step writes before it removes its inputs. For the levelled
/// strategy, the result is only an estimate, because `lsm_tree` decides which tables to merge with
/// level 0.
fn written_bytes(levels: &Levels, step: Step) -> u64 {
    match step {
        Step::Merge(from, to) => levels[from].bytes + levels[to].bytes,
        Step::Move(..) => 0,
        Step::Rewrite => levels[BOTTOM].bytes,
        Step::Whole => total_bytes(levels),
        Step::Level => 2 * levels[0].bytes,
    }
}

/// The next step of a *reclamation*, which moves all data to the last level. `reached` is the level
/// at which the reclamation has arrived. Returns `None` if there is no data.
fn reclaiming_step(levels: &Levels, reached: usize) -> Option<Step> {
    let mut used = (reached..BOTTOM).filter(|level| levels[*level].runs > 0);
    match (used.next(), used.next()) {
        (Some(first), second) => Some(Step::Merge(first, second.unwrap_or(BOTTOM))),
        (None, _) => (levels[BOTTOM].runs > 0).then_some(Step::Rewrite),
    }
}

/// The next step that prepares the tree for the levelled strategy, or `None` if the tree is ready.
/// The strategy has two requirements:
///
/// * Each level below level 0 must have at most one run.
/// * If there is little data, it must not be spread over many levels.
fn to_levels(levels: &Levels) -> Option<Step> {
    if levels[BOTTOM].runs > 1 {
        return Some(Step::Merge(BOTTOM - 1, BOTTOM));
    }
    if let Some(stack) = (1..BOTTOM).find(|level| levels[*level].runs > 1) {
        return Some(Step::Merge(stack, stack + 1));
    }
    let mut used = (1..=BOTTOM).filter(|level| levels[*level].runs > 0);
    let (first, second) = (used.next()?, used.next());
    match second {
        Some(second) if levels[first].bytes + levels[second].bytes < LEVEL_BYTES_MIN => {
            Some(Step::Merge(first, second))
        }
        None if first < BOTTOM && levels[first].bytes < LEVEL_BYTES_MIN => {
            Some(Step::Move(first, BOTTOM))
        }
        _ => None,
    }
}

/// The number of pairs in each table, by level and table number.
type Tables = BTreeMap<(usize, TableId), Pairs>;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Pairs {
    count: u64,
    /// Number of pairs that mark a removed key.
    removals: u64,
    bytes: u64,
}

impl Pairs {
    fn sum<'a>(tables: impl Iterator<Item = (&'a (usize, TableId), &'a Self)>) -> Self {
        tables.fold(Self::default(), |sum, (_, pairs)| Self {
            count: sum.count + pairs.count,
            removals: sum.removals + pairs.removals,
            bytes: sum.bytes + pairs.bytes,
        })
    }
}

fn look_at(tree: &AnyTree) -> (Levels, Tables) {
    let (mut levels, mut tables) = (Levels::default(), Tables::new());
    for (at, level) in tree.current_version().iter_levels().enumerate().take(BOTTOM + 1) {
        levels[at] = Level { runs: level.run_count(), bytes: level.size() };
        for table in level.iter().flat_map(|run| run.iter()) {
            let pairs = Pairs {
                count: table.metadata.item_count,
                removals: table.metadata.tombstone_count,
                bytes: table.metadata.file_size,
            };
            tables.insert((at, table.id()), pairs);
        }
    }
    (levels, tables)
}

/// Estimates the size of the tree without its removed pairs. Each mark of a removal is taken to
/// remove a pair of the mean size.
fn live_bytes(levels: &Levels, tables: &Tables) -> u64 {
    let bytes = total_bytes(levels);
    let removals: u64 = tables.values().map(|pairs| pairs.removals).sum();
    let values = tables.values().map(|pairs| pairs.count).sum::<u64>().saturating_sub(removals);
    let live = u128::from(values.saturating_sub(removals));
    (u128::from(bytes) * live / u128::from(values.max(1))) as u64
}

/// Whether a merge found much replaced or removed data. `None` if nothing was merged. New tables
/// in level 0 do not count, because they come from concurrent ingestions and not from the merge.
fn replaced_much(before: &Tables, after: &Tables) -> Option<bool> {
    let gone = || before.iter().filter(|(table, _)| !after.contains_key(*table));
    let oldest = gone().map(|((level, _), _)| *level).max()?;
    let merged = Pairs::sum(gone());
    let newer = Pairs::sum(gone().filter(|((level, _), _)| *level < oldest));
    let newer_bytes = if newer.count > 0 { newer.bytes } else { merged.bytes };
    let left =
        Pairs::sum(after.iter().filter(|(table, _)| table.0 > 0 && !before.contains_key(*table)));
    // Each mark of a removal that is left hides a pair in a lower level.
    let hidden_bytes = left.removals * merged.bytes.div_ceil(merged.count.max(1));
    Some((merged.bytes.saturating_sub(left.bytes) + hidden_bytes) * REPLACED_SHARE >= newer_bytes)
}

/// The current merge strategy of a tree.
#[derive(Debug, Default)]
pub(super) struct Merging {
    is_levelled: bool,
    /// Whether the tree is small enough for [`Step::Whole`], and the disk has room for it.
    may_merge_whole: bool,
    /// The level that the running *reclamation* has reached. A reclamation moves all data to the
    /// last level.
    reclaimed_to: Option<usize>,
    /// The free space that the last step needed.
    needed_bytes: u64,
}

impl Merging {
    /// Starts a reclamation, which moves all data to the last level to free space. If a reclamation
    /// is already running, it starts again from level 0.
    pub(super) fn begin_reclaiming(&mut self) {
        self.reclaimed_to = Some(0);
    }

    pub(super) fn end_reclaiming(&mut self) {
        self.reclaimed_to = None;
    }

    /// Whether a *reclamation* has further steps. A reclamation moves all data to the last level.
    pub(super) fn is_reclaiming(&self) -> bool {
        self.reclaimed_to.is_some()
    }

    /// The free space, in bytes, that the last step needed. The result is at least 1.
    pub(super) fn needed_bytes(&self) -> u64 {
        self.needed_bytes.max(1)
    }

    /// Estimates how many bytes the next step writes before compression, if no reclamation runs.
    pub(super) fn next_bytes(&self, tree: &AnyTree, sizes: &Sizes) -> u64 {
        let (mut levels, _) = look_at(tree);
        // The free space at the time of the step decides between these two.
        let steps = [false, total_bytes(&levels) < WHOLE_BYTES_MAX]
            .map(|may_merge_whole| Self { may_merge_whole, ..*self }.ordinary_step(&levels));
        for (level, runs) in levels.iter_mut().zip(tree.current_version().iter_levels()) {
            level.bytes = runs.iter().flat_map(|run| run.iter()).map(|table| sizes.of(table)).sum();
        }
        steps.into_iter().flatten().map(|step| written_bytes(&levels, step)).max().unwrap_or(0)
    }

    /// Chooses the next step. A *reclamation* moves all data to the last level. If level 0 is full,
    /// the reclamation waits until level 0 is merged.
    fn choose(&mut self, levels: &Levels) -> Option<Step> {
        if let Some(reached) = self.reclaimed_to.filter(|_| !is_full(levels, 0)) {
            let mut step = reclaiming_step(levels, reached);
            if self.may_merge_whole && reached == 0 {
                step = step.and(Some(Step::Whole));
            }
            self.reclaimed_to = match step {
                Some(Step::Merge(_, to)) if to < BOTTOM => Some(to),
                _ => None,
            };
            if step.is_some() {
                return step;
            }
        }
        let step = self.ordinary_step(levels);
        if step == Some(Step::Whole) {
            self.reclaimed_to = None; // This step also does the work of a waiting reclamation.
        }
        step
    }

    /// The next step if no reclamation runs.
    fn ordinary_step(&self, levels: &Levels) -> Option<Step> {
        if self.is_levelled && self.may_merge_whole && has_much_new_data(levels) {
            return Some(Step::Whole);
        }
        next_step(levels, self.is_levelled && !self.may_merge_whole)
    }

    /// Runs one step if necessary. Returns whether it changed the tree. Drops the pairs that were
    /// replaced before the sequence number `oldest`. `room_bytes` learns whether the step belongs
    /// to a reclamation.
    ///
    /// # Errors
    /// Errors of the crate `lsm_tree`. If the merged tables would not fit on the disk, the step
    /// fails before it writes anything. So checkpoints and the log can still use the remaining
    /// space.
    pub(super) fn step(
        &mut self,
        tree: &AnyTree,
        oldest: SeqNo,
        room_bytes: impl Fn(bool) -> u64,
    ) -> lsm_tree::Result<bool> {
        let (levels, before) = look_at(tree);
        let is_reclaiming = self.is_reclaiming() && !is_full(&levels, 0);
        // Two large steps can run at the same time, and neither reserves its space.
        self.may_merge_whole = total_bytes(&levels) < WHOLE_BYTES_MAX.min(room_bytes(false) / 2);
        let Some(step) = self.choose(&levels) else { return Ok(false) };
        self.needed_bytes = written_bytes(&levels, step);
        let mut likely_bytes = self.needed_bytes;
        if is_reclaiming {
            // A store that has deleted most of its data must shrink even on a crowded disk. If the
            // estimate is too low, the step fails, and the next attempt waits for `needed_bytes`.
            likely_bytes = likely_bytes.min(2 * live_bytes(&levels, &before) + 1);
        }
        if likely_bytes > room_bytes(is_reclaiming) {
            return Err(io::Error::from(io::ErrorKind::StorageFull).into());
        }
        run(tree, step, oldest)?;
        let (_, after) = look_at(tree);
        let replaced_much = replaced_much(&before, &after);
        tracing::debug!(?step, ?levels, ?replaced_much, "merged state");
        let has_merged = !matches!(step, Step::Move(..) | Step::Rewrite);
        if is_reclaiming {
            self.is_levelled = false;
        } else if let Some(replaced_much) = replaced_much.filter(|_| has_merged) {
            // A merge that leaves out the old data cannot see how much of this data is replaced.
            let is_partial = (self.may_merge_whole || levels[BOTTOM].bytes < LEVEL_BYTES_MIN)
                && matches!(step, Step::Merge(_, to) if to < BOTTOM);
            self.is_levelled = replaced_much || (self.is_levelled && is_partial);
        }
        Ok(replaced_much.is_some())
    }
}

fn run(tree: &AnyTree, step: Step, oldest: SeqNo) -> lsm_tree::Result<()> {
    let level = |level: usize| u8::try_from(level).unwrap_or_default();
    let strategy: Arc<dyn CompactionStrategy> = match step {
        Step::Merge(from, to) => Arc::new(PullDown(level(from), level(to))),
        Step::Move(from, to) => Arc::new(MoveDown(level(from), level(to))),
        Step::Rewrite => Arc::new(PullDown(level(BOTTOM), level(BOTTOM))),
        Step::Whole => return tree.major_compact(TABLE_BYTES, oldest),
        Step::Level => Arc::new(
            Leveled::default().with_l0_threshold(LEVELLED_RUNS).with_table_target_size(TABLE_BYTES),
        ),
    };
    tree.compact(strategy, oldest)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a growing tree whose runs all have the size 1. Returns its levels and the amount
    /// of rewritten data.
    fn grow(runs: u64) -> (Levels, u64) {
        let (mut levels, mut rewritten) = (Levels::default(), 0);
        for _ in 0..runs {
            levels[0].runs += 1;
            levels[0].bytes += 1;
            while let Some(step) = next_step(&levels, false) {
                let (from, to) = match step {
                    Step::Merge(from, to) | Step::Move(from, to) => (from, to),
                    Step::Rewrite | Step::Whole | Step::Level => {
                        panic!("data that grows is stacked")
                    }
                };
                let Level { runs, bytes } = std::mem::take(&mut levels[from]);
                levels[to].bytes += bytes;
                if matches!(step, Step::Merge(..)) {
                    levels[to].runs = 1;
                    rewritten += levels[to].bytes;
                } else {
                    levels[to].runs += runs;
                }
            }
        }
        (levels, rewritten)
    }

    #[test]
    fn growing_data_is_rewritten_once_per_sixteenfold_growth() {
        for (runs, rewritten_max, runs_max) in
            [(15, 0, 15), (60, 60, 20), (180, 180, 26), (600, 1_112, 40), (4_000, 8_000, 50)]
        {
            let (levels, rewritten) = grow(runs);
            assert!(rewritten <= rewritten_max, "{runs} runs: {rewritten} rewritten");
            let left: usize = levels.iter().map(|level| level.runs).sum();
            assert!(left <= runs_max, "{runs} runs: {left} are left");
            assert_eq!(levels.iter().map(|level| level.bytes).sum::<u64>(), runs);
        }
    }

    #[test]
    fn removed_pairs_need_no_room_in_a_reclamation() {
        let mut levels = Levels::default();
        levels[BOTTOM] = Level { runs: 1, bytes: 1_000 };
        let mut tables =
            Tables::from([((BOTTOM, 1), Pairs { count: 100, removals: 0, bytes: 1_000 })]);
        assert_eq!(live_bytes(&levels, &tables), 1_000);
        tables.insert((0, 2), Pairs { count: 90, removals: 90, bytes: 0 });
        assert_eq!(live_bytes(&levels, &tables), 100);
    }

    #[test]
    fn large_ingested_runs_wait_for_more_runs() {
        let levels = |runs, bytes| {
            let mut levels = Levels::default();
            levels[0] = Level { runs, bytes };
            levels
        };
        let merge = Some(Step::Merge(0, BOTTOM));
        assert_eq!(next_step(&levels(16, LARGE_BYTES - 1), false), merge);
        assert_eq!(next_step(&levels(31, LARGE_BYTES), false), None);
        assert_eq!(next_step(&levels(32, LARGE_BYTES), false), merge);
    }

    #[test]
    fn a_reclamation_merges_everything_into_the_last_level() {
        let mut levels = Levels::default();
        for (level, runs) in [(0, 3), (2, 5), (6, 1)] {
            levels[level] = Level { runs, bytes: 1 };
        }
        let mut merging = Merging::default();
        assert_eq!(merging.choose(&levels), None);
        merging.begin_reclaiming();
        assert_eq!(merging.choose(&levels), Some(Step::Merge(0, 2)));
        // Check that runs stay in level 0 if they are ingested during a reclamation.
        (levels[0].runs, levels[2].runs) = (2, 1);
        assert_eq!(merging.choose(&levels), Some(Step::Merge(2, 6)));
        levels[2].runs = 0;
        assert_eq!((merging.is_reclaiming(), merging.choose(&levels)), (false, None));
        levels[0] = Level::default();
        merging.begin_reclaiming();
        assert_eq!(merging.choose(&levels), Some(Step::Rewrite), "a view may have ended");
        assert!(!merging.is_reclaiming());
    }

    #[test]
    fn runs_of_a_level_are_merged_before_levels_are_compacted() {
        let mut levels = Levels::default();
        (levels[2], levels[4], levels[6]) = (
            Level { runs: 5, bytes: 5 << 30 },
            Level { runs: 3, bytes: 9 << 30 },
            Level { runs: 1, bytes: 1 << 30 },
        );
        assert_eq!(next_step(&levels, true), Some(Step::Merge(2, 3)));
        (levels[3], levels[2]) = (Level { runs: 1, bytes: 5 << 30 }, Level::default());
        assert_eq!(next_step(&levels, true), Some(Step::Merge(4, 5)));
        (levels[5], levels[4]) = (Level { runs: 1, bytes: 9 << 30 }, Level::default());
        assert_eq!(next_step(&levels, true), Some(Step::Level));
    }

    #[test]
    fn a_small_store_is_merged_into_the_last_level() {
        let mut levels = Levels::default();
        levels[2] = Level { runs: 1, bytes: 1 << 20 };
        assert_eq!(next_step(&levels, true), Some(Step::Move(2, 6)));
        levels[6] = levels[2];
        assert_eq!(next_step(&levels, true), Some(Step::Merge(2, 6)));
        levels.swap(0, 2);
        assert_eq!(next_step(&levels, true), Some(Step::Level));
    }

    /// Each checkpoint replaces a hundredth of the data, as in a Kubernetes control plane.
    #[test]
    fn small_checkpoints_seldom_rewrite_the_whole_tree() {
        let root = tempfile::tempdir().unwrap();
        let config = lsm_tree::Config::new(root.path(), Default::default(), Default::default());
        let plain = super::super::compression::policy(false);
        let tree = config.data_block_compression_policy(plain).open().unwrap();
        let (mut merging, mut rewritten, mut pairs_max) = (Merging::default(), 0, 0);
        merging.begin_reclaiming();
        for round in 0..=128_u16 {
            let mut ingestion = tree.ingestion().unwrap();
            for key in (0..1000_u16).filter(|key| round == 0 || key % 100 == round % 100) {
                ingestion.write(key.to_be_bytes(), [7; 200]).unwrap();
            }
            ingestion.finish().unwrap();
            let first_table = tree.next_table_id();
            let mut written = BTreeMap::new();
            while merging.step(&tree, SeqNo::MAX, |_| u64::MAX).unwrap() {
                let new = look_at(&tree).1.into_iter().filter(|(of, _)| of.1 >= first_table);
                written.extend(new.map(|((_, table), pairs)| (table, pairs.count)));
            }
            merging.is_levelled |= round == 0;
            rewritten += written.values().sum::<u64>();
            pairs_max = pairs_max.max(tree.approximate_len());
        }
        // A levelled merge after each eighth checkpoint would rewrite 17,000 pairs.
        assert!(rewritten <= 5_500 && pairs_max <= 1_600, "{rewritten} {pairs_max}");
    }

    /// A tree that merges after each ingestion.
    struct Merged {
        tree: AnyTree,
        merging: Merging,
        room_bytes: u64,
        /// The number of pairs that merges have written.
        rewritten: u64,
        _root: tempfile::TempDir,
    }

    impl Merged {
        fn new(room_bytes: u64) -> Self {
            let root = tempfile::tempdir().unwrap();
            let config = lsm_tree::Config::new(root.path(), Default::default(), Default::default());
            let plain = super::super::compression::policy(false);
            let tree = config.data_block_compression_policy(plain).open().unwrap();
            Self { tree, merging: Merging::default(), room_bytes, rewritten: 0, _root: root }
        }

        /// Adds keys with the sizes of their values.
        fn ingest(&mut self, pairs: impl Iterator<Item = (u16, usize)>) {
            let mut ingestion = self.tree.ingestion().unwrap();
            for (key, bytes) in pairs {
                ingestion.write(key.to_be_bytes(), vec![7; bytes]).unwrap();
            }
            ingestion.finish().unwrap();
            self.merge();
        }

        fn merge(&mut self) {
            let mut first_table = self.tree.next_table_id();
            while self.merging.step(&self.tree, SeqNo::MAX, |_| self.room_bytes).unwrap() {
                let (_, tables) = look_at(&self.tree);
                let new = tables.iter().filter(|((_, table), _)| *table >= first_table);
                self.rewritten += Pairs::sum(new).count;
                first_table = self.tree.next_table_id();
            }
        }

        /// Adds 41 runs with 10 new keys each, which fill three levels.
        fn grow(&mut self) {
            for round in 0..41 {
                self.ingest((0..10).map(|key| (key * 100 + round, 200)));
            }
        }
    }

    #[test]
    fn a_reclamation_writes_each_pair_once() {
        let mut merged = Merged::new(u64::MAX);
        merged.grow();
        merged.rewritten = 0;
        merged.merging.begin_reclaiming();
        merged.merge();
        assert_eq!((merged.rewritten, merged.tree.table_count()), (410, 1));
    }

    #[test]
    fn a_reclamation_takes_smaller_steps_if_a_copy_of_the_tree_does_not_fit() {
        let mut merged = Merged::new(u64::MAX);
        merged.grow();
        // Only five of these twenty values stay, so the last step needs less than the whole size.
        for _ in 0..4 {
            merged.ingest((2_000..2_005).map(|key| (key, 10_000)));
        }
        merged.room_bytes = merged.tree.disk_space() - 1;
        merged.merging.begin_reclaiming();
        merged.merge();
        assert_eq!((merged.tree.approximate_len(), merged.tree.table_count()), (415, 1));
    }

    /// Each checkpoint adds large versions of keys, and replaces the keys' small index entries.
    #[test]
    fn replaced_index_entries_do_not_cause_merges_of_large_values() {
        let mut merged = Merged::new(u64::MAX);
        for round in 1..=31 {
            let index = (0..10).map(|key| (key, 20));
            merged.ingest(index.chain((0..10).map(|key| (100 + key * 100 + round, 3_000))));
        }
        assert_eq!(merged.rewritten, 10 + 16 * 10, "only the first full stack is merged");
    }

    #[test]
    fn a_large_tree_is_rewritten_only_for_much_new_data() {
        let merging = Merging { is_levelled: true, may_merge_whole: true, ..Merging::default() };
        let mut levels = Levels::default();
        levels[BOTTOM] = Level { runs: 1, bytes: 1_000 << 20 };
        levels[0] = Level { runs: 8, bytes: 100 << 20 };
        assert_eq!(merging.ordinary_step(&levels), None);
        levels[2] = Level { runs: 2, bytes: 400 << 20 };
        assert_eq!(merging.ordinary_step(&levels), Some(Step::Whole));
    }

    #[test]
    fn a_waiting_reclamation_does_not_repeat_a_whole_merge() {
        let mut merging =
            Merging { is_levelled: true, may_merge_whole: true, ..Merging::default() };
        let mut levels = Levels::default();
        levels[0] = Level { runs: 40, bytes: 100 << 20 };
        merging.begin_reclaiming();
        assert_eq!((merging.choose(&levels), merging.is_reclaiming()), (Some(Step::Whole), false));
    }

    #[test]
    fn a_whole_merge_leaves_room_for_another_one() {
        let mut merged = Merged::new(u64::MAX);
        merged.grow();
        for (copies, may_merge_whole) in [(1, false), (2, true)] {
            merged.room_bytes = copies * merged.tree.disk_space() + 1_000;
            merged.merge();
            assert_eq!(merged.merging.may_merge_whole, may_merge_whole);
        }
    }

    #[test]
    fn a_merge_reports_whether_it_replaced_much() {
        let tables = |tables: &[(usize, TableId, u64, u64)]| -> Tables {
            let pairs = |(level, id, count, removals): &(usize, TableId, u64, u64)| {
                ((*level, *id), Pairs { count: *count, removals: *removals, bytes: 10 * count })
            };
            tables.iter().map(pairs).collect()
        };
        let before = tables(&[(0, 1, 100, 0), (0, 2, 100, 0), (6, 0, 900, 0)]);
        // Table 3 in level 0 was ingested during the merge. Check that this table does not count.
        let grown = tables(&[(0, 3, 50, 50), (6, 4, 1_100, 0)]);
        assert_eq!(replaced_much(&before, &grown), Some(false));
        assert_eq!(replaced_much(&before, &tables(&[(6, 4, 1_000, 0)])), Some(true));
        assert_eq!(replaced_much(&before, &tables(&[(1, 4, 200, 50), (6, 0, 900, 0)])), Some(true));
        assert_eq!(replaced_much(&before, &before), None);
    }
}

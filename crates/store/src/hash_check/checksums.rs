//! Calculates the checksum of a part of this member's data in the background.
//!
//! The calculation pauses after each step, so writes, checkpoints and other reads can continue. But
//! while it runs, the state engine cannot free the space of replaced values and merged files. So
//! each calculation reads only a part of the data, and ends after a few seconds.
//!
//! The calculation stops early if the disk fills up, if the store approaches its quota, or if the
//! engine begins to free space.

use std::{
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use conclave_config::Config;
use conclave_consensus::{GroupId, Slot};
use conclave_kv::{Checksum, KvError, Reader};
use conclave_membership::group::Group;
use conclave_platform::task::{spawn, spawn_blocking};
use conclave_storage::DiskSpace;
use parking_lot::Mutex;
use tokio::{
    sync::Semaphore,
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

use super::wire::Progress;

/// Size of the part of the data that one checksum covers, in bytes. If this number changes,
/// increase [`CHECKSUM_FORMAT`](conclave_kv::CHECKSUM_FORMAT), because all members must read the
/// same part.
const PART_BYTES: usize = 128 << 20;
/// Number of bytes to read in one step.
const STEP_BYTES: usize = 1 << 20;
/// Duration of the pause after each step, as a multiple of the step's duration. So the calculation
/// keeps a processor and the disk busy for at most a tenth of the time.
const REST: u32 = 9;
/// After this wait, a step runs without a turn, because the store with the turn may be stuck.
const TURN_WAIT_MAX: Duration = Duration::from_secs(2);
/// The calculation stops if the free space falls below `initial free space / FREE_SHARE`.
const FREE_SHARE: u64 = 2;

/// Calculates this member's checksums, one at a time. Each checksum belongs to a *mark*, which is a
/// position in the log. A calculation for a newer mark replaces the current calculation.
pub(super) struct Checksums {
    group: Group,
    data_dir: PathBuf,
    quota_bytes: u64,
    /// Limits the number of stores that run a step at the same time. `None` means no limit.
    turns: Option<Arc<Semaphore>>,
    last: Mutex<Option<Calculation>>,
}

struct Calculation {
    mark: Slot,
    /// The result of the calculation: the checksum, or `None` if the calculation failed. Empty
    /// until the calculation has ended.
    checksum: Arc<OnceLock<Option<Checksum>>>,
    task: JoinHandle<()>,
}

impl Checksums {
    pub(super) fn new(group: Group, config: &Config, turns: Option<Arc<Semaphore>>) -> Self {
        let quota_bytes = config.quota.bytes().unwrap_or(u64::MAX);
        let data_dir = config.data_dir.clone();
        Self { group, data_dir, quota_bytes, turns, last: Mutex::default() }
    }

    /// Returns this member's checksum at the log position `mark`, or the progress of its
    /// calculation. The checksum covers one part of the data, starting after the key `after`. The
    /// first call starts the calculation. Returns `None` if this member cannot calculate the
    /// checksum.
    pub(super) fn at(&self, mark: Slot, after: &Bytes) -> Option<Progress> {
        // Call `applied` before `last_mark`. In the reverse order, this member could apply the mark
        // between the two calls. The mark would then be applied but not found, so this function
        // would wrongly return `None`.
        let has_applied = self.group.applied() >= mark;
        let mut last = self.last.lock();
        if let Some(calculation) = last.as_ref().filter(|last| last.mark == mark) {
            return calculation.progress();
        }
        match self.group.reader.last_mark() {
            Some(known) if known == mark => {
                let (reader, turns) = (self.group.reader.clone(), self.turns.clone());
                let calculation =
                    calculate(self.group.id(), reader, mark, after.clone(), turns, self.space());
                *last = Some(Calculation::begin(mark, calculation));
                Some(Progress::Reading(()))
            }
            _ => (!has_applied).then_some(Progress::Behind(())),
        }
    }

    /// The last key that this member's checksum at the log position `mark` covers:
    ///
    /// - `None`: this member has no checksum at `mark`.
    /// - `Some(None)`: the checksum reaches the end of the data.
    /// - `Some(Some(key))`: more keys follow `key`.
    pub(super) fn last_key(&self, mark: Slot) -> Option<Option<Bytes>> {
        let last = self.last.lock();
        let calculation = last.as_ref().filter(|last| last.mark == mark)?;
        Some(calculation.checksum.get()?.as_ref()?.last_key.clone())
    }

    /// Returns a function that measures how much the store can still grow.
    fn space(&self) -> impl Fn() -> Space + Send + 'static {
        let (reader, data_dir) = (self.group.reader.clone(), self.data_dir.clone());
        // Ignore the quota if the store already exceeds it: either the store is full, or the quota
        // does not apply. In both cases, only the free disk space matters.
        let is_below = reader.usage().size_bytes < self.quota_bytes;
        let quota_bytes = if is_below { self.quota_bytes } else { u64::MAX };
        move || {
            let on_disk = DiskSpace::of(&data_dir).map_or(u64::MAX, |space| space.free_bytes);
            let usage = reader.usage();
            let free_bytes = on_disk.min(quota_bytes.saturating_sub(usage.size_bytes));
            Space { free_bytes, is_merging: usage.is_merging }
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Space {
    /// The number of bytes by which the store can still grow.
    free_bytes: u64,
    /// Whether the state engine is freeing the space of removed data.
    is_merging: bool,
}

impl Calculation {
    fn begin(
        mark: Slot,
        calculation: impl Future<Output = Option<Checksum>> + Send + 'static,
    ) -> Self {
        let checksum = Arc::<OnceLock<_>>::default();
        let result = Arc::clone(&checksum);
        let task = spawn(async move {
            let _ = result.set(calculation.await);
        });
        Self { mark, checksum, task }
    }

    fn progress(&self) -> Option<Progress> {
        // First check whether the task has ended, and only then look for its result. A task that
        // has ended without a result has panicked.
        let has_ended = self.task.is_finished();
        match self.checksum.get() {
            Some(checksum) => checksum.as_ref().map(|checksum| Progress::Done(checksum.value)),
            None => (!has_ended).then_some(Progress::Reading(())),
        }
    }
}

impl Drop for Calculation {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Calculates the checksum of one part of the data, starting after the key `after`. Reads the state
/// at the log position `mark`. Returns `None` on failure, for example if the history was compacted
/// after `mark`.
async fn calculate(
    group: GroupId,
    reader: Reader,
    mark: Slot,
    after: Bytes,
    turns: Option<Arc<Semaphore>>,
    space: impl Fn() -> Space,
) -> Option<Checksum> {
    let mut last = space();
    let free_bytes_min = last.free_bytes / FREE_SHARE;
    let begin = spawn_blocking(move || reader.checksum(mark, &after, PART_BYTES));
    let mut running = begin.await.ok()?.ok()?;
    loop {
        // The turn includes the pause. The semaphore serves the stores in the order of arrival.
        let _turn = match &turns {
            Some(turns) => timeout(TURN_WAIT_MAX, turns.acquire()).await.ok(),
            None => None,
        };
        let began = Instant::now();
        let step = spawn_blocking(move || {
            let step = running.advance(STEP_BYTES);
            (running, step)
        });
        let outcome: Result<Option<Checksum>, KvError>;
        (running, outcome) = step.await.ok()?;
        match outcome {
            Ok(None) => {
                let before = std::mem::replace(&mut last, space());
                // Stop if a merge has just begun. While this calculation runs, the merge cannot
                // free the replaced data that the calculation still reads. A merge that began
                // before the calculation is not affected: it frees only older data.
                let begins_merge = last.is_merging && !before.is_merging;
                if begins_merge || last.free_bytes < free_bytes_min {
                    return None;
                }
                sleep(REST * began.elapsed()).await;
            }
            Ok(checksum) => return checksum,
            Err(error) => {
                tracing::error!(
                    %group,
                    %error,
                    "the store failed while the members compared their data"
                );
                return None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use conclave_api::etcdserverpb::PutRequest;
    use conclave_consensus::{Ballot, Entry, Kind, ProposalId};
    use conclave_kv::{
        Machine, Options,
        command::{self, Revision},
    };
    use conclave_storage::{MemoryEngine, StateEngine as _, StateMachine as _};

    use super::*;

    /// A store with enough data for two steps of the calculation. The mark is in slot 3 of the log,
    /// after all writes.
    fn marked() -> Reader {
        let store = MemoryEngine::new().store(GroupId(1), 0).unwrap();
        let (mut machine, reader) = Machine::open(store, Options::default()).unwrap();
        let put = |key: &'static str| {
            let value = vec![0; STEP_BYTES].into();
            let put = PutRequest { key: key.into(), value, ..PutRequest::default() };
            command::put(Revision::Next, &put)
        };
        let entry = |(slot, payload)| {
            let (ballot, id) = (Ballot::term(1), ProposalId::NONE);
            Entry { slot: Slot(slot), ballot, kind: Kind::Command, id, payload }
        };
        let entries: Vec<_> = (1..).zip([put("a"), put("b"), command::mark()]).map(entry).collect();
        machine.apply(&entries, &|_| false, &mut Vec::new());
        reader
    }

    #[testbed::test]
    async fn a_calculation_rests_nine_times_as_long_as_it_works() {
        const WORK: Duration = Duration::from_millis(2);
        let (began, calls) = (Instant::now(), Cell::new(0));
        // Each step calls this function, which stands for its work.
        let space = || {
            conclave_platform::thread::sleep(WORK);
            calls.set(calls.get() + 1);
            Space { free_bytes: 100, is_merging: false }
        };
        calculate(GroupId(1), marked(), Slot(3), Bytes::new(), None, space)
            .await
            .expect("nothing stops it");
        let steps = calls.get() - 1;
        assert!(steps >= 2, "only {steps} steps for two MiB");
        assert!(began.elapsed() >= steps * 10 * WORK, "{steps} steps, {:?}", began.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn a_store_that_keeps_its_turn_stops_no_other() {
        let turns = Arc::new(Semaphore::new(1));
        let _stuck = turns.acquire().await.unwrap();
        let space = || Space { free_bytes: 100, is_merging: false };
        let other =
            calculate(GroupId(1), marked(), Slot(3), Bytes::new(), Some(Arc::clone(&turns)), space);
        assert!(timeout(100 * TURN_WAIT_MAX, other).await.unwrap().is_some());
    }

    #[tokio::test]
    async fn a_calculation_stops_only_if_it_prevents_the_engine_from_freeing_space() {
        let reader = marked();
        for (merges, left, is_complete) in [
            ([false, false], 100, true),
            ([false, false], 50, true),
            ([false, false], 49, false),
            ([false, true], 100, false),
            ([true, true], 100, true),
            ([true, false], 100, true),
        ] {
            let [first, later] = [(100, merges[0]), (left, merges[1])]
                .map(|(free_bytes, is_merging)| Space { free_bytes, is_merging });
            let space = Cell::new(first);
            let space = || space.replace(later);
            let checksum =
                calculate(GroupId(1), reader.clone(), Slot(3), Bytes::new(), None, space).await;
            assert_eq!(checksum.is_some(), is_complete, "{later:?} after {first:?}");
        }
    }
}

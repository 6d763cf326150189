//! Runs the `upkeep` thread, which gives the groups their regular chores, frees memory near the
//! budget, and returns unused memory to the operating system. The thread never uses a state machine
//! itself, so no group can block it.

use std::{
    cmp::Reverse,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use conclave_consensus::{GroupId, Time};
use conclave_fair::{Account, Memory};
use conclave_storage::scheduling;

use super::{apply::ApplyJob, clock, group::Group, shared::Shared};

/// Interval at which the thread hands out chores.
const SWEEP_EVERY: Duration = Duration::from_millis(250);
/// An idle group with loaded data is checked once in this many sweeps: reads can change its memory.
const IDLE_SWEEPS: u64 = 16;
/// Near the budget, a group unloads its data if nobody has used it for this many sweeps.
const UNLOAD_SWEEPS: u64 = 40;

#[derive(Debug)]
pub(super) enum UpkeepInput {
    MemoryFreed,
    /// A group pauses until this time.
    Rest(Time, GroupId),
}

/// Work for a group that no entry causes. Each chore includes `Check`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Chore {
    /// Count the memory, and start a checkpoint if one is due.
    Check,
    /// The regular turn to unload unused data.
    Unload,
    ShrinkCache,
    Checkpoint,
    UnloadEarly,
}

pub(super) fn run(shared: &Shared, unload_after: Option<Duration>) {
    let (mut inputs, mut resting) = (Vec::new(), Vec::<(Time, GroupId)>::new());
    let mut release = Release::default();
    let (mut sweeps, mut sweep_at) = (0, clock::now().after(SWEEP_EVERY));
    loop {
        let deadlines = resting.iter().map(|(until, _)| *until).chain(release.deadline());
        let wait = deadlines.fold(sweep_at, Time::min).since(clock::now());
        if !shared.upkeep.take(Some(wait), &mut inputs) {
            return;
        }
        let now = clock::now();
        for input in inputs.drain(..) {
            match input {
                UpkeepInput::MemoryFreed => release.plan(now),
                UpkeepInput::Rest(until, group) => resting.push((until, group)),
            }
        }
        for (_, group) in resting.extract_if(.., |(until, _)| *until <= now) {
            shared.applies.push(group, ApplyJob::Rested);
        }
        if sweep_at <= now {
            (sweeps, sweep_at) = (sweeps + 1, now.after(SWEEP_EVERY));
            sweep(shared, sweeps, unload_after);
        }
        if release.take_due(now) {
            let began = clock::now();
            scheduling::release_memory();
            release.rest(began, clock::now().since(began));
        }
    }
}

fn sweep(shared: &Shared, number: u64, unload_after: Option<Duration>) {
    // The id spreads the chores of the groups over a period.
    let is_due = |group: GroupId, period: u64| number.wrapping_add(group.0).is_multiple_of(period);
    let unload_sweeps =
        unload_after.map(|after| (after.div_duration_f64(SWEEP_EVERY).ceil() as u64).max(1));
    let watched = {
        let mut watched = shared.watched.lock();
        watched.retain(|id| {
            shared.groups.read(*id, |group| group.is_watched.load(Ordering::Relaxed)) == Some(true)
        });
        watched.clone()
    };
    let regular = |id: GroupId, group: &Arc<Group>| {
        if unload_sweeps.is_some_and(|period| is_due(id, period)) && group.is_isolated {
            return Some((id, Chore::Unload));
        }
        let is_loaded = || group.is_loaded.as_ref().is_none_or(|flag| flag.load(Ordering::Relaxed));
        let needs_check = watched.contains(&id)
            || is_due(id, IDLE_SWEEPS) && (unload_after.is_none() || is_loaded());
        needs_check.then_some((id, Chore::Check))
    };
    let (mut chores, mut excess_bytes) =
        (shared.groups.pick(regular), shared.budget.excess_bytes());
    let groups = if excess_bytes > 0 { shared.groups.all() } else { Vec::new() };
    chores.extend(relief(&groups.iter().map(|group| &group.account), &mut excess_bytes));
    if excess_bytes > 0 {
        let due =
            groups.iter().filter(|group| group.is_isolated && is_due(group.id, UNLOAD_SWEEPS));
        // Two turns in one sweep would make a busy group look unused.
        let due = due.filter(|group| !matches!(regular(group.id, group), Some((_, Chore::Unload))));
        chores.extend(due.map(|group| (group.id, Chore::UnloadEarly)));
    }
    shared
        .applies
        .push_unawaited(chores.into_iter().map(|(id, chore)| (id, ApplyJob::Chore(chore))));
}

/// Chooses chores that free `excess_bytes`: first caches and then unsaved changes, each with the
/// largest first. Leaves in `excess_bytes` what these chores cannot free.
fn relief<'a>(
    accounts: &(impl Iterator<Item = &'a Account> + Clone),
    excess_bytes: &mut usize,
) -> Vec<(GroupId, Chore)> {
    let mut chores = Vec::new();
    // The minimum sizes keep a lasting shortage from causing a stream of tiny checkpoints.
    for (memory, chore, bytes_min) in [
        (Memory::Cache, Chore::ShrinkCache, 64 << 10),
        (Memory::Unsaved, Chore::Checkpoint, 1 << 20),
    ] {
        if *excess_bytes == 0 {
            break;
        }
        let mut sizes: Vec<_> =
            accounts.clone().map(|account| (account.bytes_of(memory), account.id())).collect();
        sizes.sort_unstable_by_key(|size| Reverse(*size));
        for (bytes, id) in sizes {
            if *excess_bytes > 0 && bytes >= bytes_min {
                *excess_bytes = excess_bytes.saturating_sub(bytes);
                chores.push((GroupId(id), chore));
            }
        }
    }
    chores
}

/// Time after a checkpoint at which the thread returns the allocator's unused memory to the
/// operating system. The apply thread frees the memory of the saved changes during this time.
const RELEASE_AFTER: Duration = Duration::from_secs(1);
/// Maximum time for which further checkpoints postpone the release of memory.
const RELEASE_WAIT_MAX: Duration = Duration::from_secs(10);
/// After a release, the next one waits for this multiple of its duration.
const RELEASE_REST_FACTOR: u32 = 1_000;
/// Maximum wait after a slow release.
const RELEASE_REST_MAX: Duration = Duration::from_secs(60);

/// Decides when the thread returns unused memory to the operating system.
///
/// A release searches the whole heap, however little memory was freed. Meanwhile, other threads
/// cannot allocate. Many groups write many small checkpoints, so the thread waits for a pause
/// between the checkpoints. The releases of a large heap are also further apart.
#[derive(Debug, Default)]
struct Release {
    /// The time at which all freed memory can be released, and the latest time of the next release.
    /// `None` if there is nothing to release.
    planned: Option<(Time, Time)>,
    rests_until: Time,
}

impl Release {
    /// Records that a checkpoint or an idle group frees memory.
    fn plan(&mut self, now: Time) {
        let latest = self.planned.map_or(now.after(RELEASE_WAIT_MAX), |(_, latest)| latest);
        self.planned = Some((now.after(RELEASE_AFTER), latest));
    }

    fn deadline(&self) -> Option<Time> {
        self.planned.map(|(at, latest)| at.min(latest).max(self.rests_until))
    }

    /// Records the duration of a release that began at `began`.
    fn rest(&mut self, began: Time, took: Duration) {
        self.rests_until = began.after((took * RELEASE_REST_FACTOR).min(RELEASE_REST_MAX));
    }

    /// Whether the thread must release the memory now.
    fn take_due(&mut self, now: Time) -> bool {
        let is_due = self.deadline().is_some_and(|at| at <= now);
        let due = self.planned.take_if(|_| is_due);
        // This release comes too early for the last checkpoint, so another one must follow.
        if let Some((at, _)) = due.filter(|(at, _)| *at > now) {
            self.planned = Some((at, now.after(RELEASE_WAIT_MAX)));
        }
        due.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the times of the releases in the first 25 s, in units of 100 ms. A checkpoint ends
    /// at each of the given times. Each release takes `took_ms`.
    fn releases(checkpoints: impl IntoIterator<Item = u32>, took_ms: u64) -> Vec<u32> {
        let checkpoints: Vec<u32> = checkpoints.into_iter().collect();
        let mut release = Release::default();
        let is_due = |step: &u32| {
            let now = Time(0).after(Duration::from_millis(100) * *step);
            if checkpoints.contains(step) {
                release.plan(now);
            }
            let is_due = release.take_due(now);
            if is_due {
                release.rest(now, Duration::from_millis(took_ms));
            }
            is_due
        };
        (0..250).filter(is_due).collect()
    }

    #[test]
    fn the_largest_caches_shrink_before_the_largest_changes_are_saved() {
        let budget = conclave_fair::Budget::default();
        let _held = [
            (1, Memory::Cache, 1),
            (2, Memory::Cache, 2),
            (3, Memory::Unsaved, 9),
            (4, Memory::Unsaved, 5),
        ]
        .map(|(id, memory, mib)| budget.account(id).count(memory, mib << 20));
        let all = [
            (2, Chore::ShrinkCache),
            (1, Chore::ShrinkCache),
            (3, Chore::Checkpoint),
            (4, Chore::Checkpoint),
        ]
        .map(|(id, chore)| (GroupId(id), chore));
        for (excess_mib, chores, left_mib) in [(0, 0, 0), (2, 1, 0), (4, 3, 0), (20, 4, 3)] {
            let mut excess_bytes = excess_mib << 20;
            assert_eq!(relief(&budget.accounts().iter(), &mut excess_bytes), all[..chores]);
            assert_eq!(excess_bytes, left_mib << 20);
        }
    }

    #[test]
    fn memory_is_released_in_a_pause_between_checkpoints() {
        assert_eq!(releases([0, 20, 25, 30], 1), [10, 40]);
    }

    #[test]
    fn checkpoints_without_a_pause_postpone_the_release_only_for_a_limited_time() {
        assert_eq!(releases((0..=200).step_by(5), 1), [100, 200, 210]);
    }

    #[test]
    fn slow_releases_are_rare_but_the_last_checkpoint_gets_one() {
        assert_eq!(releases((0..=100).step_by(20), 8), [10, 90, 170]);
    }
}

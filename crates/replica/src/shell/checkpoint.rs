//! Runs the `checkpoint` thread, which writes checkpoints to disk. The thread also returns unused
//! memory to the operating system.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use conclave_consensus::Time;
use conclave_storage::{Job, scheduling};

use super::{Fatal, apply::ApplyJob, clock, group::Group, shared::Shared};
use crate::{CheckpointOutcome, isolation};

#[derive(Debug)]
pub(super) enum CheckpointInput {
    Write(CheckpointJob),
    /// An idle group has freed memory.
    MemoryFreed,
}

#[derive(Debug)]
pub(super) struct CheckpointJob {
    pub(super) group: Arc<Group>,
    pub(super) job: Box<dyn Job>,
}

/// Time after a checkpoint at which the thread returns the allocator's unused memory to the
/// operating system. The apply thread frees the memory of the saved changes during this time.
const RELEASE_AFTER: Duration = Duration::from_secs(1);
/// Maximum time for which further checkpoints postpone the release of memory.
const RELEASE_WAIT_MAX: Duration = Duration::from_secs(10);

/// Decides when the thread returns unused memory to the operating system.
///
/// A release searches the whole heap, however little memory was freed. Many groups write many small
/// checkpoints, so the thread waits for a pause between the checkpoints.
#[derive(Debug, Default)]
struct Release {
    /// The time at which all freed memory can be released, and the latest time of the next release.
    /// `None` if there is nothing to release.
    planned: Option<(Time, Time)>,
}

impl Release {
    /// Records that a checkpoint or an idle group frees memory.
    fn plan(&mut self, now: Time) {
        let latest = self.planned.map_or(now.after(RELEASE_WAIT_MAX), |(_, latest)| latest);
        self.planned = Some((now.after(RELEASE_AFTER), latest));
    }

    fn deadline(&self) -> Option<Time> {
        self.planned.map(|(at, latest)| at.min(latest))
    }

    /// Whether the thread must release the memory now.
    fn take_due(&mut self, now: Time) -> bool {
        let due = self.planned.take_if(|(at, latest)| *at <= now || *latest <= now);
        // This release comes too early for the last checkpoint, so another one must follow.
        if let Some((at, _)) = due.filter(|(at, _)| *at > now) {
            self.planned = Some((at, now.after(RELEASE_WAIT_MAX)));
        }
        due.is_some()
    }
}

/// Writes checkpoints, one at a time.
pub(super) fn run(shared: &Arc<Shared>) {
    scheduling::run_at_low_priority();
    let (mut taken, mut waiting) = (Vec::new(), VecDeque::new());
    let mut release = Release::default();
    loop {
        let wait = if waiting.is_empty() {
            release.deadline().map(|at| at.since(clock::now()))
        } else {
            Some(Duration::ZERO)
        };
        let is_open = shared.checkpoints.take(wait, &mut taken);
        for input in taken.drain(..) {
            match input {
                CheckpointInput::Write(job) => waiting.push_back(job),
                CheckpointInput::MemoryFreed => release.plan(clock::now()),
            }
        }
        if !is_open {
            // The shell is stopping. Skip the checkpoints of groups that were added to the running
            // shell, because there can be thousands of them, and a shutdown must be quick.
            waiting.retain(|job| !job.group.is_isolated);
        }
        if let Some(CheckpointJob { group, job }) = next(&mut waiting) {
            let began = clock::now();
            let outcome = isolation::run(group.is_isolated, || CheckpointOutcome::of(job));
            if !group.is_isolated
                && let Some(CheckpointOutcome::Failed(source)) = outcome
            {
                return shared.halt(Fatal::State { group: group.id, source });
            }
            if matches!(outcome, Some(CheckpointOutcome::Durable)) {
                if let Some(observer) = &shared.observer {
                    observer.checkpointed(group.id, clock::now().since(began));
                }
                release.plan(clock::now());
            }
            shared.applies.push(ApplyJob::CheckpointEnded { group: group.id, outcome });
        } else if !is_open {
            return;
        }
        if release.take_due(clock::now()) {
            scheduling::release_memory();
        }
    }
}

/// Removes and returns the next job. The shell's initial groups have priority over groups that were
/// added later. Without this priority, the checkpoint of an initial group could wait behind
/// thousands of other jobs. After such a long wait, the group would stop applying entries.
fn next(waiting: &mut VecDeque<CheckpointJob>) -> Option<CheckpointJob> {
    let place = waiting.iter().position(|job| !job.group.is_isolated);
    waiting.remove(place.unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the times of the releases in the first 25 s, in units of 100 ms. A checkpoint ends
    /// at each of the given times.
    fn releases(checkpoints: impl IntoIterator<Item = u32>) -> Vec<u32> {
        let checkpoints: Vec<u32> = checkpoints.into_iter().collect();
        let mut release = Release::default();
        let is_due = |step: &u32| {
            let now = Time(0).after(Duration::from_millis(100) * *step);
            if checkpoints.contains(step) {
                release.plan(now);
            }
            release.take_due(now)
        };
        (0..250).filter(is_due).collect()
    }

    #[test]
    fn memory_is_released_in_a_pause_between_checkpoints() {
        assert_eq!(releases([0, 20, 25, 30]), [10, 40]);
    }

    #[test]
    fn checkpoints_without_a_pause_postpone_the_release_only_for_a_limited_time() {
        assert_eq!(releases((0..=200).step_by(5)), [100, 200, 210]);
    }
}

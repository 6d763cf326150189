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
/// operating system. Returning memory after every small checkpoint would be too expensive.
const RELEASE_AFTER: Duration = Duration::from_secs(1);

/// Writes checkpoints, one at a time.
pub(super) fn run(shared: &Arc<Shared>) {
    scheduling::run_at_low_priority();
    let (mut taken, mut waiting) = (Vec::new(), VecDeque::new());
    // The time at which to return unused memory to the operating system. `None` if no checkpoint
    // and no idle group has freed memory since the last time.
    let mut release_at = None;
    loop {
        let wait = if waiting.is_empty() {
            release_at.map(|at: Time| at.since(clock::now()))
        } else {
            Some(Duration::ZERO)
        };
        let is_open = shared.checkpoints.take(wait, &mut taken);
        for input in taken.drain(..) {
            match input {
                CheckpointInput::Write(job) => waiting.push_back(job),
                CheckpointInput::MemoryFreed => release_at = release_at.or(Some(clock::now())),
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
                release_at.get_or_insert(began.after(RELEASE_AFTER));
            }
            shared.applies.push(ApplyJob::CheckpointEnded { group: group.id, outcome });
        } else if !is_open {
            return;
        }
        if release_at.take_if(|at| *at <= clock::now()).is_some() {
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

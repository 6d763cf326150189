//! Runs the `checkpoint` threads, which write checkpoints to disk. A group has at most one
//! checkpoint at a time, and is in the pool only for this checkpoint.

use std::sync::Arc;

use conclave_platform::thread::{Work, charge};
use conclave_storage::{
    Job,
    scheduling::{self, Progress},
};

use super::{
    Fatal, apply::ApplyJob, clock, group::Group, pool::Next, shared::Shared, upkeep::UpkeepInput,
};
use crate::{CheckpointOutcome, Length, Turn, isolation};

/// One thread for each [`Length`].
pub(super) const THREADS: usize = 3;

#[derive(Debug)]
pub(super) struct Checkpoint {
    group: Arc<Group>,
    job: Option<Box<dyn Job>>,
    length: Length,
    /// The size of the changes that the job writes.
    bytes: usize,
    /// `None` unless the job has run to its end.
    outcome: Option<CheckpointOutcome>,
}

pub(super) fn add(
    shared: &Shared,
    group: Arc<Group>,
    job: Box<dyn Job>,
    length: Length,
    bytes: usize,
) {
    let checkpoint =
        Checkpoint { group: Arc::clone(&group), job: Some(job), length, bytes, outcome: None };
    shared.checkpoints.add(group, checkpoint);
}

pub(super) fn run(shared: &Shared, thread: usize) {
    scheduling::run_at_low_priority();
    shared.checkpoints.run(
        thread,
        |turn, of, _| {
            shared.vitals.watch_checkpoint(thread, |progress| of.write(shared, turn, progress))
        },
        |of| of.report(shared),
    );
}

impl Checkpoint {
    fn write(&mut self, shared: &Shared, turn: &Turn, progress: &Progress) -> Next {
        let Self { group, job, length, bytes, outcome } = self;
        // A shutdown must be quick, and there can be thousands of isolated groups.
        if shared.checkpoints.is_closed() && group.is_isolated {
            return Next::Sleep;
        }
        let Some(job) = job.take_if(|_| *length <= turn.length_max) else {
            return Next::Work(*length);
        };
        let began = clock::now();
        charge(Work::State, || *bytes);
        *outcome =
            progress.count(|| isolation::run(group.is_isolated, || CheckpointOutcome::of(job)));
        if matches!(outcome, Some(CheckpointOutcome::Durable)) {
            if let Some(observer) = &shared.observer {
                observer.checkpointed(group.id, clock::now().since(began));
            }
            shared.upkeep.push(UpkeepInput::MemoryFreed);
        }
        Next::Leave
    }

    fn report(self, shared: &Shared) {
        let group = self.group.id;
        match self.outcome {
            Some(CheckpointOutcome::Failed(source)) if !self.group.is_isolated => {
                shared.halt(Fatal::State { group, source });
            }
            outcome => shared.applies.push(group, ApplyJob::CheckpointEnded(outcome)),
        }
    }
}

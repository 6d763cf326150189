//! Runs the job of a checkpoint, and decides what its result means.

use conclave_storage::{Job, StateError};

/// The result of a job from [`Applier::due_checkpoint`](crate::Applier::due_checkpoint).
#[derive(Debug)]
pub enum CheckpointOutcome {
    /// The checkpoint is on the disk. Call [`Applier::checkpointed`](crate::Applier::checkpointed).
    Durable,
    /// The disk is full. Pass this copy of the job to
    /// [`Applier::postpone`](crate::Applier::postpone).
    Postponed(Box<dyn Job>),
    /// The job has failed and cannot run again, so the group must stop.
    Failed(StateError),
}

impl CheckpointOutcome {
    /// Runs the job. The call waits for the disk.
    #[must_use]
    pub fn of(job: Box<dyn Job>) -> Self {
        let again = job.again();
        match (job.run(), again) {
            (Ok(()), _) => Self::Durable,
            (Err(StateError::Full), Some(job)) => Self::Postponed(job),
            (Err(error), _) => Self::Failed(error),
        }
    }
}

//! Adds groups to a running shell, stops groups, and creates and destroys their logs.

use std::sync::Arc;

use conclave_consensus::{GroupId, LogOp, SnapshotMeta};
use conclave_storage::{HOST_GROUP, is_destroyed};
use tokio::sync::oneshot;

use super::{
    GroupEnd, GroupSetup, Handle, SetupError,
    log::{Departure, LogJob},
    setup,
    shared::{Added, ShellInput},
};
use crate::Applier;

/// The reason why a group was not added.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddError {
    /// The data of the group is inconsistent.
    #[error(transparent)]
    Setup(#[from] SetupError),
    /// The shell already has this group. Even if a group has ended by itself, the shell keeps it
    /// until [`Handle::stop_group`] is called.
    #[error("the node already has group {0}: stop it first")]
    Exists(GroupId),
    /// The group's log is destroyed.
    #[error("the log of group {0} is destroyed, so this replica can never start again")]
    Destroyed(GroupId),
    /// The shell is stopping.
    #[error("the node is shutting down")]
    Stopped,
}

/// The reason why the log of a stopped group was not changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DestroyError {
    /// The shell has the group. Call [`Handle::stop_group`] first.
    #[error("the node still has group {0}: stop it first")]
    Exists(GroupId),
    /// [`Handle::forget_log`] was called, but the log is not destroyed.
    #[error("the log of group {0} is not destroyed")]
    NotDestroyed(GroupId),
    /// The log already exists, and is not empty.
    #[error("the log of group {0} is not empty")]
    NotEmpty(GroupId),
    /// The shell is stopping.
    #[error("the node is shutting down")]
    Stopped,
}

impl Handle {
    /// Adds a group to the running shell. If this group fails, the other groups continue, and
    /// [`ended`](Self::ended) reports the failure. In contrast, the failure of a group passed to
    /// [`Prepared::new`](super::Prepared::new) stops the whole shell.
    ///
    /// If the group ran before in this process, boot its core with another random seed. With the
    /// same seed, the core could accept a late answer to a message from its earlier run.
    ///
    /// # Errors
    /// See [`AddError`].
    pub async fn add_group(&self, setup: GroupSetup) -> Result<(), AddError> {
        let shared = &self.shared;
        setup::check_group(shared.node, &setup)?;
        let group = shared.create_group(&setup, true);
        if group.id == HOST_GROUP || !shared.groups.add(&group) {
            return Err(AddError::Exists(group.id));
        }
        // This check cannot race with `destroy_log`: the group's id is now in use, so `destroy_log`
        // would fail.
        if is_destroyed(&shared.log().state(group.id)) {
            shared.groups.remove(&group);
            return Err(AddError::Destroyed(group.id));
        }
        let needs_first_state = setup.needs_first_state();
        let GroupSetup { core, machine, state, .. } = setup;
        if let Some(greetings) = shared.greetings.get() {
            greetings.add_replica(&*core);
        }
        let generation = state.generation;
        let applier = Applier::new(machine, state, shared.checkpoint).spread(group.id);
        let (answer, is_added) = oneshot::channel();
        let applier = Box::new(applier);
        let added = Added {
            group: Arc::clone(&group),
            core,
            generation,
            needs_first_state,
            applier,
            answer,
        };
        shared.inbox.push(ShellInput::Add(Box::new(added)));
        is_added.await.map_err(|_| {
            shared.groups.remove(&group);
            AddError::Stopped
        })
    }

    /// Stops a group on this node. When the call returns, no thread of the shell uses the group's
    /// state machine or the group's state. Callers that wait for an answer from the group get the
    /// error `Stopped`. Does nothing if the shell does not have the group.
    ///
    /// If the whole shell is stopping, the call returns without waiting for the threads. In that
    /// case, [`Shell::stop`](super::Shell::stop) waits for the threads.
    pub async fn stop_group(&self, group: GroupId) {
        let shared = &self.shared;
        let Some(group) = shared.groups.read(group, Arc::clone) else { return };
        shared.end(&group, GroupEnd::Stopped);
        group.ended().await;
        shared.groups.remove(&group);
    }

    /// Waits until the group has ended on this node, and returns the reason. When the call returns,
    /// no thread of the shell uses the group's state any more. If a group ends by itself, the
    /// reason stays available until [`stop_group`](Self::stop_group) is called.
    pub async fn ended(&self, group: GroupId) -> GroupEnd {
        match self.shared.groups.read(group, Arc::clone) {
            Some(group) => group.ended().await,
            None => GroupEnd::Stopped,
        }
    }

    /// Durably destroys the log of a stopped group. All entries and promises of the replica are
    /// gone, and the replica can never start again from this log. Does nothing if the log is
    /// already destroyed. If the disk is full, the call can wait for free space.
    ///
    /// # Errors
    /// See [`DestroyError`].
    pub async fn destroy_log(&self, group: GroupId) -> Result<(), DestroyError> {
        self.change_log(group, |answer| Departure::Destroy { group, answer }).await
    }

    /// Removes the tombstone that `destroy_log` left for a group. The tombstone prevents the
    /// replica from starting again, so call this only when nothing can start the replica any more.
    /// The removal is not durable immediately: if the node restarts soon after the call, repeat the
    /// call.
    ///
    /// # Errors
    /// See [`DestroyError`].
    pub async fn forget_log(&self, group: GroupId) -> Result<(), DestroyError> {
        let forget = |answer| Departure::Forget { group, answer };
        let is_forgotten = self.change_log(group, forget).await?;
        if is_forgotten { Ok(()) } else { Err(DestroyError::NotDestroyed(group)) }
    }

    /// Durably creates the log of a stopped group. The log begins directly after the last slot of
    /// `snapshot`. After this call, write the snapshot to the group's state, and then add the
    /// group.
    ///
    /// # Errors
    /// See [`DestroyError`].
    pub async fn begin_log(
        &self,
        group: GroupId,
        snapshot: SnapshotMeta,
    ) -> Result<(), DestroyError> {
        let snapshot = Box::new(snapshot);
        let begin = |answer| Departure::Begin { group, snapshot, answer };
        let has_begun = self.change_log(group, begin).await?;
        if has_begun { Ok(()) } else { Err(DestroyError::NotEmpty(group)) }
    }

    /// Appends operations to the log of a group that does not run, and syncs them.
    ///
    /// # Errors
    /// Fails if the node has the group, or is stopping.
    #[doc(hidden)]
    pub async fn append_log(&self, group: GroupId, ops: Vec<LogOp>) -> Result<(), DestroyError> {
        self.change_log(group, |answer| Departure::Append { group, ops, answer }).await
    }

    /// Reserves the id of a stopped group, and passes a job for its log to the log thread. That
    /// thread releases the id when the job is complete.
    async fn change_log<T>(
        &self,
        group: GroupId,
        job: impl FnOnce(oneshot::Sender<T>) -> Departure,
    ) -> Result<T, DestroyError> {
        if group == HOST_GROUP || !self.shared.groups.reserve(group) {
            return Err(DestroyError::Exists(group));
        }
        let (answer, done) = oneshot::channel();
        self.shared.logs.push(LogJob::Depart(job(answer)));
        done.await.map_err(|_| DestroyError::Stopped)
    }
}

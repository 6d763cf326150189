//! The end of a group on this node.
//!
//! A group ends on this node if a caller stops the group, if the membership no longer contains this
//! node's replica, or if the group fails. In each case, the threads of the shell end their work for
//! the group in this order:
//! 1. The host's task stops passing inputs to the core, and answers all waiting requests with an
//!    error.
//! 2. The log thread makes the last operations durable.
//! 3. The group leaves the apply threads, after a running checkpoint has ended.
//! 4. The catch-up thread drops the snapshot transfers and the state machine.
//!
//! Each thread first passes on all earlier results of the group, and then the [`Ending`]. So if the
//! group is added again later, the group gets no results from its earlier run.

use std::sync::Arc;

use conclave_storage::StateError;

use super::group::Group;

/// The reason why a group has ended on this node.
#[derive(Clone, Debug, thiserror::Error)]
pub enum GroupEnd {
    /// The committed membership of the group no longer contains this node's replica. The replica's
    /// data can be deleted.
    #[error("this member was removed from the group")]
    Removed,
    /// The core found a violated invariant.
    #[error("the group broke an invariant: {0}")]
    Broken(&'static str),
    /// The state engine failed.
    #[error("the state of the group failed: {0}")]
    State(StateError),
    /// A component of the group, such as its core or its state machine, panicked.
    #[error("the {0} of the group panicked")]
    Panicked(&'static str),
    /// The group or the whole shell was stopped, or the shell does not have this group.
    #[error("the group was stopped")]
    Stopped,
}

impl From<StateError> for GroupEnd {
    fn from(error: StateError) -> Self {
        Self::State(error)
    }
}

/// A group that must end, and the reason. Each thread ends its work for the group, and passes this
/// value to the next thread.
#[derive(Debug)]
pub(super) struct Ending {
    pub(super) group: Arc<Group>,
    pub(super) why: GroupEnd,
}

impl Ending {
    /// Reports the end of the group, after the last thread has ended its work for the group.
    pub(super) fn finish(self) {
        self.group.end(self.why);
    }
}

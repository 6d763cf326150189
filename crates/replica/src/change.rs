//! Errors of membership changes.

use conclave_consensus::{ChangeError, NodeId};

use crate::ProposeError;

/// The reason why a membership change was not made, or why its outcome is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReconfigureError {
    /// This node does not lead the group, and nodes do not forward membership changes. The request
    /// had no effect.
    #[error("this node does not lead the group{}", leader_hint(.leader))]
    NotLeader {
        /// The leader's node, if known.
        leader: Option<NodeId>,
    },
    /// The leader has not committed an entry of its own term yet. The request had no effect.
    #[error("the new leader has not committed an entry yet: try again later")]
    NotServing,
    /// Another membership change is running. The request had no effect.
    #[error("another membership change is not complete: wait for its end")]
    InProgress,
    /// The learner has not caught up enough to become a voter. The request had no effect.
    #[error("the learner has not caught up yet: try again later")]
    LearnerNotReady,
    /// The change is impossible.
    #[error(transparent)]
    Change(#[from] ChangeError),
    /// The outcome is unknown. The change may already have taken effect, may take effect later, or
    /// may never take effect.
    #[error(
        "it is not known whether the membership changes: read the members before you try again"
    )]
    Unknown,
    /// The leader changed. The request had no effect.
    #[error("the leader changed before it handled the request: try again")]
    Dropped,
    /// This node does not run the group.
    #[error("this node does not have the group")]
    NoGroup,
    /// The node is shutting down. It is unknown whether the request took effect.
    #[error("the node is shutting down")]
    Stopped,
    /// Too many requests are pending. The request had no effect.
    #[error("too many requests are waiting: try again later")]
    Busy,
}

/// Names the node that can handle the request, if the leader is known.
fn leader_hint(leader: &Option<NodeId>) -> String {
    leader.map_or_else(String::new, |leader| format!(": send the request to node {leader}"))
}

/// A membership change is a proposal, so it can fail for the same reasons as other proposals.
impl From<ProposeError> for ReconfigureError {
    fn from(why: ProposeError) -> Self {
        match why {
            ProposeError::Busy => Self::Busy,
            ProposeError::NoLeader => Self::NotLeader { leader: None },
            ProposeError::LeaderChanged | ProposeError::TooLarge => Self::Dropped,
            ProposeError::Unknown => Self::Unknown,
            ProposeError::NoGroup => Self::NoGroup,
            ProposeError::Stopped => Self::Stopped,
        }
    }
}

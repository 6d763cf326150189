//! The reasons why a [`Shell`](super::Shell) stops by itself.

use conclave_consensus::GroupId;

/// The reason why a [`Shell`](super::Shell) has stopped by itself. The process must not continue:
/// either an invariant is violated, or the node does not know which data is durable.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Fatal {
    /// The log failed.
    #[error(transparent)]
    Log(#[from] conclave_storage::LogError),
    /// The state engine failed.
    #[error("the state of group {group} failed: {source}")]
    State {
        /// The id of the group.
        group: GroupId,
        /// The error of the state engine.
        r#source: conclave_storage::StateError,
    },
    /// A core found a violated invariant.
    #[error("group {group} broke an invariant: {why}")]
    Broken {
        /// The id of the group.
        group: GroupId,
        /// The violated invariant.
        why: &'static str,
    },
    /// The committed membership of a group no longer contains this node's replica. The replica's
    /// data can be deleted.
    #[error("this member was removed from the cluster")]
    Removed {
        /// The id of the group.
        group: GroupId,
    },
    /// Another node knows this node's replicas with another log.
    #[error(
        "other nodes know this node's replicas with another log, so the replicas have forgotten \
         their votes; start the node with its own directory, or remove its replicas from their \
         groups and add it with a new node id"
    )]
    LogReplaced,
    /// A thread or a background task panicked.
    #[error("the thread {0} panicked")]
    Panicked(&'static str),
}

//! The settings of a [`Shell`](super::Shell), which runs the groups of a node in several threads.

use std::{fmt, sync::Arc, time::Duration};

use conclave_consensus::{Entry, Epoch, GroupId, NodeId};
use conclave_fair::Budget;

use crate::{CheckpointPolicy, HostConfig};

/// The settings of a [`Shell`](super::Shell).
#[derive(Clone, Debug)]
pub struct ShellConfig {
    /// The settings of the host.
    pub host: HostConfig,
    /// Determines when checkpoints are taken.
    pub checkpoint: CheckpointPolicy,
    /// Maximum number of unanswered proposals from this node's clients. Further proposals are
    /// refused as busy. A group that was added to the running shell can use at most half of this
    /// limit, so that other groups can still propose. Each group can have a 32nd of this number
    /// even above the limit. Default 8,192.
    pub proposals_max: usize,
    /// Maximum number of linearizable reads that can wait in a group. Further reads are refused as
    /// busy. Default 16,384.
    pub reads_max: usize,
    /// Maximum number of received batches that can wait for the host. A batch contains the packets
    /// that arrived together from one node. The shell drops further packets. Default 4,096.
    pub packets_max: usize,
    /// Maximum rate at which this node sends snapshots, in bytes per second. All fetching nodes
    /// share this limit. `None`, the default, means no limit. Allow at least 100 KiB per second for
    /// each fetching node. At a much lower rate, a piece of about 1 MiB takes longer than 60 times
    /// [`HostConfig::piece_timeout`], and the fetch gives up.
    pub serve_bytes_per_second: Option<u64>,
    /// Idle time after which a group may [unload](conclave_storage::StateMachine::unload) its data.
    /// The actual delay can be up to twice as long. This setting affects only groups that were
    /// added to the running shell. `None`, the default, means that no group unloads its data.
    ///
    /// If such a group has no new entries and no unsaved changes for about `3 * unload_after`, it
    /// also cuts its log to the last 128 entries. The log is cut only if all other nodes of the
    /// group send heartbeats ([`HostConfig::alive_every`]).
    pub unload_after: Option<Duration>,
    /// Receives events of the groups, for example for metrics.
    pub observer: Option<Arc<dyn ShellObserver>>,
    /// The memory budget of the node. The account with the id of a group has the group's weight,
    /// and records what the group uses. By default, the memory has no limit.
    pub budget: Budget,
    /// Groups whose work goes before the work of all other groups. Their load must be small.
    /// Default: none.
    pub urgent_groups: Vec<GroupId>,
}

/// Receives events of the groups, for example for metrics. The shell's threads call the observer,
/// so the observer must return quickly.
pub trait ShellObserver: Send + Sync + fmt::Debug {
    /// Called after a checkpoint of a group is durable. `took` is the duration of the checkpoint.
    fn checkpointed(&self, group: GroupId, took: Duration);

    /// Called when this node learns that entries of a group are chosen, before it applies them. The
    /// default does nothing.
    fn chosen(&self, _group: GroupId, _entries: &[Entry]) {}

    /// Called with the time that a batch of entries took to apply.
    #[doc(hidden)]
    fn entries_applied(&self, _took: Duration) {}
}

impl ShellConfig {
    /// The default settings for a node. `epoch` is the result of
    /// [`begin_epoch`](crate::begin_epoch).
    #[must_use]
    pub fn of(node: NodeId, epoch: Epoch) -> Self {
        Self {
            host: HostConfig::of(node, epoch),
            checkpoint: CheckpointPolicy::default(),
            proposals_max: 8_192,
            reads_max: 16_384,
            packets_max: 4_096,
            serve_bytes_per_second: None,
            unload_after: None,
            observer: None,
            budget: Budget::default(),
            urgent_groups: Vec::new(),
        }
    }
}

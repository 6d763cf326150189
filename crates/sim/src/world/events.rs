//! The events of a cluster with one store.

use conclave_consensus::{Ballot, ReplicaId};

use super::{
    OneStore, serving::ServingEvent, sessions::SessionEvent, watchers::WatcherEvent,
    watching::WatchEvent,
};
use crate::{cluster, history::Ending};

/// Identifies an operation by its index in the history.
pub(crate) type Op = usize;

/// An event on a node.
#[derive(Clone, Debug)]
pub(crate) enum NodeEvent {
    /// A client's request arrives.
    Request { op: Op },
    /// An event for the watches that the node serves.
    Watch(WatchEvent),
    /// An event for the sessions that the node serves.
    Serving(ServingEvent),
    /// The node that leads in `ballot` compares the size of its store with the quota.
    Quota { ballot: Ballot },
}

#[derive(Clone, Debug)]
pub(crate) enum Event {
    /// An event for one process of a node. `life` is the number of that process, or 0 for the
    /// current process. The event has no effect if the process has ended.
    At { node: u64, life: u64, event: NodeEvent },
    /// Cuts the power of `node`, or of all nodes if `all` is true. `life` is the number of a
    /// process on `node`. The event has no effect if this process has ended.
    Ambush { node: u64, life: u64, all: bool },
    /// A client sends its next request.
    Think { client: u32 },
    /// A client learns the outcome of its operation.
    Reply { op: Op, ending: Ending },
    /// A client stops waiting for an answer.
    GiveUp { op: Op },
    /// An event for a client with watches.
    Watcher { watcher: u32, event: WatcherEvent },
    /// An event for a session.
    Session { session: u32, event: SessionEvent },
    /// A replica is started on a node.
    Adopt { node: u64, replica: ReplicaId },
    /// The node of a removed replica is wiped.
    Retire { node: u64, replica: ReplicaId },
    /// The operator asks `node` for a membership change, if `node` is a leader. With `None`, the
    /// operator asks every leader.
    Change { node: Option<u64> },
    /// The nodes in `leaving` are cut off from all other nodes and lose power.
    Sever { leaving: Vec<u64> },
}

impl From<Event> for cluster::Event<OneStore> {
    fn from(event: Event) -> Self {
        Self::Scenario(event)
    }
}

//! The events of the simulation, and the state that all nodes share.

use bytes::Bytes;
use conclave_catalog::Action;
use conclave_consensus::{GroupId, ProposalId, Slot};
use conclave_kv::feature::Feature;
use conclave_replica::ProposeError;
use conclave_transport::Lane;
use tokio::sync::oneshot::Sender;

use super::{
    Counters,
    across::{AcrossEvent, AcrossTask, ClientEvent},
    archive::Archiving,
    members::Members,
};
use crate::{
    clock::SimTime,
    cluster::{self, Job},
    rng::Rng,
};

pub(super) type Context = cluster::Context<ManyStores>;

/// What a node does after a group has answered its request.
#[derive(Debug)]
pub(super) enum Task {
    /// Nothing waits for the answer.
    Nothing,
    /// A client's write, with its index in the history of its store.
    Write(usize),
    /// The report that the node has destroyed its replica of this group.
    Report(GroupId),
    /// A change that the catalog's leader makes to the catalog.
    Keep,
    /// An asynchronous task waits for the answer. The answer to a barrier is empty.
    Wake(Sender<Result<Bytes, ProposeError>>),
    /// The first read barrier on the catalog after a boot. After this barrier, the node's copy of
    /// the catalog is up to date.
    Confirm,
    /// A step of a client's request.
    Across(AcrossTask),
}

/// A proposal whose outcome this node waits for.
#[derive(Debug)]
pub(super) struct Proposed {
    pub(super) group: GroupId,
    pub(super) payload: Bytes,
    /// Deadline for retries of the proposal. The node retries only if the command certainly had no
    /// effect.
    pub(super) until: SimTime,
    pub(super) task: Task,
}

/// A node that waits for an answer.
#[derive(Clone, Copy, Debug)]
pub(super) struct Asker {
    pub(super) machine: u64,
    pub(super) life: u64,
    pub(super) request: u64,
}

/// A request of an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wish {
    /// Creates a store with this name.
    Create(&'static str),
    /// Deletes the store with this group id.
    Delete(GroupId),
    /// Restores the deleted store with this group id.
    Restore(GroupId),
    /// Removes the data of the deleted store with this group id, before the retention time ends.
    Purge(GroupId),
    /// Starts or ends the drain of the given node. While a node drains, its replicas move to other
    /// nodes.
    Drain(u64, bool),
    /// Changes the number of replicas of the store with this group id.
    Resize(GroupId),
}

/// An event on a node.
#[derive(Debug)]
pub(super) enum NodeEvent {
    /// The node starts its replica of the catalog.
    OpenCatalog,
    /// For each group that has changed, the node checks whether it must start or destroy a replica.
    Tend,
    /// This node's replica was removed from the group, and the group no longer needs this replica.
    Released(GroupId),
    /// The node has finished an action for this group (see `Act`). The node checks whether the
    /// group needs another action.
    Look(GroupId),
    /// The node carries out an action for a group, such as starting or destroying its replica. The
    /// action comes from the catalog's *steward*, which decides which replicas a node runs.
    Act(GroupId, Action),
    /// The node does its duties for the stores that it leads.
    Lead,
    /// The node does its next duty as the catalog's leader. If the value is true, the node starts
    /// again with the first duty.
    Keep(bool),
    /// The node learns about changes of the cluster's members.
    Learn,
    /// A proposal has ended with the given outcome.
    Done(Proposed, Result<Bytes, ProposeError>),
    /// The node no longer waits for the outcome of a proposal.
    GiveUp(ProposalId),
    /// The node proposes a command again.
    Propose(Proposed),
    /// The node requests a read barrier.
    Barrier(GroupId, Task),
    /// The node's state has reached the slot of a read barrier.
    Confirmed(Task),
    /// A client writes to the store with this name.
    Write(&'static str),
    /// A request of an operator arrives.
    Ask(Wish),
    /// An event of a client's request.
    Across(AcrossEvent),
}

#[derive(Debug)]
pub(super) enum Event {
    /// An event on a node. Each start of a node creates a new, numbered process. `life` is the
    /// number of the process that gets the event, or 0 for the current process.
    At { machine: u64, life: u64, event: NodeEvent },
    /// A power cut shows that the disk of a machine has falsely confirmed a write.
    Reveal { machine: u64 },
    /// A machine returns with an empty disk.
    Replace { machine: u64 },
    /// The state of one replica gets damaged.
    Damage,
    /// A new member begins to vote.
    Promote { node: u64 },
    /// A client sends a write.
    Write,
    /// An operator sends a request.
    Operate,
    /// An event for the clients.
    Client(ClientEvent),
    /// The watch with this index takes its next step.
    Watch(usize),
    /// A store may reach its quota, or have room again. These events have their own random
    /// numbers.
    Quota(Rng),
    /// An operator creates, deletes or purges a temporary store. These events have their own
    /// random numbers.
    Temporary(Rng),
}

impl From<Event> for cluster::Event<ManyStores> {
    fn from(event: Event) -> Self {
        Self::Scenario(event)
    }
}

/// The state that the nodes and their users share. The engine of the [`Context`] runs the catalog.
pub(super) struct ManyStores {
    pub(super) counters: Counters,
    pub(super) members: Members,
    /// The value of the next write.
    pub(super) values: u64,
    /// Whether clients run transactions over several stores.
    pub(super) has_transactions: bool,
    /// Whether nodes unload stores from memory.
    pub(super) unloads_stores: bool,
    /// Operators choose a store's number of replicas from this list. The value 0 means the default
    /// number.
    pub(super) replica_counts: &'static [u32],
    pub(super) archive: Option<Archiving>,
}

impl ManyStores {
    /// The feature level at which a store begins.
    pub(super) fn first_level(&self) -> u32 {
        let feature = if self.has_transactions { Feature::Transactions } else { Feature::Stores };
        feature.level()
    }
}

impl Context {
    /// Schedules an event on a node after a random delay. `mean` is the average delay.
    pub(super) fn later(&mut self, machine: u64, life: u64, mean: SimTime, event: NodeEvent) {
        let at = self.now + 1 + self.rng.below(2 * mean);
        self.queue.push(at, Event::At { machine, life, event });
    }

    /// Sends a job over the simulated network to a process of another machine. The job arrives at
    /// most once.
    pub(super) fn send(&mut self, from: u64, (to, life): (u64, u64), job: impl Job<ManyStores>) {
        if let [Some(at), _] = self.net.route(self.now, from, to, Lane::Consensus) {
            self.schedule(at, to, life, job);
        }
    }
}

/// A read whose barrier is confirmed. The read waits until the node has applied the slot `at`.
#[derive(Debug)]
pub(super) struct Ready {
    pub(super) group: GroupId,
    pub(super) at: Slot,
    pub(super) task: Task,
}

//! The events of the simulation, and the state that all nodes share.

use std::sync::Arc;

use bytes::Bytes;
use conclave_catalog::{Action, Store};
use conclave_consensus::{GroupId, NodeId, ProposalId, Slot};
use conclave_kv::stores::Seal;
use conclave_replica::ProposeError;
use conclave_transport::{Lane, Packet};

use super::{
    Counters,
    across::{AcrossEvent, AcrossTask, ClientEvent},
    facts::Facts,
    faults::Fault,
    members::Members,
};
use crate::{
    clock::SimTime, engine::Engine, net::Network, options::Options, rng::Rng, trace::Trace,
    world::Queue,
};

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
    /// A step of an operator's request.
    Request(u64),
    /// Another node has asked for a *seal*. This is a command that tells a store whether the store
    /// is deleted.
    Seal(Asker),
    /// A request for an empty membership change in a store. The answer shows whether the previous
    /// change is complete. While it is incomplete, the node repeats the request, at most until the
    /// given time.
    Probe(Arc<Store>, SimTime),
    /// A change of a store's membership.
    Changed(Arc<Store>),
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
    /// The next deadline of the node's host arrives. The host runs all consensus groups of the
    /// node.
    Tick,
    /// Packets arrive from another node.
    Deliver { from: NodeId, to: NodeId, packets: Vec<Packet> },
    /// The log thread's sync completes.
    LogDone,
    /// The log thread checks whether its full disk has space again.
    LogAgain,
    /// The apply thread processes its queue.
    Apply,
    /// The catch-up thread processes its queue.
    CatchUp,
    /// The node sends another piece of a snapshot if one is due.
    ServePieces,
    /// The running checkpoint of a group is completely written.
    CheckpointDone { group: GroupId, start: u64 },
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
    /// The node finds out whether the last change of a store's membership is complete.
    Probe(Arc<Store>, SimTime),
    /// The node takes the next step towards the membership that the catalog lists for this store.
    Step(Arc<Store>),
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
    /// The node tries to write a *seal*, after an operator has deleted or restored a store. A seal
    /// is a command that tells a store whether it is deleted.
    TrySeal(u64),
    /// The catalog's leader asks whether this node is alive.
    AreYouAlive(NodeId, Asker),
    /// A node tells the catalog's leader that it is alive.
    Alive(NodeId),
    /// Another node asks this node to write a *seal* to the given group. A seal is a command that
    /// tells a store whether it is deleted.
    Question(GroupId, Seal, Asker),
    /// Another node has written the *seal* for an operator's request. The seal tells the store
    /// whether it is deleted. The flag says whether the store has unfinished transactions.
    Sealed(u64, bool),
    /// An event of a client's request.
    Across(AcrossEvent),
}

#[derive(Debug)]
pub(super) enum Event {
    /// An event on a node. Each start of a node creates a new, numbered process. `life` is the
    /// number of the process that gets the event, or 0 for the current process.
    At { machine: u64, life: u64, event: NodeEvent },
    /// A node restarts. The event has no effect if `life` is not the number of the node's last
    /// process.
    Restart { machine: u64, life: u64 },
    /// A pause of a node ends.
    Resume { machine: u64 },
    /// The full disk of a machine has space again.
    Room { machine: u64 },
    /// A power cut shows that the disk of a machine has falsely confirmed a write.
    Reveal { machine: u64 },
    /// A machine returns with an empty disk.
    Replace { machine: u64 },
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
    /// A fault happens.
    Fault(Fault),
}

/// The state that all nodes share.
#[derive(Debug)]
pub(super) struct Context {
    pub(super) now: SimTime,
    pub(super) options: Options,
    /// The engine of the catalog.
    pub(super) engine: Engine,
    pub(super) queue: Queue<Event>,
    /// The random numbers for latencies.
    pub(super) rng: Rng,
    pub(super) net: Network,
    pub(super) trace: Trace,
    pub(super) counters: Counters,
    pub(super) members: Members,
    pub(super) facts: Facts,
    /// Whether the simulator has stopped injecting faults.
    pub(super) healed: bool,
    /// The value of the next write.
    pub(super) values: u64,
    /// Whether clients run transactions over several stores.
    pub(super) has_transactions: bool,
    /// Whether nodes unload stores from memory.
    pub(super) unloads_stores: bool,
    /// Operators choose a store's number of replicas from this list. The value 0 means the default
    /// number.
    pub(super) replica_counts: &'static [u32],
}

impl Context {
    /// Schedules an event on a node after a random delay. `mean` is the average delay.
    pub(super) fn later(&mut self, machine: u64, life: u64, mean: SimTime, event: NodeEvent) {
        let at = self.now + 1 + self.rng.below(2 * mean);
        self.queue.push(at, Event::At { machine, life, event });
    }

    /// Sends a message over the simulated network. `make` creates the event for each copy that
    /// arrives.
    pub(super) fn send(
        &mut self,
        from: u64,
        (machine, life): (u64, u64),
        lane: Lane,
        is_single: bool,
        make: impl Fn() -> NodeEvent,
    ) {
        let [first, second] = self.net.route(self.now, from, machine, lane);
        for at in first.into_iter().chain(second.filter(|_| !is_single)) {
            self.queue.push(at, Event::At { machine, life, event: make() });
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

//! Keeps future events in the order of simulated time. Events at the same time keep the order in
//! which they were scheduled.

use std::{cmp::Reverse, collections::BinaryHeap};

use conclave_consensus::{Ballot, ReplicaId};
use conclave_transport::Packet;

use super::{
    faults::Fault, serving::ServingEvent, sessions::SessionEvent, watchers::WatcherEvent,
    watching::WatchEvent,
};
use crate::{clock::SimTime, history::Ending};

/// Identifies an operation by its index in the history.
pub(crate) type Op = usize;

/// An event on a node.
#[derive(Clone, Debug)]
pub(crate) enum NodeEvent {
    /// The next deadline of the node's host arrives. The host runs all consensus groups of the
    /// node.
    Tick,
    /// Packets arrive from another node.
    Deliver { from: u64, packets: Vec<Packet> },
    /// The log thread's sync completes.
    LogDone,
    /// The log thread tries again to write to a full disk.
    LogAgain,
    /// The apply thread processes its queue.
    Apply,
    /// The delay of the apply thread ends.
    Delayed,
    /// The catch-up thread processes its queue.
    CatchUp,
    /// The node sends another piece of a snapshot if one is due.
    ServePieces,
    /// The node finishes writing the current checkpoint.
    CheckpointDone,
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
    /// A node restarts. The event has no effect if `life` is not the number of the node's last
    /// process.
    Restart { node: u64, life: u64 },
    /// A pause of a node ends. The node stays paused if a later pause has not ended yet.
    Resume { node: u64 },
    /// Cuts the power of `node`, or of all nodes if `all` is true. `life` is the number of a
    /// process on `node`. The event has no effect if this process has ended.
    Ambush { node: u64, life: u64, all: bool },
    /// A full disk has space again.
    Room { node: u64 },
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
    /// A fault happens.
    Fault(Fault),
}

#[derive(Debug)]
pub(crate) struct Queue<E = Event> {
    /// For each event: its time, its sequence number, and its index in `events`. The events
    /// themselves are not in this `BinaryHeap`, because they are large and slow to move.
    heap: BinaryHeap<Reverse<(SimTime, u64, usize)>>,
    events: Vec<Option<E>>,
    /// The unused indexes of `events`.
    free: Vec<usize>,
    numbers: u64,
}

impl<E> Default for Queue<E> {
    fn default() -> Self {
        Self { heap: BinaryHeap::new(), events: Vec::new(), free: Vec::new(), numbers: 0 }
    }
}

impl<E> Queue<E> {
    pub(crate) fn push(&mut self, at: SimTime, event: E) {
        let place = self.free.pop().unwrap_or_else(|| {
            self.events.push(None);
            self.events.len() - 1
        });
        self.events[place] = Some(event);
        self.numbers += 1;
        self.heap.push(Reverse((at, self.numbers, place)));
    }

    /// Removes and returns the next event if it is not later than `until`.
    pub(crate) fn pop(&mut self, until: SimTime) -> Option<(SimTime, E)> {
        let Reverse((at, _, place)) = *self.heap.peek()?;
        if at > until {
            return None;
        }
        self.heap.pop();
        self.free.push(place);
        self.events[place].take().map(|event| (at, event))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_come_in_order_of_time_then_of_scheduling() {
        let mut queue = Queue::default();
        for (at, client) in [(5, 1), (3, 2), (5, 3), (9, 4)] {
            queue.push(at, Event::Think { client });
        }
        let mut order = Vec::new();
        while let Some((at, Event::Think { client })) = queue.pop(5) {
            order.push((at, client));
        }
        assert_eq!(order, [(3, 2), (5, 1), (5, 3)]);
    }
}

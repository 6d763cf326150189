//! A transport within one process, for tests and for nodes that share a process.
//!
//! Nodes [`join`](MemoryNetwork::join) a [`MemoryNetwork`], whose single thread delivers all
//! packets. The network uses the same queues and limits as TCP. Each direction between two nodes is
//! a [`Link`] that tests can cut and slow down.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    time::Duration,
};

use conclave_consensus::NodeId;
use conclave_platform::thread::{self, Condvar, JoinHandle};
use parking_lot::Mutex;
use tokio::{runtime::Handle, time::Instant};

use crate::{
    Inbound, Lane, LaneStats, Packet, PeerStats, QueueBounds, Transport, TransportStats,
    queue::Queue, stats::LaneCounters,
};

/// The state of the network in one direction between two nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Link {
    /// Whether the link is cut. A cut link drops all new packets and all packets in transit.
    pub cut: bool,
    /// The minimum time that a packet is in transit.
    pub delay: Duration,
}

/// A network that connects nodes within one process. Clones refer to the same network. The
/// network's thread ends when the last clone and the last transport are dropped.
#[derive(Clone)]
pub struct MemoryNetwork(Arc<Wire>);

struct Wire {
    hub: Arc<Hub>,
    carrier: Mutex<Option<JoinHandle>>,
}

struct Hub {
    state: Mutex<State>,
    work: Condvar,
    bounds: [QueueBounds; 2],
}

#[derive(Default)]
struct State {
    nodes: BTreeMap<NodeId, Arc<Receiver>>,
    links: BTreeMap<(NodeId, NodeId), Link>,
    /// The routes between the nodes. The lane is the first part of the key, so that the network's
    /// thread serves all consensus lanes before the bulk lanes.
    routes: BTreeMap<(Lane, NodeId, NodeId), Route>,
    stop: bool,
}

/// One lane (stream of packets) from one node to another.
struct Route {
    queue: Queue,
    counters: LaneCounters,
    /// The packets in transit, and their delivery times. Packets wait here if the link has a delay.
    /// The delivery times never decrease.
    under_way: VecDeque<(Instant, Vec<Packet>)>,
    under_way_packets: usize,
}

/// The receiver, the sender's id, and the packets to deliver. The network's thread collects
/// deliveries while it holds the network's lock, and calls the receivers after it has released the
/// lock.
type Delivery = (Arc<Receiver>, NodeId, Vec<Packet>);

/// A node's [`Inbound`], and the runtime in which the node has joined.
struct Receiver {
    inbound: Arc<dyn Inbound>,
    runtime: Option<Handle>,
}

impl Receiver {
    /// Calls the `Inbound` as a task of the TCP transport would. A panic must not end the network's
    /// thread, because no node would get a packet again.
    fn receive(&self, from: NodeId, packets: Vec<Packet>) {
        let _runtime = self.runtime.as_ref().map(Handle::enter);
        if catch_unwind(AssertUnwindSafe(|| self.inbound.receive(from, packets))).is_err() {
            tracing::error!(%from, "the receiver of packets panicked: these packets are lost");
        }
    }
}

impl MemoryNetwork {
    /// Creates a network without nodes. Its queues have the same limits as the queues of the TCP
    /// transport.
    #[must_use]
    pub fn new() -> Self {
        Self::with_bounds(QueueBounds::CONSENSUS, QueueBounds::BULK)
    }

    /// Creates a network without nodes. Its queues have the given limits.
    #[must_use]
    pub fn with_bounds(consensus: QueueBounds, bulk: QueueBounds) -> Self {
        let hub = Arc::new(Hub {
            state: Mutex::default(),
            work: Condvar::default(),
            bounds: [consensus, bulk],
        });
        let carried = Arc::clone(&hub);
        let carrier = thread::spawn("memory-network", move || carried.carry())
            .expect("a thread can be started");
        Self(Arc::new(Wire { hub, carrier: Mutex::new(Some(carrier)) }))
    }

    /// Connects a node. If another node has already joined with this id, the new node replaces it.
    /// `inbound` runs in the context of the caller's tokio runtime, if the caller has one.
    pub fn join(&self, node: NodeId, inbound: Arc<dyn Inbound>) -> MemoryTransport {
        let receiver = Receiver { inbound, runtime: Handle::try_current().ok() };
        self.0.hub.state.lock().nodes.insert(node, Arc::new(receiver));
        MemoryTransport { node, network: self.clone() }
    }

    /// Disconnects a node. Packets in transit to this node are lost.
    pub fn leave(&self, node: NodeId) {
        self.0.hub.state.lock().nodes.remove(&node);
    }

    /// Changes the link from one node to another, in this direction only.
    pub fn set_link(&self, from: NodeId, to: NodeId, link: Link) {
        self.0.hub.state.lock().links.insert((from, to), link);
        self.0.hub.work.notify_one();
    }

    /// Cuts or restores both directions between two nodes.
    pub fn set_cut(&self, one: NodeId, other: NodeId, cut: bool) {
        for (from, to) in [(one, other), (other, one)] {
            self.0.hub.state.lock().links.entry((from, to)).or_default().cut = cut;
        }
        self.0.hub.work.notify_one();
    }
}

impl Default for MemoryNetwork {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for MemoryNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.0.hub.state.lock();
        f.debug_struct("MemoryNetwork")
            .field("nodes", &state.nodes.keys())
            .field("links", &state.links)
            .finish()
    }
}

impl Drop for Wire {
    fn drop(&mut self) {
        self.hub.state.lock().stop = true;
        self.hub.work.notify_one();
        if let Some(JoinHandle::System(carrier)) = self.carrier.lock().take()
            && carrier.thread().id() != std::thread::current().id()
        {
            // A panic of the thread has already been printed.
            let _ = carrier.join();
        }
    }
}

impl Hub {
    fn carry(&self) {
        let mut deliveries: Vec<Delivery> = Vec::new();
        loop {
            {
                let mut state = self.state.lock();
                loop {
                    if state.stop {
                        return;
                    }
                    let next = state.collect(Instant::now(), &mut deliveries);
                    if !deliveries.is_empty() {
                        break;
                    }
                    match next {
                        Some(at) => self.work.wait_until(&mut state, at),
                        None => self.work.wait(&mut state),
                    }
                }
            }
            for (receiver, from, packets) in deliveries.drain(..) {
                receiver.receive(from, packets);
            }
        }
    }
}

impl State {
    /// Collects all packets that are due, and returns the time of the next delivery.
    fn collect(&mut self, now: Instant, deliveries: &mut Vec<Delivery>) -> Option<Instant> {
        let mut next: Option<Instant> = None;
        for ((_, from, to), route) in &mut self.routes {
            let link = self.links.get(&(*from, *to)).copied().unwrap_or_default();
            let Some(receiver) = self.nodes.get(to).filter(|_| !link.cut) else {
                route.lose();
                continue;
            };
            let mut due = route.arrived(now);
            // Queued packets must not overtake packets that are still in transit.
            if link.delay.is_zero() && route.under_way.is_empty() {
                route.queue.take(usize::MAX, &mut due);
            } else {
                route.depart(now + link.delay);
            }
            if let Some((at, _)) = route.under_way.front() {
                next = Some(next.map_or(*at, |next| next.min(*at)));
            }
            if !due.is_empty() {
                route.counters.received_packets.add(due.len() as u64);
                route.counters.reads.add(1);
                deliveries.push((Arc::clone(receiver), *from, due));
            }
        }
        next
    }
}

impl Route {
    fn new(bounds: QueueBounds) -> Self {
        Self {
            queue: Queue::new(bounds),
            counters: LaneCounters::default(),
            under_way: VecDeque::new(),
            under_way_packets: 0,
        }
    }

    fn depart(&mut self, due: Instant) {
        // Apply the queue's packet limit to the packets in transit too. At this limit, further
        // packets stay in the queue. A full queue drops new packets.
        if self.queue.is_empty() || self.under_way_packets >= self.queue.bounds().packets_max {
            return;
        }
        let due = self.under_way.back().map_or(due, |(last, _)| due.max(*last));
        let mut packets = Vec::new();
        self.queue.take(usize::MAX, &mut packets);
        self.under_way_packets += packets.len();
        self.under_way.push_back((due, packets));
    }

    fn arrived(&mut self, now: Instant) -> Vec<Packet> {
        let mut due = Vec::new();
        while let Some((_, packets)) = self.under_way.pop_front_if(|(at, _)| *at <= now) {
            self.under_way_packets -= packets.len();
            due.extend(packets);
        }
        due
    }

    fn lose(&mut self) {
        let lost = self.queue.clear() + std::mem::take(&mut self.under_way_packets);
        self.under_way.clear();
        self.counters.dropped_stale.add(lost as u64);
    }
}

/// A node's connection to a [`MemoryNetwork`].
#[derive(Clone, Debug)]
pub struct MemoryTransport {
    node: NodeId,
    network: MemoryNetwork,
}

impl MemoryTransport {
    /// The statistics of this node. Nothing is encoded, so the numbers of sent and received bytes
    /// are zero.
    #[must_use]
    pub fn stats(&self) -> TransportStats {
        let state = self.network.0.hub.state.lock();
        let others = state.nodes.keys().filter(|node| **node != self.node);
        let peers = others.map(|other| {
            let lane = |lane| {
                let mut stats = LaneStats::default();
                if let Some(route) = state.routes.get(&(lane, self.node, *other)) {
                    stats = route.counters.stats();
                    (stats.queued_packets, stats.queued_bytes) =
                        (route.queue.packets(), route.queue.bytes());
                }
                let back = state.routes.get(&(lane, *other, self.node));
                (stats.received_packets, stats.reads) = back.map_or((0, 0), |route| {
                    (route.counters.received_packets.value(), route.counters.reads.value())
                });
                stats
            };
            let (consensus, bulk) = (lane(Lane::Consensus), lane(Lane::Bulk));
            PeerStats { node: *other, address: String::new(), consensus, bulk }
        });
        TransportStats { peers: peers.collect(), ..TransportStats::default() }
    }
}

impl Transport for MemoryTransport {
    fn send(&self, to: NodeId, packets: &mut Vec<Packet>) {
        let hub = &self.network.0.hub;
        let mut state = hub.state.lock();
        for packet in packets.drain(..) {
            let lane = packet.lane();
            let new = || Route::new(hub.bounds[lane as usize]);
            let route = state.routes.entry((lane, self.node, to)).or_insert_with(new);
            route.counters.sent_packets.add(1);
            route.queue.push(packet, &route.counters);
        }
        hub.work.notify_one();
    }
}

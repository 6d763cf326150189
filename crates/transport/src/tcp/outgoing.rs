//! Sends packets to peers. This node has two *lanes* to each peer: one for consensus, and one for
//! bulk data. Each lane has a queue, and a task that writes the queued packets to a connection.

use std::{
    io,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::{Duration, SystemTime},
};

use bytes::Buf;
use conclave_consensus::NodeId;
use conclave_fair::Budget;
use conclave_platform::{Backoff, clock};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout},
};
use tracing::{debug, error, info, warn};

use super::{Alive, Shared, TcpOptions, receipts::Writer};
use crate::{
    Failure, Lane, LaneStats, Packet, PeerStats, QueueBounds, Stream,
    codec::Encoder,
    handshake::{self, Agreed, Purpose},
    queue::Queue,
    stats::LaneCounters,
};

/// Approximate maximum size of a write, in bytes.
const BATCH_BYTES: usize = 256 << 10;
/// For this time after the loss of a connection, a refusal is a [hint](crate::Inbound::suspect).
/// Without the limit, a firewall would cause false hints for as long as it refuses.
const HINTS_FOR: Duration = Duration::from_secs(2);
/// A peer that stops or moves can leave connections unused, but hardly more than this in a row.
const UNUSED_CONNECTIONS_MAX: u32 = 3;

/// A node to which this node sends packets.
#[derive(Debug)]
pub(super) struct Peer {
    pub(super) node: NodeId,
    /// The addresses to dial. When the peer is removed, this value becomes `None`, and the peer's
    /// tasks end.
    addresses: watch::Sender<Option<Addresses>>,
    /// The configured addresses. If no addresses are configured, this field holds the addresses
    /// that the peer advertises.
    named: Mutex<Addresses>,
    /// Whether the node has only advertised addresses, and no configured addresses.
    introduced: AtomicBool,
    /// How many connections in a row the peer has opened, and closed without a packet.
    unused_connections: AtomicU32,
    links: [Link; 2],
}

/// The addresses of a node, each `host:port`, in the order in which they are tried.
pub(super) type Addresses = Arc<[String]>;

/// One lane to a peer.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) counters: LaneCounters,
    waiting: Mutex<Waiting>,
    wake: Notify,
    /// Signals that the peer has connected to this node. This signal ends a pause between dials.
    contact: Notify,
    condition: Mutex<Condition>,
}

#[derive(Debug)]
struct Waiting {
    queue: Queue,
    /// Whether the lane's task sleeps. A sender wakes only a sleeping task, because waking is
    /// expensive.
    asleep: bool,
}

#[derive(Debug, Default)]
struct Condition {
    connected_since: Option<SystemTime>,
    last_failure: Option<Failure>,
    /// The last logged failure. A successful connection resets it to `None`.
    told: Option<String>,
    /// Whether each address refused the last attempt to connect.
    is_refused: bool,
}

/// Why no address has reached a peer.
struct Unreached {
    why: String,
    /// Whether each address refused the connection.
    is_refused: bool,
}

impl Peer {
    pub(super) fn new(
        node: NodeId,
        addresses: Addresses,
        introduced: bool,
        options: &TcpOptions,
    ) -> Self {
        Self {
            node,
            named: Mutex::new(Arc::clone(&addresses)),
            addresses: watch::Sender::new(Some(addresses)),
            introduced: AtomicBool::new(introduced),
            unused_connections: AtomicU32::new(0),
            links: [Link::new(options.consensus_queue), Link::new(options.bulk_queue)],
        }
    }

    pub(super) fn move_to(&self, addresses: Addresses, introduced: bool) {
        self.introduced.store(introduced, Ordering::Relaxed);
        *self.named.lock() = Arc::clone(&addresses);
        self.addresses.send_if_modified(|present| {
            let moves = present.as_ref() != Some(&addresses);
            if moves {
                *present = Some(addresses);
            }
            moves
        });
    }

    /// Handles the addresses that the peer advertises. While a lane to the peer is disconnected,
    /// this node also dials these addresses, after the configured ones. So this node finds a peer
    /// that has moved, even before the configuration changes.
    pub(super) fn is_also_at(&self, said: &[String]) {
        if self.links.iter().all(|link| link.condition.lock().connected_since.is_some()) {
            return;
        }
        let named = Arc::clone(&self.named.lock());
        let others = said.iter().filter(|address| !named.contains(address));
        let all: Addresses = named.iter().chain(others).cloned().collect();
        self.addresses.send_if_modified(|present| {
            let moves = present.as_ref().is_some_and(|present| *present != all);
            if moves {
                *present = Some(all);
            }
            moves
        });
    }

    pub(super) fn is_introduced(&self) -> bool {
        self.introduced.load(Ordering::Relaxed)
    }

    pub(super) fn refuses_connections(&self) -> bool {
        self.link(Lane::Consensus).condition.lock().is_refused
    }

    /// Records whether the peer has sent anything on a connection that it has opened. Returns
    /// whether it keeps closing its connections unused.
    pub(super) fn keeps_hanging_up(&self, has_sent: bool) -> bool {
        if has_sent {
            self.unused_connections.store(0, Ordering::Relaxed);
            return false;
        }
        self.unused_connections.fetch_add(1, Ordering::Relaxed) >= UNUSED_CONNECTIONS_MAX
    }

    pub(super) fn leave(&self) {
        self.addresses.send_replace(None);
    }

    pub(super) fn link(&self, lane: Lane) -> &Link {
        &self.links[lane as usize]
    }

    /// Call this when the peer has connected to this node. The peer is probably reachable now, so
    /// this node dials again without a pause.
    pub(super) fn dial_now(&self) {
        for link in &self.links {
            if link.condition.lock().connected_since.is_none() {
                link.contact.notify_one();
            }
        }
    }

    pub(super) fn send(
        &self,
        packets: &mut Vec<Packet>,
        budget: Option<&Budget>,
        lane_of: impl Fn(&Packet) -> Lane,
    ) {
        let [consensus, bulk] = &self.links;
        let (mut consensus_waiting, mut bulk_waiting) = (None, None);
        for packet in packets.drain(..) {
            let (link, waiting) = match lane_of(&packet) {
                Lane::Consensus => (consensus, &mut consensus_waiting),
                Lane::Bulk => (bulk, &mut bulk_waiting),
            };
            let queue = &mut waiting.get_or_insert_with(|| link.waiting.lock()).queue;
            match budget {
                Some(budget) => queue.push_fairly(packet, budget, &link.counters),
                None => queue.push(packet, &link.counters),
            }
        }
        for (link, waiting) in [(consensus, consensus_waiting), (bulk, bulk_waiting)] {
            if let Some(mut waiting) = waiting
                && std::mem::take(&mut waiting.asleep)
            {
                drop(waiting);
                link.wake.notify_one();
            }
        }
    }

    pub(super) fn stats(&self) -> PeerStats {
        let [consensus, bulk] = self.links.each_ref().map(Link::stats);
        let address = self.named.lock().join(",");
        PeerStats { node: self.node, address, consensus, bulk }
    }
}

impl Link {
    fn new(bounds: QueueBounds) -> Self {
        Self {
            counters: LaneCounters::default(),
            waiting: Mutex::new(Waiting { queue: Queue::new(bounds), asleep: false }),
            wake: Notify::new(),
            contact: Notify::new(),
            condition: Mutex::default(),
        }
    }

    /// Takes the next packets from the queue. If the queue is empty, marks the task as asleep.
    fn take(&self, batch: &mut Vec<Packet>) {
        let mut waiting = self.waiting.lock();
        waiting.queue.take(BATCH_BYTES, batch);
        waiting.asleep = batch.is_empty();
    }

    fn drop_stale(&self) {
        let mut waiting = self.waiting.lock();
        waiting.asleep = false;
        self.counters.dropped_stale.add(waiting.queue.clear() as u64);
    }

    fn stats(&self) -> LaneStats {
        let mut stats = self.counters.stats();
        {
            let waiting = self.waiting.lock();
            (stats.queued_packets, stats.queued_bytes) =
                (waiting.queue.packets(), waiting.queue.bytes());
        }
        let condition = self.condition.lock();
        stats.connected_since = condition.connected_since;
        stats.last_failure.clone_from(&condition.last_failure);
        stats
    }

    fn connected(&self, node: NodeId, lane: Lane, address: &str) {
        self.counters.connects.add(1);
        let mut condition = self.condition.lock();
        condition.connected_since = Some(clock::wall());
        condition.told = None;
        info!(peer = %format_args!("{:x}", node.0), %lane, address, "connected to peer");
    }

    /// Stores the failure and logs a warning. If the failure equals the previous one, and the lane
    /// has not connected in between, logs only a debug message.
    fn failed(&self, node: NodeId, lane: Lane, address: &str, why: String) {
        self.counters.failures.add(1);
        let mut condition = self.condition.lock();
        condition.connected_since = None;
        let peer = format_args!("{:x}", node.0).to_string();
        if condition.told.as_ref() == Some(&why) {
            debug!(peer, %lane, address, why, "still no connection to peer");
        } else {
            warn!(peer, %lane, address, why, "no connection to peer");
            condition.told = Some(why.clone());
        }
        condition.last_failure = Some(Failure { at: clock::wall(), why });
    }
}

/// Runs one lane (stream of packets) to a peer: keeps it connected and writes its packets. Ends
/// when the peer is removed.
pub(super) async fn run(_alive: Alive, shared: Arc<Shared>, peer: Arc<Peer>, lane: Lane) {
    let (link, options) = (peer.link(lane), &shared.options);
    let mut addresses = peer.addresses.subscribe();
    let mut backoff = Backoff::centered(options.backoff_min, options.backoff_max);
    // The index of the address at which the peer was last found. The next dial starts with this
    // address.
    let mut first = 0;
    let mut lost_at: Option<Instant> = None;
    loop {
        let hints = lane == Lane::Consensus && lost_at.is_some_and(|at| at.elapsed() < HINTS_FOR);
        let refused = || {
            if hints && let Some(inbound) = shared.inbound.get().and_then(Weak::upgrade) {
                inbound.suspect(peer.node);
            }
        };
        let (node, purpose): (_, Purpose) = (peer.node, lane.into());
        let Some(targets) = addresses.borrow_and_update().clone() else { break };
        let dialed = tokio::select! {
            biased;
            _ = addresses.changed() => {
                backoff.reset();
                continue;
            }
            dialed = dial_in_turn(options, node, purpose, &targets, first, refused) => dialed,
        };
        link.condition.lock().is_refused = dialed.as_ref().is_err_and(|failure| failure.is_refused);
        let (target, why) = match dialed {
            Ok((at, stream, agreed)) => {
                first = at;
                let target = &targets[at];
                link.connected(peer.node, lane, target);
                let since = Instant::now();
                let why = tokio::select! {
                    biased;
                    _ = addresses.changed() => None,
                    why = write(&shared, &peer, lane, stream, agreed) => Some(why),
                };
                link.condition.lock().connected_since = None;
                let Some(why) = why else {
                    backoff.reset();
                    continue;
                };
                lost_at = Some(Instant::now());
                if since.elapsed() >= options.backoff_max {
                    // A dying process can accept one more connection before it refuses.
                    backoff.hurry();
                    link.failed(peer.node, lane, target, why);
                    continue;
                }
                (target.clone(), why)
            }
            Err(Unreached { why, .. }) => {
                link.drop_stale();
                (targets.join(","), why)
            }
        };
        link.failed(peer.node, lane, &target, why);
        tokio::select! {
            () = sleep(backoff.pause()) => {}
            () = link.contact.notified() => backoff.reset(),
            _ = addresses.changed() => backoff.reset(),
        }
    }
    link.drop_stale();
}

pub(super) async fn open_tunnel(
    options: &TcpOptions,
    peer: &Peer,
) -> Result<Box<dyn Stream>, String> {
    let addresses = peer.addresses.borrow().clone().ok_or("the peer was removed")?;
    let dialed = dial_in_turn(options, peer.node, Purpose::TUNNEL, &addresses, 0, || ()).await;
    dialed.map(|(_, stream, _)| stream).map_err(|failure| failure.why)
}

/// Dials the addresses in turn, starting at index `first`, until one of them reaches the peer.
/// Returns the index of that address. Calls `refused` at once if the first address refuses.
async fn dial_in_turn(
    options: &TcpOptions,
    node: NodeId,
    purpose: Purpose,
    addresses: &[String],
    first: usize,
    refused: impl Fn(),
) -> Result<(usize, Box<dyn Stream>, Agreed), Unreached> {
    let mut failures = Vec::new();
    let mut refusals = 0;
    for nth in 0..addresses.len() {
        let at = (first + nth) % addresses.len();
        let address = &addresses[at];
        let dialed = match timeout(options.dial_timeout, options.connector.dial(address)).await {
            Ok(Ok(stream)) => introduce(options, node, purpose, address, stream).await,
            Ok(Err(error)) => {
                if error.kind() == io::ErrorKind::ConnectionRefused {
                    refusals += 1;
                    if nth == 0 {
                        refused();
                    }
                }
                Err(format!("cannot connect to {address}: {error}"))
            }
            Err(_) => Err(format!("cannot connect to {address} within {:?}", options.dial_timeout)),
        };
        match dialed {
            Ok((stream, agreed)) => return Ok((at, stream, agreed)),
            Err(why) => failures.push(why),
        }
    }
    Err(Unreached {
        why: failures.join("; "),
        is_refused: refusals > 0 && refusals == failures.len(),
    })
}

async fn introduce(
    options: &TcpOptions,
    node: NodeId,
    purpose: Purpose,
    address: &str,
    mut stream: Box<dyn Stream>,
) -> Result<(Box<dyn Stream>, Agreed), String> {
    let identity = options.identity();
    let introduced =
        handshake::introduce(&mut *stream, &identity, node, purpose, &options.doorkeeper);
    match timeout(options.handshake_timeout, introduced).await {
        Ok(Ok(agreed)) => {
            let frame_bytes_max = agreed.frame_bytes_max.min(options.frame_bytes_max);
            Ok((stream, Agreed { frame_bytes_max, ..agreed }))
        }
        Ok(Err(error)) => Err(format!("{address}: {error}")),
        Err(_) => Err(format!("{address} accepts connections but does not answer the handshake")),
    }
}

/// Writes queued packets until the connection fails. Returns the reason.
async fn write(
    shared: &Shared,
    peer: &Peer,
    lane: Lane,
    stream: Box<dyn Stream>,
    agreed: Agreed,
) -> String {
    let link = peer.link(lane);
    let counters = &link.counters;
    let mut writer = Writer::new(stream, shared.options.write_timeout);
    let (mut encoder, mut batch) = (Encoder::new(), Vec::new());
    loop {
        link.take(&mut batch);
        if batch.is_empty() {
            tokio::select! {
                biased;
                () = link.wake.notified() => continue,
                why = writer.failure() => return why,
            }
        }
        let mut count = 0;
        for packet in batch.drain(..) {
            match encoder.push(&packet, agreed.frame_bytes_max) {
                Ok(()) => count += 1,
                Err(too_long) => {
                    counters.dropped_too_long.add(1);
                    if let Some(left_out) = shared.notices.admit("too long") {
                        error!(
                            peer = %format_args!("{:x}", peer.node.0),
                            left_out,
                            "dropped: {too_long}"
                        );
                    }
                }
            }
        }
        let bytes = encoder.remaining() as u64;
        let failure = writer.write(&mut encoder).await.err();
        counters.writes.add(1);
        counters.sent_bytes.add(bytes - encoder.remaining() as u64);
        match failure {
            None => counters.sent_packets.add(count),
            Some(why) => {
                counters.dropped_stale.add(count);
                return why;
            }
        }
        encoder.clear();
        // A socket can accept data for a long time. Heartbeats need this thread too.
        if bytes >= BATCH_BYTES as u64 {
            tokio::task::yield_now().await;
        }
    }
}

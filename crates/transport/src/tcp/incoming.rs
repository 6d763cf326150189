//! Accepts connections, performs the handshake and reads packets.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::BytesMut;
use conclave_consensus::NodeId;
use conclave_platform::task::spawn;
use parking_lot::Mutex;
use tokio::{
    io::AsyncReadExt,
    sync::{OwnedSemaphorePermit, watch},
    time::{sleep, timeout},
};
use tracing::{debug, info, warn};

use super::{
    Alive, Shared,
    receipts::Receipts,
    sockets::{Accepted, Listener, Origin},
    unidentified::Entry,
};
use crate::{
    Inbound, Lane, Stream,
    codec::{Decoder, FrameError},
    handshake::{self, Arrival, HandshakeError},
};

/// Minimum free space in a new read buffer.
const READ_BYTES: usize = 64 << 10;
/// A connection yields after this many bytes, so that a stream of data cannot delay heartbeats.
const TURN_BYTES: usize = 256 << 10;
/// Minimum free space in the read buffer before each read. If there is less free space, the buffer
/// grows.
const ROOM_BYTES_MIN: usize = 4 << 10;
/// While a long frame arrives, the read buffer grows in steps. Each step adds at most this many
/// bytes, or doubles the buffer if the buffer is already larger. So a peer must send much data
/// before this node allocates much memory.
const GROW_BYTES: usize = 1 << 20;

/// Maximum time that a new connection waits for a permit. If no permit is free, the listener tells
/// an older connection to close, which frees a permit.
const CLOSE_LIMIT: Duration = Duration::from_millis(100);
/// Pause after a failed accept, for example if the process has no file descriptors left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Accepts connections until `stop` becomes true.
pub(super) async fn listen(
    alive: Alive,
    shared: Arc<Shared>,
    listener: Listener,
    inbound: Arc<dyn Inbound>,
    mut stop: watch::Receiver<bool>,
) {
    loop {
        let accepted = tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((connection, from)) => {
                let Some(place) = place(&shared, from).await else { continue };
                let (shared, inbound) = (Arc::clone(&shared), Arc::clone(&inbound));
                let entry = shared.unidentified.add();
                let visit = Visit { shared, alive: alive.clone(), from, inbound, entry };
                spawn(serve(alive.clone(), visit, connection, stop.clone(), place));
            }
            Err(error) => {
                // Report the error and retry after a pause. If the process is out of file
                // descriptors, another connection may close during the pause and free its
                // descriptor.
                if let Some(left_out) = shared.notices.admit("accept") {
                    warn!(%error, left_out, "cannot accept peer connections");
                }
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Returns a permit for a new connection. If no permit is free, closes the oldest connection that
/// is still in its handshake, and waits for the freed permit.
async fn place(shared: &Shared, from: Origin) -> Option<OwnedSemaphorePermit> {
    if let Ok(place) = Arc::clone(&shared.places).try_acquire_owned() {
        return Some(place);
    }
    shared.inbound_turned_away.add(1);
    if let Some(left_out) = shared.notices.admit("turned away") {
        warn!(
            %from,
            left_out,
            "too many peer connections: the oldest one that did not identify itself is closed"
        );
    }
    if !shared.unidentified.close_oldest() {
        return None;
    }
    let freed = timeout(CLOSE_LIMIT, Arc::clone(&shared.places).acquire_owned()).await;
    freed.ok()?.ok()
}

/// The data that the task of an accepted connection uses.
struct Visit {
    shared: Arc<Shared>,
    alive: Alive,
    from: Origin,
    inbound: Arc<dyn Inbound>,
    entry: Entry,
}

/// Why a connection ended. Includes only the reasons that need a log message.
#[derive(Debug, thiserror::Error)]
enum Ended {
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
    /// This is how the [handshake] refuses `1b99059a`. A node that refuses this node after the
    /// answer looks the same.
    #[error(
        "node {:x} hangs up after each handshake: if it runs a release before 0.2.0, first upgrade \
         all members to 0.2.0; otherwise its log has the reason",
        _0.0
    )]
    HangsUp(NodeId),
    #[error("no handshake came in time")]
    Silent,
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error("connection lost: {0}")]
    Lost(std::io::Error),
}

impl From<std::io::Error> for Ended {
    fn from(error: std::io::Error) -> Self {
        Self::Lost(error)
    }
}

async fn serve(
    _alive: Alive,
    visit: Visit,
    connection: Accepted,
    mut stop: watch::Receiver<bool>,
    _place: OwnedSemaphorePermit,
) {
    let shared = Arc::clone(&visit.shared);
    let ended = tokio::select! {
        biased;
        _ = stop.wait_for(|stop| *stop) => Ok(()),
        () = visit.entry.must_close() => Ok(()),
        ended = visit.converse(connection) => ended,
    };
    let Err(why) = ended else { return };
    let kind = match &why {
        Ended::Handshake(HandshakeError::Refused(refusal)) => {
            shared.inbound_refused.add(1);
            refusal.kind()
        }
        Ended::Handshake(HandshakeError::Unwelcome(_)) => {
            shared.inbound_refused.add(1);
            "unwelcome"
        }
        Ended::HangsUp(_) => {
            shared.inbound_refused.add(1);
            "hangs up"
        }
        Ended::Handshake(HandshakeError::Foreign(_)) | Ended::Silent | Ended::Frame(_) => {
            shared.inbound_foreign.add(1);
            "foreign"
        }
        Ended::Handshake(HandshakeError::Io(_)) | Ended::Lost(_) => {
            debug!(from = %visit.from, %why, "peer connection ended");
            return;
        }
    };
    if let Some(left_out) = shared.notices.admit(kind) {
        warn!(from = %visit.from, left_out, "peer connection closed: {why}");
    }
}

impl Visit {
    async fn converse(&self, connection: Accepted) -> Result<(), Ended> {
        let options = &self.shared.options;
        let accept_timeout = options.dial_timeout.max(options.handshake_timeout);
        let accepted = timeout(accept_timeout, connection.open(&*options.acceptor)).await;
        let mut stream = accepted.map_err(|_| Ended::Silent)??;
        let identity = options.identity();
        let removed = |node| self.shared.removed.borrow().contains(node);
        let welcome = handshake::receive(&mut *stream, &identity, removed, &options.doorkeeper);
        let arrival =
            timeout(options.handshake_timeout, welcome).await.map_err(|_| Ended::Silent)??;
        let (node, lane, addresses, receipts) = match arrival {
            Arrival::Peer(node, lane, addresses, receipt_ms) => {
                (node, lane, addresses, Receipts::every(receipt_ms))
            }
            Arrival::Enquiry => return Ok(()),
            Arrival::Question(question) => {
                let answer = options.doorkeeper.answer(question).await;
                return Ok(handshake::tell(&mut *stream, answer).await?);
            }
            Arrival::Tunnel(node) => return self.serve_tunnel(node, stream).await,
        };
        self.entry.identified();
        if let Some(peer) = self.shared.peer(node) {
            peer.dial_now();
        }
        let (number, reader) = self.shared.readers.claim(node, lane);
        self.shared.introduced(&self.alive, node, &addresses);
        if reader.turn.try_lock().is_err()
            && let Some(left_out) = self.shared.notices.admit("taken over")
        {
            info!(
                from = %self.from, peer = %format_args!("{:x}", node.0), %lane, left_out,
                "a new connection of a peer takes over; if this goes on, two nodes have the same id"
            );
        }
        let mut claims = reader.claims.subscribe();
        // Wait until the previous reader of this lane has stopped. Without this wait, the last
        // packets of the previous reader could arrive after the first packets of this connection.
        let turn = reader.turn.lock().await;
        let ended = if *claims.borrow_and_update() == number {
            self.read(&mut *stream, node, lane, receipts, &mut claims).await
        } else {
            Ok(())
        };
        drop(turn);
        self.shared.readers.release(node, lane, reader);
        self.shared.forget_introduced(node);
        ended
    }

    /// Passes a tunnel to the [`Doorkeeper`](crate::Doorkeeper::serve_tunnel). A tunnel is a raw
    /// stream for the application's own protocol. The tunnel ends if `node` is removed.
    async fn serve_tunnel(&self, node: NodeId, stream: Box<dyn Stream>) -> Result<(), Ended> {
        self.entry.identified();
        let mut removed = self.shared.removed.subscribe();
        let removal = async {
            let _ = removed.wait_for(|removed| removed.contains(node)).await;
        };
        tokio::select! {
            biased;
            () = removal => {}
            () = self.shared.options.doorkeeper.serve_tunnel(node, stream) => {}
        }
        Ok(())
    }

    async fn read(
        &self,
        stream: &mut dyn Stream,
        node: NodeId,
        lane: Lane,
        mut receipts: Receipts,
        claims: &mut watch::Receiver<u64>,
    ) -> Result<(), Ended> {
        let mut decoder = Decoder::new(self.shared.options.frame_bytes_max);
        let mut buffer = BytesMut::with_capacity(READ_BYTES);
        let mut packets = Vec::new();
        let (mut missing, mut turn_bytes) = (0, 0);
        // The other lane can be idle for its whole life.
        let mut awaits_first_bytes = lane == Lane::Consensus;
        loop {
            let wanted = missing.min(buffer.len().max(GROW_BYTES));
            if buffer.capacity() - buffer.len() < wanted.max(ROOM_BYTES_MIN) {
                buffer.reserve(wanted.max(READ_BYTES));
            }
            let read = tokio::select! {
                biased;
                () = receipts.due() => tokio::select! {
                    // After an error, the last packets of the peer can still be read.
                    _ = receipts.send(stream) => continue,
                    _ = claims.changed() => return Ok(()),
                },
                read = stream.read_buf(&mut buffer) => read,
                _ = claims.changed() => return Ok(()),
            };
            if std::mem::take(&mut awaits_first_bytes)
                && let Some(peer) = self.shared.peer(node)
                && peer.keeps_hanging_up(matches!(read, Ok(1..)))
            {
                return Err(Ended::HangsUp(node));
            }
            let read = read?;
            if read == 0 || claims.has_changed().unwrap_or(true) {
                return Ok(());
            }
            receipts.bytes_arrived();
            let decoded = decoder.decode(&mut buffer, &mut packets);
            if let Some(peer) = self.shared.peers.read().get(&node) {
                let counters = &peer.link(lane).counters;
                counters.received_bytes.add(read as u64);
                counters.received_packets.add(packets.len() as u64);
                counters.reads.add(1);
            }
            self.shared.unknown_frames.add(decoder.take_unknown());
            if !packets.is_empty() {
                self.inbound.receive(node, std::mem::take(&mut packets));
            }
            missing = decoded?;
            turn_bytes += read;
            if turn_bytes >= TURN_BYTES {
                turn_bytes = 0;
                tokio::task::yield_now().await;
            }
        }
    }
}

/// Ensures that each lane of a peer is read from only one connection at a time. After a network
/// failure, a node can open a new connection while the old connection still looks alive. In that
/// case, the new connection claims the lane, and the old connection stops.
#[derive(Debug, Default)]
pub(super) struct LaneReaders(Mutex<BTreeMap<(NodeId, Lane), Arc<LaneReader>>>);

#[derive(Debug)]
struct LaneReader {
    /// The number of the newest *claim*. Each new connection claims the lane by incrementing this
    /// number. A connection stops when it sees a higher number than its own.
    claims: watch::Sender<u64>,
    /// A connection holds this lock while it reads.
    turn: tokio::sync::Mutex<()>,
}

impl LaneReaders {
    fn claim(&self, node: NodeId, lane: Lane) -> (u64, Arc<LaneReader>) {
        let mut readers = self.0.lock();
        let new = || {
            Arc::new(LaneReader {
                claims: watch::Sender::new(0),
                turn: tokio::sync::Mutex::new(()),
            })
        };
        let reader = readers.entry((node, lane)).or_insert_with(new);
        reader.claims.send_modify(|number| *number += 1);
        let number = *reader.claims.borrow();
        (number, Arc::clone(reader))
    }

    /// Ends one connection's use of `lane`. Removes the lane from the map if no other connection
    /// reads the lane or waits for it.
    fn release(&self, node: NodeId, lane: Lane, reader: Arc<LaneReader>) {
        let mut readers = self.0.lock();
        drop(reader);
        if readers.get(&(node, lane)).is_some_and(|reader| Arc::strong_count(reader) == 1) {
            readers.remove(&(node, lane));
        }
    }

    /// Whether this node reads packets from a connection of `node`, or will soon start to read.
    pub(super) fn has_reader(&self, node: NodeId) -> bool {
        let readers = self.0.lock();
        Lane::ALL.into_iter().any(|lane| readers.contains_key(&(node, lane)))
    }

    /// Ends all connections that read packets from the node.
    pub(super) fn stop(&self, node: NodeId) {
        let readers = self.0.lock();
        for lane in Lane::ALL {
            if let Some(reader) = readers.get(&(node, lane)) {
                reader.claims.send_modify(|number| *number += 1);
            }
        }
    }
}

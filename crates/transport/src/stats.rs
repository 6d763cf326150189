//! The statistics of a transport. A *lane* is one of the two streams of packets between a pair of
//! nodes.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::SystemTime,
};

use conclave_consensus::NodeId;

/// A counter that never decreases.
#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    pub(crate) fn value(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The counters of one lane with one peer.
#[derive(Debug, Default)]
pub(crate) struct LaneCounters {
    pub sent_bytes: Counter,
    pub sent_packets: Counter,
    pub writes: Counter,
    pub received_bytes: Counter,
    pub received_packets: Counter,
    pub reads: Counter,
    pub dropped_full: Counter,
    pub dropped_stale: Counter,
    pub dropped_too_long: Counter,
    pub replaced: Counter,
    pub connects: Counter,
    pub failures: Counter,
}

impl LaneCounters {
    pub(crate) fn stats(&self) -> LaneStats {
        LaneStats {
            sent_bytes: self.sent_bytes.value(),
            sent_packets: self.sent_packets.value(),
            writes: self.writes.value(),
            received_bytes: self.received_bytes.value(),
            received_packets: self.received_packets.value(),
            reads: self.reads.value(),
            dropped_full: self.dropped_full.value(),
            dropped_stale: self.dropped_stale.value(),
            dropped_too_long: self.dropped_too_long.value(),
            replaced: self.replaced.value(),
            connects: self.connects.value(),
            failures: self.failures.value(),
            ..LaneStats::default()
        }
    }
}

/// Statistics of one lane (a stream of packets) with one peer, in both directions. The counters
/// start when the peer is added.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LaneStats {
    /// Start time of the current connection to the peer. `None` if the peer is not connected.
    pub connected_since: Option<SystemTime>,
    /// The last failure of a connection to the peer.
    pub last_failure: Option<Failure>,
    /// Number of packets that wait to be written.
    pub queued_packets: usize,
    /// Total size of the packets that wait to be written, as counted by
    /// [`Packet::size_bytes`](crate::Packet::size_bytes).
    pub queued_bytes: usize,
    /// Number of bytes that were passed to the operating system.
    pub sent_bytes: u64,
    /// Number of packets that were passed to the operating system.
    pub sent_packets: u64,
    /// Number of batches in which packets were sent.
    pub writes: u64,
    /// Number of received bytes.
    pub received_bytes: u64,
    /// Number of received packets.
    pub received_packets: u64,
    /// Number of reads that received bytes. One read can receive many packets.
    pub reads: u64,
    /// Number of packets that were dropped because the queue was full.
    pub dropped_full: u64,
    /// Number of packets that were dropped because the peer was unreachable, or because the
    /// connection broke during the write.
    pub dropped_stale: u64,
    /// Number of packets that were dropped because they exceed the maximum frame length.
    pub dropped_too_long: u64,
    /// Number of queued heartbeats, or answers to heartbeats, that were replaced by a newer one.
    pub replaced: u64,
    /// Number of connections that were opened to the peer.
    pub connects: u64,
    /// Number of connections to the peer that broke or could not be opened.
    pub failures: u64,
}

impl LaneStats {
    /// Number of packets that were dropped for any reason. Does not include heartbeats that were
    /// replaced by a newer one.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.dropped_full + self.dropped_stale + self.dropped_too_long
    }
}

/// A failure of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The time of the failure.
    pub at: SystemTime,
    /// The reason, in one line for operators.
    pub why: String,
}

/// Statistics of one peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerStats {
    /// The node id of the peer.
    pub node: NodeId,
    /// The peer's addresses, as a comma-separated list of `host:port`. Empty for the in-memory
    /// transport.
    pub address: String,
    /// The consensus lane.
    pub consensus: LaneStats,
    /// The bulk lane.
    pub bulk: LaneStats,
}

/// Statistics of a transport.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TransportStats {
    /// The peers, ordered by node id.
    pub peers: Vec<PeerStats>,
    /// Number of open connections that other nodes have dialed.
    pub inbound_connections: usize,
    /// Number of connections that the handshake refused, for example because the other node belongs
    /// to another cluster or was removed.
    pub inbound_refused: u64,
    /// Number of connections that were closed because the other side violated the protocol: it sent
    /// bytes of another protocol or an invalid frame, or its handshake timed out.
    pub inbound_foreign: u64,
    /// Number of connections that arrived when
    /// [`TcpOptions::inbound_max`](crate::TcpOptions::inbound_max) connections were already open.
    /// In each case, the transport closed either the new connection or an older connection that was
    /// still in its handshake.
    pub inbound_turned_away: u64,
    /// Number of frames that were skipped because this version of Conclave does not know their
    /// kind.
    pub unknown_frames: u64,
    /// Number of packets that were dropped because their receiver is not a known peer.
    pub dropped_unknown_peer: u64,
}

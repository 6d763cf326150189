#![doc = include_str!("../README.md")]
//!
//! # Vocabulary
//!
//! - A *lane* is one of two independent, ordered streams between a pair of nodes.
//!   [`Lane::Consensus`] carries small or urgent packets, and [`Lane::Bulk`] carries snapshots. So
//!   a snapshot never delays a heartbeat.
//! - A *frame* is an encoded packet ([`codec`]). Its *head* contains the packet's fields without
//!   the payloads. The head is a protobuf message, which later versions can extend. Only consensus
//!   messages have [another format](conclave_consensus::Message::encode_frame).
//! - A *connection* carries one lane in one direction. Each node opens two connections to each
//!   peer, one for each lane, and writes its packets there. It reads packets from the connections
//!   that its peers opened.
//! - A *tunnel* is a separate connection without packets. The application opens tunnels to send
//!   data in any other protocol ([`TcpTransport::tunnel`]).
//!
//! # What a full queue drops
//!
//! A *beat* is a periodic packet ([`Class::Beat`](conclave_consensus::Class::Beat) or
//! [`Packet::Alive`]). A newer beat replaces the queued beat with the same sender, receiver and
//! group. Any other new packet is dropped if the queue is full. For control packets, such as votes
//! and acknowledgements, the limits of the queue are 25 % higher. So data packets are dropped
//! first.
//!
//! With [`Transport::send_fairly`], the limits apply to each group, and all groups together can use
//! four times as much. A group with few waiting bytes loses no packets because of other groups.
//!
//! If a node cannot connect to a peer, it drops all packets in the queue for this peer, because
//! they are stale.

// On docs.rs, each item shows the feature that it needs.
#![cfg_attr(docsrs, feature(doc_cfg))]
#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod backlog;
pub mod codec;
mod elements;
mod handshake;
mod listening;
mod memory;
mod notices;
mod packet;
mod queue;
mod stats;
mod stream;
mod tcp;
mod wire;

use std::fmt;

use conclave_consensus::NodeId;
use conclave_fair::Budget;

pub use handshake::{
    About, AnswerFuture, Doorkeeper, Enquiry, HandshakeError, OpenDoor, Refusal, TunnelFuture,
    VERSION_ADMITTED_MIN, VERSION_MAX, VERSION_MIN,
};
#[cfg(unix)]
pub use listening::listen_on_path;
pub use listening::{Listening, Port};
pub use memory::{Link, MemoryNetwork, MemoryTransport};
pub use packet::{Lane, Packet, SnapshotPrefix, Topic};
pub use queue::QueueBounds;
pub use stats::{Failure, LaneStats, PeerStats, TransportStats};
pub use stream::{Acceptor, Connector, Plain, Stream, StreamFuture};
pub use tcp::{BindError, TcpOptions, TcpTransport, enquire};

/// The id of a cluster. Nodes of different clusters never exchange packets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct ClusterId(pub u64);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

/// Sends packets to other nodes. As on any network, packets can be lost, and the sender gets no
/// error. If a packet arrives, it is complete. Within one lane, packets arrive in order.
pub trait Transport: Send + Sync + fmt::Debug {
    /// Queues packets for a node, in order, and leaves `packets` empty. Never waits. Packets that
    /// do not fit into the queue are dropped and counted.
    fn send(&self, to: NodeId, packets: &mut Vec<Packet>);

    /// Like [`send`](Self::send), but keeps only the order of each group's forwarded commands, and
    /// the order of its other packets. If packets must wait, the groups share the lane by the
    /// weights of their accounts in `budget`. The default calls `send`.
    fn send_fairly(&self, to: NodeId, packets: &mut Vec<Packet>, _budget: &Budget) {
        self.send(to, packets);
    }

    /// Like [`send`](Self::send), but uses [`Lane::Bulk`] for any packet. A packet that blocks its
    /// connection then delays no heartbeat. The default calls `send`.
    #[doc(hidden)]
    fn send_in_bulk(&self, to: NodeId, packets: &mut Vec<Packet>) {
        self.send(to, packets);
    }

    /// Whether the transport itself refuses a node that returns with another data directory.
    #[doc(hidden)]
    fn checks_incarnations(&self) -> bool {
        false
    }
}

/// Receives packets from other nodes. The transport's tasks call the receiver, so the receiver must
/// not block for long. It can call `tokio::spawn`. If it panics, the packets of this call are lost,
/// and later packets still arrive.
pub trait Inbound: Send + Sync + fmt::Debug {
    /// Handles packets that arrived together from one node, in order. All packets of a call have
    /// used the same lane.
    fn receive(&self, from: NodeId, packets: Vec<Packet>);

    /// Handles the hint that the process of a node has ended: the connection to the node has
    /// closed, and a new one was refused. The hint can be false, for example because of a firewall.
    /// It is repeated a few times, because the node's last packets can arrive after the first hint.
    /// Does nothing by default.
    fn suspect(&self, _node: NodeId) {}
}

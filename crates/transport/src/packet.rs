//! The packets that nodes exchange.

use std::fmt;

use bytes::Bytes;
use conclave_consensus::{
    Class, Epoch, GroupId, Message, Outcome, Proposal, ProposalId, ReplicaId,
};

/// One unit of communication between two nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Packet {
    /// A message from the consensus engine of one replica to the engine of another replica.
    Consensus {
        /// The group to which both replicas belong.
        group: GroupId,
        /// The message.
        message: Message,
    },
    /// A heartbeat between two nodes. One heartbeat covers all groups of both nodes.
    Alive {
        /// The epoch of the sender, which changes with each restart.
        epoch: Epoch,
    },
    /// Commands for the leader of a group. The sender forwards them to the leader's node, and the
    /// leader proposes them.
    Forward {
        /// The group.
        group: GroupId,
        /// The commands, in order.
        batch: Vec<Proposal>,
    },
    /// Reports that forwarded proposals were refused or lost.
    Refused {
        /// The group.
        group: GroupId,
        /// The ids of these proposals.
        ids: Vec<ProposalId>,
        /// Says either that the proposals were certainly dropped, or that their outcome is unknown.
        outcome: Outcome,
        /// Whether the node refused the proposals because it is overloaded. If false, the node
        /// refused them because it is not the leader.
        busy: bool,
    },
    /// A request to a service on another node. A service is a part of the application, and talks
    /// only to the same service on other nodes.
    Request {
        /// The id of the request. Its response has the same id.
        id: u64,
        /// The content of the request. The service chooses the encoding.
        body: Bytes,
    },
    /// The response to a `Request`.
    Response {
        /// The id of the request.
        id: u64,
        /// The content of the response. The service chooses the encoding.
        body: Bytes,
    },
    /// A message between the replication layers of two nodes, which is no answer to a request.
    Notice {
        /// What the message is about.
        topic: Topic,
        /// The content, in the encoding that `conclave-replica` defines for the topic.
        body: Bytes,
    },
    /// Requests a piece of the group's snapshot. Uses the [bulk lane](Lane::Bulk).
    SnapshotPull {
        /// The group.
        group: GroupId,
        /// An id for this transfer, chosen by the requesting node.
        fetch: u64,
        /// The snapshot must include this slot and all earlier slots.
        at_least: u64,
        /// The index of the requested piece. The first piece has the index 0. A node can request a
        /// few pieces in advance, and can repeat a request.
        piece: u64,
        /// The pieces that the requesting node already has. The node that sends the snapshot can
        /// resume the transfer only if its snapshot starts with the same pieces.
        have: SnapshotPrefix,
    },
    /// A piece of a snapshot. Uses the [bulk lane](Lane::Bulk).
    SnapshotPiece {
        /// The group.
        group: GroupId,
        /// The id of the transfer.
        fetch: u64,
        /// Describes all pieces before this piece. `after.pieces` is their count, and therefore the
        /// index of this piece.
        after: SnapshotPrefix,
        /// The piece, in the encoding of the state machine. An empty body means that the sender
        /// cannot serve the transfer now. If `last` is also true, the sender can never serve the
        /// transfer.
        body: Bytes,
        /// Whether this is the last piece.
        last: bool,
    },
}

/// What a [`Packet::Notice`] is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Topic {
    /// A note between hosts about leaders, forwarded commands or disks.
    Note,
    /// The identity of the sender's log.
    Greeting,
    /// The sender has stored the identity from a greeting.
    GreetingConfirmed,
    /// The sender knows the receiver's replicas with another log.
    GreetingRefused,
    /// How far the sender's replica of a group will soon have applied the log.
    Reach,
}

/// Identifies the first pieces of a snapshot by their count and a digest. If two snapshots have
/// equal prefixes, they start with the same bytes. So a node can resume a transfer with a different
/// sender.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnapshotPrefix {
    /// The last slot that the snapshot includes, or zero if no snapshot is known.
    pub slot: u64,
    /// The number of pieces.
    pub pieces: u64,
    /// A digest of the pieces, in order. Zero if there are no pieces. For each piece, the hash
    /// function gets the length and then the bytes.
    pub digest: u128,
}

/// One of the two independent streams of packets between a pair of nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Lane {
    /// Small or urgent packets.
    Consensus,
    /// Snapshots.
    Bulk,
}

impl Lane {
    /// Both lanes, in the order of their numbers in the protocol.
    pub const ALL: [Self; 2] = [Self::Consensus, Self::Bulk];
}

impl fmt::Display for Lane {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Consensus => "consensus",
            Self::Bulk => "bulk",
        })
    }
}

impl Packet {
    /// The lane that carries this packet.
    #[must_use]
    pub fn lane(&self) -> Lane {
        match self {
            Self::SnapshotPull { .. } | Self::SnapshotPiece { .. } => Lane::Bulk,
            _ => Lane::Consensus,
        }
    }

    /// The size of the payloads, plus an estimate for the other fields. A queue counts this size
    /// towards its byte limit.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        let body = match self {
            Self::Consensus { message, .. } => message.size_bytes(),
            Self::Forward { batch, .. } => {
                batch.iter().map(|proposal| 64 + proposal.payload.len()).sum()
            }
            Self::Refused { ids, .. } => ids.len() * 24,
            Self::Request { body, .. }
            | Self::Response { body, .. }
            | Self::Notice { body, .. }
            | Self::SnapshotPiece { body, .. } => body.len(),
            Self::Alive { .. } | Self::SnapshotPull { .. } => 0,
        };
        32 + body
    }

    /// The group of the packet. `None` if the packet is a heartbeat, a call or a notice.
    pub(crate) fn group(&self) -> Option<GroupId> {
        match self {
            Self::Consensus { group, .. }
            | Self::Forward { group, .. }
            | Self::Refused { group, .. }
            | Self::SnapshotPull { group, .. }
            | Self::SnapshotPiece { group, .. } => Some(*group),
            Self::Alive { .. }
            | Self::Request { .. }
            | Self::Response { .. }
            | Self::Notice { .. } => None,
        }
    }

    /// Whether this is a control packet, such as a vote. Control packets may exceed the limits of a
    /// queue by 25 %, because they are small and consensus cannot progress without them.
    pub(crate) fn is_control(&self) -> bool {
        match self {
            Self::Consensus { message, .. } => {
                matches!(message.class, Class::Beat | Class::Control)
            }
            Self::Alive { .. } | Self::Refused { .. } => true,
            _ => false,
        }
    }

    /// The key of a periodic packet, or `None` for other packets. A queue keeps only the newest
    /// packet with each key.
    pub(crate) fn beat(&self) -> Option<Beat> {
        match self {
            Self::Consensus { group, message } if message.class == Class::Beat => {
                Some(Beat::Replica { group: *group, from: message.from, to: message.to })
            }
            Self::Alive { .. } => Some(Beat::Node),
            _ => None,
        }
    }
}

/// The key of a periodic packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Beat {
    /// A node's heartbeat.
    Node,
    /// A periodic packet from one replica to another.
    Replica { group: GroupId, from: ReplicaId, to: ReplicaId },
}

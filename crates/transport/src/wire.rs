//! The protobuf messages in frames and in the handshake. Later versions can add fields to the
//! messages, but the meaning of an existing field number never changes.
//!
//! The *head* of a frame is normally one of these messages. The exception is a frame of kind 1,
//! which contains a consensus message. Its head does not use protobuf and has [another
//! format](conclave_consensus::Message::encode_frame).
//!
//! Payloads are not part of these messages. The payloads follow the head, and the head contains
//! their lengths. So neither the sender nor the receiver copies long payloads.
//!
//! Ids that are hashes use `fixed64`, which takes eight bytes. A hash is usually a large number, so
//! it would take up to ten bytes as a varint.

/// The byte with which the reader of a lane confirms that bytes have arrived.
pub(crate) const RECEIPT: u8 = 6;

/// The head of a frame of kind 2, which is a node's heartbeat.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct AliveHead {
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
}

/// The head of a frame of kind 3, which forwards proposals. Their payloads follow the head.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct ForwardHead {
    #[prost(uint64, tag = "1")]
    pub group: u64,
    #[prost(message, repeated, tag = "2")]
    pub batch: Vec<ProposalHead>,
}

/// A proposal without its payload. In a [`RefusedHead`], only the fields of the proposal's id are
/// set.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct ProposalHead {
    #[prost(fixed64, tag = "1")]
    pub node: u64,
    #[prost(uint64, tag = "2")]
    pub sequence: u64,
    #[prost(uint32, tag = "3")]
    pub payload_len: u32,
}

/// The head of a frame of kind 4, which reports proposals that were refused or lost.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct RefusedHead {
    #[prost(uint64, tag = "1")]
    pub group: u64,
    #[prost(message, repeated, tag = "2")]
    pub ids: Vec<ProposalHead>,
    #[prost(uint32, tag = "3")]
    pub outcome: u32,
    #[prost(bool, tag = "4")]
    pub busy: bool,
}

/// The head of a frame of kind 5 (a request) or 6 (its response, or a notice). The body follows the
/// head.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct CallHead {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// Marks a response whose id would otherwise make it a notice.
    #[prost(bool, tag = "2")]
    pub is_no_notice: bool,
}

/// The head of a frame of kind 7, which requests a piece of a snapshot.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct PullHead {
    #[prost(uint64, tag = "1")]
    pub group: u64,
    #[prost(uint64, tag = "2")]
    pub fetch: u64,
    #[prost(uint64, tag = "3")]
    pub at_least: u64,
    #[prost(uint64, tag = "4")]
    pub piece: u64,
    #[prost(uint64, tag = "5")]
    pub have_slot: u64,
    #[prost(uint64, tag = "6")]
    pub have_pieces: u64,
    #[prost(fixed64, tag = "7")]
    pub have_digest_high: u64,
    #[prost(fixed64, tag = "8")]
    pub have_digest_low: u64,
}

/// The head of a frame of kind 8, which contains a piece of a snapshot. The body follows the head.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct PieceHead {
    #[prost(uint64, tag = "1")]
    pub group: u64,
    #[prost(uint64, tag = "2")]
    pub fetch: u64,
    #[prost(uint64, tag = "3")]
    pub piece: u64,
    #[prost(bool, tag = "4")]
    pub last: bool,
    #[prost(uint64, tag = "5")]
    pub slot: u64,
    /// The upper half of the digest of all pieces before this piece. `digest_low` is the lower
    /// half.
    #[prost(fixed64, tag = "6")]
    pub digest_high: u64,
    #[prost(fixed64, tag = "7")]
    pub digest_low: u64,
}

/// The first message of the dialing node.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Hello {
    #[prost(uint32, tag = "1")]
    pub version_min: u32,
    #[prost(uint32, tag = "2")]
    pub version_max: u32,
    #[prost(fixed64, tag = "3")]
    pub cluster: u64,
    #[prost(fixed64, tag = "4")]
    pub from: u64,
    #[prost(fixed64, tag = "5")]
    pub to: u64,
    #[prost(uint32, tag = "6")]
    pub lane: u32,
    /// The id of the sender's data directory, or zero if the sender sends no id.
    #[prost(fixed64, tag = "7")]
    pub incarnation: u64,
    /// Whether this is an enquiry: the sender only asks for information. For an enquiry, the
    /// receiver ignores `to`. It also ignores `cluster` if `cluster` is zero and `question` is
    /// empty.
    #[prost(bool, tag = "8")]
    pub enquires: bool,
    /// The addresses at which other nodes reach the sender, each `host:port`. The receiver uses
    /// them if it has no other working address for the sender.
    #[prost(string, repeated, tag = "9")]
    pub addresses: Vec<String>,
    /// A question for the application on the receiving node. Only an enquiry has a question.
    #[prost(bytes = "bytes", tag = "10")]
    pub question: bytes::Bytes,
    /// The interval at which the dialing node wants receipts, in milliseconds. Zero for none.
    #[prost(uint32, tag = "11")]
    pub receipt_ms: u32,
}

/// The reply of the node that was dialed. The number 8 is reserved: with it, a node of `1b99059a`
/// would accept receipts, and so [stay connected](crate::handshake).
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Answer {
    /// Zero if the connection is accepted. Otherwise this field holds the code of the
    /// [`Refusal`](crate::Refusal).
    #[prost(uint32, tag = "1")]
    pub code: u32,
    #[prost(uint32, tag = "2")]
    pub version_min: u32,
    #[prost(uint32, tag = "3")]
    pub version_max: u32,
    #[prost(fixed64, tag = "4")]
    pub cluster: u64,
    #[prost(fixed64, tag = "5")]
    pub node: u64,
    /// The maximum frame length in bytes that the node accepts, without the frame's header.
    #[prost(uint64, tag = "6")]
    pub frame_bytes_max: u64,
    /// The id of the node's data directory, or zero if the node sends no id.
    #[prost(fixed64, tag = "7")]
    pub incarnation: u64,
}

//! The messages between the client of a group and a member.

use std::time::Duration;

use bytes::Bytes;
use conclave_consensus::GroupId;

/// The largest command, query or reply. A transport silently drops a packet that is too long, and
/// the caller would wait until its deadline. This limit is well below TCP's default.
pub(super) const BODY_BYTES_MAX: usize = 8 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub(super) enum Kind {
    /// Asks only how the member stands in the group.
    Probe = 0,
    Propose = 1,
    Read = 2,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct Request {
    #[prost(uint64, tag = "1")]
    pub(super) group: u64,
    #[prost(enumeration = "Kind", tag = "2")]
    pub(super) kind: i32,
    #[prost(bytes = "bytes", tag = "3")]
    pub(super) body: Bytes,
    /// The caller waits this long, so the member need not work longer.
    #[prost(uint64, tag = "4")]
    pub(super) patience_ms: u64,
}

impl Request {
    pub(super) fn new(group: GroupId, kind: Kind, body: Bytes, patience: Duration) -> Self {
        let patience_ms = patience.as_micros().div_ceil(1_000) as u64;
        Self { group: group.0, kind: kind.into(), body, patience_ms }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub(super) enum Status {
    /// The request may have an effect. A reply that cannot be understood has this status too.
    Unknown = 0,
    Done = 1,
    /// The member does not serve the group, or has no leader. The request had no effect.
    Refused = 2,
    Busy = 3,
    TooLarge = 4,
    ReplyTooLarge = 5,
    /// The body has the text of the error.
    QueryFailed = 6,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct Reply {
    #[prost(enumeration = "Status", tag = "1")]
    pub(super) status: i32,
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) body: Bytes,
    /// The leader's node. Absent if the member knows none, or does not serve the group.
    #[prost(uint64, optional, tag = "3")]
    pub(super) leader: Option<u64>,
    /// The epoch of the member's node, which changes with each restart.
    #[prost(uint64, tag = "4")]
    pub(super) epoch: u64,
    /// The nodes of the group. Only the reply to a probe has them.
    #[prost(uint64, repeated, tag = "5")]
    pub(super) members: Vec<u64>,
}

impl Reply {
    pub(super) fn of(status: Status) -> Self {
        Self::with(status, Bytes::new())
    }

    pub(super) fn with(status: Status, body: Bytes) -> Self {
        if body.len() > BODY_BYTES_MAX {
            return Self::of(Status::ReplyTooLarge);
        }
        Self { status: status.into(), body, ..Self::default() }
    }
}

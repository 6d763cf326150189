//! Defines the messages with which the leader asks the members for checksums. These messages use
//! the same channel as other requests between members.

use bytes::Bytes;
use conclave_consensus::{GroupId, Slot};
use conclave_membership::calls::{Call, Field};

/// Asks the receiver for the checksum of one part of its data at a *mark*. A mark is a log entry at
/// which all members calculate their checksums.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct PeerRequest {
    /// The log position of the mark.
    #[prost(uint64, tag = "1")]
    pub(super) mark: u64,
    /// The sender's [`CHECKSUM_FORMAT`](conclave_kv::CHECKSUM_FORMAT).
    #[prost(uint32, tag = "2")]
    pub(super) format: u32,
    /// The part of the data begins after this key. The key is empty for the first part.
    #[prost(bytes = "bytes", tag = "3")]
    pub(super) after: Bytes,
    /// The group of the store. Zero means the store `default`.
    #[prost(uint64, tag = "4")]
    pub(super) group: u64,
}

impl Call for PeerRequest {
    const FIELD: Field = Field::HashCheck;
    type Answer = Answer;
}

impl PeerRequest {
    /// The group of the store. `None` for the store `default`.
    pub fn group(&self) -> Option<GroupId> {
        (self.group > 0).then_some(GroupId(self.group))
    }

    /// The log position of the mark.
    pub fn mark(&self) -> Slot {
        Slot(self.mark)
    }
}

/// The answer to a [`PeerRequest`]. The answer is empty if the member cannot calculate the checksum
/// at the log position that the request names.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Answer {
    #[prost(oneof = "Progress", tags = "12, 13, 14")]
    pub(super) progress: Option<Progress>,
}

/// The progress of a member's checksum calculation.
#[derive(Clone, Copy, PartialEq, Eq, prost::Oneof)]
pub(super) enum Progress {
    /// The member has not applied the log up to the mark yet.
    #[prost(message, tag = "12")]
    Behind(()),
    /// The member is reading its data.
    #[prost(message, tag = "13")]
    Reading(()),
    /// The checksum.
    #[prost(fixed64, tag = "14")]
    Done(u64),
}

//! Defines the messages with which members ask the leader about leases. These messages use the same
//! channel as other requests between members.

use conclave_membership::calls::{Call, Field};

/// One request to the leader about many leases.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct PeerRequest {
    /// Leases to renew.
    #[prost(sfixed64, repeated, tag = "1")]
    pub(crate) renew: Vec<i64>,
    /// Leases whose remaining time is requested.
    #[prost(sfixed64, repeated, tag = "2")]
    pub(crate) left: Vec<i64>,
    /// The group of the store. Zero means the store `default`.
    #[prost(uint64, tag = "3")]
    pub(crate) group: u64,
}

impl Call for PeerRequest {
    const FIELD: Field = Field::Lease;
    type Answer = LeaseAnswer;
}

/// The leader's answer. Each list has one value for each requested lease, in the same order. Both
/// lists are empty if the member cannot answer, for example because it is not the leader.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct LeaseAnswer {
    /// For each lease, the time to live in seconds, or [`GONE`], or [`LATER`].
    #[prost(sint64, repeated, tag = "3")]
    pub(crate) renewed: Vec<i64>,
    /// For each lease, the remaining time in seconds, or [`GONE`].
    #[prost(sint64, repeated, tag = "4")]
    pub(crate) left: Vec<i64>,
}

/// In a [`LeaseAnswer`], this value means that the lease does not exist.
pub(crate) const GONE: i64 = -1;
/// In a [`LeaseAnswer`], this value means that the leader cannot answer yet. The member asks again
/// soon.
pub(crate) const LATER: i64 = -2;

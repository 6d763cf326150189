//! Messages between hosts about forwarded commands and disks.
//!
//! A [`Binding`] limits the ballot and the slots in which the leader can propose a forwarded batch.
//! The binding travels as the first element of the batch. This element has the id
//! `ProposalId::NONE`. A host sends bindings only to a leader that has announced support for them.

use bytes::Bytes;
use conclave_consensus::{Ballot, GroupId, LossRule, Proposal, ProposalId, ReplicaId, Slot};
use conclave_transport::{Packet, Topic};
use prost::{DecodeError, Message as _};

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
struct BallotRecord {
    #[prost(uint64, tag = "1")]
    config: u64,
    #[prost(uint64, tag = "2")]
    round: u64,
    #[prost(uint64, tag = "3")]
    replica: u64,
}

impl From<Ballot> for BallotRecord {
    fn from(ballot: Ballot) -> Self {
        Self { config: ballot.config, round: ballot.round, replica: ballot.replica.0 }
    }
}

impl From<BallotRecord> for Ballot {
    fn from(record: BallotRecord) -> Self {
        Self { config: record.config, round: record.round, replica: ReplicaId(record.replica) }
    }
}

/// Restricts the batch that follows the binding. The leader may propose this batch only once, only
/// in `ballot`, and only in slots up to `upto`.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(super) struct Binding {
    #[prost(message, required, tag = "1")]
    ballot: BallotRecord,
    /// The number of the batch. The number grows with each batch that the sender forwards to the
    /// group, and a restart does not reset it.
    #[prost(uint64, tag = "2")]
    pub(super) number: u64,
    #[prost(uint64, tag = "3")]
    pub(super) upto: u64,
}

impl Binding {
    pub(super) fn new(ballot: Ballot, number: u64, upto: Slot) -> Self {
        Self { ballot: ballot.into(), number, upto: upto.0 }
    }

    pub(super) fn ballot(&self) -> Ballot {
        self.ballot.into()
    }

    pub(super) fn put_before(&self, batch: &[Proposal]) -> Vec<Proposal> {
        let mut bound = Vec::with_capacity(batch.len() + 1);
        bound.push(Proposal { id: ProposalId::NONE, payload: self.encode_to_vec().into() });
        bound.extend_from_slice(batch);
        bound
    }

    /// Removes the binding from a batch, if the batch has a binding.
    ///
    /// # Errors
    /// If the binding is malformed.
    pub(super) fn take_from(batch: &mut Vec<Proposal>) -> Result<Option<Self>, DecodeError> {
        match batch.first() {
            Some(first) if first.id.is_none() => {
                let binding = Self::decode(first.payload.clone())?;
                batch.remove(0);
                Ok(Some(binding))
            }
            _ => Ok(None),
        }
    }
}

/// Says that the sender leads in this ballot, and that it supports [bindings](Binding).
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(super) struct Leads {
    #[prost(message, required, tag = "1")]
    ballot: BallotRecord,
    #[prost(uint64, optional, tag = "2")]
    lost_after: Option<u64>,
}

impl Leads {
    pub(super) fn new(ballot: Ballot, rule: LossRule) -> Self {
        let lost_after = match rule {
            LossRule::At(slot) => Some(slot.0),
            LossRule::SlotBySlot(_) => None,
        };
        Self { ballot: ballot.into(), lost_after }
    }

    pub(super) fn ballot(&self) -> Ballot {
        self.ballot.into()
    }

    /// The last slot in which a command of an earlier ballot can be chosen ([`LossRule::At`]).
    /// `None` if the engine cannot name such a slot ([`LossRule::SlotBySlot`]).
    pub(super) fn at(&self) -> Option<Slot> {
        self.lost_after.map(Slot)
    }
}

/// Says that the leader did not propose the batch with this number, and never will.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(super) struct Declined {
    #[prost(uint64, tag = "1")]
    pub(super) number: u64,
    /// Whether the leader declined the batch because it is overloaded. If `busy` is false and
    /// `last` is `None`, the reason is that the node no longer leads.
    #[prost(bool, tag = "2")]
    pub(super) busy: bool,
    /// The last slot of the leader's log. Set only if the leader declined the batch because the
    /// batch would need slots above the limit in its [`Binding`].
    #[prost(uint64, optional, tag = "3")]
    pub(super) last: Option<u64>,
}

/// Describes the sender's disk; see [`disks`](super::disks).
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(super) struct DiskReport {
    /// The usual duration of a sync. `None` if the sender is idle.
    #[prost(uint64, optional, tag = "1")]
    pub(super) sync_us: Option<u64>,
    /// Whether the sender lets other nodes lead.
    #[prost(bool, tag = "2")]
    pub(super) yields: bool,
}

/// A message between two hosts. Exactly one of the optional fields is set.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(super) struct Note {
    #[prost(uint64, tag = "1")]
    group: u64,
    #[prost(message, optional, tag = "2")]
    pub(super) leads: Option<Leads>,
    #[prost(message, optional, tag = "3")]
    pub(super) declined: Option<Declined>,
    /// Asks the leader to append no-ops until its log reaches this slot.
    #[prost(uint64, optional, tag = "4")]
    pub(super) fill: Option<u64>,
    /// Whether the sender runs no replica of the group.
    #[prost(bool, tag = "5")]
    pub(super) absent: bool,
    /// Asks the leader to send [`Leads`] again.
    #[prost(bool, tag = "6")]
    pub(super) missed_leads: bool,
    #[prost(message, optional, tag = "7")]
    pub(super) disk: Option<DiskReport>,
}

impl Note {
    pub(super) fn of_disk(report: DiskReport) -> Self {
        // The note concerns no group. A program can use the group id 0.
        Self { group: u64::MAX, disk: Some(report), ..Self::default() }
    }

    pub(super) fn leads(group: GroupId, leads: Leads) -> Self {
        Self { group: group.0, leads: Some(leads), ..Self::default() }
    }

    pub(super) fn missed_leads(group: GroupId) -> Self {
        Self { group: group.0, missed_leads: true, ..Self::default() }
    }

    pub(super) fn declined(group: GroupId, declined: Declined) -> Self {
        Self { group: group.0, declined: Some(declined), ..Self::default() }
    }

    pub(super) fn to_fill(group: GroupId, upto: Slot) -> Self {
        Self { group: group.0, fill: Some(upto.0), ..Self::default() }
    }

    pub(super) fn absent(group: GroupId) -> Self {
        Self { group: group.0, absent: true, ..Self::default() }
    }

    pub(super) fn group(&self) -> GroupId {
        GroupId(self.group)
    }

    pub(super) fn packet(&self) -> Packet {
        Packet::Notice { topic: Topic::Note, body: Bytes::from(self.encode_to_vec()) }
    }
}

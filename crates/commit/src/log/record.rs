//! The encoding of decisions, both in a file and in a Conclave cluster. The encoding is protobuf,
//! so that a new version can add fields even if old and new coordinators run at the same time.

use bytes::Bytes;
use conclave_twopc::{Decision, DecisionRecord, Epoch, Listener, Outcome, ParticipantId, TxnId};
use prost::{Message, Oneof};

/// The record of a commit decision. It contains the result of the transaction's `Rule` (see
/// [`Outcome::Commit`]), and the participants that must still carry out the commit.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Commit {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) path: Bytes,
    #[prost(message, repeated, tag = "2")]
    listeners: Vec<ListenerRecord>,
}

#[derive(Clone, PartialEq, Message)]
struct ListenerRecord {
    #[prost(uint64, tag = "1")]
    participant: u64,
    #[prost(bytes = "bytes", tag = "2")]
    receipt: Bytes,
}

impl Commit {
    pub(super) fn new(path: Bytes, listeners: &[Listener]) -> Self {
        let record = |Listener { id, receipt }: &Listener| ListenerRecord {
            participant: id.0,
            receipt: receipt.clone(),
        };
        Self { path, listeners: listeners.iter().map(record).collect() }
    }

    pub(super) fn into_parts(self) -> (Outcome, Vec<Listener>) {
        let listener = |ListenerRecord { participant, receipt }| Listener {
            id: ParticipantId(participant),
            receipt,
        };
        (Outcome::Commit(self.path), self.listeners.into_iter().map(listener).collect())
    }
}

/// A record of the write-ahead log.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Record {
    #[prost(oneof = "Kind", tags = "1, 2, 3, 4, 5")]
    kind: Option<Kind>,
}

#[derive(Clone, PartialEq, Oneof)]
enum Kind {
    #[prost(message, tag = "1")]
    Opened(Opened),
    #[prost(uint64, tag = "2")]
    Ended(u64),
    #[prost(message, tag = "3")]
    Decided(Decided),
    #[prost(message, tag = "4")]
    Forgotten(Forgotten),
    #[prost(uint64, tag = "5")]
    Allotted(u64),
}

#[derive(Clone, PartialEq, Message)]
struct Opened {
    #[prost(uint64, tag = "1")]
    epoch: u64,
    #[prost(bytes = "bytes", tag = "2")]
    owner: Bytes,
    #[prost(uint64, tag = "3")]
    floor: u64,
}

#[derive(Clone, PartialEq, Message)]
struct Decided {
    #[prost(message, required, tag = "1")]
    txn: Txn,
    /// The commit and its participants. `None` if the transaction was aborted.
    #[prost(message, optional, tag = "2")]
    commit: Option<Commit>,
    #[prost(message, required, tag = "3")]
    floor: Txn,
}

#[derive(Clone, PartialEq, Message)]
struct Forgotten {
    #[prost(message, repeated, tag = "1")]
    txns: Vec<Txn>,
    #[prost(message, required, tag = "2")]
    floor: Txn,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct Txn {
    #[prost(uint64, tag = "1")]
    epoch: u64,
    #[prost(uint64, tag = "2")]
    sequence: u64,
}

impl From<TxnId> for Txn {
    fn from(txn: TxnId) -> Self {
        Self { epoch: txn.epoch.0, sequence: txn.sequence }
    }
}

impl From<Txn> for TxnId {
    fn from(txn: Txn) -> Self {
        Self { epoch: Epoch(txn.epoch), sequence: txn.sequence }
    }
}

impl From<&DecisionRecord> for Record {
    fn from(record: &DecisionRecord) -> Self {
        let kind = match record {
            DecisionRecord::Opened { epoch, owner, floor } => {
                Kind::Opened(Opened { epoch: epoch.0, owner: owner.clone(), floor: *floor })
            }
            DecisionRecord::Ended(epoch) => Kind::Ended(epoch.0),
            DecisionRecord::Decided { txn, decision, listeners, floor } => {
                let commit = match &decision.outcome {
                    Outcome::Commit(path) => Some(Commit::new(path.clone(), listeners)),
                    Outcome::Abort => None,
                };
                Kind::Decided(Decided { txn: (*txn).into(), commit, floor: (*floor).into() })
            }
            DecisionRecord::Forgotten { txns, floor } => {
                let txns = txns.iter().map(|txn| (*txn).into()).collect();
                Kind::Forgotten(Forgotten { txns, floor: (*floor).into() })
            }
            DecisionRecord::Allotted(epoch) => Kind::Allotted(epoch.0),
        };
        Self { kind: Some(kind) }
    }
}

impl Record {
    /// Converts a decoded record. Returns `None` if a later version wrote the record and this
    /// version does not know its kind.
    pub(super) fn read(self) -> Option<DecisionRecord> {
        Some(match self.kind? {
            Kind::Opened(Opened { epoch, owner, floor }) => {
                DecisionRecord::Opened { epoch: Epoch(epoch), owner, floor }
            }
            Kind::Ended(epoch) => DecisionRecord::Ended(Epoch(epoch)),
            Kind::Decided(Decided { txn, commit, floor }) => {
                let (outcome, listeners) =
                    commit.map_or((Outcome::Abort, Vec::new()), Commit::into_parts);
                let decision = Decision { outcome, own: None };
                DecisionRecord::Decided {
                    txn: txn.into(),
                    decision,
                    listeners,
                    floor: floor.into(),
                }
            }
            Kind::Forgotten(Forgotten { txns, floor }) => {
                let txns = txns.into_iter().map(TxnId::from).collect();
                DecisionRecord::Forgotten { txns, floor: floor.into() }
            }
            Kind::Allotted(epoch) => DecisionRecord::Allotted(Epoch(epoch)),
        })
    }
}

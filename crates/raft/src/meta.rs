//! The small durable record of a replica: its term, its vote in that term, and its promise to elect
//! no other leader during a lease.

use std::time::Duration;

use bytes::Bytes;
use conclave_consensus::{ReplicaId, Slot};
use prost::Message as _;

use crate::wire::{PROMISE_US_MAX, TERM_MAX};

const VERSION: u32 = 1;

#[derive(Clone, PartialEq, prost::Message)]
struct Record {
    /// The lowest format version that a reader must support to read this record.
    #[prost(uint32, tag = "1")]
    version: u32,
    #[prost(uint64, tag = "2")]
    term: u64,
    /// Zero if the replica has not voted yet.
    #[prost(uint64, tag = "3")]
    vote: u64,
    #[prost(uint64, tag = "4")]
    promise_us: u64,
    /// The last committed slot, if the replica wrote this record at a clean stop. Otherwise zero.
    #[prost(uint64, tag = "5")]
    committed: u64,
}

/// The term and the vote (Raft paper, figure 2, "persistent state on all servers"), and the
/// duration of the lease promise.
///
/// A lease promise is a promise to elect no other leader ([`crate::lease`]). The record stores the
/// longest promise that may still be in force, or zero if there is none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Meta {
    pub(crate) term: u64,
    pub(crate) vote: Option<ReplicaId>,
    pub(crate) promise: Duration,
}

impl crate::Raft {
    /// The record of a stopped replica that has learned of a term. `None` if the record stays.
    #[doc(hidden)]
    #[must_use]
    pub fn record_in_term(record: &[u8], term: u64) -> Option<Bytes> {
        let earlier = Meta::decode(record).filter(|meta| meta.term < term)?;
        Some(Meta { term, vote: None, ..earlier }.encode())
    }
}

impl Meta {
    pub(crate) fn encode(self) -> Bytes {
        self.encode_with(Slot(0))
    }

    /// The slot that [`encode_with`](Self::encode_with) has recorded.
    pub(crate) fn committed_in(bytes: &[u8]) -> Slot {
        Slot(Record::decode(bytes).map_or(0, |record| record.committed))
    }

    pub(crate) fn encode_with(self, Slot(committed): Slot) -> Bytes {
        let vote = self.vote.map_or(0, |replica| replica.0);
        let promise_us = u64::try_from(self.promise.as_micros()).unwrap_or(u64::MAX);
        Record { version: VERSION, term: self.term, vote, promise_us, committed }
            .encode_to_vec()
            .into()
    }

    /// Decodes a record that [`encode`](Self::encode) wrote. Returns `None` if the record is
    /// invalid, or if this program does not support its format version. Empty bytes mean the first
    /// boot.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        if bytes.is_empty() {
            return Some(Self::default());
        }
        let record = Record::decode(bytes).ok()?;
        let vote = (record.vote != 0).then_some(ReplicaId(record.vote));
        let is_known = record.version == VERSION;
        let is_sane = record.term <= TERM_MAX && record.promise_us <= PROMISE_US_MAX;
        let promise = Duration::from_micros(record.promise_us);
        (is_known && is_sane).then_some(Self { term: record.term, vote, promise })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_decodes_as_encoded() {
        let promise = Duration::from_millis(1_500);
        let meta = Meta { term: 7, ..Meta::default() };
        for meta in [Meta::default(), meta, Meta { vote: Some(ReplicaId(3)), promise, ..meta }] {
            assert_eq!(Meta::decode(&meta.encode()), Some(meta));
        }
    }

    #[test]
    fn unknown_fields_are_skipped_and_unknown_versions_refused() {
        let meta = Meta { term: 7, ..Meta::default() };
        let mut bytes = meta.encode().to_vec();
        bytes.extend([0x78, 1]); // field 15, varint 1
        assert_eq!(Meta::decode(&bytes), Some(meta));
        assert_eq!(Meta::decode(&[0x08, 2]), None);
        assert_eq!(Meta::decode(&[0xff]), None);
    }
}

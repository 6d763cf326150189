//! The small durable record of a replica: its promise, and the last slot that it knew to be chosen.

use std::time::Duration;

use bytes::Bytes;
use conclave_consensus::{Ballot, Slot};
use prost::Message as _;

use crate::{
    synod::Promise,
    wire::{PROMISE_US_MAX, ROUND_MAX, SLOT_MAX, WireBallot},
};

const VERSION: u32 = 1;

#[derive(Clone, PartialEq, prost::Message)]
struct Record {
    /// To read the record, a program must support at least this version of the format.
    #[prost(uint32, tag = "1")]
    version: u32,
    #[prost(message, required, tag = "2")]
    promised: WireBallot,
    #[prost(uint64, tag = "3")]
    promise_us: u64,
    #[prost(uint64, tag = "4")]
    chosen: u64,
}

/// The state that an acceptor must not lose.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Meta {
    /// One promise for all slots.
    pub(crate) promise: Promise,
    /// The longest duration among this replica's lease promises that may still be in force. Zero if
    /// there is no such promise. A lease promise is a promise to elect no other leader
    /// ([`crate::lease`]).
    pub(crate) lease: Duration,
}

impl Meta {
    /// Encodes the record. `chosen` is the last slot that this replica stores and knows to be
    /// chosen. Recording it saves work after a reboot: the entries up to `chosen` need not be
    /// chosen again. The recorded slot can lag behind, because more slots can be chosen after the
    /// write.
    pub(crate) fn encode(self, chosen: Slot) -> Bytes {
        let promise_us = u64::try_from(self.lease.as_micros()).unwrap_or(u64::MAX);
        let promised = self.promise.ballot().into();
        Record { version: VERSION, promised, promise_us, chosen: chosen.0 }.encode_to_vec().into()
    }

    /// Decodes a record that [`encode`](Self::encode) wrote. Also accepts a record from a newer
    /// release, if this release supports the format in the record's `version` field. Empty bytes
    /// mean the first boot.
    pub(crate) fn decode(bytes: &[u8]) -> Option<(Self, Slot)> {
        if bytes.is_empty() {
            return Some((Self::default(), Slot(0)));
        }
        let record = Record::decode(bytes).ok()?;
        let promised = Ballot::from(record.promised);
        let is_sane = promised.round <= ROUND_MAX
            && promised.config <= ROUND_MAX
            && record.promise_us <= PROMISE_US_MAX
            && record.chosen <= SLOT_MAX;
        let (promise, lease) = (Promise::new(promised), Duration::from_micros(record.promise_us));
        (record.version == VERSION && is_sane)
            .then_some((Self { promise, lease }, Slot(record.chosen)))
    }
}

#[cfg(test)]
mod tests {
    use conclave_consensus::ReplicaId;

    use super::*;

    #[test]
    fn a_record_decodes_as_encoded() {
        let promise = Promise::new(Ballot { config: 2, round: 7, replica: ReplicaId(3) });
        for meta in [Meta::default(), Meta { promise, lease: Duration::from_millis(1_500) }] {
            assert_eq!(Meta::decode(&meta.encode(Slot(9))), Some((meta, Slot(9))));
        }
    }

    #[test]
    fn unknown_fields_are_skipped_and_unknown_versions_refused() {
        let meta = Meta { promise: Promise::new(Ballot::term(7)), ..Meta::default() };
        let mut bytes = meta.encode(Slot(1)).to_vec();
        bytes.extend([0x78, 1]); // field 15, varint 1
        assert_eq!(Meta::decode(&bytes), Some((meta, Slot(1))));
        bytes[1] = 2;
        assert_eq!(Meta::decode(&bytes), None);
        assert_eq!(Meta::decode(&[0xff]), None);
    }
}

//! Bases: the state of a store at one slot. Each piece of a native snapshot becomes a *part*. A
//! *head* lists the parts. A base exists only when its head exists.

use bytes::Bytes;
use conclave_api::conclave::kv::v1::{CheckpointRecord, SnapshotPiece};
use conclave_catalog::{CATALOG, Encryption};
use conclave_consensus::Slot;
use prost::Message;
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    About, Object, Stream, Time,
    encrypted::digest,
    names::{BaseName, Name},
};

#[derive(Message)]
pub(crate) struct Head {
    #[prost(message, required, tag = "1")]
    pub(crate) about: About,
    /// The checksums in the names of the parts.
    #[prost(fixed64, repeated, tag = "2")]
    pub(crate) parts: Vec<u64>,
    #[prost(int64, tag = "3")]
    pub(crate) revision: i64,
    #[prost(uint32, tag = "4")]
    pub(crate) first_level: u32,
    #[prost(uint64, tag = "5")]
    pub(crate) archived: u64,
    /// The [version](Encryption::version) of the recipients of the parts.
    #[prost(uint64, tag = "6")]
    pub(crate) keys_version: u64,
}

/// Encodes a base, one piece at a time. The base of a new store has slot 0 and no parts.
#[derive(Clone, Debug)]
pub(crate) struct BaseWriter {
    stream: Stream,
    slot: Slot,
    time: Time,
    parts: Vec<u64>,
    revision: i64,
    pub(crate) keys: Encryption,
}

impl BaseWriter {
    /// Begins a base. `time` is the earliest time at which `slot` is known to have been applied.
    #[must_use]
    pub(crate) fn new(stream: Stream, slot: Slot, time: Time) -> Self {
        Self { stream, slot, time, parts: Vec::new(), revision: 1, keys: Encryption::default() }
    }

    /// Encodes the next piece of a [`SnapshotSource`](conclave_storage::SnapshotSource).
    #[must_use]
    pub(crate) fn part(&mut self, piece: &Bytes) -> Object {
        if self.parts.is_empty()
            && self.stream.group != CATALOG
            && let Ok(SnapshotPiece { header: Some(header), .. }) = Message::decode(piece.clone())
            && let Ok(record) = CheckpointRecord::decode(header.record)
        {
            self.revision = record.readable_revision;
        }
        let sum = match self.keys.recipients.is_empty() {
            true => xxh3_64(piece),
            false => digest(
                &self.keys,
                [self.stream.group.0, self.slot.0, self.keys.version, xxh3_64(piece)],
            ),
        };
        self.parts.push(sum);
        Object::seal(self.stream.name(Name::Part(self.slot, self.time, sum)), piece)
    }

    /// Encodes the head. Create it after all parts.
    ///
    /// `first_level` is the feature level at which the store started. `archived` is a slot that
    /// earlier bases and segments are known to reach, or 0. With it, a reader can tell a lost
    /// object from entries that were never uploaded.
    #[must_use]
    pub(crate) fn finish(self, about: About, first_level: u32, archived: Slot) -> Object {
        let Self { stream, slot, time, parts, revision, keys } = self;
        let name = stream.name(Name::Base(BaseName { slot, time, parts: parts.len() as u64 }));
        let head = Head {
            about,
            parts,
            revision,
            first_level,
            archived: archived.0,
            keys_version: keys.version,
        };
        Object::seal(name, &head.encode_to_vec())
    }
}

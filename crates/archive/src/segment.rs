//! Segments: the committed entries of a range of slots, with their times.

use std::time::Duration;

use bytes::Bytes;
use conclave_consensus::{Ballot, Entry, Kind, NodeId, ProposalId, Slot};
use prost::Message;

use crate::{
    About, Error, Object, Stream, Time,
    names::{Name, SegmentName},
    object::MALFORMED,
};

/// Consecutive entries of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Segment {
    /// The store.
    pub(crate) about: About,
    /// At least one entry. The archive does not keep ballots.
    pub(crate) entries: Vec<Entry>,
    /// The marks by ascending slot. The last mark is at the last entry.
    pub(crate) marks: Vec<Mark>,
    /// Whether the store was purged after these entries.
    pub(crate) is_final: bool,
}

/// Dates the entries after the previous mark, or from the start of the segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Mark {
    /// The last of the entries.
    pub slot: Slot,
    /// When the last of the entries was applied.
    pub time: Time,
    /// Whether the entries can be more than [`SPAN`](Self::SPAN) older than `time`.
    pub is_late: bool,
    /// The effect of the entries, if it is known.
    pub check: Option<Check>,
}

impl Mark {
    /// The entries of one mark are applied after a multiple of this period, and by the next one.
    /// A member gives each millisecond its own mark, but archives can have such long ones.
    pub const SPAN: Duration = Duration::from_millis(100);

    /// A time before which none of the entries was applied.
    pub(crate) fn earliest(&self) -> Time {
        let span = Self::SPAN.as_millis() as u64;
        Time(if self.is_late { 0 } else { self.time.0.saturating_sub(1) / span * span })
    }
}

/// The result that a replay must reproduce.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
#[non_exhaustive]
pub struct Check {
    /// The revision of the store, or the version of the catalog.
    #[prost(int64, tag = "1")]
    pub revision: i64,
    /// The hash of the changes, as [`conclave_kv::trace`] computes it. Zero for the catalog.
    #[prost(fixed64, tag = "2")]
    pub hash: u64,
}

#[derive(Message)]
struct Body {
    #[prost(message, required, tag = "1")]
    about: About,
    #[prost(message, repeated, tag = "2")]
    entries: Vec<StoredEntry>,
    #[prost(message, repeated, tag = "3")]
    marks: Vec<StoredMark>,
}

#[derive(Message)]
struct StoredEntry {
    #[prost(uint32, tag = "1")]
    kind: u32,
    #[prost(uint64, tag = "2")]
    node: u64,
    #[prost(uint64, tag = "3")]
    sequence: u64,
    #[prost(bytes = "bytes", tag = "4")]
    payload: Bytes,
}

#[derive(Message)]
struct StoredMark {
    #[prost(uint64, tag = "1")]
    slot: u64,
    #[prost(uint64, tag = "2")]
    time: u64,
    #[prost(bool, tag = "3")]
    is_late: bool,
    #[prost(message, optional, tag = "4")]
    check: Option<Check>,
}

impl Segment {
    /// Encodes the segment. Create the object only if it continues a base or a segment in the
    /// bucket. Otherwise readers report a missing object.
    ///
    /// # Panics
    /// If the entries or the marks are not as their documentation demands.
    #[must_use]
    pub(crate) fn encode(&self, stream: Stream) -> Object {
        let name = self.name().expect("a segment has consecutive entries, and ends at a mark");
        let entries = self.entries.iter().map(|entry| StoredEntry {
            kind: entry.kind.code().into(),
            node: entry.id.node.0,
            sequence: entry.id.sequence,
            payload: entry.payload.clone(),
        });
        let marks = self.marks.iter().map(|&Mark { slot, time, is_late, check }| StoredMark {
            slot: slot.0,
            time: time.0,
            is_late,
            check,
        });
        let body =
            Body { about: self.about.clone(), entries: entries.collect(), marks: marks.collect() }
                .encode_to_vec();
        Object::seal(stream.name(Name::Segment(name)), &body)
    }

    pub(crate) fn decode(object: &Object, name: SegmentName) -> Result<Self, Error> {
        let Body { about, entries, marks } = object.message()?;
        about.check(&object.name)?;
        let entries = entries.into_iter().zip(name.first.0..=u64::MAX).map(|(entry, slot)| {
            Some(Entry {
                slot: Slot(slot),
                ballot: Ballot::default(),
                kind: Kind::from_code(entry.kind.try_into().ok()?)?,
                id: ProposalId { node: NodeId(entry.node), sequence: entry.sequence },
                payload: entry.payload,
            })
        });
        let marks = marks.into_iter().map(|StoredMark { slot, time, is_late, check }| Mark {
            slot: Slot(slot),
            time: Time(time),
            is_late,
            check,
        });
        let (entries, marks): (Option<_>, _) = (entries.collect(), marks.collect());
        entries
            .map(|entries| Self { about, entries, marks, is_final: name.is_final })
            .filter(|segment| segment.name() == Some(name))
            .ok_or_else(|| Error::damaged(&object.name, MALFORMED))
    }

    /// Returns `None` if the segment is malformed.
    fn name(&self) -> Option<SegmentName> {
        let Self { entries, marks, is_final, .. } = self;
        let (first, last, end) = (entries.first()?.slot, entries.last()?.slot, marks.last()?);
        let is_valid = entries.is_sorted_by(|a, b| a.slot.next() == b.slot)
            && marks.is_sorted_by(|a, b| a.slot < b.slot)
            && marks[0].slot >= first
            && end.slot == last;
        let late = marks.iter().rfind(|mark| mark.is_late).map(|mark| mark.time);
        is_valid.then_some(SegmentName { first, last, time: end.time, is_final: *is_final, late })
    }
}

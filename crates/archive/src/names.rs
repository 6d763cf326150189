//! The names of objects. A listing of the names is enough to tell which times can be restored.

use std::{fmt, num::ParseIntError, str::FromStr};

use conclave_consensus::{GroupId, Slot};

use crate::Time;

/// The random id of one life of a cluster. Slots are comparable only within one history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HistoryId(pub u64);

impl fmt::Display for HistoryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for HistoryId {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        u64::from_str_radix(text, 16).map(Self)
    }
}

/// The archive of one store, or of the catalog.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Stream {
    /// The history of the cluster.
    pub(crate) history: HistoryId,
    /// The id of the store.
    pub(crate) group: GroupId,
}

/// What the name of a base's head says.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BaseName {
    pub(crate) slot: Slot,
    pub(crate) time: Time,
    pub(crate) parts: u64,
}

/// What the name of a segment says. `time` is the time of its last mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SegmentName {
    pub(crate) first: Slot,
    pub(crate) last: Slot,
    pub(crate) time: Time,
    pub(crate) is_final: bool,
    /// The time of the last late mark.
    pub(crate) late: Option<Time>,
}

/// An object of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Name {
    Segment(SegmentName),
    /// A part of the base with this slot and time. The checksum separates the parts of two writers.
    Part(Slot, Time, u64),
    Base(BaseName),
    /// Retention has given up everything before the base at this slot.
    Floor(Slot),
    Erased,
}

impl Stream {
    /// The archive of `group` in `history`.
    #[must_use]
    pub(crate) fn new(history: HistoryId, group: GroupId) -> Self {
        Self { history, group }
    }

    /// The common start of the names of all objects. It ends with `/`.
    #[must_use]
    pub(crate) fn prefix(self) -> String {
        format!("{}/stores/{}/", self.history, self.group.0)
    }

    /// The prefix of one kind of objects, such as `bases`.
    pub(crate) fn folder(self, kind: &str) -> String {
        format!("{}{kind}/", self.prefix())
    }

    /// The common start of the names of the objects that begin at `slot`.
    pub(crate) fn stem(self, kind: &str, slot: Slot) -> String {
        format!("{}{:012}", self.folder(kind), slot.0)
    }

    pub(crate) fn name(self, name: Name) -> String {
        let prefix = self.prefix();
        match name {
            Name::Segment(SegmentName { first, last, time, is_final, late }) => {
                let end = match late {
                    Some(late) => format!("-{}-{}", u8::from(is_final), late.0),
                    None if is_final => "-1".to_owned(),
                    None => String::new(),
                };
                format!("{prefix}segments/{:012}-{:012}-{}{end}", first.0, last.0, time.0)
            }
            Name::Part(slot, time, sum) => format!("{prefix}parts/{:012}-{}-{sum}", slot.0, time.0),
            Name::Base(BaseName { slot, time, parts }) => {
                format!("{prefix}bases/{:012}-{}-{parts}", slot.0, time.0)
            }
            Name::Floor(slot) => format!("{prefix}floors/{:012}", slot.0),
            Name::Erased => format!("{prefix}erased"),
        }
    }

    /// The pattern for the name of a missing object that begins at `slot`.
    pub(crate) fn pattern(self, folder: &str, slot: Slot) -> String {
        self.stem(folder, slot) + "-*"
    }

    /// Returns `None` for a name that [`name`](Self::name) cannot produce.
    pub(crate) fn parse(self, text: &str) -> Option<Name> {
        let rest = text.strip_prefix(&self.prefix())?;
        let Some((folder, file)) = rest.split_once('/') else {
            return (rest == "erased").then_some(Name::Erased);
        };
        let name = match (folder, &numbers(file)?[..]) {
            (_, [u64::MAX, ..] | [_, u64::MAX, ..]) => return None,
            ("segments", &[first, last, time, ref end @ ..]) if (1..=last).contains(&first) => {
                let (first, last, time) = (Slot(first), Slot(last), Time(time));
                let (is_final, late) = (end.first() == Some(&1), end.get(1).copied().map(Time));
                Name::Segment(SegmentName { first, last, time, is_final, late })
            }
            ("parts", &[slot, time, sum]) => Name::Part(Slot(slot), Time(time), sum),
            ("bases", &[slot, time, parts]) => {
                Name::Base(BaseName { slot: Slot(slot), time: Time(time), parts })
            }
            ("floors", &[slot]) => Name::Floor(Slot(slot)),
            _ => return None,
        };
        (self.name(name) == text).then_some(name)
    }
}

pub(crate) fn numbers(file: &str) -> Option<Vec<u64>> {
    file.split('-').map(|number| number.parse().ok()).collect()
}

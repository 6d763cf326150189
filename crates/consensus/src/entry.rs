//! Log entries, and the operations by which a core changes its durable log.

use bytes::Bytes;

use crate::{Ballot, Entries, Membership, ProposalId, Slot};

/// The purpose of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
    /// A command of the state machine.
    Command,
    /// An entry without effect: a new leader's first entry, or an entry that fills a gap.
    Noop,
    /// A membership change. The payload is an encoded [`Membership`].
    Config,
}

impl Kind {
    /// The byte that encodes the kind on disk and in messages.
    #[must_use]
    pub fn code(self) -> u8 {
        match self {
            Self::Command => 0,
            Self::Noop => 1,
            Self::Config => 2,
        }
    }

    /// The kind with this code, if it exists.
    #[must_use]
    pub fn from_code(code: u8) -> Option<Self> {
        [Self::Command, Self::Noop, Self::Config].into_iter().find(|kind| kind.code() == code)
    }
}

/// One entry of a group's log. Cloning shares the payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The entry's position.
    pub slot: Slot,
    /// The ballot in which the entry was proposed (Raft), or in which this replica accepted it
    /// (Paxos).
    ///
    /// In Paxos, replicas can accept the same entry in different ballots. Paxos keeps the ballot
    /// only in the log, and delivers entries with `Ballot::default()`. As a result, all replicas
    /// deliver identical entries.
    pub ballot: Ballot,
    /// The entry's purpose.
    pub kind: Kind,
    /// The id of the proposal.
    pub id: ProposalId,
    /// The command, which is opaque to consensus. The log and the messages to all peers share one
    /// encoded copy.
    pub payload: Bytes,
}

/// Fixed overhead of an entry in bytes. Byte limits count each entry as its payload plus this
/// overhead.
const FRAME_BYTES: usize = 64;

impl Entry {
    /// The size of the entry, for byte limits: the length of the payload plus a fixed overhead.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        self.payload.len() + FRAME_BYTES
    }
}

/// A proposed command, which has no slot in the log yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposal {
    /// The id by which the proposer recognises the result.
    pub id: ProposalId,
    /// The command.
    pub payload: Bytes,
}

impl Proposal {
    /// The size of the resulting log entry, for byte limits.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        self.payload.len() + FRAME_BYTES
    }
}

/// Describes a snapshot: the state after every entry up to `slot` is applied.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct SnapshotMeta {
    /// The slot of the last entry that the state includes.
    pub slot: Slot,
    /// The ballot of the entry at `slot`.
    pub ballot: Ballot,
    /// The group's membership at `slot`.
    pub config: Membership,
    /// The number of the directory that holds the state on this node. Each node numbers its own
    /// directories, so the same state can have different numbers on different nodes.
    pub generation: u64,
}

/// The slots `from..to`, excluding `to`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotRange {
    /// The first slot.
    pub from: Slot,
    /// The slot after the last.
    pub to: Slot,
}

/// One change to a group's durable log. The operations of one effect are applied in order and
/// atomically.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogOp {
    /// Replaces the core's small durable record (term, vote, promises).
    Meta(Bytes),
    /// Writes entries. Paxos can write slots out of order, and can overwrite entries. The log
    /// ignores an entry below its [first slot](LogState::first).
    Put(Entries),
    /// Writes entries that were all accepted in one ballot. The log must store this ballot, but the
    /// state machine must not see it. Because the ballot is a separate field, the log and the state
    /// machine can still share one copy of the entries.
    Accept {
        /// The ballot of the entries in the log.
        ballot: Ballot,
        /// The entries.
        entries: Entries,
    },
    /// Removes the entry at this slot and all later entries (Raft's conflict rule). The first slot
    /// stays.
    TruncateFrom(Slot),
    /// Removes the entries below the slot, because a durable checkpoint contains their effects. The
    /// slot becomes the [first slot](LogState::first), unless that is already higher. It can be
    /// beyond the last entry. The log may free the space later.
    CutBelow(Slot),
    /// A snapshot was installed. The first slot becomes `meta.slot + 1`, even if it was higher.
    ///
    /// - If the entry at `meta.slot` has the ballot `meta.ballot`, the log keeps the later entries.
    /// - It also keeps them if the last `Reset` had the same slot and ballot, and the log still
    ///   begins right after that slot. A node can repeat a `Reset` after a crash.
    /// - Otherwise the log drops all entries.
    ///
    /// Boxed because this operation is rare, and the other operations are small.
    Reset(Box<SnapshotMeta>),
}

impl LogOp {
    /// Returns the entries that the operation writes, each with the ballot that the log must store.
    /// This method clones each entry. Where speed matters, read the operation's fields instead.
    pub fn entries(&self) -> impl Iterator<Item = Entry> {
        let (entries, accepted_in) = match self {
            Self::Put(entries) => (&entries[..], None),
            Self::Accept { ballot, entries } => (&entries[..], Some(*ballot)),
            Self::Meta(_) | Self::TruncateFrom(_) | Self::CutBelow(_) | Self::Reset(_) => {
                (&[][..], None)
            }
        };
        entries.iter().map(move |entry| Entry {
            ballot: accepted_in.unwrap_or(entry.ballot),
            ..entry.clone()
        })
    }
}

/// The state of a group's log when the replica boots, without the log's entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogState {
    /// The last [`LogOp::Meta`]. Empty if there was none.
    pub meta: Bytes,
    /// The last [`LogOp::Reset`]. `None` if there was no `Reset`.
    pub reset: Option<SnapshotMeta>,
    /// The lowest slot that the log can hold. A new log starts at slot 1. A [`LogOp::CutBelow`]
    /// can raise this slot, and a `Reset` sets it.
    pub first: Slot,
    /// The highest slot that has an entry. `first - 1` if there is none.
    pub last: Slot,
}

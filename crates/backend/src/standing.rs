//! Says how far a replica has come since its start.

/// How much of its store a replica has. After a start, it has only its checkpoint, and does not
/// know how much of the *tail* is chosen. The tail is the part of its log after the checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// Like `Undecided`, and the tail changes users or permissions.
    UsersUndecided,
    /// The replica may have shown more before its start.
    Undecided,
    /// The replica has all that it has ever shown, but can be far behind its leader.
    Replayed,
    /// The replica has caught up with its leader.
    Current,
}

/// The state of a replica since its start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Standing {
    /// How much the replica has.
    pub stage: Stage,
    /// Whether the replica has no leader, although there was time for an election.
    pub is_alone: bool,
    /// Whether another replica leads, and this one needs more than a moment to catch up.
    pub is_behind: bool,
}

impl Standing {
    /// The standing of each replica after it has caught up.
    pub const CURRENT: Self = Self { stage: Stage::Current, is_alone: false, is_behind: false };
}

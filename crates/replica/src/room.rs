//! Says whether a node has enough free space for new commands.

/// How much free space the disks of a node have.
///
/// Deleting data needs free space too. The deletion is first written to the log, and a merge of
/// data files writes new files before it removes the old ones. So a node keeps a reserve of free
/// space.
///
/// When only the reserve is left, a service should stop proposing new data. The
/// [`Shell`](crate::Shell) does not enforce this, because only the service knows which commands
/// free space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Room {
    /// There is room for all commands.
    #[default]
    Enough,
    /// Only the reserve is left, for commands that free space or keep the cluster running.
    Reserve,
    /// The log waits for free space, so a new command would wait too.
    None,
}

impl Room {
    /// How much room the disks have after a write to the log. `is_complete` says whether the log
    /// has accepted all operations. `has_reserve` says whether the log [has space for many more
    /// appends](conclave_storage::Appended::has_reserve).
    #[must_use]
    pub fn after_write(is_complete: bool, has_reserve: bool) -> Self {
        match (is_complete, has_reserve) {
            (true, true) => Self::Enough,
            (true, false) => Self::Reserve,
            (false, _) => Self::None,
        }
    }

    /// Combines `self`, which is the room for the log, with the room for checkpoints. While a
    /// checkpoint waits for free space (`is_postponed`), `Enough` becomes `Reserve`.
    #[must_use]
    pub fn with_checkpoint(self, is_postponed: bool) -> Self {
        if is_postponed { self.max(Self::Reserve) } else { self }
    }

    /// Whether a service should propose a command now. `takes_space` says whether the command adds
    /// data. This function calls `takes_space` only in the case [`Reserve`](Self::Reserve).
    #[must_use]
    pub fn admits(self, takes_space: impl FnOnce() -> bool) -> bool {
        match self {
            Self::Enough => true,
            Self::Reserve => !takes_space(),
            Self::None => false,
        }
    }
}

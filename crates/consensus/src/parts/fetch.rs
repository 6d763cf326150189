//! Tracks whether a replica is fetching or installing a snapshot.

use crate::{Mark, ReplicaId};

/// Whether a replica needs a snapshot, and what it does to get one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Fetch {
    /// No snapshot is needed.
    #[default]
    Idle,
    /// The host is fetching a snapshot. The value is the replica that most recently offered one.
    Asked(ReplicaId),
    /// The host is installing the snapshot. The log in memory already begins right after the
    /// snapshot's last slot. The replica accepts no entries until the installation is complete.
    Installing(Mark),
}

impl Fetch {
    /// Whether no snapshot is needed.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        *self == Self::Idle
    }

    /// Whether the host is installing a snapshot.
    #[must_use]
    pub fn is_installing(&self) -> bool {
        matches!(self, Self::Installing(_))
    }

    /// Records that the host could not fetch the snapshot. Has no effect during an installation.
    pub fn fail(&mut self) {
        if matches!(self, Self::Asked(_)) {
            *self = Self::Idle;
        }
    }
}

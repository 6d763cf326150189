//! Limits the proposals that a leader accepts.

use crate::{Proposal, Settings, StepError};

/// The entries of a leader's log that are not committed or not applied yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Backlog {
    /// Entries that are not committed yet.
    pub uncommitted_entries: u64,
    /// The size of the entries that are not committed yet.
    pub uncommitted_bytes: usize,
    /// Entries that this replica's state machine has not applied yet.
    pub unapplied_entries: u64,
}

impl Backlog {
    /// Checks whether the leader can accept another batch of proposals. The method checks the
    /// limits only while the log has uncommitted or unapplied entries. If the whole log is
    /// committed and applied, the leader accepts a batch of any size.
    ///
    /// # Errors
    /// [`StepError::Busy`] if the batch would exceed a limit of the settings.
    pub fn check_room(&self, batch: &[Proposal], settings: &Settings) -> Result<(), StepError> {
        let count = batch.len() as u64;
        let bytes: usize = batch.iter().map(Proposal::size_bytes).sum();
        let commits_too_slowly = self.uncommitted_entries > 0
            && (self.uncommitted_entries + count > settings.uncommitted_entries_max
                || self.uncommitted_bytes + bytes > settings.uncommitted_bytes_max);
        let applies_too_slowly = self.unapplied_entries > 0
            && self.unapplied_entries + count > settings.unapplied_entries_max;
        if commits_too_slowly || applies_too_slowly { Err(StepError::Busy) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::ProposalId;

    #[test]
    fn a_batch_must_fit_into_every_limit_unless_nothing_is_open() {
        let proposal = Proposal { id: ProposalId::NONE, payload: Bytes::from_static(b"0123") };
        let batch = vec![proposal; 2];
        let settings = Settings {
            uncommitted_entries_max: 10,
            uncommitted_bytes_max: 1_000,
            unapplied_entries_max: 20,
            ..Settings::default()
        };
        let is_busy = |uncommitted_entries, uncommitted_bytes, unapplied_entries| {
            Backlog { uncommitted_entries, uncommitted_bytes, unapplied_entries }
                .check_room(&batch, &settings)
                .is_err()
        };
        assert_eq!((is_busy(8, 0, 8), is_busy(9, 0, 9)), (false, true));
        assert_eq!((is_busy(1, 864, 1), is_busy(1, 865, 1)), (false, true));
        assert_eq!((is_busy(0, 0, 18), is_busy(0, 0, 19)), (false, true));
        let small = Settings { uncommitted_entries_max: 1, unapplied_entries_max: 1, ..settings };
        assert_eq!(Backlog::default().check_room(&batch, &small), Ok(()));
    }
}

//! Decides when a transfer of leadership begins and ends, and which outcome the leader reports.

use std::time::Duration;

use crate::{Effect, Membership, Outcome, ProposalId, ReplicaId, StepError, Time, mutant};

/// Minimum number of election timeouts between two attempts to transfer leadership to a replica of
/// higher priority.
const PREFER_ELECTIONS: u32 = 4;

/// The transfers of leadership that a leader starts (Ongaro's thesis, section 3.10). At most one
/// transfer runs at a time.
///
/// During a transfer, the leader accepts no proposals, and sends the target all missing entries.
/// Then the leader tells the target to start an election. If the target has not become the leader
/// within an election timeout, the old leader continues.
///
/// The leader also starts a transfer automatically if a voter has a higher priority. Each attempt
/// blocks proposals, even if it fails. To limit this cost, there is a minimum time between
/// automatic attempts.
#[derive(Clone, Debug)]
pub struct Transfers {
    election: Duration,
    current: Option<Transfer>,
    /// The earliest time for a transfer to a replica of higher priority.
    prefers_after: Time,
}

#[derive(Clone, Copy, Debug)]
struct Transfer {
    id: ProposalId,
    to: ReplicaId,
    /// The time at which the leader gives up the transfer.
    until: Time,
}

impl Transfer {
    /// The effect that reports the outcome. `None` for an automatic transfer, which no caller
    /// requested.
    fn report(self, outcome: Outcome) -> Option<Effect> {
        (!self.id.is_none()).then_some(Effect::Lost { id: self.id, outcome })
    }
}

impl Transfers {
    /// The state of a new leader whose election timeout is `election`.
    #[must_use]
    pub fn new(now: Time, election: Duration) -> Self {
        Self { election, current: None, prefers_after: now.after(election) }
    }

    /// Checks whether a leader can transfer its leadership to the replica `to`.
    ///
    /// # Errors
    /// [`StepError::NotTransferable`] if the target is not a voter, or is the leader itself.
    pub fn check_target(
        leader: ReplicaId,
        to: ReplicaId,
        membership: &Membership,
    ) -> Result<(), StepError> {
        let may_lead = membership.voters.contains(&to) || mutant!(TransferToNonVoter);
        if to == leader || !may_lead { Err(StepError::NotTransferable(to)) } else { Ok(()) }
    }

    /// The target of the current transfer.
    #[must_use]
    pub fn target(&self) -> Option<ReplicaId> {
        self.current.map(|transfer| transfer.to)
    }

    /// Whether a transfer is under way.
    #[must_use]
    pub fn is_under_way(&self) -> bool {
        self.current.is_some()
    }

    /// The time at which the leader gives up the current transfer.
    #[must_use]
    pub fn due(&self) -> Option<Time> {
        self.current.map(|transfer| transfer.until)
    }

    /// Begins a transfer. `id` identifies the request for the transfer. It is [`ProposalId::NONE`]
    /// for an automatic transfer to a voter of higher priority.
    ///
    /// # Errors
    /// [`StepError::Busy`] if another transfer is under way.
    pub fn begin(&mut self, id: ProposalId, to: ReplicaId, now: Time) -> Result<(), StepError> {
        if self.is_under_way() {
            return Err(StepError::Busy);
        }
        self.current = Some(Transfer { id, to, until: now.after(self.election) });
        if id.is_none() {
            self.prefers_after = now.after(self.election * PREFER_ELECTIONS);
        }
        Ok(())
    }

    /// Ends a transfer that took too long. The leader continues to lead.
    pub fn give_up_if_late(&mut self, now: Time) -> Option<Effect> {
        self.current.take_if(|transfer| now >= transfer.until)?.report(Outcome::Dropped)
    }

    /// Ends the transfer because this replica no longer leads. [`Effect::Role`] shows the new
    /// leader.
    pub fn leadership_ended(&mut self) -> Option<Effect> {
        self.current.take()?.report(Outcome::Unknown)
    }

    /// Whether the leader can start a transfer to a replica of higher priority now.
    #[must_use]
    pub fn may_prefer(&self, now: Time) -> bool {
        !self.is_under_way() && now >= self.prefers_after
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Epoch, NodeId};

    const SECOND: Duration = Duration::from_secs(1);

    fn at(seconds: u64) -> Time {
        Time(0).after(SECOND * u32::try_from(seconds).unwrap())
    }

    #[test]
    fn a_late_transfer_is_dropped_and_allows_another() {
        let id = ProposalId::new(NodeId(1), Epoch(1), 1);
        let mut transfers = Transfers::new(at(0), SECOND);
        assert_eq!(transfers.begin(id, ReplicaId(2), at(5)), Ok(()));
        assert_eq!(transfers.begin(id, ReplicaId(3), at(5)), Err(StepError::Busy));
        assert_eq!((transfers.target(), transfers.due()), (Some(ReplicaId(2)), Some(at(6))));
        assert_eq!(transfers.give_up_if_late(at(5)), None);
        let dropped = Effect::Lost { id, outcome: Outcome::Dropped };
        assert_eq!(transfers.give_up_if_late(at(6)), Some(dropped));
        assert_eq!(transfers.begin(id, ReplicaId(3), at(6)), Ok(()));
        let unknown = Effect::Lost { id, outcome: Outcome::Unknown };
        assert_eq!(transfers.leadership_ended(), Some(unknown));
        assert_eq!(transfers.leadership_ended(), None);
    }

    #[test]
    fn transfers_by_priority_are_rare_and_report_nothing() {
        let mut transfers = Transfers::new(at(0), SECOND);
        assert!(!transfers.may_prefer(Time(0)) && transfers.may_prefer(at(1)));
        transfers.begin(ProposalId::NONE, ReplicaId(2), at(1)).unwrap();
        assert_eq!(transfers.give_up_if_late(at(2)), None);
        assert!(!transfers.is_under_way());
        assert!(!transfers.may_prefer(at(4)) && transfers.may_prefer(at(5)));
    }
}

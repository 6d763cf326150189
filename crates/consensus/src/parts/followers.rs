//! Helps a leader to choose among its followers: which voter should lead next, and which learners
//! can become voters.

use crate::{ChangeError, Membership, MembershipChange, ReplicaId, Settings, Slot, StepError};

/// A follower that has answered its leader within the last election timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LiveFollower {
    /// The follower.
    pub replica: ReplicaId,
    /// The follower durably holds the leader's entries up to this slot.
    pub matched: Slot,
    /// The follower's priority for becoming leader, from the follower's own settings.
    pub priority: u8,
    /// Whether the leader sends new entries to this follower immediately. False if the leader does
    /// not know which entries the follower holds, or if the follower needs a snapshot.
    pub is_replicating: bool,
}

impl LiveFollower {
    /// Whether the leader has nothing more to do for this follower. This requires both:
    ///
    /// - The follower holds the whole log, up to the slot `last`.
    /// - The follower's priority gives the leader no reason to transfer leadership to it.
    #[must_use]
    pub fn needs_nothing(&self, membership: &Membership, last: Slot, settings: &Settings) -> bool {
        self.is_replicating
            && self.matched == last
            && (self.priority <= settings.priority || !membership.voters.contains(&self.replica))
    }
}

/// The voter to which the leader should transfer leadership automatically. The candidates are the
/// voters that hold every committed entry, and the highest priority wins. `None` if no candidate
/// has a higher priority than the leader.
pub fn preferred_voter(
    live: impl Iterator<Item = LiveFollower>,
    membership: &Membership,
    committed: Slot,
    settings: &Settings,
) -> Option<ReplicaId> {
    let fit = live.filter(|follower| {
        follower.priority > settings.priority
            && membership.voters.contains(&follower.replica)
            && follower.is_replicating
            && follower.matched >= committed
    });
    fit.max_by_key(|follower| (follower.priority, follower.matched)).map(|fit| fit.replica)
}

/// The learners that the leader should promote automatically. A learner qualifies if it is at most
/// [`Settings::promote_within_entries`] entries behind `last`, the last slot of the leader's log.
pub fn due_promotions(
    live: impl Iterator<Item = LiveFollower>,
    membership: &Membership,
    last: Slot,
    settings: &Settings,
) -> Vec<MembershipChange> {
    let Some(bound) = settings.promote_within_entries else { return Vec::new() };
    let ready = live.filter(|follower| {
        membership.learners.contains(&follower.replica)
            && follower.matched > Slot(0)
            && follower.matched.0.saturating_add(bound) >= last.0
    });
    ready.map(|learner| MembershipChange::Promote(learner.replica)).collect()
}

/// Checks the learners that a request promotes. As in etcd, each learner must hold at least nine
/// tenths of the leader's log. `last` is the last slot of this log, and `matched` returns the last
/// slot that a follower holds.
///
/// # Errors
/// [`StepError::LearnerNotReady`] for the first learner that holds less than nine tenths of the
/// log.
pub fn check_promotions(
    changes: &[MembershipChange],
    last: Slot,
    matched: impl Fn(ReplicaId) -> Option<Slot>,
) -> Result<(), StepError> {
    for change in changes {
        let MembershipChange::Promote(replica) = *change else { continue };
        let matched = matched(replica).ok_or(ChangeError::UnknownReplica(replica))?;
        if u128::from(matched.0) * 10 < u128::from(last.0) * 9 {
            return Err(StepError::LearnerNotReady { replica, matched, last });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeId;

    /// Voters 1 to 4 and the learners 5 and 6.
    fn membership() -> Membership {
        let mut membership = Membership::of_voters((1..=6).map(|id| (ReplicaId(id), NodeId(id))));
        membership.learners = membership.voters.split_off(&ReplicaId(5));
        membership
    }

    fn follower(replica: u64, priority: u8, matched: u64) -> LiveFollower {
        let (replica, matched) = (ReplicaId(replica), Slot(matched));
        LiveFollower { replica, matched, priority, is_replicating: true }
    }

    #[test]
    fn only_a_complete_voter_of_higher_priority_is_preferred() {
        let settings = Settings { priority: 1, ..Settings::default() };
        let preferred = |live: &[LiveFollower]| {
            preferred_voter(live.iter().copied(), &membership(), Slot(9), &settings).map(|id| id.0)
        };
        let probed = LiveFollower { is_replicating: false, ..follower(2, 9, 9) };
        assert_eq!(preferred(&[follower(2, 1, 9), follower(3, 9, 8), follower(5, 9, 9)]), None);
        assert_eq!(preferred(&[probed, follower(3, 2, 9)]), Some(3));
        assert_eq!(
            preferred(&[follower(2, 3, 9), follower(3, 3, 10), follower(4, 2, 11)]),
            Some(3)
        );
    }

    #[test]
    fn learners_are_promoted_once_they_lack_few_entries() {
        let due = |bound, live: &[LiveFollower]| {
            let settings = Settings { promote_within_entries: bound, ..Settings::default() };
            due_promotions(live.iter().copied(), &membership(), Slot(100), &settings)
        };
        let live = [follower(2, 0, 100), follower(5, 0, 90), follower(6, 0, 89)];
        assert_eq!(due(Some(10), &live), [MembershipChange::Promote(ReplicaId(5))]);
        assert_eq!(due(None, &live), []);
        assert_eq!(due(Some(100), &[follower(5, 0, 0)]), [], "it has not answered yet");
    }

    #[test]
    fn a_requested_promotion_needs_nine_tenths_of_the_log() {
        let (replica, last) = (ReplicaId(5), Slot(100));
        let check = |matched: Option<u64>| {
            let changes = [MembershipChange::Promote(replica)];
            check_promotions(&changes, last, |_| matched.map(Slot))
        };
        assert_eq!(check(Some(90)), Ok(()));
        let matched = Slot(89);
        assert_eq!(check(Some(89)), Err(StepError::LearnerNotReady { replica, matched, last }));
        assert_eq!(check(None), Err(ChangeError::UnknownReplica(replica).into()));
    }
}

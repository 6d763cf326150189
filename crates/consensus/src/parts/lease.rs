//! Tracks how long a leader can serve reads under its lease.

use std::collections::VecDeque;

use super::Transfers;
use crate::{Membership, ReplicaId, Settings, Time, mutant};

/// Maximum number of heartbeats for which the leader remembers the sending time. An answer to an
/// older heartbeat does not extend the lease.
const SENT_MAX: usize = 64;

/// A leader's lease. While the lease holds, the leader serves reads without sending messages
/// (Ongaro's thesis, section 6.4.1; *Paxos Made Live*, section 5.2).
///
/// # The promise
///
/// A replica that answers a heartbeat makes a promise: for the duration of the *leader's* election
/// timeout, it does not help to elect another leader. The heartbeat carries this duration
/// ([`Settings::lease_promise`]), and the replica uses this duration instead of its own election
/// timeout. The promise does not apply if the leader itself transfers its leadership.
///
/// An *elect quorum* is a set of voters that can elect a leader. Assume that every elect quorum
/// contains a replica that has answered a recent heartbeat. Then no other leader can be elected
/// while the promises of all these replicas hold. During this time, the current leader knows every
/// chosen entry.
///
/// # The clocks
///
/// The leader's lease starts when the leader *sends* a heartbeat. A follower's promise starts when
/// this heartbeat arrives. Each clock can run too fast or too slow by up to a fraction *d*, so the
/// lease must be shorter than the promise *E*. The lease lasts *E* (1 − *d*) / (1 + *d*)
/// ([`Settings::lease_span`]). The operator states *d* in [`Settings::lease_drift_ppm`]. If the
/// real drift is higher, reads can be stale, but nothing else breaks.
///
/// # What the engine must ensure
///
/// 1. A leader uses its lease only while it serves requests and no transfer of leadership is under
///    way.
/// 2. The leader [gives up](Self::give_up) the lease before it tells a transfer target to start an
///    election. The message can be late, so the target can start the election at any later time.
/// 3. If a new promise is longer than all earlier promises of the replica, the replica first stores
///    the new duration durably. After a reboot, the replica acts as if it had just made a promise
///    of the stored duration.
/// 4. A promise holds even if the replica enters another ballot. The promise also holds if the
///    replica becomes the only voter. In that case, the old leader has removed itself and the other
///    voters, but it can still use its lease.
/// 5. A replica starts an election only after its promises have ended, or when the leader tells it
///    to. So a candidate's own promises never block its election.
#[derive(Clone, Debug, Default)]
pub struct Lease {
    /// The [round](super::ReadRounds) and the sending time of each heartbeat, in order.
    sent: VecDeque<(u64, Time)>,
    is_given_up: bool,
}

impl Lease {
    /// Records that the heartbeats of a round are sent now.
    pub fn beat_sent(&mut self, round: u64, now: Time) {
        if self.sent.len() >= SENT_MAX {
            self.sent.pop_front();
        }
        self.sent.push_back((round, now));
    }

    /// Returns the start of the promise that a follower made when it answered the heartbeat of
    /// `round`. With each answer, a follower promises to elect no other leader for some time.
    ///
    /// The leader counts the promise from the time at which it sent the heartbeat. If this
    /// heartbeat is not recorded, the method uses the latest recorded heartbeat before it.
    #[must_use]
    pub fn promised_since(&self, round: u64) -> Option<Time> {
        self.sent.iter().rev().find(|(number, _)| *number <= round).map(|(_, at)| *at)
    }

    /// Gives up the lease for the rest of the leadership.
    pub fn give_up(&mut self) {
        self.is_given_up = true;
        self.sent.clear();
    }

    /// Whether the lease holds at the time `now`. While it holds, no other leader can have been
    /// elected.
    ///
    /// Each replica promises to elect no other leader for some time. `vouches_from` returns the
    /// start of a replica's last promise. For the leader itself, the start is `now`.
    pub fn holds(
        &self,
        now: Time,
        settings: &Settings,
        membership: &Membership,
        transfers: &Transfers,
        vouches_from: impl Fn(ReplicaId) -> Option<Time>,
    ) -> bool {
        let Some(span) = settings.lease_span() else { return false };
        let span = if mutant!(LeaseIgnoresDrift) { settings.lease_promise() } else { span };
        let is_unused = self.is_given_up || transfers.is_under_way();
        let is_unused = is_unused && !mutant!(LeaseKeptInTransfer);
        !is_unused
            && membership.heard_since(vouches_from).is_some_and(|since| now < since.after(span))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{NodeId, ProposalId};

    #[test]
    fn a_promise_counts_from_the_sending_of_the_last_answered_beat() {
        let mut lease = Lease::default();
        assert_eq!(lease.promised_since(9), None);
        lease.beat_sent(2, Time(20));
        lease.beat_sent(5, Time(50));
        assert_eq!(
            [1, 2, 4, 5, 9].map(|round| lease.promised_since(round)),
            [None, Some(Time(20)), Some(Time(20)), Some(Time(50)), Some(Time(50))]
        );
        (6..100).for_each(|round| lease.beat_sent(round, Time(round * 10)));
        assert_eq!((lease.promised_since(5), lease.sent.len()), (None, SENT_MAX));
    }

    #[test]
    fn a_lease_holds_for_its_span_except_in_transfers_and_until_given_up() {
        let membership = Membership::of_voters([(ReplicaId(1), NodeId(1))]);
        let settings = Settings { lease_drift_ppm: Some(0), ..Settings::default() };
        let election = settings.timing.election;
        let span = election.as_nanos() as u64;
        let mut transfers = Transfers::new(Time(0), election);
        let mut lease = Lease::default();
        let holds = |lease: &Lease, transfers: &Transfers, at| {
            lease.holds(Time(at), &settings, &membership, transfers, |_| Some(Time(7)))
        };
        assert!(holds(&lease, &transfers, 6 + span) && !holds(&lease, &transfers, 7 + span));
        assert!(!lease.holds(Time(8), &settings, &membership, &transfers, |_| None));
        let without = Settings::default();
        assert!(!lease.holds(Time(8), &without, &membership, &transfers, |_| Some(Time(7))));
        transfers.begin(ProposalId::NONE, ReplicaId(2), Time(8)).unwrap();
        assert!(!holds(&lease, &transfers, 8));
        transfers.give_up_if_late(Time(8 + span));
        assert!(holds(&lease, &transfers, 8));
        lease.give_up();
        assert!(!holds(&lease, &transfers, 8));
    }
}

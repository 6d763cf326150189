//! Replaces a leader without an election timeout, after a [hint](Suspicion) that it is gone.

use std::cmp::Ordering;

use conclave_consensus::{NodeId, ReplicaId, parts::Suspicion};

use crate::core::{Raft, Role};

impl Raft {
    /// If the leader is on `node`, stops ignoring candidates, and plans this voter's campaign.
    pub(crate) fn suspect_leader_on(&mut self, node: NodeId) {
        let membership = self.members.current();
        let leader = Suspicion::leader_on(node, self.id, self.leader, membership);
        let (Some(leader), None) = (leader, self.suspicion) else { return };
        // `promised_until` omits a short promise that began during a longer one. So a replica that
        // has recorded a promise stays quiet for the full time.
        if self.meta.promise.is_zero() {
            self.quiet_until = self.promised_until;
        }
        let suspicion =
            Suspicion::new(leader, self.now.max(self.quiet_until), self.settings.timing);
        let turn = suspicion.turn(self.id, membership, self.priority.yields());
        self.wake();
        (self.suspicion, self.election_due) = (Some(suspicion), turn);
    }

    /// Decides between this replica and a `rival` that asks for a pre-vote. `log` compares this
    /// replica's log with the rival's log. Returns whether this replica campaigns instead.
    ///
    /// Turns alone cannot prevent a split vote, because the hints arrive at different times. If two
    /// requests cross, only the longer log continues, or else the first replica in the order.
    pub(crate) fn goes_before(&mut self, rival: ReplicaId, log: Ordering) -> bool {
        let Some(suspicion) = self.suspicion.filter(|of| of.holds(self.now)) else { return false };
        // After this replica has asked, the rival may give way. They must not both give way.
        let yields = self.priority.yields() && matches!(self.role, Role::Follower);
        let is_first = suspicion.precedes(self.id, rival) && !yields;
        if self.can_campaign() && (log.is_gt() || (log.is_eq() && is_first)) {
            // The rival may have ignored an earlier request, because it had no hint yet.
            self.election_due = self.now;
            return true;
        }
        self.role = Role::Follower;
        self.election_due = self.now.after(self.settings.timing.heartbeat);
        false
    }
}

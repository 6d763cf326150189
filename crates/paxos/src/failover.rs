//! Replaces a leader without an election timeout, after a [hint](Suspicion) that it is gone.
//!
//! Two voters can become candidates together, because the hints arrive at different times. Their
//! ballots differ, so one of them wins (invariant 6 of [`crate::election`]).

use conclave_consensus::{NodeId, parts::Suspicion};

use crate::core::Paxos;

impl Paxos {
    /// If the leader is on `node`, stops ignoring candidates, and plans this voter's search.
    pub(crate) fn suspect_leader_on(&mut self, node: NodeId) {
        let membership = self.members.current();
        let leader = Suspicion::leader_on(node, self.id, self.leader, membership);
        let (Some(leader), None) = (leader, self.suspicion) else { return };
        // `promised_until` omits a short promise that began during a longer one. So a replica that
        // has recorded a promise stays quiet for the full time.
        if self.meta.lease.is_zero() {
            self.heard_until = self.now;
        }
        let since = self.now.max(self.heard_until).max(self.promised_until);
        let suspicion = Suspicion::new(leader, since, self.settings.timing);
        let turn = suspicion.turn(self.id, membership, self.priority.yields());
        self.wake();
        // A voter that was free in an earlier search may hear the leader now.
        self.forget_neighbours();
        // The leader may have been a candidate a moment ago. Nobody needs to wait for it now.
        self.firm_until = self.now;
        (self.suspicion, self.election_due) = (Some(suspicion), turn);
    }
}

//! Replaces a leader without an election timeout, after a [hint](Suspicion) that it is gone.
//!
//! Two voters can become candidates together, because the hints arrive at different times. Their
//! ballots differ, so one of them wins (invariant 6 of [`crate::election`]).

use conclave_consensus::{NodeId, ReplicaId, parts::Suspicion};

use crate::core::Paxos;

impl Paxos {
    /// If the leader is on `node`, stops ignoring candidates, and plans this voter's search.
    pub(crate) fn suspect_leader_on(&mut self, node: NodeId) {
        let membership = self.members.current();
        let is_there = |leader: &ReplicaId| membership.nodes.get(leader) == Some(&node);
        let Some(leader) = self.leader.filter(is_there) else { return };
        if self.is_leader() || self.suspicion.is_some() || !membership.is_voter(self.id) {
            return;
        }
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

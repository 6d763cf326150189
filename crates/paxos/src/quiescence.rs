//! Lets an idle group sleep, by the [common rules](conclave_consensus::parts::Sleep).

use std::time::Duration;

use conclave_consensus::{Epoch, NodeId, ReplicaId, Slot, Time, parts::Sleeper};

use crate::{
    core::{Leader, Paxos, Role},
    election::can_lead,
};

impl Paxos {
    pub(crate) fn is_asleep(&self) -> bool {
        self.sleep.is_asleep()
    }

    fn is_alive(&self, replica: ReplicaId) -> bool {
        self.sleep.is_alive(self.members.current(), replica, self.now)
    }

    pub(crate) fn sleeper(&self) -> Sleeper<'_> {
        let (replica, now, leader) = (self.id, self.now, self.leader);
        Sleeper { replica, now, membership: self.members.current(), leader, can_lead }
    }

    /// Handles a report from the host, which says that `node` counts as alive until `alive_until`.
    pub(crate) fn on_peer(&mut self, node: NodeId, epoch: Epoch, alive_until: Time) {
        if !self.settings.quiesce {
            return;
        }
        let mut sleep = std::mem::take(&mut self.sleep);
        let wakes = sleep.on_peer(&self.sleeper(), node, epoch, alive_until);
        self.sleep = sleep;
        if wakes {
            self.wake();
        }
    }

    /// Wakes the replica if it is no longer allowed to sleep. Must be called before every input
    /// except `Input::Peer`.
    pub(crate) fn wake_if_needed(&mut self) {
        if self.is_asleep() && self.sleep.is_over(&self.sleeper()) {
            self.wake();
        }
    }

    /// Wakes the replica. From now on, its timeouts apply again, and a leader sends heartbeats
    /// again.
    pub(crate) fn wake(&mut self) {
        if !self.sleep.end() {
            return;
        }
        let (now, election) = (self.now, self.settings.timing.election);
        if let Role::Leader(leader) = &mut self.role {
            leader.wake(now, self.members.current(), &self.sleep);
        } else {
            // This follower does not wait for a full election timeout, because the leader has
            // already been silent for long enough. The delay is random, so that the followers do
            // not search at the same time.
            let drawn = self.random.between(Duration::ZERO, election);
            self.election_due = now.after(drawn).max(self.promised_until);
        }
    }

    /// Call this after sending a message that the leader must answer. If the answer does not arrive
    /// in time, a sleeping follower wakes.
    pub(crate) fn expect_leader(&mut self) {
        self.sleep.expect_leader(self.now.after(self.settings.timing.election));
    }

    /// Must be called when the replica `from` looks for a leader. If this replica is a sleeping
    /// follower, it checks whether its leader still leads.
    pub(crate) fn check_leader(&mut self, from: ReplicaId) {
        let leader = self.leader.filter(|leader| self.is_asleep() && *leader != self.id);
        let Some(leader) = leader else { return };
        if leader == from {
            self.wake(); // The leader no longer leads.
            return;
        }
        self.expect_leader();
        // An answer with `asleep = false` wakes the leader.
        self.answer_beat(leader, 0, false);
    }

    /// Handles the leader's request to sleep. The leader's log ends at slot `last`, and all its
    /// entries are chosen. Returns whether this replica sleeps now.
    ///
    /// This replica can hold entries after `last`. These entries were accepted in an earlier
    /// ballot, and have no effect unless a later leader proposes them again.
    pub(crate) fn sleep_if_idle(&mut self, last: Slot) -> bool {
        let idle = self.settings.quiesce
            && self.chosen >= last
            && self.persisted >= last
            && self.fetch.is_idle()
            && self.leader.is_some_and(|leader| self.is_alive(leader));
        if idle {
            self.sleep.begin();
        }
        idle
    }

    fn is_idle(&self, leader: &Leader) -> bool {
        let last = self.log.last();
        self.is_serving()
            && self.chosen == last
            && self.persisted == last
            && self.outbox.waits_since().is_none()
            && leader.protocol.stop.is_none()
            && self.members.is_settled()
            && leader.protocol.leaving.is_empty()
            && leader.peers.values().all(|peer| !peer.refused)
            && leader.may_sleep(&self.sleeper(), &self.sleep, &self.settings, last, |it| it.knows)
    }

    /// Must be called at each heartbeat. Decides whether the heartbeat asks the followers to sleep.
    pub(crate) fn count_idle_beat(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        let is_idle = self.is_idle(leader);
        if let Role::Leader(leader) = &mut self.role {
            leader.idle_progress.on_beat(is_idle, &mut leader.reads);
        }
    }

    /// Puts the leader to sleep as soon as all followers that answer or are on live nodes have
    /// reported that they sleep.
    pub(crate) fn sleep_if_followers_sleep(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        if leader.followers_sleep(&self.sleeper(), &self.sleep, &self.settings)
            && self.is_idle(leader)
        {
            self.sleep.begin();
        }
    }
}

//! Lets an idle group sleep, by the [common rules](conclave_consensus::parts::Sleep).

use std::time::Duration;

use conclave_consensus::{Epoch, NodeId, ReplicaId, Slot, Time, node_mutant, parts::Sleeper};

use crate::{
    core::{Leader, Paxos, Role},
    election::can_lead,
    progress::Peer,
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
        let has_delayed_beats = self.sleep.is_light() && self.is_leader();
        if !self.sleep.end() && !has_delayed_beats {
            return;
        }
        let (now, election) = (self.now, self.settings.timing.election);
        if let Role::Leader(leader) = &mut self.role {
            leader.wake(now, self.members.current(), &self.sleep);
        } else {
            // This follower does not wait for a full election timeout, because the leader has
            // already been silent for long enough. The delay is random, so that the followers do
            // not search at the same time. Its range is that of an awake follower's timeout.
            let drawn = self.random.between(Duration::ZERO, election / 2);
            self.election_due = now.after(drawn).max(self.promised_until);
        }
    }

    /// Prepares the replica for entries, reads or their answers. Interrupts a light sleep, and ends
    /// any other sleep.
    pub(crate) fn stir(&mut self) {
        if !self.sleep.is_light() {
            self.wake();
        }
        let (now, heartbeat) = (self.now, self.settings.timing.heartbeat);
        if let Role::Leader(leader) = &mut self.role {
            leader.stir(now, self.members.current(), &mut self.sleep, heartbeat);
        } else {
            self.sleep.stir_follower(now, &self.settings);
        }
    }

    /// Lets a stirred replica sleep again if it is idle.
    pub(crate) fn resume_sleep(&mut self) {
        if !self.sleep.may_resume(&self.settings) {
            return;
        }
        let Role::Leader(leader) = &self.role else {
            self.sleep_if_idle(self.chosen);
            return;
        };
        let is_idle = self.is_idle(leader, |peer| peer.told);
        let is_idle = is_idle || (node_mutant!(SleepsUnfinished) && self.chosen == self.log.last());
        if is_idle && leader.followers_sleep_lightly(&self.sleeper(), &self.sleep, &self.settings) {
            self.sleep.begin();
        }
    }

    /// Wakes the leader if this follower has waited too long for it.
    pub(crate) fn remind_leader(&mut self) {
        if self.sleep.take_reminder(self.now, &self.settings)
            && let Some(leader) = self.leader
        {
            self.wake_leader(leader);
        }
    }

    /// Whether this follower waits for a sign that `leader` still leads: it suspects this leader,
    /// or it gets no heartbeats because its sleep is light.
    pub(crate) fn waits_for(&self, leader: ReplicaId) -> bool {
        self.suspicion.is_some_and(|of| of.leader() == leader)
            || (self.sleep.is_light() && self.leader == Some(leader))
    }

    /// Call this after sending a message that the leader must answer. If the answer does not arrive
    /// in time, a sleeping follower wakes.
    pub(crate) fn expect_leader(&mut self) {
        self.sleep.expect_leader(self.now.after(self.settings.timing.election));
    }

    /// Must be called when the replica `from` looks for a leader. If this replica is a sleeping
    /// follower, it checks whether its leader still leads.
    pub(crate) fn check_leader(&mut self, from: ReplicaId) {
        if self.leader == Some(from) {
            return self.wake(); // The leader no longer leads.
        }
        let leader = self.leader.filter(|leader| self.is_asleep() && *leader != self.id);
        let Some(leader) = leader else { return };
        self.expect_leader();
        self.wake_leader(leader);
    }

    /// Lets this follower sleep if it is idle. The leader has reported the chosen slot `chosen`.
    /// Returns whether this follower sleeps now.
    ///
    /// A sleeping follower can hold undecided entries of an earlier ballot. They have no effect
    /// unless a later leader proposes them again.
    pub(crate) fn sleep_if_idle(&mut self, chosen: Slot) -> bool {
        let last = chosen.max(self.received);
        let is_decided = self.chosen >= last;
        let is_decided = is_decided || (node_mutant!(SleepsUndecided) && self.sleep.is_light());
        let idle = self.settings.quiesce
            && is_decided
            && self.persisted >= last
            && self.fetch.is_idle()
            && self.asking.is_empty()
            && self.leader.is_some_and(|leader| self.is_alive(leader));
        if idle {
            self.sleep.begin();
        }
        idle
    }

    /// `informed` returns the last slot that a follower counts as knowing to be chosen.
    fn is_idle(&self, leader: &Leader, informed: fn(&Peer) -> Slot) -> bool {
        let last = self.log.last();
        self.is_serving()
            && self.chosen == last
            && self.persisted == last
            && self.outbox.waits_since().is_none()
            && leader.protocol.stop.is_none()
            && self.members.is_settled()
            && leader.protocol.leaving.is_empty()
            && leader.peers.values().all(|peer| !peer.refused)
            && leader.may_sleep(&self.sleeper(), &self.sleep, &self.settings, last, informed)
    }

    /// Must be called at each heartbeat. Decides whether the heartbeat asks the followers to sleep.
    pub(crate) fn count_idle_beat(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        let is_idle = self.is_idle(leader, |peer| peer.told);
        self.sleep.end(); // The work of a stirred leader has taken too long.
        if let Role::Leader(leader) = &mut self.role {
            leader.idle_progress.on_beat(is_idle, &mut leader.reads);
        }
    }

    /// Puts the leader to sleep as soon as all followers that answer or are on live nodes have
    /// reported that they sleep.
    pub(crate) fn sleep_if_followers_sleep(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        if leader.followers_sleep(&self.sleeper(), &self.sleep, &self.settings)
            && self.is_idle(leader, |peer| peer.knows)
        {
            if leader.followers_sleep_lightly(&self.sleeper(), &self.sleep, &self.settings) {
                self.sleep.make_light(&self.settings);
            }
            self.sleep.begin();
        }
    }
}

//! Lets the replicas of an idle group sleep.

use std::collections::BTreeMap;

use super::ReadRounds;
use crate::{
    Epoch, MEMBERS_MAX, Membership, NodeId, ReplicaId, Settings, Time, Timing, node_mutant,
};

/// The leader asks its followers to sleep once it has found the group idle at this many successive
/// heartbeats.
const IDLE_BEATS: u32 = 3;

/// Maximum number of nodes for which a replica remembers the host's last liveness report. The
/// replica also remembers reports about nodes outside the group, because these nodes may join the
/// group later.
const NODES_MAX: usize = 4 * MEMBERS_MAX;

/// Whether a replica sleeps, and the host's reports about which nodes are alive.
///
/// While a group is idle, its replicas can sleep: they send no messages and need no ticks. This is
/// enabled by [`Settings::quiesce`](crate::Settings::quiesce).
///
/// A process can host thousands of groups, and most of them are idle. The heartbeats of an idle
/// group only show that the leader's *node* is alive. For this purpose, one heartbeat between two
/// nodes is enough for any number of groups. So the host tells the groups which nodes are alive
/// ([`Input::Peer`](crate::Input::Peer)), and idle groups sleep as long as these reports continue.
///
/// # When a group is idle
///
/// A group is idle if all of these hold:
///
/// * The leader serves requests, and no read, transfer of leadership or removal of a replica is
///   pending.
/// * No membership change is under way.
/// * The whole log is committed, and durable on the leader.
/// * Every member whose node is alive holds the whole log, knows that all of it is committed, and
///   has no higher priority than the leader.
///
/// If the group was idle at three successive heartbeats, the leader asks the followers to sleep.
///
/// # Invariants
///
/// 1. A follower sleeps only if its leader has asked it to sleep and the leader's node is alive.
///    The follower must also hold all entries of the leader, and know that they are committed. The
///    follower reports to the leader that it sleeps.
/// 2. A leader sleeps only after it has asked all followers to sleep, and every follower on a live
///    node has reported that it sleeps. Together with the leader, these followers must be a quorum.
///    The leader also waits for each follower that has answered within an election timeout. A new
///    replica knows no members yet, so its node may send no heartbeats.
/// 3. A sleeping replica treats another replica as alive as long as the host reports the other
///    replica's node as alive. So a sleeping follower ignores candidates, and a sleeping leader
///    does not step down, although no heartbeats are sent.
///    [`next_deadline`](crate::Consensus::next_deadline) is `None`, except in the case of invariant
///    5 and for retries of reads.
/// 4. A follower wakes if its leader's node is no longer alive or has restarted, or if its leader
///    sends any message other than a request to sleep. It also wakes if its leader asks for votes,
///    because this request shows that the leader no longer leads.
/// 5. The leader's replica can stop while its node stays alive. So a sleeping follower checks its
///    leader when another replica tries to start an election: the follower sends a message to the
///    leader. If the leader still runs, it wakes and sends a heartbeat. If the follower hears
///    nothing from its leader for an election timeout, the follower wakes and no longer ignores
///    candidates. The follower also wakes if it has asked its leader for a read slot and hears
///    nothing. If followers did not wake in these cases, a group could stay without a leader
///    forever. But in both cases, the follower wakes only after it has contacted its leader and
///    waited for an answer. Otherwise the group could replace a leader that is merely asleep.
/// 6. A leader wakes if too few members are on live nodes, or if a node restarts or becomes alive
///    again. It also wakes for every request, except a read that it serves under its lease. A
///    message from another replica wakes the leader too, unless this message reports that the
///    sender sleeps.
/// 7. Safety does not depend on sleep. A sleeping leader might not know that another leader has
///    replaced it. But then the sleeping leader can commit nothing, and it serves no stale read.
///    Its lease ends on time, because no heartbeat renews the lease. Without the lease, every read
///    needs the answers of other replicas.
///
/// # Light sleep
///
/// A group with a few requests a second would send more heartbeats than entries, if each request
/// woke it. So the sleep of Conclave's engines is *light*: a write or a read only *stirs* a
/// replica. A stirred replica follows the rules of an awake one, but the leader delays its first
/// heartbeat by one interval. Each replica sleeps again as soon as it is idle, without a message.
/// Invariants 8 to 12 replace invariants 1, 2, 4 and 6 for entries, reads and their answers.
/// Everything else still wakes a replica, and a replica that wakes is no longer in a light sleep.
///
/// 8. A follower reports that its sleep is light when it answers the request to sleep. The leader's
///    sleep is light only if all followers for which it waits (invariant 2) have reported this. So
///    a replica that uses leases gets its heartbeats after each request.
/// 9. A stirred leader sleeps again only if the group is idle. A follower counts as informed of a
///    commit once the leader has sent the notice. If the group is not idle within one heartbeat
///    interval, the leader wakes, and its heartbeat wakes the followers. So a lost entry, a slow
///    follower and a hanging disk are handled as in a group that never sleeps.
/// 10. A stirred follower sleeps again only if it knows that all its entries are committed, no read
///     waits, and the leader knows its priority. As long as it stays stirred, it sends a *reminder*
///     after each heartbeat interval. The reminder wakes the leader. So a lost notice of a commit
///     delays the follower by one interval.
/// 11. The sleep of a replica that uses leases is never light, because only heartbeats renew a
///     lease.
/// 12. A follower can wake without its leader's knowledge. So an awake follower sends one reminder
///     if no heartbeat follows the leader's last message within half an election timeout.
///
/// # The host's duties
///
/// * The host sends `Input::Peer` in three cases: it hears from a node for the first time, the
///   epoch of the node changes, or `alive_until` has passed without a message from the node. The
///   host can delay the reports for a sleeping core until it steps that core for another reason.
///   There is one exception, for a node that has become silent. The host must report this node
///   immediately if the core leads, or if the core's leader is on this node.
/// * The host sends a sleeping core a new `Input::Peer` for each node of the group before it sends
///   any other input. Otherwise an expired report could wake the core unnecessarily.
/// * A node must send heartbeats only while its host can step the cores of its groups. A node whose
///   disk or host thread hangs must go silent.
#[derive(Clone, Debug, Default)]
pub struct Sleep {
    is_asleep: bool,
    /// `Some` if the sleep is light, also while the replica is stirred. Holds the priority that the
    /// replica had when it last reported or began this sleep.
    light: Option<u8>,
    /// The time at which a sleeping follower wakes, or another follower sends a reminder, unless
    /// the leader answers earlier.
    leader_due: Option<Time>,
    nodes: BTreeMap<NodeId, NodeReport>,
}

/// The host's last report about a node.
#[derive(Clone, Copy, Debug)]
struct NodeReport {
    epoch: Epoch,
    alive_until: Time,
    /// Whether the host explicitly reported the node as silent. An expired `alive_until` does not
    /// prove that the node is silent, because the host can delay newer reports while the core
    /// sleeps.
    is_silent: bool,
}

/// The data from which [`Sleep`] decides whether a replica can continue to sleep. An engine creates
/// a new `Sleeper` for each call.
#[derive(Clone, Copy, Debug)]
pub struct Sleeper<'a> {
    /// This replica.
    pub replica: ReplicaId,
    /// The current time.
    pub now: Time,
    /// The current membership.
    pub membership: &'a Membership,
    /// The leader, which can be this replica.
    pub leader: Option<ReplicaId>,
    /// Returns whether a leader reaches enough replicas to continue to lead. The second argument is
    /// a function that tells whether the leader reaches a given replica. The leader always reaches
    /// itself.
    pub can_lead: fn(&Membership, &dyn Fn(ReplicaId) -> bool) -> bool,
}

impl Sleep {
    /// Whether the replica sleeps.
    #[must_use]
    #[inline]
    pub fn is_asleep(&self) -> bool {
        self.is_asleep
    }

    /// The time at which a follower needs a tick, because it has waited too long for its leader.
    #[must_use]
    pub fn deadline(&self) -> Option<Time> {
        self.leader_due
    }

    /// Puts the replica to sleep.
    pub fn begin(&mut self) {
        (self.is_asleep, self.leader_due) = (true, None);
    }

    /// Wakes the replica. Returns whether it was asleep.
    #[inline]
    pub fn end(&mut self) -> bool {
        (self.light, self.leader_due) = (None, None);
        std::mem::take(&mut self.is_asleep)
    }

    /// Makes the sleep [light](Self#light-sleep), if the settings allow this.
    #[doc(hidden)]
    pub fn make_light(&mut self, settings: &Settings) {
        self.light = settings.lease_drift_ppm.is_none().then_some(settings.priority);
    }

    /// Whether the replica is in a light sleep, or is stirred from one.
    #[doc(hidden)]
    #[must_use]
    #[inline]
    pub fn is_light(&self) -> bool {
        self.light.is_some()
    }

    /// Interrupts a light sleep.
    pub(super) fn stir(&mut self) {
        self.is_asleep = false;
    }

    /// Must be called when a follower gets a message from its leader, unless it is in a sleep that
    /// is not light. Interrupts a light sleep, and plans the reminder.
    #[doc(hidden)]
    pub fn stir_follower(&mut self, now: Time, settings: &Settings) {
        if self.is_light() && !self.is_asleep && self.leader_due.is_some() {
            return; // Otherwise a stream of reads would postpone the reminder forever.
        }
        let Timing { heartbeat, election } = settings.timing;
        let patience = if self.is_light() { heartbeat } else { election / 2 };
        self.stir();
        self.leader_due = settings.quiesce.then(|| now.after(patience));
    }

    /// Whether the replica is stirred, and may sleep again as soon as it is idle.
    #[doc(hidden)]
    #[must_use]
    #[inline]
    pub fn may_resume(&self, settings: &Settings) -> bool {
        !self.is_asleep && self.light == Some(settings.priority)
    }

    /// Whether a follower must send a reminder now. A stirred follower then plans the next one.
    #[doc(hidden)]
    pub fn take_reminder(&mut self, now: Time, settings: &Settings) -> bool {
        let is_due = !self.is_asleep && self.leader_due.is_some_and(|due| due <= now);
        if is_due {
            self.leader_due = self.is_light().then(|| now.after(settings.timing.heartbeat));
        }
        is_due
    }

    /// Must be called when a sleeping follower has sent its leader a message. The follower wakes if
    /// it hears nothing from the leader before the time `until`. If the follower already waits for
    /// an answer, the earlier deadline stays. Does nothing if the replica is awake.
    pub fn expect_leader(&mut self, until: Time) {
        if self.is_asleep {
            self.leader_due.get_or_insert(until);
        }
    }

    fn report(&self, membership: &Membership, replica: ReplicaId) -> Option<&NodeReport> {
        self.nodes.get(membership.nodes.get(&replica)?)
    }

    /// Whether the replica's node is alive.
    #[must_use]
    pub fn is_alive(&self, membership: &Membership, replica: ReplicaId, now: Time) -> bool {
        self.report(membership, replica).is_some_and(|report| now < report.alive_until)
    }

    /// Whether the host's last report about the replica's node said that the node is alive. The
    /// node may have become silent since then.
    #[must_use]
    pub fn was_alive(&self, membership: &Membership, replica: ReplicaId) -> bool {
        self.report(membership, replica).is_some_and(|report| !report.is_silent)
    }

    /// Whether the replica must wake. Must be called before every input except
    /// [`Input::Peer`](crate::Input::Peer).
    #[must_use]
    pub fn is_over(&self, sleeper: &Sleeper<'_>) -> bool {
        let lives = |replica| self.is_alive(sleeper.membership, replica, sleeper.now);
        self.is_asleep
            && (self.leader_due.is_some_and(|due| due <= sleeper.now) || !sleeper.relies_on(lives))
    }

    /// Handles the host's report about a node. Returns whether the replica must wake.
    #[must_use]
    pub fn on_peer(
        &mut self,
        sleeper: &Sleeper<'_>,
        node: NodeId,
        epoch: Epoch,
        alive_until: Time,
    ) -> bool {
        let membership = sleeper.membership;
        let report = NodeReport { epoch, alive_until, is_silent: alive_until <= sleeper.now };
        let before = self.nodes.insert(node, report);
        if self.nodes.len() > NODES_MAX {
            self.nodes.retain(|known, _| membership.nodes.values().any(|member| member == known));
        }
        let was_alive = before.is_some_and(|known| !known.is_silent);
        let has_restarted = before.is_some_and(|known| known.epoch != epoch);
        let is_leaders = sleeper.leader.is_some_and(|id| membership.nodes.get(&id) == Some(&node));
        let concerns = if sleeper.leader == Some(sleeper.replica) {
            has_restarted || !was_alive
        } else {
            has_restarted && is_leaders
        };
        // A report that a node is silent can also wake the replica. A follower wakes if its
        // leader's node is silent. A leader wakes if the nodes of too many followers are silent. A
        // report that has merely expired does not count, because the host may be delaying a newer
        // report.
        (self.is_asleep || self.is_light())
            && (concerns || !sleeper.relies_on(|replica| self.was_alive(membership, replica)))
    }
}

impl Sleeper<'_> {
    /// For a follower, whether its leader is alive. For a leader, whether enough followers are
    /// alive.
    fn relies_on(&self, lives: impl Fn(ReplicaId) -> bool) -> bool {
        match self.leader {
            Some(leader) if leader == self.replica => {
                (self.can_lead)(self.membership, &|replica| {
                    replica == self.replica || lives(replica)
                })
            }
            leader => leader.is_some_and(lives),
        }
    }
}

/// A leader's progress towards sleep.
#[derive(Clone, Debug, Default)]
pub struct IdleProgress {
    /// The number of successive heartbeats at which the group was idle.
    idle_beats: u32,
    /// The number of the first heartbeat round in which the leader asked the followers to sleep.
    /// Answers to earlier rounds do not count.
    asked: Option<u64>,
    /// The followers that have reported a light sleep since then.
    light_sleepers: Vec<ReplicaId>,
}

impl IdleProgress {
    /// Must be called at each heartbeat, before the heartbeat is sent. Decides whether the
    /// heartbeat asks the followers to sleep. The first heartbeat with this request begins a new
    /// round.
    pub fn on_beat(&mut self, is_idle: bool, rounds: &mut ReadRounds) {
        if !is_idle {
            *self = Self::default();
            return;
        }
        self.idle_beats = self.idle_beats.saturating_add(1);
        if self.idle_beats >= IDLE_BEATS {
            self.asked.get_or_insert_with(|| rounds.begin());
        }
    }

    /// Whether the leader asks the followers to sleep.
    #[must_use]
    pub fn asks(&self) -> bool {
        self.asked.is_some()
    }

    /// Whether a follower sleeps because this leader asked it to. `sleeps_since` is the round in
    /// which the follower last reported that it sleeps.
    #[must_use]
    pub fn is_granted(&self, sleeps_since: Option<u64>) -> bool {
        self.asked.is_some_and(|asked| sleeps_since.is_some_and(|round| round >= asked))
    }

    /// Handles a follower's answer to the heartbeat of `round`.
    #[doc(hidden)]
    pub fn answered(&mut self, from: ReplicaId, round: u64, sleeps_lightly: bool) {
        self.light_sleepers.retain(|follower| *follower != from);
        if sleeps_lightly && self.is_granted(Some(round)) {
            self.light_sleepers.push(from);
        }
    }

    pub(super) fn sleeps_lightly(&self, follower: ReplicaId) -> bool {
        self.light_sleepers.contains(&follower) || node_mutant!(LightSleepAssumed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn membership() -> Membership {
        Membership::of_voters((1..=3).map(|id| (ReplicaId(id), NodeId(id))))
    }

    fn sleeper(membership: &Membership, replica: u64, now: u64) -> Sleeper<'_> {
        let (replica, leader) = (ReplicaId(replica), Some(ReplicaId(1)));
        let can_lead = |membership: &Membership, reaches: &dyn Fn(ReplicaId) -> bool| {
            membership.meets_every_elect_quorum(reaches)
        };
        Sleeper { replica, now: Time(now), membership, leader, can_lead }
    }

    /// A sleeping replica whose host has reported that all nodes are alive until time 10.
    fn asleep(membership: &Membership, replica: u64) -> Sleep {
        let mut sleep = Sleep::default();
        for node in 1..=3 {
            assert!(!sleep.on_peer(
                &sleeper(membership, replica, 0),
                NodeId(node),
                Epoch(1),
                Time(10)
            ));
        }
        sleep.begin();
        sleep
    }

    #[test]
    fn a_follower_sleeps_while_its_leaders_node_lives() {
        let membership = membership();
        let mut sleep = asleep(&membership, 2);
        assert!(
            !sleep.is_over(&sleeper(&membership, 2, 9))
                && sleep.is_over(&sleeper(&membership, 2, 10))
        );
        let mut report = |node, epoch, until| {
            sleep.on_peer(&sleeper(&membership, 2, 5), NodeId(node), Epoch(epoch), Time(until))
        };
        assert!(!report(3, 2, 20) && !report(3, 2, 5), "only the leader's node counts");
        assert!(!report(1, 1, 20) && report(1, 2, 20) && report(1, 2, 5));
    }

    #[test]
    fn a_leader_sleeps_while_enough_nodes_live_and_none_returns() {
        let membership = membership();
        let mut sleep = asleep(&membership, 1);
        let mut report = |node, until| {
            sleep.on_peer(&sleeper(&membership, 1, 5), NodeId(node), Epoch(1), Time(until))
        };
        assert!(!report(3, 5), "two of three nodes live");
        assert!(report(3, 20), "the replica may lack entries");
        assert!(!report(3, 5) && report(2, 5));
    }

    #[test]
    fn a_follower_wakes_if_its_leader_does_not_answer() {
        let membership = membership();
        let mut sleep = Sleep::default();
        sleep.expect_leader(Time(3));
        assert_eq!(sleep.deadline(), None);
        sleep = asleep(&membership, 2);
        sleep.expect_leader(Time(6));
        sleep.expect_leader(Time(8));
        assert_eq!(sleep.deadline(), Some(Time(6)));
        assert!(
            !sleep.is_over(&sleeper(&membership, 2, 5))
                && sleep.is_over(&sleeper(&membership, 2, 6))
        );
        assert!(sleep.end() && !sleep.end());
        assert_eq!(sleep.deadline(), None);
    }

    #[test]
    fn only_answers_to_a_request_to_sleep_count() {
        let (mut progress, mut rounds) = (IdleProgress::default(), ReadRounds::default());
        for _ in 1..IDLE_BEATS {
            progress.on_beat(true, &mut rounds);
            assert!(!progress.asks());
        }
        progress.on_beat(true, &mut rounds);
        progress.on_beat(true, &mut rounds);
        assert!(progress.asks() && rounds.last() == 1);
        assert_eq!(
            [None, Some(0), Some(1), Some(2)].map(|round| progress.is_granted(round)),
            [false, false, true, true]
        );
        progress.on_beat(false, &mut rounds);
        assert!(!progress.asks() && !progress.is_granted(Some(9)));
    }
}

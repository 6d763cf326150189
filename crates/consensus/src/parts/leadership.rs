//! The state of a leader that is the same in every engine, and the rules that need only this state.

use std::time::Duration;

use super::{Contact, IdleProgress, Lease, LiveFollower, ReadRounds, Sleep, Sleeper, Transfers};
use crate::{Membership, Peers, Progress, ReplicaId, Settings, Slot, Time};

/// An engine's record of one follower.
pub trait Follower {
    /// What the leader knows from the answers to its heartbeats.
    fn contact(&self) -> &Contact;

    /// Like [`contact`](Self::contact), but mutable.
    fn contact_mut(&mut self) -> &mut Contact;

    /// Whether the follower has answered in this ballot.
    fn has_answered(&self) -> bool;

    /// The progress of the follower, whose id is `replica`.
    fn as_follower(&self, replica: ReplicaId) -> LiveFollower;
}

/// The additional state of a leader.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Leadership<F, P> {
    /// The followers.
    pub peers: Peers<F>,
    /// The time at which the leader sends its next heartbeats (*beats*).
    pub beat_due: Time,
    /// The reads that wait for a quorum.
    pub reads: ReadRounds,
    /// The transfer of leadership.
    pub transfers: Transfers,
    /// The lease for reads.
    pub lease: Lease,
    /// The progress towards sleep.
    pub idle_progress: IdleProgress,
    /// The state that only this engine's protocol needs.
    pub protocol: P,
}

impl<F: Follower, P> Leadership<F, P> {
    /// A leadership that begins now.
    pub fn new(peers: Peers<F>, protocol: P, now: Time, settings: &Settings) -> Self {
        Self {
            peers,
            beat_due: now.after(settings.timing.heartbeat),
            reads: ReadRounds::default(),
            transfers: Transfers::new(now, settings.timing.election),
            lease: Lease::default(),
            idle_progress: IdleProgress::default(),
            protocol,
        }
    }

    /// The time of the next tick. With `waits_since`, a tick is also due an election timeout after
    /// that time.
    pub fn deadline(&self, waits_since: Option<Time>, settings: &Settings) -> Option<Time> {
        let beat = (!self.peers.is_empty()).then_some(self.beat_due);
        let stall = waits_since.map(|since| since.after(settings.timing.election));
        [beat, stall, self.transfers.due(), self.reads.late_at()].into_iter().flatten().min()
    }

    /// Whether another voter has stored more than the leader, whose log is durable up to
    /// `persisted`.
    #[doc(hidden)]
    pub fn is_overtaken(&self, persisted: Slot, membership: &Membership) -> bool {
        self.peers.iter().any(|(replica, peer)| {
            peer.as_follower(replica).matched > persisted && membership.is_voter(replica)
        })
    }

    /// The followers that have answered recently.
    pub fn live(&self, now: Time, settings: &Settings) -> impl Iterator<Item = LiveFollower> {
        let live = self.peers.iter().filter(move |(_, it)| it.contact().is_active(now, settings));
        live.map(|(replica, peer)| peer.as_follower(replica))
    }

    /// The progress of all followers, for the status.
    pub fn progress(&self, own: &Sleeper<'_>, sleep: &Sleep, settings: &Settings) -> Vec<Progress> {
        let progress = self.peers.iter().map(|(replica, peer)| {
            // A new leader counts every follower as active, so the follower must also have
            // answered. Otherwise a dead replica would look active, and the caller could remove
            // replicas that the group still needs.
            let active = (peer.has_answered() && peer.contact().is_active(own.now, settings))
                || (sleep.is_asleep() && sleep.is_alive(own.membership, replica, own.now));
            Progress { replica, matched: peer.as_follower(replica).matched, active }
        });
        progress.collect()
    }

    /// Whether the promises of the followers give the leader `own` a lease.
    pub fn holds_lease(
        &self,
        own: ReplicaId,
        now: Time,
        membership: &Membership,
        settings: &Settings,
    ) -> bool {
        let vouches_from = |replica| {
            if replica == own { Some(now) } else { self.peers.get(replica)?.contact().vouches_from }
        };
        self.lease.holds(now, settings, membership, &self.transfers, vouches_from)
    }

    /// Whether no request and no follower keeps the leader awake. The log ends at `last`.
    /// `committed` returns the last slot that a follower knows to be committed.
    pub fn may_sleep(
        &self,
        own: &Sleeper<'_>,
        sleep: &Sleep,
        settings: &Settings,
        last: Slot,
        committed: impl Fn(&F) -> Slot,
    ) -> bool {
        let is_alive = |replica| sleep.is_alive(own.membership, replica, own.now);
        let rests = |(replica, peer): (ReplicaId, &F)| {
            !is_alive(replica)
                || (committed(peer) == last
                    && peer.as_follower(replica).needs_nothing(own.membership, last, settings))
        };
        settings.quiesce
            && !own.membership.is_joint()
            && !self.transfers.is_under_way()
            && self.reads.is_empty()
            && self.peers.iter().all(rests)
            && (own.can_lead)(own.membership, &|other| other == own.replica || is_alive(other))
    }

    /// Whether all followers that answer or are on live nodes sleep at this leader's request.
    pub fn followers_sleep(&self, own: &Sleeper<'_>, sleep: &Sleep, settings: &Settings) -> bool {
        let sleeps =
            |(_, peer): (_, &F)| self.idle_progress.is_granted(peer.contact().sleeps_since);
        self.idle_progress.asks() && self.present(own, sleep, settings).all(sleeps)
    }

    /// Whether the sleep of all these followers is [light](Sleep#light-sleep).
    pub fn followers_sleep_lightly(
        &self,
        own: &Sleeper<'_>,
        sleep: &Sleep,
        settings: &Settings,
    ) -> bool {
        let sleeps = |(replica, _)| self.idle_progress.sleeps_lightly(replica);
        self.idle_progress.asks() && self.present(own, sleep, settings).all(sleeps)
    }

    /// The followers that answer or are on live nodes.
    fn present(
        &self,
        own: &Sleeper<'_>,
        sleep: &Sleep,
        settings: &Settings,
    ) -> impl Iterator<Item = (ReplicaId, &F)> {
        self.peers.iter().filter(|(replica, peer)| {
            sleep.is_alive(own.membership, *replica, own.now)
                || peer.contact().is_active(own.now, settings)
        })
    }

    /// Continues with heartbeats after a sleep.
    pub fn wake(&mut self, now: Time, membership: &Membership, sleep: &Sleep) {
        self.hear_live_nodes(now, membership, sleep);
        self.idle_progress = IdleProgress::default();
        self.beat_due = now;
    }

    /// Interrupts a light sleep. The heartbeats continue if the work takes a whole interval.
    pub fn stir(&mut self, now: Time, membership: &Membership, sleep: &mut Sleep, beat: Duration) {
        if sleep.is_asleep() {
            sleep.stir();
            self.hear_live_nodes(now, membership, sleep);
            self.beat_due = now.after(beat);
        }
    }

    /// A sleeping leader gets no answers from followers, only the host's reports about nodes. So it
    /// treats each follower as if it had just answered, unless its node was reported as silent.
    fn hear_live_nodes(&mut self, now: Time, membership: &Membership, sleep: &Sleep) {
        for (replica, peer) in self.peers.iter_mut() {
            if sleep.was_alive(membership, replica) {
                peer.contact_mut().heard = now;
            }
        }
    }
}

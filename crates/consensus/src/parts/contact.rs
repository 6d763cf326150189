//! Tracks what a leader learns from a follower's answers to its heartbeats.

use super::Lease;
use crate::{Settings, Time};

/// What a leader knows from a follower's answers in the current ballot.
#[derive(Clone, Copy, Debug)]
pub struct Contact {
    /// The time at which the follower last answered.
    pub heard: Time,
    /// The start of the follower's last [lease promise](Lease). A follower makes this promise when
    /// it answers a heartbeat. The value is the time at which the leader sent this heartbeat.
    pub vouches_from: Option<Time>,
    /// The number of the heartbeat round in which the follower last reported that it
    /// [sleeps](super::Sleep). `None` if the follower's last answer says that it is awake.
    pub sleeps_since: Option<u64>,
    /// The follower's priority for becoming leader, from the follower's own settings.
    pub priority: u8,
}

impl Contact {
    /// A new leader treats each follower as if it had answered just now.
    #[must_use]
    pub fn new(now: Time) -> Self {
        Self { heard: now, vouches_from: None, sleeps_since: None, priority: 0 }
    }

    /// Handles the follower's answer to the heartbeat of `round`.
    pub fn answered(
        &mut self,
        now: Time,
        round: u64,
        lease: &Lease,
        priority: u32,
        is_asleep: bool,
    ) {
        self.heard = now;
        self.vouches_from = self.vouches_from.max(lease.promised_since(round));
        self.sleeps_since = is_asleep.then_some(round);
        self.priority = u8::try_from(priority).unwrap_or(u8::MAX);
    }

    /// Handles the follower's acknowledgement of entries. Entries wake a follower, so this method
    /// also clears `sleeps_since`.
    pub fn acknowledged(&mut self, now: Time) {
        (self.heard, self.sleeps_since) = (now, None);
    }

    /// Whether the follower has answered within the last election timeout.
    #[must_use]
    pub fn is_active(&self, now: Time, settings: &Settings) -> bool {
        now.since(self.heard) < settings.timing.election
    }
}

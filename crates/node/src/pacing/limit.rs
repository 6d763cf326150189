//! Decides how many writes of a busy store can be in flight.
//!
//! No fixed number is right for all clusters: a slow network needs many writes in flight, and a
//! small machine needs few. So the limit depends on how long the writes take. The fastest write
//! shows how long a write takes without a queue. The limit rises while writes take at most
//! [`SLOWDOWN_MAX`] times as long as the fastest write, and falls while they take longer.
//!
//! The duration without a queue can change, for example if the leader moves to a distant node. So
//! the limit regularly *restarts*: it returns to its lowest value, and the fastest write is
//! measured again.

use std::time::Duration;

use tokio::time::Instant;

use super::{next_multiple, until_multiple};

/// Lowest limit, and also the initial limit.
pub(super) const IN_FLIGHT_MIN: usize = 8;
/// Time between two restarts of the limit.
pub(super) const RESTART_EVERY: Duration = Duration::from_secs(20);
/// A write can raise the limit only if it takes at most `SLOWDOWN_MAX` times as long as the fastest
/// write.
const SLOWDOWN_MAX: f64 = 3.0;
/// Like [`SLOWDOWN_MAX`], for a write in a [burst](super::bursts). The cores are overloaded then,
/// and a larger burst would make the slowest writes of quiet stores much slower.
const SLOWDOWN_MAX_IN_BURST: f64 = 1.5;
/// Number of writes that are needed to change the limit by one. The effect of a change shows only
/// in later writes, so larger steps would make the limit oscillate.
const WRITES_PER_STEP: usize = 8;

#[derive(Debug)]
pub(super) struct Limit {
    /// How far the limit is above [`IN_FLIGHT_MIN`], multiplied by [`WRITES_PER_STEP`].
    raised: usize,
    /// The duration of the fastest write since the last restart.
    fastest: Duration,
    next_restart: Instant,
}

/// The time of the next restart. All members restart their limits together. Otherwise, even the
/// fastest write of a member would wait behind the many writes of the other members, and the
/// measured duration would be too long.
pub(super) fn next_restart() -> Instant {
    next_multiple(RESTART_EVERY)
}

impl Limit {
    pub(super) fn new(next_restart: Instant) -> Self {
        Self { raised: 0, fastest: Duration::MAX, next_restart }
    }

    /// Maximum number of writes in flight.
    pub(super) fn get(&self) -> usize {
        IN_FLIGHT_MIN + self.raised / WRITES_PER_STEP
    }

    /// Records a successful write. `has_queue` says whether other writes are waiting because of the
    /// limit. `in_burst` says whether the write has started in a burst.
    pub(super) fn adjust(&mut self, now: Instant, took: Duration, has_queue: bool, in_burst: bool) {
        if now >= self.next_restart {
            *self = Self::new(now + until_multiple(RESTART_EVERY, now - self.next_restart));
        }
        // A write that began before the last restart says nothing about the new limit.
        if took + (self.next_restart - now) > RESTART_EVERY {
            return;
        }
        self.fastest = self.fastest.min(took);
        let slowdown_max = if in_burst { SLOWDOWN_MAX_IN_BURST } else { SLOWDOWN_MAX };
        if took <= self.fastest.mul_f64(slowdown_max) {
            self.raised += usize::from(has_queue);
        } else {
            self.raised = self.raised.saturating_sub(1);
        }
    }
}

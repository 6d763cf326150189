//! Measures how long each step of a call takes at this node, and compares it with the peers.
//!
//! Each look takes one *sample* of each step: the duration of its last work, or of the running work
//! if that is longer. A step is slow if its [`high`](Delay::high) value is above a floor, and much
//! longer than the [`worst`](Delay::worst) value of most peers. The peers' value rises earlier and
//! falls later, so no node is slow if all nodes slow down together.

use std::{
    cmp::Reverse,
    mem::take,
    ops::{Index, IndexMut},
    time::Duration,
};

use tokio::time::Instant;

use super::verdict::{CONFIRM_BEATS, WINDOW_BEATS};

/// A delay counts only if it is this many times as long as at most peers.
const FACTOR: u32 = 4;

/// A part of the work that calls need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// A write and sync of the log.
    Log,
    /// A read from the disk of the state.
    Read,
    /// The time for which a running checkpoint has made no progress.
    Checkpoint,
    /// The time by which the node's timers were late in the last eight beats.
    Threads,
    /// The wait of a store's watches for their turn.
    Watches,
    /// A round trip that half of the links achieve.
    Link,
}

impl Step {
    pub(super) const ALL: [Self; 6] =
        [Self::Log, Self::Read, Self::Checkpoint, Self::Threads, Self::Watches, Self::Link];
}

/// One value for each step.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Steps<T>([T; Step::ALL.len()]);

impl<T> Steps<T> {
    pub(super) fn of(value: impl FnMut(Step) -> T) -> Self {
        Self(Step::ALL.map(value))
    }
}

impl<T> Index<Step> for Steps<T> {
    type Output = T;

    fn index(&self, step: Step) -> &T {
        &self.0[step as usize]
    }
}

impl<T> IndexMut<Step> for Steps<T> {
    fn index_mut(&mut self, step: Step) -> &mut T {
        &mut self.0[step as usize]
    }
}

/// What the samples of one window say.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Delay {
    /// The 75th percentile. A single short stall does not reach it.
    pub(super) high: Duration,
    /// The second longest sample, or the last one if that is longer. Members report this value.
    pub(super) worst: Duration,
}

/// Whether a delay is long, and much longer than usual.
pub(super) fn stands_out(delay: Duration, usual: Duration, floor: Duration) -> bool {
    delay > floor.max(FACTOR * usual)
}

/// The samples of the last looks, newest first.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Window([Duration; WINDOW_BEATS as usize]);

impl Window {
    /// Call this once in each beat.
    pub(super) fn add(&mut self, sample: Duration) {
        self.0.rotate_right(1);
        self.0[0] = sample;
    }

    pub(super) fn last(&self) -> Duration {
        self.0[0]
    }

    pub(super) fn delay(&self) -> Delay {
        let mut sorted = self.0;
        sorted.sort_unstable_by_key(|sample| Reverse(*sample));
        Delay { high: sorted[CONFIRM_BEATS as usize], worst: sorted[1].max(self.last()) }
    }
}

/// Times repeated work. Attempts can overlap, and some never end.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Stopwatch {
    /// The start of the first attempt since the last success.
    since: Option<Instant>,
    last: Duration,
    /// The longest attempt that has ended since the last sample. After an outage, the answers to
    /// old and new requests arrive together.
    longest: Duration,
}

impl Stopwatch {
    pub(super) fn start(&mut self, now: Instant) {
        self.since.get_or_insert(now);
    }

    pub(super) fn stop(&mut self, took: Duration) {
        *self = Self { since: None, last: took, longest: took.max(self.longest) };
    }

    /// Records other work of the same kind. A running attempt goes on.
    pub(super) fn set_last(&mut self, took: Duration) {
        self.last = took;
    }

    pub(super) fn sample(&mut self, now: Instant) -> Duration {
        take(&mut self.longest).max(self.last).max(now - self.since.unwrap_or(now))
    }
}

//! Checks that reads are fresh enough:
//!
//! * A linearizable read sees every write that was acknowledged before the read began. It never
//!   shows an older state than an earlier read.
//! * A read with a maximum age sees all writes that are older than this age.

use std::{collections::VecDeque, time::Duration};

use super::Violation;
use crate::clock::SimTime;

/// Records the highest revision that clients have seen, and the times at which this maximum
/// increased.
#[derive(Debug, Default)]
pub struct ReadFreshness {
    /// Maximum drift of a slow clock, in parts per million.
    drift_ppm: u64,
    /// Each increase of the highest revision, as `(time, new revision)`. If several increases are
    /// older than [`AGE_MAX`], the list keeps only the most recent of them.
    told: VecDeque<(SimTime, i64)>,
}

/// Maximum age that [`ReadFreshness::floor_within`] supports.
const AGE_MAX: Duration = Duration::from_secs(1);

impl ReadFreshness {
    /// A checker for nodes whose clocks can be slow by up to `drift_ppm` parts per million.
    #[must_use]
    pub fn of(drift_ppm: u64) -> Self {
        Self { drift_ppm, told: VecDeque::new() }
    }

    /// Records a revision that a client received with an acknowledgement or a linearizable read.
    pub fn told(&mut self, now: SimTime, revision: i64) {
        if revision <= self.floor() {
            return;
        }
        self.told.push_back((now, revision));
        let oldest = self.before(now, AGE_MAX);
        while self.told.get(1).is_some_and(|(at, _)| *at < oldest) {
            self.told.pop_front();
        }
    }

    /// The lowest allowed revision in the answer to an operation that begins now.
    #[must_use]
    pub fn floor(&self) -> i64 {
        self.told.back().map_or(0, |(_, revision)| *revision)
    }

    /// The lowest allowed revision in the answer to a read with the maximum age `age`. The node
    /// measures the age with its own clock.
    #[must_use]
    pub fn floor_within(&self, age: Duration, now: SimTime) -> i64 {
        let since = self.before(now, age);
        self.told.iter().rev().find(|(at, _)| *at < since).map_or(0, |(_, revision)| *revision)
    }

    /// Returns the latest time since which at least `age` has passed on every clock, even on the
    /// slowest clock that a node can have.
    fn before(&self, now: SimTime, age: Duration) -> SimTime {
        let slow = u128::from(1_000_000_u64.saturating_sub(self.drift_ppm).max(1));
        now.saturating_sub((age.as_nanos() * 1_000_000 / slow) as SimTime)
    }

    /// Checks an answer that shows the state at `revision`. `floor` was the lowest allowed revision
    /// when the operation began.
    ///
    /// # Errors
    /// If `revision` is lower than `floor`.
    pub fn answered(&self, node: u64, floor: i64, revision: i64) -> Result<(), Violation> {
        if revision >= floor {
            return Ok(());
        }
        let what = format!(
            "node {node} answered with revision {revision}, but a client had already seen {floor}"
        );
        Err(Violation::new("read freshness", what))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::{MS, SECOND};

    #[test]
    fn fires_on_a_read_that_misses_an_acknowledged_write() {
        let mut check = ReadFreshness::default();
        check.told(1, 7);
        let floor = check.floor();
        check.told(2, 9);
        assert!(check.answered(1, floor, 7).is_ok(), "concurrent with the write of 9");
        assert!(check.answered(1, floor, 6).is_err());
    }

    #[test]
    fn a_state_of_bounded_age_contains_all_older_acknowledged_writes() {
        let mut check = ReadFreshness::of(100_000);
        let age = Duration::from_millis(90);
        for revision in 1..=1_000 {
            check.told(5 * SECOND + revision * 10 * MS, revision as i64);
        }
        assert!(check.told.len() < 200, "old revisions are dropped");
        // The slowest clock needs 100 ms of simulated time to count 90 ms. The highest revision 100
        // ms ago was 989.
        assert_eq!(check.floor_within(age, 15 * SECOND), 989);
        check.told(20 * SECOND, 1_001);
        assert_eq!(check.floor_within(age, 20 * SECOND), 1_000, "also after a long pause");
    }
}

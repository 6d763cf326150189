//! Decides whether a replica's state is recent enough for a read with bounded staleness.
//!
//! The decision uses the time of the last *read barrier*. In a read barrier, the replica asks the
//! leader for a slot. The replica is up to date when it has applied this slot.

use std::time::Duration;

use conclave_consensus::{Time, mutant};

/// The start time of the replica's latest completed read barrier. The replica's state contains
/// every write that was acknowledged before that time.
///
/// All times are from the replica's own clock, so two clocks are never compared.
#[derive(Clone, Copy, Debug, Default)]
pub struct Freshness(Option<Time>);

impl Freshness {
    /// Call this after a barrier is confirmed and the replica has applied all entries that the
    /// barrier requires. `began` is the time just before the barrier was requested.
    pub fn passed(&mut self, began: Time) {
        self.0 = self.0.max(Some(began));
    }

    /// The maximum age of the state: the state contains every write that was acknowledged at least
    /// this long before `now`. `None` if the replica has not passed any read barrier yet.
    #[must_use]
    pub fn age(&self, now: Time) -> Option<Duration> {
        self.0.map(|began| now.since(began))
    }

    /// Whether the state contains every write that was acknowledged at least `age` ago. Always
    /// false for an age of zero, because other writes may have been acknowledged since the last
    /// barrier started.
    #[must_use]
    pub fn is_within(&self, age: Duration, now: Time) -> bool {
        if mutant!(TurnOfAnyAge) {
            return self.0.is_some();
        }
        self.0.is_some_and(|began| now.since(began) < age)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_is_as_fresh_as_the_latest_passed_barrier() {
        let (age, mut freshness) = (Duration::from_nanos(10), Freshness::default());
        assert!(!freshness.is_within(age, Time(0)), "no barrier was passed");
        assert_eq!(freshness.age(Time(0)), None);
        freshness.passed(Time(7));
        // A barrier that started before the recorded barrier does not make the state more recent.
        freshness.passed(Time(3));
        assert!(freshness.is_within(age, Time(16)) && !freshness.is_within(age, Time(17)));
        assert!(!freshness.is_within(Duration::ZERO, Time(7)));
        assert_eq!(freshness.age(Time(16)), Some(Duration::from_nanos(9)));
    }
}

//! Checks that no lease ends early. The time to live of a lease starts when the client sends the
//! request for the lease. Each answered renewal starts the time to live again, from the moment when
//! the client sent the renewal. At the end of a run, the simulator also checks that no lease lasts
//! much longer than its time to live.
//!
//! The leader that ends a lease measures the time with its own clock. So the check tolerates the
//! drift and the jumps of that clock.

use std::collections::BTreeMap;

use super::Violation;
use crate::clock::{SECOND, SimTime};

/// A client's view of its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Known {
    ttl: SimTime,
    /// The time at which the client sent the last renewal that got an answer. Until the first such
    /// answer, this is the time at which the client requested the lease.
    renewed: SimTime,
}

/// A command that ends a lease. A leader proposed the command, and the nodes applied it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseEnd {
    /// The lease.
    pub lease: i64,
    /// The node that proposed to end the lease.
    pub node: u64,
    /// When the node proposed to end the lease.
    pub at: SimTime,
}

/// Records what the clients know about their leases, and the drift and jumps of the nodes' clocks.
#[derive(Debug, Default)]
pub struct Leases {
    known: BTreeMap<i64, Known>,
    /// Maximum drift of a clock in either direction, in parts per million.
    pub drift_ppm: u64,
    jumps: Vec<(u64, SimTime, SimTime)>,
}

impl Leases {
    /// Records that a client's lease was granted. The client sent the request at `sent`.
    pub fn granted(&mut self, lease: i64, ttl_seconds: i64, sent: SimTime) {
        let ttl = ttl_seconds.unsigned_abs() * SECOND;
        self.known.insert(lease, Known { ttl, renewed: sent });
    }

    /// Records that a client's lease was renewed. The client sent the request at `sent`.
    pub fn renewed(&mut self, lease: i64, sent: SimTime) {
        if let Some(known) = self.known.get_mut(&lease) {
            known.renewed = known.renewed.max(sent);
        }
    }

    /// Records that a node's clock jumped forward.
    pub fn jumped(&mut self, node: u64, at: SimTime, by: SimTime) {
        self.jumps.push((node, at, by));
    }

    /// Checks that no lease ended early. If several commands ended the same lease, `ends` contains
    /// only the first of them.
    ///
    /// # Errors
    /// If a lease ended early.
    pub fn never_early(&self, ends: impl IntoIterator<Item = LeaseEnd>) -> Result<(), Violation> {
        for LeaseEnd { lease, node, at } in ends {
            let Some(Known { ttl, renewed }) = self.known.get(&lease).copied() else { continue };
            let jumped = |(of, when, _): &&(u64, SimTime, SimTime)| {
                *of == node && (renewed..=at).contains(when)
            };
            let jumps: SimTime = self.jumps.iter().filter(jumped).map(|(_, _, by)| by).sum();
            let passed = at.saturating_sub(renewed);
            if passed + passed * self.drift_ppm / 1_000_000 + jumps < ttl {
                let (ttl, passed) = (ttl / 1_000_000, passed / 1_000_000);
                let what = format!(
                    "lease {lease} of {ttl} ms was ended by node {node} {passed} ms after its \
                     renewal"
                );
                return Err(Violation::new("lease never early", what));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ends(at: SimTime) -> [LeaseEnd; 1] {
        [LeaseEnd { lease: 7, node: 2, at }]
    }

    #[test]
    fn fires_on_a_lease_that_ends_before_its_time_is_up() {
        let mut leases = Leases::default();
        leases.granted(7, 3, SECOND);
        assert!(leases.never_early(ends(4 * SECOND)).is_ok());
        assert!(leases.never_early(ends(4 * SECOND - 1)).is_err());
        leases.renewed(7, 2 * SECOND);
        leases.renewed(7, SECOND);
        assert!(leases.never_early(ends(4 * SECOND)).is_err());
        assert!(leases.never_early(ends(5 * SECOND)).is_ok());
        assert!(leases.never_early(ends(SECOND)).is_err(), "renewed after it had ended");
    }

    #[test]
    fn allows_for_errors_of_the_clock_that_ended_the_lease_but_of_no_other() {
        let mut leases = Leases::default();
        leases.granted(7, 3, SECOND);
        leases.jumped(1, 2 * SECOND, SECOND);
        leases.jumped(2, SECOND / 2, SECOND);
        assert!(leases.never_early(ends(3 * SECOND)).is_err());
        leases.jumped(2, 2 * SECOND, SECOND);
        assert!(leases.never_early(ends(3 * SECOND)).is_ok());
        assert!(leases.never_early(ends(3 * SECOND - SECOND / 10)).is_err());
        leases.drift_ppm = 100_000;
        assert!(leases.never_early(ends(3 * SECOND - SECOND / 10)).is_ok());
    }
}

//! Computes the local time until which a lease certainly exists.
//!
//! 1. A server counts the TTL from the moment when it processes the grant or the renewal. The
//!    client counts from the moment when it *sent* the request. So the lease ends earlier for the
//!    client than for the server.
//! 2. The client also subtracts a margin, because clocks drift and tasks can wake late. The margin
//!    is a tenth of the TTL, but at most one second.
//! 3. A lost lease stays lost. A late answer to a renewal does not restore the lease, because the
//!    holder may already have reacted to the loss.

use std::time::Duration;

use crate::moment::Moment;

/// Maximum margin between the end of a lease at the client and its end at the server.
const MARGIN_MAX: Duration = Duration::from_secs(1);

/// Why a lease or a lock is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Loss {
    /// No renewal was answered in time. The lease may still exist at the server for a short time.
    #[error("the lease was not renewed in time")]
    NotRenewed,
    /// The server does not know the lease, because the lease expired or was revoked.
    #[error("the lease expired or was revoked")]
    Gone,
    /// The key of the lock's holder or of the elected leader was deleted, or was put without a
    /// lease.
    #[error("the owner's key was deleted")]
    KeyDeleted,
    /// The holder released the lease or the lock.
    #[error("the holder released it")]
    Released,
}

/// What the holder of a lease knows about the lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Tenure {
    /// The granted TTL, counted from `sent`.
    ttl: Duration,
    /// The send time of the last answered request. That request is the grant or a renewal.
    sent: Moment,
    lost: Option<Loss>,
}

impl Tenure {
    /// A lease whose grant was requested at `sent`.
    pub(crate) fn granted(sent: Moment, ttl: Duration) -> Self {
        Self { ttl, sent, lost: None }
    }

    /// The end of the lease on the local clock.
    pub(crate) fn deadline(&self) -> Moment {
        self.sent + (self.ttl - margin(self.ttl))
    }

    /// The time of the next renewal. The renewal is due after a third of the TTL, so that the
    /// client has time to try again after a failure.
    pub(crate) fn renew_at(&self) -> Moment {
        self.sent + self.ttl / 3
    }

    /// Applies the answer to a renewal that was sent at `sent` and answered at `now`. A `ttl` of
    /// zero means that the server does not know the lease.
    pub(crate) fn renewed(&mut self, sent: Moment, ttl: Duration, now: Moment) {
        if self.loss(now).is_some() {
            return;
        }
        let renewed = Self::granted(sent, ttl);
        if ttl.is_zero() {
            self.lost = Some(Loss::Gone);
        } else if renewed.deadline() > self.deadline() {
            *self = renewed;
        }
    }

    /// Marks the lease as lost for the reason `loss`, unless it is already lost.
    pub(crate) fn lose(&mut self, loss: Loss) {
        self.lost.get_or_insert(loss);
    }

    /// Why the lease is lost at `now`, or `None` if the holder still has it. A lost lease stays
    /// lost.
    pub(crate) fn loss(&mut self, now: Moment) -> Option<Loss> {
        if self.lost.is_none() && now >= self.deadline() {
            self.lost = Some(Loss::NotRenewed);
        }
        self.lost
    }
}

fn margin(ttl: Duration) -> Duration {
    (ttl / 10).min(MARGIN_MAX)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const TTL: Duration = Duration::from_secs(6);

    fn at(milliseconds: u64) -> Moment {
        Moment::default() + Duration::from_millis(milliseconds)
    }

    #[test]
    fn a_lease_is_counted_from_the_sent_request() {
        let mut tenure = Tenure::granted(at(1_000), TTL);
        assert_eq!(tenure.deadline(), at(6_400));
        assert_eq!(tenure.renew_at(), at(3_000));
        tenure.renewed(at(3_000), TTL, at(5_900));
        assert_eq!(tenure.deadline(), at(8_400));
        assert_eq!(tenure.loss(at(8_399)), None);
        assert_eq!(tenure.loss(at(8_400)), Some(Loss::NotRenewed));
    }

    #[test]
    fn a_late_answer_does_not_restore_a_lease() {
        let mut tenure = Tenure::granted(at(0), TTL);
        tenure.renewed(at(2_000), TTL, at(5_400));
        assert_eq!(tenure.loss(at(5_401)), Some(Loss::NotRenewed));
    }

    #[test]
    fn an_older_answer_does_not_shorten_a_lease() {
        let mut tenure = Tenure::granted(at(0), TTL);
        tenure.renewed(at(4_000), TTL, at(4_100));
        tenure.renewed(at(2_000), TTL, at(4_200));
        assert_eq!(tenure.deadline(), at(9_400));
    }

    #[test]
    fn the_first_reason_of_a_loss_is_kept() {
        let mut tenure = Tenure::granted(at(0), TTL);
        tenure.renewed(at(2_000), Duration::ZERO, at(2_001));
        tenure.lose(Loss::Released);
        assert_eq!(tenure.loss(at(9_000)), Some(Loss::Gone));
    }

    #[test]
    fn a_long_lease_has_a_margin_of_one_second() {
        assert_eq!(Tenure::granted(at(0), Duration::from_secs(3_600)).deadline(), at(3_599_000));
    }

    proptest! {
        /// Simulates a server whose clock runs up to 5 % too fast or too slow, with delayed and
        /// lost messages. As long as the holder believes that it holds the lease, the lease must
        /// exist at the server.
        #[test]
        fn a_held_lease_has_not_expired_at_the_server(
            rate_percent in 95_u64..=105,
            rounds in prop::collection::vec(
                (0_u64..3_000, 0_u64..2_000, 0_u64..2_000, any::<bool>()),
                1..30
            ),
        ) {
            // The server's TTL, converted to milliseconds of the local clock.
            let span = TTL.as_millis() as u64 * 100 / rate_percent;
            let (mut now, mut expires) = (500, 200 + span);
            let mut tenure = Tenure::granted(at(0), TTL);
            for (pause, there, back, answered) in rounds {
                // While the client believes that it holds the lease, its deadline must not be later
                // than the expiry at the server.
                prop_assert!(tenure.loss(at(now)).is_some() || tenure.deadline() <= at(expires));
                let sent = now + pause;
                prop_assert!(tenure.loss(at(sent)).is_some() || sent < expires);
                let arrives = sent + there;
                let ttl = if arrives < expires {
                    expires = arrives + span;
                    TTL
                } else {
                    expires = 0;
                    Duration::ZERO
                };
                now = arrives + back;
                if answered {
                    tenure.renewed(at(sent), ttl, at(now));
                }
                prop_assert!(tenure.loss(at(now)).is_some() || tenure.deadline() <= at(expires));
            }
        }
    }
}

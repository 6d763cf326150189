//! Decides how long the client tries to revoke a lease that it no longer needs.

use std::time::Duration;

use crate::{error::Error, moment::Moment};

/// Maximum delay of a cancelled grant. After the caller has stopped waiting, a server can still
/// process the grant within this time.
const GRANT_DELAY_MAX: Duration = Duration::from_secs(10);

/// A revocation that is repeated until the lease has certainly ended.
#[derive(Clone, Copy, Debug)]
pub(super) struct Revocation {
    /// The time by which the lease has certainly expired, even if no revocation succeeded.
    expires: Moment,
    /// Whether a cancelled grant may still reach the server after the revocation.
    may_come: bool,
    /// The time at which a server first answered that the lease does not exist.
    missing_since: Option<Moment>,
}

impl Revocation {
    /// The revocation of a granted lease.
    pub(super) fn of_lease(now: Moment, ttl: Duration) -> Self {
        Self { expires: now + ttl, may_come: false, missing_since: None }
    }

    /// Creates the revocation for a grant that the caller has cancelled. The server can still
    /// process the grant later.
    pub(super) fn of_grant(now: Moment, ttl: Duration) -> Self {
        Self { may_come: true, ..Self::of_lease(now + GRANT_DELAY_MAX, ttl) }
    }

    /// Whether the client can stop after this attempt to revoke the lease. `attempt` is `Ok(true)`
    /// if the lease existed.
    pub(super) fn is_over(&mut self, now: Moment, attempt: &Result<bool, Error>) -> bool {
        now >= self.expires
            || match attempt {
                Ok(true) | Err(Error::Refused(_) | Error::Answered { .. }) => true,
                Ok(false) => {
                    let since = *self.missing_since.get_or_insert(now);
                    !self.may_come || now.since(since) >= GRANT_DELAY_MAX
                }
                Err(_) => false,
            }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);

    fn at(seconds: u64) -> Moment {
        Moment::default() + Duration::from_secs(seconds)
    }

    fn unreachable() -> Result<bool, Error> {
        Err(Error::Unavailable { waited: Duration::ZERO, last: None })
    }

    #[test]
    fn an_unreachable_server_is_asked_until_the_lease_has_expired() {
        for mut revocation in [Revocation::of_lease(at(0), HOUR), Revocation::of_grant(at(0), HOUR)]
        {
            assert!(!revocation.is_over(at(3_599), &unreachable()));
            assert!(revocation.clone().is_over(at(3_599), &Ok(true)));
            assert!(revocation.is_over(at(3_610), &unreachable()));
        }
    }

    #[test]
    fn a_missing_lease_may_still_come_if_its_grant_was_cancelled() {
        assert!(Revocation::of_lease(at(0), HOUR).is_over(at(1), &Ok(false)));
        let mut revocation = Revocation::of_grant(at(0), HOUR);
        // The server was suspended for a minute. When it resumes, it can process the revocation
        // first and the grant afterwards.
        assert!(!revocation.is_over(at(60), &Ok(false)));
        assert!(!revocation.is_over(at(69), &Ok(false)));
        assert!(revocation.is_over(at(70), &Ok(false)));
    }
}

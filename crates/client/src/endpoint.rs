//! Chooses the endpoint for a request: the endpoint that answered last, or another one if that
//! endpoint fails.
//!
//! 1. A client uses the same endpoint as long as this endpoint answers.
//! 2. After a failure, the client does not use the endpoint for some time. This pause grows with
//!    each consecutive failure.
//! 3. If all endpoints have failed, the client next uses the endpoint whose pause ends first.
//! 4. Concurrent requests that fail together count as one failure.

use std::time::Duration;

use conclave_platform::Backoff;

use crate::moment::Moment;

#[derive(Debug)]
struct Health {
    backoff: Backoff,
    usable_from: Moment,
    failed_at: Option<Moment>,
}

/// The endpoints of a client and their health.
#[derive(Debug)]
pub(crate) struct Endpoints {
    all: Vec<Health>,
    current: usize,
}

/// The endpoint for the next attempt, and the pause before that attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Choice {
    /// The endpoint's index in the configuration.
    pub(crate) endpoint: usize,
    /// The pause before the request.
    pub(crate) pause: Duration,
}

impl Endpoints {
    /// Creates `count.max(1)` healthy endpoints. `seed` selects the endpoint for the first request.
    /// With random seeds, the clients spread over the servers.
    pub(crate) fn new(
        count: usize,
        backoff_min: Duration,
        backoff_max: Duration,
        seed: u64,
    ) -> Self {
        let count = count.max(1);
        let all = (0..count).map(|_| Health {
            backoff: Backoff::new(backoff_min, backoff_max),
            usable_from: Moment::default(),
            failed_at: None,
        });
        Self { all: all.collect(), current: (seed % count as u64) as usize }
    }

    /// Chooses the endpoint for the next attempt.
    pub(crate) fn choose(&mut self, now: Moment) -> Choice {
        let count = self.all.len();
        let order = (0..count).map(|step| (self.current + step) % count);
        // The current endpoint is the first one in `order`, and `min_by_key` returns the first
        // minimum. So the client keeps the current endpoint if it can be used now.
        let next = order.min_by_key(|&endpoint| self.all[endpoint].usable_from.max(now));
        self.current = next.unwrap_or(self.current);
        let pause = self.all[self.current].usable_from.since(now);
        Choice { endpoint: self.current, pause }
    }

    /// The endpoint of the last request.
    pub(crate) fn current(&self) -> usize {
        self.current
    }

    /// Uses this endpoint for the next request, unless the endpoint has failed.
    pub(crate) fn prefer(&mut self, endpoint: usize) {
        self.current = endpoint;
    }

    /// Records that the endpoint answered. A refusal of the request also counts as an answer.
    pub(crate) fn answered(&mut self, endpoint: usize) {
        let health = &mut self.all[endpoint];
        health.backoff.reset();
        health.usable_from = Moment::default();
    }

    /// Records a failure: the endpoint did not answer, or reported that it cannot serve requests.
    /// `asked` is the time at which the request was sent.
    pub(crate) fn failed(&mut self, endpoint: usize, asked: Moment, now: Moment) {
        let health = &mut self.all[endpoint];
        if health.failed_at.is_some_and(|failed| asked <= failed) {
            return;
        }
        health.failed_at = Some(now);
        health.usable_from = now + health.backoff.pause();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIN: Duration = Duration::from_millis(20);
    const MAX: Duration = Duration::from_secs(2);

    fn at(milliseconds: u64) -> Moment {
        Moment::default() + Duration::from_millis(1_000 + milliseconds)
    }

    #[test]
    fn an_endpoint_that_answers_is_kept() {
        let mut endpoints = Endpoints::new(3, MIN, MAX, 1);
        for time in 0..9 {
            let choice = endpoints.choose(at(time));
            assert_eq!(choice, Choice { endpoint: 1, pause: Duration::ZERO });
            endpoints.answered(choice.endpoint);
        }
    }

    #[test]
    fn after_a_failure_the_next_endpoint_is_used_at_once() {
        let mut endpoints = Endpoints::new(2, MIN, MAX, 0);
        endpoints.failed(0, at(0), at(1));
        assert_eq!(endpoints.choose(at(2)), Choice { endpoint: 1, pause: Duration::ZERO });
        endpoints.failed(1, at(3), at(3));
        let choice = endpoints.choose(at(4));
        assert!(choice.pause > Duration::ZERO && choice.pause <= MIN, "{choice:?}");
        assert_eq!(endpoints.choose(at(4) + choice.pause).pause, Duration::ZERO);
    }

    #[test]
    fn simultaneous_failures_count_once() {
        let mut endpoints = Endpoints::new(1, MIN, MAX, 0);
        for _ in 0..100 {
            endpoints.failed(0, at(0), at(5));
        }
        assert!(endpoints.choose(at(5)).pause <= MIN);
        endpoints.failed(0, at(6), at(7));
        assert!(endpoints.choose(at(7)).pause <= 2 * MIN);
    }

    #[test]
    fn the_pause_for_a_single_endpoint_is_bounded() {
        let mut endpoints = Endpoints::new(1, MIN, MAX, 7);
        for time in 0..60 {
            endpoints.failed(0, at(time), at(time));
            assert!(endpoints.choose(at(time)).pause <= MAX);
        }
        endpoints.answered(0);
        assert_eq!(endpoints.choose(at(61)).pause, Duration::ZERO);
    }
}

//! Computes the pauses between retries: exponential backoff with random jitter, so that many
//! clients do not retry at the same moment.

use std::{
    hash::{BuildHasher, Hasher, RandomState},
    time::Duration,
};

/// Pauses that double after each failure.
#[derive(Clone, Debug)]
pub(crate) struct Backoff {
    min: Duration,
    max: Duration,
    failures: u32,
    random: u64,
}

impl Backoff {
    /// Pauses that start at `min` and grow up to `max`. `seed` sets their jitter.
    pub(crate) fn new(min: Duration, max: Duration, seed: u64) -> Self {
        Self { min, max: max.max(min), failures: 0, random: seed | 1 }
    }

    /// Records another failure, and returns the pause before the next attempt. The pause is random,
    /// between 50 % and 100 % of a limit. The limit is `min · 2^failures`, but at most `max`.
    pub(crate) fn pause(&mut self) -> Duration {
        let whole = self
            .min
            .saturating_mul(1_u32.checked_shl(self.failures).unwrap_or(u32::MAX))
            .min(self.max);
        self.failures = self.failures.saturating_add(1);
        // An xorshift generator, which is random enough for jitter.
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        let share = u32::try_from(self.random % 1_024).unwrap_or(0);
        whole / 2 + (whole / 2) * share / 1_024
    }

    pub(crate) fn reset(&mut self) {
        self.failures = 0;
    }
}

/// 64 random bits that no other process is likely to get.
pub(crate) fn random_bits() -> u64 {
    RandomState::new().build_hasher().finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIN: Duration = Duration::from_millis(20);
    const MAX: Duration = Duration::from_secs(2);

    #[test]
    fn pauses_grow_and_shrink_after_a_success() {
        for seed in 0..200 {
            let mut backoff = Backoff::new(MIN, MAX, seed);
            for failures in 0..80 {
                let whole = MIN.saturating_mul(1 << failures.min(20)).min(MAX);
                let pause = backoff.pause();
                assert!(
                    pause >= whole / 2 && pause <= whole,
                    "{pause:?} after {failures} failures"
                );
            }
            backoff.reset();
            assert!(backoff.pause() <= MIN);
        }
    }

    #[test]
    fn pauses_differ_between_seeds() {
        let pauses = |seed| {
            let mut backoff = Backoff::new(MIN, MAX, seed);
            [(); 8].map(|()| backoff.pause())
        };
        assert_ne!(pauses(3), pauses(5));
    }
}

//! The pauses between attempts. They double after each failure. A random part keeps many callers
//! from trying again at the same moment.

use std::time::Duration;

use crate::random_bits;

/// Pauses that double after each failure.
#[derive(Clone, Debug)]
pub struct Backoff {
    min: Duration,
    max: Duration,
    /// The next pause, without its random part.
    step: Duration,
    is_centered: bool,
}

impl Backoff {
    /// The steps double from `min` to `max`. Each pause is 50 % to 100 % of its step.
    pub fn new(min: Duration, max: Duration) -> Self {
        Self { min, max: max.max(min), step: min, is_centered: false }
    }

    /// Like [`new`](Self::new), but each pause is 75 % to 125 % of its step, within `min..=max`.
    pub fn centered(min: Duration, max: Duration) -> Self {
        Self { is_centered: true, ..Self::new(min, max) }
    }

    /// Records a failure, and returns the pause before the next attempt.
    pub fn pause(&mut self) -> Duration {
        let step = self.step;
        self.step = step.saturating_mul(2).min(self.max);
        let pause = step - step / 2_048 * (random_bits() % 1_024) as u32;
        if self.is_centered {
            pause.saturating_add(step / 4).clamp(self.min.min(step), self.max)
        } else {
            pause
        }
    }

    /// Starts again at `min`.
    pub fn reset(&mut self) {
        self.step = self.min;
    }

    /// Starts again with three pauses that are shorter than `min`.
    pub fn hurry(&mut self) {
        self.step = self.min / 8;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIN: Duration = Duration::from_millis(20);
    const MAX: Duration = Duration::from_secs(2);

    fn steps() -> impl Iterator<Item = Duration> {
        (0..80).map(|failures: u32| (MIN * (1 << failures.min(20))).min(MAX))
    }

    #[test]
    fn pauses_grow_and_shrink_after_a_success() {
        let mut backoff = Backoff::new(MIN, MAX);
        for _ in 0..200 {
            for step in steps() {
                let pause = backoff.pause();
                assert!((step / 2..=step).contains(&pause), "{pause:?} for {step:?}");
            }
            backoff.reset();
        }
    }

    #[test]
    fn centered_pauses_leave_their_bounds_only_in_a_hurry() {
        let mut backoff = Backoff::centered(MIN, MAX);
        for _ in 0..200 {
            backoff.hurry();
            assert!((0..3).all(|_| backoff.pause() < MIN));
            for step in steps() {
                let pause = backoff.pause();
                let bounds = (step * 3 / 4).max(MIN)..=(step * 5 / 4).min(MAX);
                assert!(bounds.contains(&pause), "{pause:?} for {step:?}");
            }
        }
    }

    #[test]
    fn two_callers_get_different_pauses() {
        let pauses = |mut backoff: Backoff| [(); 8].map(|()| backoff.pause());
        assert_ne!(pauses(Backoff::new(MIN, MAX)), pauses(Backoff::new(MIN, MAX)));
    }
}

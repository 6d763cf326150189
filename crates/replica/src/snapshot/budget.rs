//! Enforces a limit for bytes per second. For example, if the limit is 1 MB per second, the sender
//! must pause for two seconds after it has sent 2 MB.

use std::time::Duration;

use conclave_consensus::{Time, mutant};

/// Limits the bytes per second. The sender can send any number of bytes in one step. The more bytes
/// it sends, the longer it must wait before it sends again.
#[derive(Debug)]
pub(super) struct Budget {
    bytes_per_second: Option<u64>,
    /// The earliest time at which the sender can send again.
    paid_off: Time,
}

impl Budget {
    /// Creates a budget. `None` means no limit.
    pub(super) fn new(bytes_per_second: Option<u64>) -> Self {
        Self { bytes_per_second, paid_off: Time(0) }
    }

    /// The earliest time at which the sender can send again.
    pub(super) fn free_at(&self) -> Time {
        if mutant!(ServedWithoutLimit) { Time(0) } else { self.paid_off }
    }

    pub(super) fn spend(&mut self, now: Time, bytes: usize) {
        let Some(rate) = self.bytes_per_second else { return };
        let nanos = bytes as u128 * 1_000_000_000 / u128::from(rate.max(1));
        let span = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        self.paid_off = self.paid_off.max(now).after(span);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_use_delays_the_next_one_and_idle_time_is_not_saved() {
        let mut budget = Budget::new(Some(1_000));
        let at = |ms: u64| Time(0).after(Duration::from_millis(ms));
        assert_eq!(budget.free_at(), at(0));
        budget.spend(at(10_000), 500);
        assert_eq!(budget.free_at(), at(10_500));
        let mut sent = 0;
        for ms in 20_000..30_000 {
            if budget.free_at() <= at(ms) {
                budget.spend(at(ms), 70);
                sent += 70;
            }
        }
        assert!((9_900..=10_070).contains(&sent), "{sent} bytes in ten seconds");
    }

    #[test]
    fn without_a_limit_nothing_waits() {
        let mut budget = Budget::new(None);
        budget.spend(Time(5), usize::MAX);
        assert!(budget.free_at() <= Time(5));
    }
}

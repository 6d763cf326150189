//! The random numbers of a consensus core. The core seeds its generator at boot, so the same seed
//! and the same inputs always give the same run.

use std::time::Duration;

/// SplitMix64 (Steele, Lea and Flood, 2014). It is good enough to spread election timeouts, but it
/// is not cryptographically secure.
#[derive(Clone, Debug)]
pub struct Random(u64);

impl Random {
    /// A generator with this seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns the next random number.
    pub fn number(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// A random number below `end`, or 0 if `end` is 0.
    pub fn below(&mut self, end: u64) -> u64 {
        self.number().checked_rem(end).unwrap_or(0)
    }

    /// Like [`below`](Self::below), for an index or a length.
    pub fn index(&mut self, end: usize) -> usize {
        self.below(end as u64) as usize
    }

    /// Returns `true` with the probability `1 / count`.
    pub fn one_in(&mut self, count: usize) -> bool {
        self.index(count) == 0
    }

    /// A random element, or `None` if `all` is empty.
    pub fn pick<'a, T>(&mut self, all: &'a [T]) -> Option<&'a T> {
        if all.is_empty() { None } else { all.get(self.index(all.len())) }
    }

    /// Returns `length` random bytes.
    pub fn bytes(&mut self, length: usize) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(length.next_multiple_of(8));
        while bytes.len() < length {
            bytes.extend_from_slice(&self.number().to_le_bytes());
        }
        bytes.truncate(length);
        bytes
    }

    /// A random duration in `[low, high)`, or `low` if the range is empty.
    pub fn between(&mut self, low: Duration, high: Duration) -> Duration {
        let width = u64::try_from(high.saturating_sub(low).as_nanos()).unwrap_or(u64::MAX);
        if width == 0 { low } else { low + Duration::from_nanos(self.number() % width) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_methods_follow_the_sequence_of_splitmix64() {
        let first = 0xe220_a839_7b1d_cdaf;
        assert_eq!(Random::new(0).number(), first);
        assert_eq!(Random::new(0).below(1_000), first % 1_000);
        assert_eq!(Random::new(0).below(0), 0);
        assert_eq!(Random::new(0).pick(&['a', 'b']), Some(&'b'));
        assert_eq!(Random::new(0).bytes(3), [0xaf, 0xcd, 0x1d]);
    }
}

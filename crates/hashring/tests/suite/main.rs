//! Uses random inputs to test the planner's guarantees, and the guarantees that each algorithm's
//! paper gives.

#![allow(clippy::unwrap_used, reason = "a helper that fails is a test that fails")]

mod flow;
mod hash_ring;
mod histories;
mod lookups;
mod papers;
mod pinned;
mod plans;
#[cfg(feature = "serde")]
mod serial;
mod tables;
mod vacancies;

/// Random numbers from a seed.
struct Rng(conclave_consensus::Random);

impl Rng {
    fn new(seed: u64) -> Self {
        Self(conclave_consensus::Random::new(seed))
    }

    fn bits(&mut self) -> u64 {
        self.0.number()
    }

    /// A number below `end`. The caller must not pass 0.
    fn below(&mut self, end: u64) -> u64 {
        ((u128::from(self.bits()) * u128::from(end)) >> 64) as u64
    }

    /// A number in the range, both ends included.
    fn between(&mut self, from: u64, to: u64) -> u64 {
        from + self.below(to - from + 1)
    }

    fn index(&mut self, length: usize) -> usize {
        self.below(length as u64) as usize
    }
}

/// Hashes of `count` different keys.
fn keys(count: u64) -> impl Iterator<Item = conclave_hashring::KeyHash> {
    (0..count).map(|key| conclave_hashring::KeyHash::of(&key.to_le_bytes()))
}

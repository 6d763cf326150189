//! The simulator's pseudo-random numbers: xoshiro256** seeded by SplitMix64 (Blackman and Vigna,
//! 2018).
//!
//! The crate has its own generator, so that a stored seed always repeats its run. A library might
//! return different numbers in a new version.

/// A stream of pseudo-random numbers, completely determined by its seed.
#[derive(Clone, Debug)]
pub struct Rng {
    state: [u64; 4],
}

impl Rng {
    /// Creates the stream that belongs to a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let mut mix = conclave_consensus::Random::new(seed);
        Self { state: std::array::from_fn(|_| mix.number()) }
    }

    /// Creates a separate stream for one part of the simulation. If that part draws more numbers,
    /// the other parts still draw the same numbers.
    #[must_use]
    pub fn fork(&mut self) -> Self {
        Self::new(self.bits())
    }

    /// Returns the next 64 random bits.
    pub fn bits(&mut self) -> u64 {
        let result = self.state[1].wrapping_mul(5).rotate_left(7).wrapping_mul(9);
        let shifted = self.state[1] << 17;
        self.state[2] ^= self.state[0];
        self.state[3] ^= self.state[1];
        self.state[1] ^= self.state[2];
        self.state[0] ^= self.state[3];
        self.state[2] ^= shifted;
        self.state[3] = self.state[3].rotate_left(45);
        result
    }

    /// A number in `0..bound`, or 0 if the bound is 0. The numbers are not perfectly uniform, but
    /// the error is below 2^-32 for every bound used here.
    pub fn below(&mut self, bound: u64) -> u64 {
        let wide = u128::from(self.bits()) * u128::from(bound);
        (wide >> 64) as u64
    }

    /// A number in `low..=high`.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high.saturating_sub(low) + 1)
    }

    /// Returns true with a probability of `per_million` parts per million.
    pub fn chance(&mut self, per_million: u64) -> bool {
        per_million > 0 && self.below(1_000_000) < per_million
    }

    /// A random index into a sequence of `len` elements, or 0 if the sequence is empty.
    pub fn index(&mut self, len: usize) -> usize {
        self.below(len as u64) as usize
    }

    /// Returns a random element of a non-empty slice.
    ///
    /// # Panics
    /// If the slice is empty.
    pub fn pick<'a, T>(&mut self, from: &'a [T]) -> &'a T {
        &from[self.index(from.len())]
    }

    /// A random interval that is never 0. The average interval is `mean`. The distribution of the
    /// intervals is nearly exponential. No interval is longer than eight times the mean.
    pub fn interval(&mut self, mean: u64) -> u64 {
        // Avoid floating-point logarithms, because their rounding can differ between machines.
        // Instead, add up random steps, and stop after each step with a probability of 1/2. The sum
        // is distributed almost exponentially.
        let mut total = 0;
        for _ in 0..8 {
            total += self.below(mean.max(1));
            if self.bits() & 1 == 0 {
                break;
            }
        }
        total + 1
    }
}

impl crate::disk::Randomness for Rng {
    fn bits(&mut self) -> u64 {
        Self::bits(self)
    }

    fn below(&mut self, bound: u64) -> u64 {
        Self::below(self, bound)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stream_of_a_seed_never_changes() {
        let mut rng = Rng::new(1);
        let drawn: Vec<u64> = (0..3).map(|_| rng.bits()).collect();
        assert_eq!(drawn, [12966619160104079557, 9600361134598540522, 10590380919521690900]);
    }

    #[test]
    fn draws_stay_in_range_and_reach_its_ends() {
        let mut rng = Rng::new(7);
        let drawn: Vec<u64> = (0..1000).map(|_| rng.between(3, 5)).collect();
        assert!((3..=5).all(|n| drawn.contains(&n)) && drawn.iter().all(|n| (3..=5).contains(n)));
        assert!(!rng.chance(0) && rng.chance(1_000_000));
    }

    #[test]
    fn intervals_have_about_their_mean() {
        let mut rng = Rng::new(3);
        let total: u64 = (0..20_000).map(|_| rng.interval(1000)).sum();
        assert!((900..1100).contains(&(total / 20_000)), "mean {}", total / 20_000);
    }
}

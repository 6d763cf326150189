//! The hash functions of this crate. These functions never change: two programs agree on the
//! node of a key only if their hashes are equal.
//!
//! - [`KeyHash::of`] hashes a key or a node's name. It uses XXH3 with 64 bits, seed 0 and the
//!   default secret. XXH3 has been stable since xxHash 0.8.0 and is available in most languages.
//! - A *draw* is a pseudo-random number that depends on a key and a node. A draw is computed as a
//!   128-bit product whose two halves are combined by XOR. This takes one multiplication and no
//!   table.
//!
//! | input | XXH3, 64 bits |
//! |---|---|
//! | (empty) | `2d06800538d394c2` |
//! | `a` | `e6c632b61e964e1f` |
//! | `abc` | `78af5f94892f3950` |
//!
//! The unit tests contain longer test vectors, one for each code path of XXH3. The module
//! [`key`](crate::key) shows how a hash becomes a slot.

use std::fmt;

use xxhash_rust::xxh3::xxh3_64;

/// The hash of a key. Every lookup takes this hash instead of the key. So a caller can hash a key
/// once and look it up in several structures.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct KeyHash(pub u64);

impl KeyHash {
    /// Hashes a key with XXH3.
    #[must_use]
    #[inline]
    pub fn of(key: &[u8]) -> Self {
        Self(xxh3_64(key))
    }

    /// Returns another hash of the same key. Each `salt` gives a different hash, and salt 0 gives
    /// this hash itself.
    #[inline]
    pub(crate) fn again(self, salt: u64) -> Self {
        if salt == 0 { self } else { Self(draw(self.0, salt.wrapping_mul(GOLDEN))) }
    }

    /// Maps the hash evenly to a number in `0..end`. Computes the upper 64 bits of `hash * end`,
    /// which avoids a division.
    #[inline]
    pub(crate) fn below(self, end: u64) -> u64 {
        ((u128::from(self.0) * u128::from(end)) >> 64) as u64
    }
}

impl fmt::Display for KeyHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// 2⁶⁴ divided by the golden ratio, as an odd number.
pub(crate) const GOLDEN: u64 = 0x9e37_79b9_7f4a_7c15;

/// Multiplies two numbers, and combines the two halves of the 128-bit product by XOR.
#[inline]
pub(crate) fn fold(a: u64, b: u64) -> u64 {
    let product = u128::from(a) * u128::from(b);
    (product as u64) ^ ((product >> 64) as u64)
}

/// Computes a pseudo-random number from `key` and `seed`. Over all keys, the numbers are evenly
/// distributed. Numbers for different seeds are independent if the bits of the seeds are well
/// mixed.
#[inline]
pub(crate) fn draw(key: u64, seed: u64) -> u64 {
    fold(key ^ seed, seed | 1)
}

/// Mixes the bits of a number that is not random. This is the last step of SplitMix64.
#[inline]
pub(crate) fn mix(number: u64) -> u64 {
    let mut z = number.wrapping_add(GOLDEN);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// Converts a draw to a number between 0 and 1, with a precision of 53 bits. The result is never 0.
/// It is rounded up to 1 only if the upper 53 bits of `draw` are all set.
#[inline]
pub(crate) fn unit(draw: u64) -> f64 {
    ((draw >> 11) as f64 + 0.5) * (1.0 / (1_u64 << 53) as f64)
}

/// The natural logarithm for `x` between 0 and 1 (exclusive), with a relative error of about 10⁻¹⁵.
///
/// The logarithm functions of different platforms differ in the last bits of their results. So with
/// the platform's own function, two programs could place a key on different nodes. This function
/// uses only additions, multiplications and one division, which IEEE 754 defines exactly.
pub(crate) fn ln(x: f64) -> f64 {
    let bits = x.to_bits();
    let mut exponent = ((bits >> 52) & 0x7ff) as i64 - 1023;
    let mut mantissa = f64::from_bits((bits & ((1 << 52) - 1)) | (1023 << 52));
    if mantissa > std::f64::consts::SQRT_2 {
        mantissa *= 0.5;
        exponent += 1;
    }
    // ln m = 2 artanh(s), where m is the mantissa and s = (m − 1) / (m + 1). |s| is at most 0.172.
    let s = (mantissa - 1.0) / (mantissa + 1.0);
    let square = s * s;
    let mut series = 1.0 / 21.0;
    for odd in [19.0, 17.0, 15.0, 13.0, 11.0, 9.0, 7.0, 5.0, 3.0] {
        series = series * square + 1.0 / odd;
    }
    exponent as f64 * std::f64::consts::LN_2 + 2.0 * (s + s * square * series)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_hash_to_the_documented_values() {
        let long: Vec<u8> = (0..=255).collect();
        let vectors: [(&[u8], u64); 7] = [
            (b"", 0x2d06800538d394c2),
            (b"a", 0xe6c632b61e964e1f),
            (b"abc", 0x78af5f94892f3950),
            (b"hello world", 0xd447b1ea40e6988b),
            (b"0123456789abcdef0123456789", 0x702d0f3829db3fa7),
            (&long[..200], 0xf42a8864feaf0703),
            (&long, 0x9408a4433b952d71),
        ];
        for (key, expected) in vectors {
            assert_eq!(KeyHash::of(key), KeyHash(expected), "{key:?}: {}", KeyHash::of(key));
        }
    }

    #[test]
    fn draws_are_as_documented() {
        assert_eq!(fold(u64::MAX, u64::MAX), 1 ^ (u64::MAX - 1));
        assert_eq!(mix(0), 0xe220_a839_7b1d_cdaf, "the first output of SplitMix64 from seed 0");
        assert_eq!(draw(0, 2), 2 * 3);
        assert_eq!(KeyHash(7).again(0), KeyHash(7));
        assert_eq!(KeyHash(u64::MAX).below(10), 9);
    }

    #[test]
    fn the_logarithm_matches_the_standard_library_except_for_the_last_bits() {
        for step in 0..100_000_u64 {
            let x = unit(mix(step));
            assert!((ln(x) - x.ln()).abs() <= 2e-15 * x.ln().abs(), "{x}");
        }
        for x in [unit(0), unit(u64::MAX), 0.5, f64::MIN_POSITIVE] {
            assert!((ln(x) - x.ln()).abs() <= 1e-15 * x.ln().abs().max(1.0), "{x}");
        }
    }
}

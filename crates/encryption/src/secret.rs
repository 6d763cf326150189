//! Digests that can stand in clear text beside encrypted data. With a plain checksum, a reader
//! could confirm a guess of the data.

use std::fmt;

use ring::{hmac, rand};

/// The random key of a cluster's digests. It decrypts nothing.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Secret(pub [u64; 4]);

fn number(bytes: &[u8]) -> u64 {
    u64::from_le_bytes(std::array::from_fn(|at| bytes[at]))
}

impl Secret {
    /// # Panics
    /// If the operating system has no random numbers.
    #[must_use]
    pub fn random() -> Self {
        let random = rand::generate::<[u8; 32]>(&rand::SystemRandom::new());
        let bytes = random.expect("the operating system has random numbers").expose();
        Self(std::array::from_fn(|at| number(&bytes[8 * at..])))
    }

    /// The first 64 bits of the HMAC-SHA256 of some numbers.
    #[must_use]
    pub fn digest(&self, numbers: [u64; 4]) -> u64 {
        let key = hmac::Key::new(hmac::HMAC_SHA256, self.0.map(u64::to_le_bytes).as_flattened());
        number(hmac::sign(&key, numbers.map(u64::to_le_bytes).as_flattened()).as_ref())
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

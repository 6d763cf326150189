//! The engine's part of a message.

use bytes::Bytes;

/// The length of the array in [`Head::Numbers`].
pub const HEAD_NUMBERS: usize = 5;

/// The part of a message that only the consensus engine can read. The entries of the message are
/// separate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Head {
    /// The head of the most frequent messages: the message kind (never zero), and a few numbers.
    /// This form needs no encoding within a process. Only a transport encodes it as bytes.
    Numbers(u8, [u64; HEAD_NUMBERS]),
    /// The head of all other messages, in the engine's own encoding.
    Bytes(Bytes),
}

impl Head {
    /// The size of the head, for byte limits.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        match self {
            Self::Numbers(..) => HEAD_NUMBERS * size_of::<u64>(),
            Self::Bytes(bytes) => bytes.len(),
        }
    }
}

impl From<Bytes> for Head {
    fn from(bytes: Bytes) -> Self {
        Self::Bytes(bytes)
    }
}

impl Default for Head {
    fn default() -> Self {
        Self::Bytes(Bytes::new())
    }
}

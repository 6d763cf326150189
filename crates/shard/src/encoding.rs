//! Encodes commands, replies and saved states as MessagePack.
//!
//! Logs and checkpoints contain the names of variants and the order of fields. Do not change them.

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};

pub(crate) fn encode(value: &impl Serialize) -> Bytes {
    rmp_serde::to_vec(value).expect("all types of this crate can be encoded").into()
}

/// The result owns its bytes, so it does not keep a large buffer of the log or the network alive.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, rmp_serde::decode::Error> {
    rmp_serde::from_slice(bytes)
}

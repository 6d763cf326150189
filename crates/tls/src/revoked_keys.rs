//! Writes and reads lists of revoked keys as text.
//!
//! A file of trusted authorities can have such lines outside of its certificates, where other
//! programs ignore them. A revocation list of X.509 would not do: it names serial numbers, and each
//! renewal gives a key another one.

use crate::KeyId;

const START: &str = "Revoked key: ";

pub fn to_hex(key: &KeyId) -> String {
    key.map(|byte| format!("{byte:02x}")).concat()
}

pub fn from_hex(text: &str) -> Option<KeyId> {
    let byte = |at: usize| u8::from_str_radix(text.get(at..at + 2)?, 16).ok();
    (0..text.len()).step_by(2).map(byte).collect::<Option<Vec<u8>>>()?.try_into().ok()
}

/// One line for each key.
pub fn write(keys: impl IntoIterator<Item = KeyId>) -> String {
    keys.into_iter().map(|key| format!("{START}{}\n", to_hex(&key))).collect()
}

/// Finds the lines from [`write()`] in any text.
pub fn read(text: &[u8]) -> Vec<KeyId> {
    let text = String::from_utf8_lossy(text);
    text.lines().filter_map(|line| from_hex(line.trim().strip_prefix(START)?)).collect()
}

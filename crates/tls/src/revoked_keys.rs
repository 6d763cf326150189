//! Writes and reads lists of revoked keys as text.
//!
//! A file of trusted authorities can have such lines outside of its certificates, where other
//! programs ignore them. A revocation list of X.509 would not do: it names serial numbers, and each
//! renewal gives a key another one.

use conclave_platform::text::NotText;

use crate::{KeyId, files::plain_text};

const START: &str = "Revoked key: ";
/// An error shows only this much of a line.
const SHOWN_CHARS_MAX: usize = 160;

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

/// Why a file does not say clearly which keys it revokes. The text follows the name of the file.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unclear {
    /// This line seems to revoke a key, but does not say clearly which one.
    #[error(
        "has the unclear line {0:?}: write \"{START}\" and the 64 hexadecimal digits of one \
         SHA-256, or delete the line"
    )]
    Line(String),
    #[error("is not text: {0}")]
    NotText(NotText),
}

/// Finds the lines from [`write()`] in any text, also as people type them: in any case, with colons
/// between the digits, with a comment after them, or with `#` before them.
///
/// # Errors
/// Fails instead of ignoring a revocation.
pub fn read(text: &[u8]) -> Result<Vec<KeyId>, Unclear> {
    let mut keys = Vec::new();
    let mut was_mentioned = false;
    for line in plain_text(text).map_err(Unclear::NotText)?.lines() {
        let lower = line.to_ascii_lowercase();
        let letters: String = lower.chars().filter(char::is_ascii_alphanumeric).collect();
        let hashes = hashes(&lower);
        let key = if let [only] = &hashes[..] { from_hex(only) } else { None };
        if let (Some(key), true) = (key, letters.contains("revokedkey")) {
            keys.push(key);
        } else {
            let mentions = letters.contains("revok");
            let is_entry = letters.starts_with("revokedkey") && !line.starts_with('#');
            let is_mistyped = (mentions || letters.starts_with("rev"))
                && (key.is_some() || (letters.contains("key") && !hashes.is_empty()));
            let is_wrapped = was_mentioned && from_hex(&letters).is_some();
            if is_entry || is_mistyped || is_wrapped {
                return Err(Unclear::Line(line.chars().take(SHOWN_CHARS_MAX).collect()));
            }
        }
        was_mentioned |= lower.contains("revoked");
    }
    Ok(keys)
}

/// The parts of a line that look like a hash: very long words, and long rows of hexadecimal pairs.
fn hashes(line: &str) -> Vec<String> {
    let mut found = Vec::new();
    for part in line.split('#') {
        let words = part.split(|letter: char| !letter.is_ascii_alphanumeric());
        let words = Vec::from_iter(words.filter(|word| !word.is_empty()));
        let is_pair = |word: &str| word.len() == 2 && u8::from_str_radix(word, 16).is_ok();
        for row in words.chunk_by(|left, right| is_pair(left) && is_pair(right)) {
            let digits = row.concat();
            if row.len() >= 8 || digits.len() >= 32 {
                found.push(digits.trim_start_matches("0x").to_owned());
            }
        }
    }
    found
}

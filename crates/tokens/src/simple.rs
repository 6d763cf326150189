//! Reads and writes the text of a simple token.

use std::fmt;

/// A simple token: `SECRET.SLOT`. The secret consists of letters, and the slot is a log position.
/// Once a member has applied the log up to this position, the member knows the token. So a lagging
/// member can distinguish an invalid token from a token that it has not seen yet.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct SimpleToken<'a> {
    /// The random letters that only the user and the members know.
    pub secret: &'a str,
    /// A member knows the token once it has applied this log position.
    pub slot: u64,
}

impl<'a> SimpleToken<'a> {
    /// Reads a token. Returns `None` if the text is not exactly what [`Display`](fmt::Display)
    /// writes for a token.
    #[must_use]
    pub fn parse(text: &'a [u8]) -> Option<Self> {
        let (secret, slot) = std::str::from_utf8(text).ok()?.split_once('.')?;
        let is_secret = !secret.is_empty() && secret.bytes().all(|byte| byte.is_ascii_alphabetic());
        let is_number = slot.bytes().all(|byte| byte.is_ascii_digit())
            && (slot == "0" || !slot.starts_with('0'));
        let slot = slot.parse().ok()?;
        (is_secret && is_number).then_some(Self { secret, slot })
    }
}

impl fmt::Display for SimpleToken<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.secret, self.slot)
    }
}

impl fmt::Debug for SimpleToken<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimpleToken").field("slot", &self.slot).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_token_is_read() {
        let token = SimpleToken { secret: "abC", slot: 70 };
        assert_eq!(SimpleToken::parse(b"abC.70"), Some(token));
        assert_eq!(token.to_string(), "abC.70");
        assert!(!format!("{token:?}").contains("abC"), "no log may show the secret");
        for text in
            ["", ".", "a", "a.", ".1", "a.b", "a.1.2", "a.-1", "a.+1", "a.01", "a1.1", "\u{e4}.1"]
        {
            assert_eq!(SimpleToken::parse(text.as_bytes()), None, "{text}");
        }
        assert_eq!(SimpleToken::parse(b"a.99999999999999999999"), None);
    }
}

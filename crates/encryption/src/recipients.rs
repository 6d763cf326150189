//! Reads public keys, and encrypts to them.

use std::{
    collections::BTreeSet,
    fmt,
    io::{self, Write},
    str::FromStr,
};

use age::{Encryptor, Recipient, stream::StreamWriter};

/// Maximum number of keys in one list.
const RECIPIENTS_MAX: usize = 8;
/// The length of a classic public key. A post-quantum key has about 2,000 characters.
const CLASSIC_CHARS: usize = 62;

/// One or more public keys. Each of their private keys can decrypt the data alone.
pub struct Recipients {
    /// The sorted keys, separated by commas.
    text: String,
    keys: Vec<Box<dyn Recipient + Send + Sync>>,
}

/// Why a text is no list of public keys. No message repeats the text, which can be a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidRecipients {
    /// The text has a private key.
    #[error("this is a private key: give the public key, which begins with age1")]
    Private,
    /// A key is wrong, or there are too few or too many.
    #[error(
        "expected 1 to {RECIPIENTS_MAX} public keys from `conclave archive keygen FILE` or \
         age-keygen, separated by commas or lines"
    )]
    Malformed,
    /// A classic key would cancel the protection of a post-quantum key.
    #[error("either all keys or none must be post-quantum keys")]
    Mixed,
}

#[expect(deprecated, reason = "age-keygen makes classic keys by default")]
fn parse_key(text: &str) -> Option<Box<dyn Recipient + Send + Sync>> {
    match text.parse::<age::x25519::Recipient>() {
        Ok(key) => Some(Box::new(key)),
        Err(_) => Some(Box::new(text.parse::<age::pq::Recipient>().ok()?)),
    }
}

/// No private key has such a public key. The crate `age` reads it, but panics when it encrypts.
fn has_low_order(key: &str) -> bool {
    let point = bech32::decode(key).ok().and_then(|(_, bytes)| bytes.try_into().ok());
    point.is_some_and(|point| x25519_dalek::x25519([1; 32], point) == [0; 32])
}

fn without_comments(text: &str) -> Result<String, InvalidRecipients> {
    let mut lines = Vec::new();
    for line in text.split(['\n', '\r']) {
        let (keys, comment) = line.split_once('#').unwrap_or((line, ""));
        // In `KEY # Ann KEY`, a program has probably joined two lines. If the second key were
        // dropped, its owner would notice it only at a restore.
        if !keys.trim().is_empty() && comment.contains("age1") || comment.contains(",age1") {
            return Err(InvalidRecipients::Malformed);
        }
        lines.push(keys);
    }
    Ok(lines.join(","))
}

impl FromStr for Recipients {
    type Err = InvalidRecipients;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.contains("AGE-SECRET-KEY") {
            return Err(InvalidRecipients::Private);
        }
        let words: BTreeSet<&str> = text.split(',').flat_map(str::split_whitespace).collect();
        if !(1..=RECIPIENTS_MAX).contains(&words.len()) {
            return Err(InvalidRecipients::Malformed);
        }
        let keys: Option<Vec<_>> = words.iter().copied().map(parse_key).collect();
        let (keys, words) = (keys.ok_or(InvalidRecipients::Malformed)?, Vec::from_iter(words));
        if words.iter().any(|word| word.len() != words[0].len()) {
            return Err(InvalidRecipients::Mixed);
        }
        Ok(Self { text: words.join(","), keys })
    }
}

impl Recipients {
    /// Checks a list that a user has given. Returns the same text for all lists of the same keys.
    /// As in the files of `age`, a comment goes from `#` to the end of its line.
    ///
    /// # Errors
    /// Fails if no data can be encrypted to the list.
    pub fn normalize(text: &str) -> Result<String, InvalidRecipients> {
        let recipients: Self = without_comments(text)?.parse()?;
        if recipients.text.split(',').any(has_low_order) {
            return Err(InvalidRecipients::Malformed);
        }
        recipients.encrypt(io::sink()).map_err(|_| InvalidRecipients::Malformed)?;
        Ok(recipients.text)
    }

    /// Begins an encrypted stream. It is complete only after [`StreamWriter::finish`].
    ///
    /// # Errors
    /// Errors of `out`.
    pub fn encrypt<W: Write>(&self, out: W) -> io::Result<StreamWriter<W>> {
        let keys = self.keys.iter().map(|key| &**key as &dyn Recipient);
        Encryptor::with_recipients(keys).map_err(io::Error::other)?.wrap_output(out)
    }
}

impl fmt::Debug for Recipients {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&shortened(&self.text))
    }
}

/// A list of public keys for messages. It has only the start of each post-quantum key.
#[must_use]
pub fn shortened(recipients: &str) -> String {
    let start = |key: &str| match key.split_at_checked(CLASSIC_CHARS) {
        Some((start, rest)) if !rest.is_empty() => format!("{start}..."),
        _ => key.to_owned(),
    };
    recipients.split(',').map(start).collect::<Vec<_>>().join(",")
}

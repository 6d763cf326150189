//! Turns the bytes of a file that a person has saved into text.
//!
//! A file is in UTF-8, or in the encoding that its byte order mark names: UTF-8, UTF-16LE or
//! UTF-16BE. The text does not contain the mark.

use std::{fs, io, path::Path};

use encoding_rs::UTF_8;

/// Why bytes are not text. The caller adds the name of the file.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotText {
    /// The line with this number has bytes that this encoding forbids, or a zero.
    #[error("line {0} is not text in {1}: save the file as UTF-8")]
    Line(usize, &'static str),
    /// A file in UTF-16 continues in UTF-8, as after `cat other.pem >> file`.
    #[error("the file mixes UTF-16 and UTF-8: save each of its parts as UTF-8")]
    Mixed,
}

/// The characters that a format gives a meaning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Alphabet {
    /// Each character counts, as in the value of a setting.
    Unicode,
    /// Only ASCII counts, as in PEM. The text lacks all else, so a comment can have any encoding.
    Ascii,
}

/// Each line of PEM and each key has more characters than this.
const KEY_CHARS_MIN: usize = 48;

/// Decodes the bytes of a file. The line ends stay as they are.
///
/// # Errors
/// See [`NotText`].
pub fn decode(bytes: &[u8], alphabet: Alphabet) -> Result<String, NotText> {
    let (text, encoding, is_malformed) = UTF_8.decode(bytes);
    if alphabet == Alphabet::Ascii {
        // Read as UTF-16, a key in UTF-8 has no ASCII, and would be dropped like a comment.
        let is_key = |row: &[u8]| row.iter().all(u8::is_ascii_graphic);
        if encoding != UTF_8 && bytes.windows(KEY_CHARS_MIN).any(is_key) {
            return Err(NotText::Mixed);
        }
        let counts = |letter: &char| letter.is_ascii_graphic() || letter.is_ascii_whitespace();
        return Ok(text.chars().filter(counts).collect());
    }
    let is_wrong = |letter| letter == '\0' || (is_malformed && letter == '\u{fffd}');
    match text.lines().position(|line| line.contains(is_wrong)) {
        Some(index) => Err(NotText::Line(index + 1, encoding.name())),
        None => Ok(text.into_owned()),
    }
}

/// Reads a file in which each character counts. CRLF becomes LF.
///
/// # Errors
/// Fails if the file cannot be read, or is [not text](NotText).
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    match decode(&fs::read(path)?, Alphabet::Unicode) {
        Ok(text) => Ok(text.replace("\r\n", "\n")),
        Err(error) => Err(io::Error::new(io::ErrorKind::InvalidData, error)),
    }
}

#[cfg(test)]
mod tests {
    use super::{Alphabet::*, *};

    fn wide(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(unit).collect()
    }

    #[test]
    fn the_mark_names_the_encoding() {
        let text = "name: é𝄞Ł\u{fffd}\r\n";
        let marked = format!("\u{feff}{text}");
        let (little, big) = (wide(&marked, u16::to_le_bytes), wide(&marked, u16::to_be_bytes));
        for bytes in [text.into(), marked.into(), little, big] {
            assert_eq!(decode(&bytes, Unicode).unwrap(), text, "{bytes:x?}");
            assert_eq!(decode(&bytes, Ascii).unwrap(), "name: \r\n", "{bytes:x?}");
        }
        assert_eq!(decode(b"", Unicode).unwrap(), "");
    }

    #[test]
    fn other_bytes_are_refused_with_their_line() {
        for (bytes, line, encoding) in [
            (&b"a\nb\xe9"[..], 2, "UTF-8"),
            (b"a\0b\0", 1, "UTF-8"),
            (b"\xff\xfea", 1, "UTF-16LE"),
            (b"\xfe\xff\0\n\xd8\0", 2, "UTF-16BE"),
            (b"\xff\xfe\0\0a\0\0\0", 1, "UTF-16LE"),
        ] {
            assert_eq!(decode(bytes, Unicode), Err(NotText::Line(line, encoding)), "{bytes:x?}");
        }
    }

    #[test]
    fn an_appended_key_is_never_dropped() {
        let key = format!("{}\n", "0a".repeat(32));
        let other = wide(&format!("\u{feff}{key}"), u16::to_le_bytes);
        assert_eq!(decode(&[key.as_bytes(), &other].concat(), Ascii), Ok(key.repeat(2)));
        assert_eq!(decode(&[&other, key.as_bytes()].concat(), Ascii), Err(NotText::Mixed));
    }
}

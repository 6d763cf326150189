//! Finds the JSON objects in a stream of bytes.

use bytes::{Buf, Bytes, BytesMut};
use thiserror::Error;

/// The next text in the stream is not a JSON object.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("expected a JSON object")]
pub struct NotAnObject;

/// Splits a stream of bytes into JSON objects. There can be white space between the objects.
///
/// This type looks only for the end of each object. The JSON parser checks the object's contents
/// later.
#[derive(Debug, Default)]
pub struct Objects {
    bytes: BytesMut,
    /// Number of bytes that were already searched for the end of the next object.
    searched: usize,
    /// Number of open braces and brackets.
    depth: usize,
    in_string: bool,
    is_escaped: bool,
}

impl Objects {
    /// Adds received bytes.
    pub fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// Takes the next object, if it is complete.
    ///
    /// # Errors
    /// Fails if the next text in the stream is not an object.
    pub fn take(&mut self) -> Result<Option<Bytes>, NotAnObject> {
        if self.depth == 0 {
            let is_space = |byte: &&u8| matches!(byte, b' ' | b'\t' | b'\r' | b'\n');
            self.bytes.advance(self.bytes.iter().take_while(is_space).count());
            match self.bytes.first() {
                None => return Ok(None),
                Some(b'{') => {}
                Some(_) => return Err(NotAnObject),
            }
        }
        while let Some(&byte) = self.bytes.get(self.searched) {
            self.searched += 1;
            match byte {
                _ if self.is_escaped => self.is_escaped = false,
                b'\\' if self.in_string => self.is_escaped = true,
                b'"' => self.in_string = !self.in_string,
                _ if self.in_string => {}
                b'{' | b'[' => self.depth += 1,
                b'}' | b']' => {
                    self.depth -= 1;
                    if self.depth == 0 {
                        let length = std::mem::take(&mut self.searched);
                        return Ok(Some(self.bytes.split_to(length).freeze()));
                    }
                }
                _ => {}
            }
        }
        Ok(None)
    }

    /// The bytes that have not been taken. After [`take`](Self::take) returned `None`, these bytes
    /// are the beginning of an incomplete object.
    #[must_use]
    pub fn rest(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Splits a text that arrives in parts of `part_bytes` bytes. Returns the objects, and then the
    /// remaining text or the error.
    fn split(text: &str, part_bytes: usize) -> (Vec<Bytes>, Result<String, NotAnObject>) {
        let (mut objects, mut found) = (Objects::default(), Vec::new());
        for part in text.as_bytes().chunks(part_bytes) {
            objects.push(part);
            loop {
                match objects.take() {
                    Ok(Some(object)) => found.push(object),
                    Ok(None) => break,
                    Err(error) => return (found, Err(error)),
                }
            }
        }
        (found, Ok(String::from_utf8(objects.rest().to_vec()).unwrap()))
    }

    #[test]
    fn objects_are_found_however_their_bytes_arrive() {
        let text = r#" {"a":"}\\\"{"}{"b":[{"c":"]"}]}
            {}  {"d": "#;
        for part_bytes in 1..=text.len() {
            let (found, end) = split(text, part_bytes);
            assert_eq!(found, [r#"{"a":"}\\\"{"}"#, r#"{"b":[{"c":"]"}]}"#, "{}"]);
            assert_eq!(end.as_deref(), Ok(r#"{"d": "#));
        }
    }

    #[test]
    fn text_that_is_not_an_object_is_refused() {
        for other in ["[]", "7", "null", "\"{}\"", "}", "\u{feff}{}", "{}, {}"] {
            assert_eq!(split(other, 1).1, Err(NotAnObject), "{other}");
        }
    }
}

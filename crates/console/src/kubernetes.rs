//! Shows an object that Kubernetes has stored in its protobuf encoding, for the page and for
//! `conclave get`.
//!
//! Such a value is the prefix `k8s\0`, followed by the message `runtime.Unknown`, which contains
//! the object. The metadata has the same fields in all objects. The other fields depend on the
//! kind, so the text has their numbers.
//!
//! A tenant chooses the bytes. The work, the depth and the length of the text are therefore
//! limited, and the text has no control characters except its own line ends.

mod wire;

use std::fmt::{self, Write as _};

use conclave_runtime::utc::timestamp;

use self::wire::{Field, Message, Value};

const PREFIX: &[u8] = b"k8s\0";
/// Deeper messages are shown as bytes.
const DEPTH_MAX: usize = 24;
/// A longer text ends with [`CUT`]. Two bytes in a deep message can make a line of 50 bytes.
const TEXT_BYTES_MAX: usize = 8 << 20;
const CUT: &str = "\n# The rest of the object is not shown, because the text is too long.";
/// The text has this many bytes of a field that is neither a text nor a message.
const EXCERPT_BYTES: usize = 32;

/// The object as lines of text, without a final line end. `None` if the value has another encoding,
/// or is damaged.
pub fn describe(value: &[u8]) -> Option<String> {
    let envelope = Message::parse(value.strip_prefix(PREFIX)?)?;
    let kind = Message::parse(envelope.bytes(1)?)?;
    let object = Message::parse(envelope.bytes(2)?)?;
    let mut text = Text(String::new());
    if text.object(kind, object).is_err() {
        text.0.push_str(CUT);
    }
    Some(text.0)
}

/// A text that fails when it reaches [`TEXT_BYTES_MAX`].
struct Text(String);

impl fmt::Write for Text {
    fn write_str(&mut self, part: &str) -> fmt::Result {
        if self.0.len() + part.len() > TEXT_BYTES_MAX {
            return Err(fmt::Error);
        }
        self.0.push_str(part);
        Ok(())
    }
}

impl Text {
    fn object(&mut self, kind: Message<'_>, object: Message<'_>) -> fmt::Result {
        write!(self, "apiVersion: {}\nkind: {}", escaped(kind, 1), escaped(kind, 2))?;
        let metadata = object.bytes(1).filter(|bytes| !bytes.is_empty()).and_then(Message::parse);
        if let Some(metadata) = metadata {
            self.metadata(metadata)?;
        }
        let is_other = |field: &Field<'_>| field.number != 1 || metadata.is_none();
        let mut others = object.fields().filter(is_other).peekable();
        if others.peek().is_some() {
            self.write_str(
                "\n\n# The names of the other fields are not in the stored value. These are their \
                 numbers.",
            )?;
        }
        others.try_for_each(|field| self.field(field, 0))
    }

    /// The numbers are those of the message `ObjectMeta`.
    fn metadata(&mut self, metadata: Message<'_>) -> fmt::Result {
        self.write_str("\nmetadata:")?;
        for (number, name) in [(1, "name"), (2, "generateName"), (3, "namespace"), (5, "uid")] {
            if let Some(bytes) = metadata.bytes(number).filter(|bytes| !bytes.is_empty()) {
                write!(self, "\n  {name}: \"{}\"", Escaped(bytes))?;
            }
        }
        if let Some(generation @ 1..) = metadata.number(7) {
            write!(self, "\n  generation: {generation}")?;
        }
        for (number, name) in [(8, "creationTimestamp"), (9, "deletionTimestamp")] {
            if let Some(seconds) = metadata.messages(number).last().and_then(|time| time.number(1))
            {
                write!(self, "\n  {name}: {}Z", &timestamp(seconds, 0)[..19])?;
            }
        }
        for (number, name) in [(11, "labels"), (12, "annotations")] {
            self.list(name, metadata.messages(number), |text, entry| {
                write!(text, "\"{}\": \"{}\"", escaped(entry, 1), escaped(entry, 2))
            })?;
        }
        self.list("ownerReferences", metadata.messages(13), |text, owner| {
            write!(text, "- {} \"{}\"", escaped(owner, 1), escaped(owner, 3))
        })?;
        self.list("finalizers", metadata.repeated(14), |text, name| {
            write!(text, "- \"{}\"", Escaped(name))
        })
    }

    /// Writes a list of the metadata, unless it is empty.
    fn list<T>(
        &mut self,
        name: &str,
        items: impl Iterator<Item = T>,
        write_item: impl Fn(&mut Self, T) -> fmt::Result,
    ) -> fmt::Result {
        for (at, item) in items.enumerate() {
            if at == 0 {
                write!(self, "\n  {name}:")?;
            }
            self.write_str("\n    ")?;
            write_item(self, item)?;
        }
        Ok(())
    }

    fn field(&mut self, Field { number, value }: Field<'_>, depth: usize) -> fmt::Result {
        write!(self, "\n{:indent$}{number}:", "", indent = 2 * depth)?;
        let bytes = match value {
            Value::Number(value) => return write!(self, " {value}"),
            Value::Fixed(bytes) => return self.excerpt(bytes),
            Value::Bytes(bytes) => bytes,
        };
        // Texts and messages have the same encoding, so this guess can be wrong. The first field of
        // a message often begins with the byte of a line end.
        let is_text = is_readable(bytes);
        let may_be_message = depth < DEPTH_MAX && (!is_text || bytes.starts_with(b"\n"));
        if may_be_message && let Some(message) = Message::parse(bytes) {
            return message.fields().try_for_each(|field| self.field(field, depth + 1));
        }
        if is_text { write!(self, " \"{}\"", Escaped(bytes)) } else { self.excerpt(bytes) }
    }

    fn excerpt(&mut self, bytes: &[u8]) -> fmt::Result {
        write!(self, " <{} bytes:", bytes.len())?;
        bytes.iter().take(EXCERPT_BYTES).try_for_each(|byte| write!(self, " {byte:02x}"))?;
        self.write_str(if bytes.len() > EXCERPT_BYTES { " …>" } else { ">" })
    }
}

fn is_readable(bytes: &[u8]) -> bool {
    let is_usual = |letter: char| !letter.is_control() || matches!(letter, '\n' | '\t' | '\r');
    str::from_utf8(bytes).is_ok_and(|text| text.chars().all(is_usual))
}

/// Shows bytes in one line. Quotes, invisible characters and invalid bytes become escapes.
struct Escaped<'a>(&'a [u8]);

fn escaped(message: Message<'_>, number: u64) -> Escaped<'_> {
    Escaped(message.bytes(number).unwrap_or_default())
}

impl fmt::Display for Escaped<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for chunk in self.0.utf8_chunks() {
            for letter in chunk.valid().chars() {
                match letter {
                    '\'' => out.write_char(letter)?,
                    _ => write!(out, "{}", letter.escape_debug())?,
                }
            }
            write!(out, "{}", chunk.invalid().escape_ascii())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn field(number: u8, bytes: &[u8]) -> Vec<u8> {
        let mut encoded = vec![number << 3 | 2];
        prost::encode_length_delimiter(bytes.len(), &mut encoded).unwrap();
        [&encoded, bytes].concat()
    }

    fn stored(kind: &[u8], object: &[u8]) -> Vec<u8> {
        let kind = [field(1, b"v1"), field(2, kind)].concat();
        [PREFIX, &field(1, &kind), &field(2, object)].concat()
    }

    fn pod() -> Vec<u8> {
        let metadata = [
            field(1, b"web-0"),
            field(2, b""),
            vec![7 << 3, 4],
            field(8, &[1 << 3, 61]),
            field(11, &[field(1, b"app"), field(2, b"Ann's \"web\"")].concat()),
            field(13, &[field(1, b"StatefulSet"), field(3, b"web")].concat()),
            field(14, b"keep"),
        ];
        let spec =
            [field(1, &field(1, b"nginx")), field(2, &[0xff; 33]), vec![3 << 3 | 5, 1, 2, 3, 4]];
        stored(b"Pod", &[field(1, &metadata.concat()), field(2, &spec.concat())].concat())
    }

    #[test]
    fn the_metadata_has_names_and_the_other_fields_have_numbers() {
        let expected = r#"apiVersion: v1
kind: Pod
metadata:
  name: "web-0"
  generation: 4
  creationTimestamp: 1970-01-01T00:01:01Z
  labels:
    "app": "Ann's \"web\""
  ownerReferences:
    - StatefulSet "web"
  finalizers:
    - "keep"

# The names of the other fields are not in the stored value. These are their numbers.
2:
  1:
    1: "nginx"
  2: <33 bytes: FF …>
  3: <4 bytes: 01 02 03 04>"#;
        assert_eq!(describe(&pod()).unwrap(), expected.replace("FF", &["ff"; 32].join(" ")));
    }

    #[test]
    fn no_damage_causes_a_panic_or_a_control_character() {
        let pod = pod();
        for at in 0..pod.len() {
            assert_eq!(describe(&pod[..at]), None, "the first {at} bytes");
            for byte in 0..=u8::MAX {
                let mut damaged = pod.clone();
                damaged[at] = byte;
                let text = describe(&damaged).unwrap_or_default();
                assert!(!text.replace('\n', "").contains(char::is_control), "{text:?}");
            }
        }
        let text = describe(&stored("\x1b[2J\n\u{9b}\u{202e}".as_bytes(), b"")).unwrap();
        assert_eq!(text, "apiVersion: v1\nkind: \\u{1b}[2J\\n\\u{9b}\\u{202e}");
    }

    #[test]
    fn the_depth_and_the_length_are_limited() {
        let nested = |depth, inner: Vec<u8>| (0..depth).fold(inner, |inner, _| field(2, &inner));
        let deep = describe(&stored(b"Pod", &nested(10_000, Vec::new()))).unwrap();
        assert!(deep.lines().count() < 2 * DEPTH_MAX && deep.ends_with("…>"), "{deep}");
        let wide = describe(&stored(b"Pod", &nested(DEPTH_MAX, [8, 0].repeat(200_000)))).unwrap();
        assert!(wide.len() <= TEXT_BYTES_MAX + CUT.len() && wide.ends_with(CUT));
    }
}

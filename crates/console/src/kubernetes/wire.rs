//! Reads protobuf messages without their schema, and without allocating memory.

use std::iter;

use prost::encoding::decode_varint;

/// Bytes that consist of whole fields.
#[derive(Clone, Copy)]
pub(super) struct Message<'a>(&'a [u8]);

pub(super) struct Field<'a> {
    pub(super) number: u64,
    pub(super) value: Value<'a>,
}

pub(super) enum Value<'a> {
    Number(u64),
    /// Four or eight bytes.
    Fixed(&'a [u8]),
    /// A text, a message or other bytes.
    Bytes(&'a [u8]),
}

/// Takes the first field from `rest`. `None` if there is no valid field.
fn take_field<'a>(rest: &mut &'a [u8]) -> Option<Field<'a>> {
    let tag = decode_varint(rest).ok().filter(|tag| (8..=u32::MAX.into()).contains(tag))?;
    let value = match tag & 7 {
        0 => Value::Number(decode_varint(rest).ok()?),
        1 => Value::Fixed(rest.split_off(..8)?),
        2 => {
            let length = usize::try_from(decode_varint(rest).ok()?).ok()?;
            Value::Bytes(rest.split_off(..length)?)
        }
        5 => Value::Fixed(rest.split_off(..4)?),
        _ => return None,
    };
    Some(Field { number: tag >> 3, value })
}

impl<'a> Message<'a> {
    /// `None` if the bytes are no message. Messages inside its fields are not checked.
    pub(super) fn parse(bytes: &'a [u8]) -> Option<Self> {
        let mut rest = bytes;
        while !rest.is_empty() {
            take_field(&mut rest)?;
        }
        Some(Self(bytes))
    }

    pub(super) fn fields(self) -> impl Iterator<Item = Field<'a>> {
        let mut rest = self.0;
        iter::from_fn(move || take_field(&mut rest))
    }

    /// The bytes of each field with this number.
    pub(super) fn repeated(self, number: u64) -> impl Iterator<Item = &'a [u8]> {
        self.fields().filter_map(move |field| match field.value {
            Value::Bytes(bytes) if field.number == number => Some(bytes),
            _ => None,
        })
    }

    /// The valid messages in the fields with this number.
    pub(super) fn messages(self, number: u64) -> impl Iterator<Item = Self> {
        self.repeated(number).filter_map(Self::parse)
    }

    /// The bytes of a field. As in protobuf, the last of several fields counts.
    pub(super) fn bytes(self, number: u64) -> Option<&'a [u8]> {
        self.repeated(number).last()
    }

    /// The value of a field that is a number.
    pub(super) fn number(self, number: u64) -> Option<u64> {
        let values = self.fields().filter_map(|field| match field.value {
            Value::Number(value) if field.number == number => Some(value),
            _ => None,
        });
        values.last()
    }
}

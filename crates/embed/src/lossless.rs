//! Finds values that would not survive a round trip through MessagePack.
//!
//! MessagePack writes `None` and `()` as *nil*, and writes `Some(x)` like `x`. So `Some(None)` and
//! `Some(())` are read back as `None`. If a node restored a state with such a value, its state
//! would differ from the original state on the other nodes.

use std::fmt;

use serde::{Serialize, Serializer, ser};

/// Checks that MessagePack can represent every `Some` in the value.
pub(crate) fn check(value: &impl Serialize) -> Result<(), Refusal> {
    value.serialize(Walk).map(drop)
}

/// The reason why a value is not encoded.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Refusal {
    /// MessagePack would change the value. The variant holds the name of the innermost field that
    /// contains the value.
    #[error(
        "{} contains a value such as `Some(None)` or `Some(())`, which would be read back as \
         `None`; use an enum instead",
        .0.map_or("it".to_owned(), |field| format!("the field `{field}`"))
    )]
    Lossy(Option<&'static str>),
    /// The value's own implementation of `Serialize` has failed.
    #[error("{0}")]
    Custom(String),
}

impl ser::Error for Refusal {
    fn custom<T: fmt::Display>(why: T) -> Self {
        Self::Custom(why.to_string())
    }
}

/// How MessagePack writes a value.
enum Written {
    Nil,
    Other,
}

type Outcome = Result<Written, Refusal>;

/// A serializer that visits all parts of a value, and writes nothing.
struct Walk;

/// Implements methods that ignore their arguments.
macro_rules! ignore {
    ($output:ty = $value:expr; $($method:ident($($argument:ty),*))*) => {
        $(fn $method(self, $(_: $argument),*) -> Result<$output, Refusal> {
            Ok($value)
        })*
    };
}

impl Serializer for Walk {
    type Ok = Written;
    type Error = Refusal;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    ignore! { Written = Written::Nil; serialize_none() serialize_unit() }

    ignore! {
        Written = Written::Other;
        serialize_bool(bool) serialize_char(char) serialize_f32(f32) serialize_f64(f64)
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64)
        serialize_i128(i128) serialize_u128(u128) serialize_str(&str) serialize_bytes(&[u8])
        serialize_unit_struct(&'static str)
        serialize_unit_variant(&'static str, u32, &'static str)
    }

    ignore! {
        Self = Self;
        serialize_seq(Option<usize>) serialize_map(Option<usize>) serialize_tuple(usize)
        serialize_tuple_struct(&'static str, usize) serialize_struct(&'static str, usize)
        serialize_tuple_variant(&'static str, u32, &'static str, usize)
        serialize_struct_variant(&'static str, u32, &'static str, usize)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Outcome {
        match value.serialize(self)? {
            Written::Nil => Err(Refusal::Lossy(None)),
            Written::Other => Ok(Written::Other),
        }
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        value: &T,
    ) -> Outcome {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        _: &'static str,
        value: &T,
    ) -> Outcome {
        value.serialize(self).map(|_| Written::Other)
    }

    /// Some types have both a human-readable and a binary form. `Walk` must check the binary form.
    fn is_human_readable(&self) -> bool {
        false
    }
}

/// Implements the traits for values whose parts have no names.
macro_rules! parts {
    ($($name:ident: $($method:ident)*;)*) => {
        $(impl ser::$name for Walk {
            type Ok = Written;
            type Error = Refusal;

            $(fn $method<T: Serialize + ?Sized>(&mut self, part: &T) -> Result<(), Refusal> {
                part.serialize(Walk).map(drop)
            })*

            fn end(self) -> Outcome {
                Ok(Written::Other)
            }
        })*
    };
}

parts! {
    SerializeSeq: serialize_element;
    SerializeTuple: serialize_element;
    SerializeTupleStruct: serialize_field;
    SerializeTupleVariant: serialize_field;
    SerializeMap: serialize_key serialize_value;
}

/// Implements the traits for values with named fields.
macro_rules! fields {
    ($($name:ident)*) => {
        $(impl ser::$name for Walk {
            type Ok = Written;
            type Error = Refusal;

            fn serialize_field<T: Serialize + ?Sized>(
                &mut self,
                field: &'static str,
                value: &T,
            ) -> Result<(), Refusal> {
                match value.serialize(Walk) {
                    Err(Refusal::Lossy(None)) => Err(Refusal::Lossy(Some(field))),
                    outcome => outcome.map(drop),
                }
            }

            fn end(self) -> Outcome {
                Ok(Written::Other)
            }
        })*
    };
}

fields! { SerializeStruct SerializeStructVariant }

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::{Deserialize, de::DeserializeOwned};

    use super::*;

    #[derive(PartialEq, Serialize, Deserialize)]
    struct Unit;

    #[derive(PartialEq, Serialize, Deserialize)]
    struct Wrapped<T>(T);

    /// Whether `check` accepts a value. Asserts that a real round trip through MessagePack gives
    /// the same answer.
    fn is_accepted<T: Serialize + DeserializeOwned + PartialEq>(value: T) -> bool {
        let back: T = rmp_serde::from_slice(&rmp_serde::to_vec_named(&value).unwrap()).unwrap();
        assert_eq!(check(&value).is_ok(), back == value);
        back == value
    }

    #[test]
    fn exactly_the_values_that_would_change_are_refused() {
        assert!(is_accepted((None::<Option<u8>>, Some(Some(0)), (), Some(Unit), Some(u128::MAX))));
        assert!(is_accepted((Some(vec![()]), Some(Ok::<(), u8>(())), Wrapped(None::<()>))));
        assert!(!is_accepted(Some(None::<u8>)));
        assert!(!is_accepted(Some(Wrapped(()))));
        assert!(!is_accepted((1, vec![Ok::<_, u8>(Some(()))])));
        assert!(!is_accepted(BTreeMap::from([(Some(()), 1)])));
        assert!(!is_accepted(BTreeMap::from([(1, Some(Some(None::<u8>)))])));
    }
}

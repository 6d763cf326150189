//! Converts the messages of etcd's API between JSON and protobuf.
//!
//! The encoding is the same as in etcd. Byte fields are base64, and 64-bit integers are strings.
//! Enum values are written as names. Fields have their original names, and fields with default
//! values are left out. The input can also use URL-safe base64, and field names in camel case. In
//! the input, 64-bit integers and enum values can also be JSON numbers. Unknown fields and unknown
//! names of enum values are ignored, and so are line breaks in base64.

use std::sync::LazyLock;

use conclave_api::FILE_DESCRIPTOR_SET;
use prost::Message as _;
use prost::bytes::Bytes;
use prost::encoding::{DecodeContext, decode_key, decode_varint, skip_field};
use prost_reflect::{
    DescriptorPool, DeserializeOptions, DynamicMessage, Kind, MessageDescriptor, MethodDescriptor,
    SerializeOptions,
};
use serde_json::Value;
use thiserror::Error;

static DESCRIPTORS: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(FILE_DESCRIPTOR_SET).expect("the descriptors are made with the crate")
});

const INPUT: DeserializeOptions = DeserializeOptions::new().deny_unknown_fields(false);
const OUTPUT: SerializeOptions = SerializeOptions::new().use_proto_field_name(true);

/// Why a message cannot be converted.
#[derive(Debug, Error)]
pub enum JsonError {
    /// The text is not the JSON form of a message of this type. This error also occurs if objects
    /// and arrays are nested more than 127 levels deep.
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    /// The bytes are not a protobuf message of this type.
    #[error(transparent)]
    Protobuf(#[from] prost::DecodeError),
    /// The message must contain one of several alternative fields, but contains none of them.
    #[error("the request has none of the fields {0}")]
    NoChoice(String),
}

/// A message type of etcd's API.
#[derive(Clone, Debug)]
pub struct MessageType(MessageDescriptor);

impl MessageType {
    /// Returns the message type with this full name, for example `etcdserverpb.RangeRequest`.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        DESCRIPTORS.get_message_by_name(name).map(Self)
    }

    /// Converts a message from JSON to protobuf.
    ///
    /// # Errors
    /// Fails if the text is malformed, or if a value does not fit its field.
    pub fn from_json(&self, json: &[u8]) -> Result<Vec<u8>, JsonError> {
        let mut reader = serde_json::Deserializer::from_slice(json);
        let message =
            match DynamicMessage::deserialize_with_options(self.0.clone(), &mut reader, &INPUT) {
                Ok(message) => reader.end().map(|()| message)?,
                // Line breaks are rare, so only a text that fails pays for a second pass.
                Err(error)
                    if error.to_string().starts_with("invalid base64") && json.contains(&b'\\') =>
                {
                    let mut value = serde_json::from_slice(json)?;
                    join_lines(&mut value, &Kind::Message(self.0.clone()));
                    DynamicMessage::deserialize_with_options(self.0.clone(), value, &INPUT)?
                }
                Err(error) => return Err(error.into()),
            };
        // If the message type consists of one protobuf `oneof`, refuse a message that sets none of
        // its fields. etcd sends no answer at all to such an empty request.
        if let Some(choice) = self.0.oneofs().next()
            && choice.fields().len() == self.0.fields().len()
            && message.fields().next().is_none()
        {
            let names: Vec<_> = choice.fields().map(|field| field.name().to_owned()).collect();
            return Err(JsonError::NoChoice(names.join(", ")));
        }
        Ok(message.encode_to_vec())
    }

    /// Converts a message from protobuf to JSON.
    ///
    /// # Errors
    /// Fails if the bytes are not a message of this type.
    pub fn to_json(&self, message: Bytes) -> Result<Vec<u8>, JsonError> {
        let message = DynamicMessage::decode(self.0.clone(), message)?;
        let mut json = Vec::new();
        message.serialize_with_options(&mut serde_json::Serializer::new(&mut json), &OUTPUT)?;
        Ok(json)
    }

    /// The number of messages in an encoded message, including itself.
    pub(crate) fn count_messages(&self, mut message: &[u8]) -> usize {
        let mut count = 1;
        while let Ok((tag, wire)) = decode_key(&mut message) {
            let mut field = message;
            if skip_field(wire, tag, &mut message, DecodeContext::default()).is_err() {
                break;
            }
            if let Some(Kind::Message(kind)) = self.0.get_field(tag).map(|field| field.kind()) {
                let length = decode_varint(&mut field).unwrap_or(0) as usize;
                count += Self(kind).count_messages(field.get(..length).unwrap_or_default());
            }
        }
        count
    }
}

/// Removes the line breaks from all byte fields. The program `base64` prints lines of 76 letters.
fn join_lines(value: &mut Value, kind: &Kind) {
    match (value, kind) {
        (Value::String(text), Kind::Bytes) => text.retain(|letter| !matches!(letter, '\r' | '\n')),
        (Value::Array(items), _) => items.iter_mut().for_each(|item| join_lines(item, kind)),
        (Value::Object(fields), Kind::Message(message)) => {
            for (name, value) in fields {
                let field = message.get_field_by_json_name(name);
                if let Some(field) = field.or_else(|| message.get_field_by_name(name)) {
                    join_lines(value, &field.kind());
                }
            }
        }
        _ => {}
    }
}

/// A method of etcd's gRPC API.
#[derive(Clone, Debug)]
pub(super) struct Method(MethodDescriptor);

impl Method {
    /// # Panics
    /// If there is no such method. The table of routes contains only known methods.
    pub(super) fn at(path: &'static str) -> Self {
        let found = path.trim_start_matches('/').split_once('/').and_then(|(service, name)| {
            DESCRIPTORS.get_service_by_name(service)?.methods().find(|method| method.name() == name)
        });
        Self(found.expect("the table of routes has only known methods"))
    }

    pub(super) fn request(&self) -> MessageType {
        MessageType(self.0.input())
    }

    pub(super) fn response(&self) -> MessageType {
        MessageType(self.0.output())
    }

    /// Whether the client can send several requests in one call.
    pub(super) fn takes_stream(&self) -> bool {
        self.0.is_client_streaming()
    }

    /// Whether the server can send several responses in one call.
    pub(super) fn returns_stream(&self) -> bool {
        self.0.is_server_streaming()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_breaks_are_ignored_in_base64_and_kept_in_texts() {
        for (name, json) in [
            ("PutRequest", r#"{"key":"a2V5|","value":"-_|8=|","lease":9223372036854775807}"#),
            ("TxnRequest", r#"{"success":[{"requestRange":{"key":"|YQ","range_end":"Y|g=="}}]}"#),
            ("AuthRoleGrantPermissionRequest", r#"{"name":"a\nb","perm":{"key":"a2|V5"}}"#),
        ] {
            let kind = MessageType::named(&format!("etcdserverpb.{name}")).unwrap();
            let with = |gap| kind.from_json(json.replace('|', gap).as_bytes());
            for gap in [r"\n", r"\r\n", r"\u000a"] {
                assert_eq!(with(gap).unwrap(), with("").unwrap(), "{name}");
            }
            assert!(with(r"\n ").is_err() && with(r"\t").is_err(), "{name}");
        }
    }
}

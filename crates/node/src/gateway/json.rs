//! Converts the messages of etcd's API between JSON and protobuf.
//!
//! The encoding is the same as in etcd. Byte fields are base64, and 64-bit integers are strings.
//! Enum values are written as names. Fields have their original names, and fields with default
//! values are left out. The input can also use URL-safe base64, and field names in camel case. In
//! the input, 64-bit integers and enum values can also be JSON numbers. Unknown fields and unknown
//! names of enum values are ignored.

use std::sync::LazyLock;

use conclave_api::FILE_DESCRIPTOR_SET;
use prost::Message as _;
use prost::bytes::Bytes;
use prost_reflect::{
    DescriptorPool, DeserializeOptions, DynamicMessage, MessageDescriptor, MethodDescriptor,
    SerializeOptions,
};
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
            DynamicMessage::deserialize_with_options(self.0.clone(), &mut reader, &INPUT)?;
        reader.end()?;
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

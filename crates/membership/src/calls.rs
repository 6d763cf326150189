//! Sends typed requests to other members over the transport.
//!
//! On the wire, one protobuf message carries all kinds of requests, and each kind has a [`Field`].
//! A member that does not know a field answers with its name and addresses, in the fields 1 to 4.

use bytes::Bytes;
use conclave_consensus::{GroupId, NodeId};
use conclave_replica::{Handle, Responder};
use prost::{Message, encoding};

/// The field number of each kind of request. [`Members`](crate::Members) uses 1 to 4, 6 and 10.
#[derive(Clone, Copy, Debug)]
pub enum Field {
    /// Renews leases, or asks for their remaining time.
    Lease = 5,
    /// Asks for a member's feature level, or changes it.
    Feature = 7,
    /// Asks for a checksum.
    HashCheck = 11,
    /// Marks a store as deleted or restored.
    Seal = 12,
    /// Asks for a node's report about its stores.
    Report = 13,
    /// Announces the removal of a replica.
    Removal = 16,
    /// Asks for the token of a user.
    Token = 17,
    /// Asks whether a replica of a store is healthy.
    Soundness = 24,
    /// Tells how far the archive has come, or asks for an upload.
    Archive = 30,
}

/// A request from one member to another.
pub trait Call: Message + Default {
    /// The field that carries the request.
    const FIELD: Field;
    /// The number of that field. [`Field`] is released and cannot grow, so a newer kind of request
    /// sets its own number: 31 is the report about fitness, and 32 its full-size packet.
    const NUMBER: u32 = Self::FIELD as u32;
    /// False if the request declares this field itself, because the field is not a message.
    const IS_NESTED: bool = true;
    /// The answer to the request.
    type Answer: Message + Default;
}

fn encode<C: Call>(request: &C) -> Bytes {
    if !C::IS_NESTED {
        return request.encode_to_vec().into();
    }
    let mut bytes = Vec::new();
    encoding::message::encode(C::NUMBER, request, &mut bytes);
    bytes.into()
}

/// Decodes a request. Returns `None` if the request is malformed or of another kind.
pub fn decode<C: Call>(bytes: &Bytes) -> Option<C> {
    let mut value = bytes.clone();
    match encoding::decode_key(&mut value).ok()? {
        (field, _) if field != C::NUMBER => None,
        _ if !C::IS_NESTED => C::decode(bytes.clone()).ok(),
        (_, encoding::WireType::LengthDelimited) => C::decode_length_delimited(value).ok(),
        _ => None,
    }
}

/// Asks a member. Returns `None` if there will be no answer. A malformed answer counts as empty.
/// The caller must limit the wait.
pub async fn ask<C: Call>(handle: &Handle, member: NodeId, request: &C) -> Option<C::Answer> {
    let answer = handle.ask(member, encode(request)).await?;
    Some(C::Answer::decode(answer).unwrap_or_default())
}

/// Like [`ask`], but the request waits in the queue of this group.
pub async fn ask_for<C: Call>(
    handle: &Handle,
    group: GroupId,
    member: NodeId,
    request: &C,
) -> Option<C::Answer> {
    let answer = handle.ask_for(group, member, encode(request)).await?;
    Some(C::Answer::decode(answer).unwrap_or_default())
}

/// Like [`ask`], but the request takes the bulk lane of the transport.
pub async fn ask_in_bulk<C: Call>(
    handle: &Handle,
    member: NodeId,
    request: &C,
) -> Option<C::Answer> {
    let answer = handle.ask_in_bulk(member, encode(request)).await?;
    Some(C::Answer::decode(answer).unwrap_or_default())
}

/// Sends the answer to a request.
pub fn reply(respond: Responder, answer: &impl Message) {
    respond.send(answer.encode_to_vec().into());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::features::PeerRequest;

    #[test]
    fn requests_have_the_released_bytes() {
        let find = |bytes: &[u8]| decode::<PeerRequest>(&Bytes::copy_from_slice(bytes));
        for bytes in [&[0x3a, 0][..], &[0x3a, 2, 0x08, 3]] {
            assert_eq!(encode(&find(bytes).unwrap()), bytes);
        }
        for other in [&[][..], &[0x2a, 0], &[0x38, 0], &[0x3a, 2, 0x08]] {
            assert_eq!(find(other), None);
        }
    }
}

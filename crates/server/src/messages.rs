//! Reads and writes the messages of gRPC bodies, for the code that passes calls on.

use bytes::{Bytes, BytesMut};
use conclave_runtime::body_limits::{PREFIX_BYTES, length_of, prefix_of};
use http_body_util::BodyExt as _;
use hyper::body::Body as _;
use prost::Message;
use tonic::Status;

use super::servers::CallBody;

/// Encodes a message with its prefix.
pub(super) fn framed(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut out = Vec::with_capacity(PREFIX_BYTES + length);
    out.extend(prefix_of(length));
    message.encode_raw(&mut out);
    out.into()
}

/// Decodes a message with its prefix. The store's server reports a malformed message.
pub(super) fn unframed<M: Message + Default>(message: &Bytes) -> Option<M> {
    let is_plain = message.len() >= PREFIX_BYTES && message[0] == 0;
    is_plain.then(|| M::decode(message.slice(PREFIX_BYTES..)).ok())?
}

/// Reads the body of a call with one request. Stops early if the request is longer than
/// `bytes_max`. The result then still makes the store's server refuse the request.
pub(super) async fn read_message(mut body: CallBody, bytes_max: usize) -> Result<Bytes, Status> {
    let mut message = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(Status::from_error)?;
        // A message that this member has read before needs no second copy.
        if let (CallBody::Gateway(rest), Some(whole)) = (&body, frame.data_ref())
            && message.is_empty()
            && rest.is_end_stream()
        {
            return Ok(whole.clone());
        }
        message.extend_from_slice(frame.data_ref().map_or(&[][..], |data| &data[..]));
        if length_of(&message).is_some_and(|it| it.max(message.len()) > PREFIX_BYTES + bytes_max) {
            break;
        }
    }
    Ok(message.freeze())
}

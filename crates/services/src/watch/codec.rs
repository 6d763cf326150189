//! Encodes watch responses. The fields of the response come first, then its events. Each event is
//! encoded only once, and all receivers get the same bytes.

use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::{ResponseHeader, WatchRequest, WatchResponse};
use conclave_kv::watch::{Body, Frame, Refusal};
use prost::Message;
use prost::bytes::BufMut;
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// Initial size of a stream's decoding buffer. The buffer is small because a stream is idle most of
/// the time.
const REQUEST_BYTES: usize = 256;
/// Initial size of a stream's encoding buffer in bytes. At first, the buffer needs room only for
/// gRPC's prefix of 5 bytes.
const PREFIX_BYTES: usize = 8;
/// Number of encoded bytes after which a stream passes its data to the HTTP/2 library.
const YIELD_BYTES: usize = 32 * 1024;

/// A watch response from the [`Hub`](conclave_kv::watch::Hub), and the header fields that the hub
/// does not set.
#[derive(Debug)]
pub struct Reply {
    pub(super) header: ResponseHeader,
    pub(super) frame: Frame,
}

impl Reply {
    /// The response without its events.
    fn head(&self) -> WatchResponse {
        let mut head = WatchResponse {
            header: Some(ResponseHeader { revision: self.frame.revision, ..self.header }),
            watch_id: self.frame.watch_id,
            ..WatchResponse::default()
        };
        match &self.frame.body {
            Body::Created => head.created = true,
            Body::Refused(refusal) => {
                (head.created, head.canceled) = (true, true);
                head.cancel_reason = reason(refusal);
            }
            Body::Canceled => head.canceled = true,
            Body::Compacted(oldest) => (head.canceled, head.compact_revision) = (true, *oldest),
            Body::Progress => {}
            Body::Events { fragment, .. } => head.fragment = *fragment,
        }
        head
    }
}

/// The text of a refusal. For a missing permission, the text has the form
/// `rpc error: code = ... desc = ...`, as in etcd.
fn reason(refusal: &Refusal) -> String {
    use EtcdError::{AuthOldRevision, InvalidAuthToken, PermissionDenied, UserEmpty};
    match refusal {
        Refusal::Etcd(
            error @ (AuthOldRevision | InvalidAuthToken | PermissionDenied | UserEmpty),
        ) => format!("rpc error: code = {:?} desc = {error}", error.code()),
        _ => refusal.to_string(),
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct WatchCodec;

impl Codec for WatchCodec {
    type Encode = Reply;
    type Decode = WatchRequest;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for WatchCodec {
    type Item = Reply;
    type Error = Status;

    fn encode(&mut self, reply: Reply, into: &mut EncodeBuf<'_>) -> Result<(), Status> {
        let head = reply.head();
        let events = match &reply.frame.body {
            Body::Events { events, .. } => &events[..],
            _ => &[],
        };
        into.reserve(head.encoded_len() + events.iter().map(|event| event.len()).sum::<usize>());
        head.encode(into).map_err(|error| Status::internal(error.to_string()))?;
        events.iter().for_each(|event| into.put_slice(event));
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(PREFIX_BYTES, YIELD_BYTES)
    }
}

impl Decoder for WatchCodec {
    type Item = WatchRequest;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<WatchRequest>, Status> {
        WatchRequest::decode(from).map(Some).map_err(|error| Status::internal(error.to_string()))
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(REQUEST_BYTES, YIELD_BYTES)
    }
}

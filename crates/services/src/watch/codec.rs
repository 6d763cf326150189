//! Encodes watch responses. The fields of the response come first, then its events. Each event is
//! encoded only once, and all receivers get the same bytes.

use std::convert::Infallible;

use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::{ResponseHeader, WatchRequest, WatchResponse};
use conclave_fair::Limit;
use conclave_kv::watch::{Body, Frame, Refusal};
use conclave_runtime::body_limits::prefix_of;
use conclave_runtime::limits::TRAILER;
use prost::Message;
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// Initial size of a stream's decoding buffer. The buffer is small because a stream is idle most of
/// the time.
const REQUEST_BYTES: usize = 256;
/// Usual maximum size of a response without its events.
pub(super) const HEAD_BYTES: usize = 96;

/// Appends gRPC's prefix and the response without its events. Returns the size of the events, which
/// must follow. A refusal for too many requests names `limit`.
pub(super) fn begin(
    header: ResponseHeader,
    frame: &Frame,
    limit: Option<Limit>,
    out: &mut Vec<u8>,
) -> usize {
    let mut events_bytes = 0;
    let mut head = WatchResponse {
        header: Some(ResponseHeader { revision: frame.revision, ..header }),
        watch_id: frame.watch_id,
        ..WatchResponse::default()
    };
    match &frame.body {
        Body::Created => head.created = true,
        Body::Refused(refusal) => {
            (head.created, head.canceled) = (true, true);
            head.cancel_reason = reason(refusal, limit);
        }
        Body::Canceled => head.canceled = true,
        Body::Compacted(oldest) => (head.canceled, head.compact_revision) = (true, *oldest),
        Body::Progress => {}
        Body::Events { fragment, events } => {
            head.fragment = *fragment;
            events_bytes = events.iter().map(|events| events.len()).sum();
        }
    }

    out.extend(prefix_of(head.encoded_len() + events_bytes));
    head.encode_raw(out);
    events_bytes
}

/// The text of a refusal. For a missing permission, the text has the form
/// `rpc error: code = ... desc = ...`, as in etcd.
fn reason(refusal: &Refusal, limit: Option<Limit>) -> String {
    use EtcdError::{AuthOldRevision, InvalidAuthToken, PermissionDenied, UserEmpty};
    if let (Refusal::Etcd(EtcdError::TooManyRequests), Some(limit)) = (refusal, limit) {
        return format!("{refusal} ({TRAILER}: {})", limit.name());
    }
    match refusal {
        Refusal::Etcd(
            error @ (AuthOldRevision | InvalidAuthToken | PermissionDenied | UserEmpty),
        ) => format!("rpc error: code = {:?} desc = {error}", error.code()),
        _ => refusal.to_string(),
    }
}

/// Decodes requests. Responses bypass the codec, which would copy each of them as a whole.
#[derive(Clone, Copy, Debug)]
pub(super) struct WatchCodec;

impl Codec for WatchCodec {
    type Encode = Infallible;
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
    type Item = Infallible;
    type Error = Status;

    fn encode(&mut self, never: Infallible, _: &mut EncodeBuf<'_>) -> Result<(), Status> {
        match never {}
    }
}

impl Decoder for WatchCodec {
    type Item = WatchRequest;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<WatchRequest>, Status> {
        WatchRequest::decode(from).map(Some).map_err(|error| Status::internal(error.to_string()))
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(REQUEST_BYTES, REQUEST_BYTES)
    }
}

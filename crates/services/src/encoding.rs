//! Encodes large answers in pieces.
//!
//! Tonic would encode an answer into one buffer, on the thread of the connection. That would delay
//! other connections, and double the memory. This module frees each key as soon as it is encoded.
//! The long values of a list are not copied until they are sent.

use std::mem::take;

use bytes::Bytes;
use conclave_api::etcdserverpb::AuthRoleGetResponse;
use conclave_api::etcdserverpb::AuthRoleListResponse;
use conclave_api::etcdserverpb::AuthUserGetResponse;
use conclave_api::etcdserverpb::AuthUserListResponse;
use conclave_api::etcdserverpb::{
    DeleteRangeResponse, LeaseLeasesResponse, LeaseTimeToLiveResponse, PutResponse, RangeResponse,
    TxnResponse, response_op::Response as Op,
};
use conclave_api::mvccpb::KeyValue;
use conclave_fair::{Memory, Reservation};
use conclave_kv::PACKED_BYTES_MAX;
use conclave_runtime::answers::{Encoded, PIECE_BYTES, Pieces};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};
use tonic::{Response, Status};

use crate::ServiceContext;

/// Maximum size of an answer that the thread of a connection reads, decodes or encodes itself.
pub(crate) const SHORT_BYTES: usize = 4 << 20;

pub(crate) const ANSWER_TOO_LARGE: &str =
    "etcdserver: the answer is too large: read the ranges in separate requests, or with a limit";

/// The extension of a response whose message is [`Encoded`]: the size of that message.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EncodedBytes(pub(crate) usize);

/// An answer that can be large.
pub(crate) trait Answer: Message + Default + Send + 'static {
    /// Writes the same bytes as [`Message::encode`].
    fn write(self, out: &mut Pieces) {
        whole(&self, out);
    }
}

fn whole(message: &impl Message, out: &mut Pieces) {
    out.push_with(message.encoded_len(), |piece| message.encode_raw(piece));
}

/// Writes a list. Values above `copied_bytes_max` stay where they are.
fn pairs(tag: u32, kvs: Vec<KeyValue>, copied_bytes_max: usize, out: &mut Pieces) {
    for mut kv in kvs {
        let bytes = kv.encoded_len();
        begin(tag, bytes, out);
        if kv.value.len() <= copied_bytes_max {
            out.push_with(bytes, |piece| kv.encode_raw(piece));
            continue;
        }
        let (value, lease) = (take(&mut kv.value), take(&mut kv.lease));
        whole(&kv, out);
        begin(5, value.len(), out);
        out.push_shared(value);
        whole(&KeyValue { lease, ..KeyValue::default() }, out);
    }
}

/// Writes the tag and the length of a field. The tag must be below 16.
fn begin(tag: u32, bytes: usize, out: &mut Pieces) {
    out.push_with(1 + encoded_len_varint(bytes as u64), |piece| {
        encode_key(tag, WireType::LengthDelimited, piece);
        encode_varint(bytes as u64, piece);
    });
}

fn nested(tag: u32, field: impl Answer, out: &mut Pieces) {
    begin(tag, field.encoded_len(), out);
    field.write(out);
}

impl Answer for AuthUserGetResponse {}
impl Answer for AuthUserListResponse {}
impl Answer for AuthRoleGetResponse {}
impl Answer for AuthRoleListResponse {}
impl Answer for PutResponse {}
impl Answer for LeaseLeasesResponse {}
impl Answer for LeaseTimeToLiveResponse {}

impl Answer for RangeResponse {
    fn write(mut self, out: &mut Pieces) {
        whole(&Self { header: self.header.take(), ..Self::default() }, out);
        pairs(2, take(&mut self.kvs), PACKED_BYTES_MAX, out);
        whole(&self, out);
    }
}

impl Answer for DeleteRangeResponse {
    fn write(mut self, out: &mut Pieces) {
        let deleted = take(&mut self.prev_kvs);
        whole(&self, out);
        pairs(3, deleted, usize::MAX, out);
    }
}

impl Answer for TxnResponse {
    fn write(mut self, out: &mut Pieces) {
        let responses = take(&mut self.responses);
        whole(&self, out);
        for op in responses {
            begin(3, op.encoded_len(), out);
            match op.response {
                Some(Op::ResponseRange(range)) => nested(1, range, out),
                Some(Op::ResponsePut(put)) => nested(2, put, out),
                Some(Op::ResponseDeleteRange(delete)) => nested(3, delete, out),
                Some(Op::ResponseTxn(txn)) => nested(4, txn, out),
                None => {}
            }
        }
    }
}

/// Creates the response for an answer whose memory is `room`. If the answer is large, the response
/// has an empty message, which the server replaces with the extension [`Encoded`].
pub(crate) fn encode<A: Answer>(answer: A, room: Reservation) -> Result<Response<A>, Status> {
    if room.bytes() <= PIECE_BYTES {
        return Ok(Response::new(answer));
    }
    in_pieces(answer.encoded_len(), room, |out| answer.write(out))
}

/// Like [`encode`], for a list whose field `kvs` is already encoded.
pub(crate) fn encode_list(
    mut rest: RangeResponse,
    kvs: Bytes,
    room: Reservation,
) -> Result<Response<RangeResponse>, Status> {
    in_pieces(rest.encoded_len() + kvs.len(), room, |out| {
        whole(&RangeResponse { header: rest.header.take(), ..RangeResponse::default() }, out);
        out.push_shared(kvs);
        whole(&rest, out);
    })
}

fn in_pieces<A: Default>(
    bytes: usize,
    room: Reservation,
    write: impl FnOnce(&mut Pieces),
) -> Result<Response<A>, Status> {
    let length = u32::try_from(bytes);
    let length = length.map_err(|_| Status::resource_exhausted(ANSWER_TOO_LARGE))?;
    let mut pieces = Pieces::new(room);
    pieces.push(&[0]);
    pieces.push(&length.to_be_bytes());
    write(&mut pieces);
    let mut response = Response::new(A::default());
    response.extensions_mut().insert(Encoded::new(pieces.finish(Some(&Status::ok("")))));
    response.extensions_mut().insert(EncodedBytes(bytes));
    Ok(response)
}

impl ServiceContext {
    /// Creates the response for a write. The write has taken effect, so nothing can refuse it.
    pub(crate) async fn respond<A: Answer>(&self, answer: A) -> Result<Response<A>, Status> {
        let bytes = answer.encoded_len();
        if bytes <= PIECE_BYTES {
            return Ok(Response::new(answer));
        }
        let room = self.account.count(Memory::Answers, bytes);
        self.convert(bytes, move || encode(answer, room)).await?
    }

    /// Decodes or encodes `bytes` of the answer to a write. Waits without a time limit.
    pub(crate) async fn convert<T: Send + 'static>(
        &self,
        bytes: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        if bytes <= SHORT_BYTES {
            return Ok(work());
        }
        // Few answers are large, so the futures of the others should not contain this one.
        Ok(Box::pin(async { self.long_reads.next().await.run(work).await }).await?)
    }
}

#[cfg(test)]
mod tests {
    use conclave_api::etcdserverpb::{ResponseHeader, ResponseOp};
    use conclave_fair::Account;
    use hyper::body::Body as _;

    use super::*;

    #[tokio::test]
    async fn the_pieces_have_the_bytes_of_the_whole_message() {
        let header = Some(ResponseHeader { revision: 7, ..ResponseHeader::default() });
        let pair = |bytes| KeyValue {
            key: "k".into(),
            value: (0..bytes).map(|at| at as u8).collect(),
            lease: bytes as i64 % 3,
            ..KeyValue::default()
        };
        let kvs = [0, 40_000, 40_000, 200_000, 3, PIECE_BYTES - 8].map(pair).to_vec();
        let txn = |ops: Vec<Op>| TxnResponse {
            header,
            succeeded: true,
            responses: ops.into_iter().map(|op| ResponseOp { response: Some(op) }).collect(),
        };
        let ops = vec![
            Op::ResponseRange(RangeResponse { header, kvs: kvs.clone(), more: true, count: 9 }),
            Op::ResponseRange(RangeResponse::default()),
            Op::ResponsePut(PutResponse { header, prev_kv: Some(pair(70_000)) }),
            Op::ResponseDeleteRange(DeleteRangeResponse { header, deleted: 6, prev_kvs: kvs }),
        ];
        let answer = txn([ops.clone(), vec![Op::ResponseTxn(txn(ops))]].concat());
        let mut pieces = Pieces::new(Account::default().count(Memory::Answers, 0));
        answer.clone().write(&mut pieces);
        let (mut body, mut sent) = (Box::pin(pieces.finish(None)), Vec::new());
        while let Some(frame) = std::future::poll_fn(|cx| body.as_mut().poll_frame(cx)).await {
            let piece = frame.unwrap().into_data().unwrap();
            assert!(piece.len() <= PIECE_BYTES);
            sent.extend_from_slice(&piece);
        }
        assert!(sent == answer.encode_to_vec());
    }
}

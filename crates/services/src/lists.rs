//! Serves `RangeStream`, with which Kubernetes lists its objects.
//!
//! etcd's Go client never repeats this call. The first part is therefore read before the answer
//! begins, while the server can still try another replica. If the replica leaves later, the stream
//! ends with a [`Cursor`], and the client's member continues the list at another replica.

use std::sync::Arc;

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::{RangeRequest, RangeResponse, RangeStreamResponse};
use conclave_fair::{Memory, Reservation};
use conclave_kv::{KvError, RangeStream, View, auth::Permit, validate::validate_range_stream};
use conclave_runtime::answers::UNCOUNTED_BYTES;
use futures::stream::{self, BoxStream, StreamExt as _};
use prost::Message as _;
use tonic::{Request, Response, Status, metadata::MetadataValue};

use crate::consistency::{CONSISTENCY, with_freshness};
use crate::context::{ServiceContext, refusal};
use crate::encoding::SHORT_BYTES;
use crate::reading::{ATTEMPTS_MAX, ReadRequest as _, SHORT_RANGE_KEYS, access};
use crate::sampling::Sampled;

/// The metadata with the position in a list. In a request, an empty value says that the sender can
/// continue the list elsewhere. In the headers of an answer, it confirms a continuation.
pub const LIST_CURSOR: &str = "conclave-cursor-bin";
/// Maximum length of the key in a cursor. After a longer key, the old replica reads one more part.
const KEY_BYTES_MAX: usize = 4 << 10;

pub(crate) type Parts = BoxStream<'static, Result<RangeStreamResponse, Status>>;
/// A part that waits for the client, with its memory.
type Part = (RangeResponse, Reservation);

/// What a client has received of a list.
#[derive(Clone, prost::Message)]
struct Cursor {
    #[prost(uint64, tag = "1")]
    store: u64,
    #[prost(int64, tag = "2")]
    revision: i64,
    #[prost(int64, tag = "3")]
    count: i64,
    #[prost(bytes = "bytes", tag = "4")]
    next_key: Bytes,
}

impl Cursor {
    fn of(request: &Request<RangeRequest>) -> Option<Self> {
        Self::decode(request.metadata().get_bin(LIST_CURSOR)?.to_bytes().ok()?).ok()
    }

    /// Makes `request` ask for the rest of its list.
    fn advance(&self, request: &mut Request<RangeRequest>) {
        // Without a barrier, this replica could still lack the revision.
        request.metadata_mut().remove(CONSISTENCY);
        let range = request.get_mut();
        range.serializable = false;
        (range.key, range.revision) = (self.next_key.clone(), self.revision);
        if range.limit > 0 {
            range.limit = (range.limit - self.count).max(1);
        }
    }
}

struct List {
    context: Arc<ServiceContext>,
    permit: Permit,
    cursor: Cursor,
    can_move: bool,
    /// Whether the client has chosen no revision. It then takes the revision from the header.
    is_newest: bool,
    /// The number of keys that other replicas have sent.
    earlier: i64,
    first: Option<Part>,
    /// `None` after the last part.
    rest: Option<RangeStream>,
    sampled: Sampled,
}

impl List {
    /// A part is read only when HTTP/2 has room for it, so a slow client holds only one part.
    async fn next(mut self) -> Result<Option<(RangeStreamResponse, Self)>, Status> {
        let Some(rest) = self.rest.take() else { return Ok(None) };
        let ((mut part, _room), rest) = match self.first.take() {
            Some(first) => (first, rest),
            None => {
                self.check_replica()?;
                let read = self.context.next_part(rest).await;
                read.map_err(|error| self.check_replica().err().unwrap_or(error))?
            }
        };
        self.context.confirm(self.permit)?;
        self.sampled.add_part(&part);
        if let Some(header) = &mut part.header {
            self.sampled.succeed(true);
            self.context.fill(header);
            if self.is_newest {
                header.revision = self.cursor.revision;
            }
            part.count = part.count.saturating_add(self.earlier);
        } else {
            // A part can be sorted by another field than the key.
            let last = part.kvs.iter().map(|kv| &kv.key[..]).max().unwrap_or_default();
            self.cursor.next_key = [last, &[0]].concat().into();
            self.cursor.count = self.cursor.count.saturating_add(part.kvs.len() as i64);
            self.rest = Some(rest);
        }
        Ok(Some((RangeStreamResponse { range_response: Some(part) }, self)))
    }

    /// Fails with the cursor if another replica must continue.
    fn check_replica(&self) -> Result<(), Status> {
        let fits = self.cursor.next_key.len() <= KEY_BYTES_MAX;
        if !(self.can_move && fits && self.context.backend.has_left()) {
            return Ok(());
        }
        let mut moved = Status::aborted("etcdserver: another replica continues this list");
        let cursor = MetadataValue::from_bytes(&self.cursor.encode_to_vec());
        moved.metadata_mut().insert_bin(LIST_CURSOR, cursor);
        Err(moved)
    }
}

fn read_part(parts: &mut RangeStream) -> Result<RangeResponse, KvError> {
    parts.next().expect("nothing is read after the header or an error")
}

impl ServiceContext {
    pub(crate) async fn list(
        self: &Arc<Self>,
        mut request: Request<RangeRequest>,
    ) -> Result<Response<Parts>, Status> {
        let (cursor, store) = (Cursor::of(&request), self.backend.store_id());
        let can_move = cursor.is_some() && !request.get_ref().range_end.is_empty();
        let (is_newest, mut earlier) = (request.get_ref().revision <= 0, 0);
        if let Some(cursor) = cursor.filter(|cursor| cursor.count > 0) {
            // After a rewind, the name belongs to a store with another history.
            if cursor.store != store {
                return Err(EtcdError::Compacted.into());
            }
            cursor.advance(&mut request);
            earlier = cursor.count;
        }
        let mut read = self.admit_read(&request, request.get_ref().serializable)?;
        read.sampled = self.follow_range(&request);
        let request = request.into_inner();
        validate_range_stream(&request).map_err(refusal)?;
        let mut attempts = 1;
        let ((first, rest), permit, fresh_within) = loop {
            let (view, fresh_within) = self.choose_view(&read, &request).await?;
            let permit = self.permit(&read.credentials, access(&request))?;
            match self.first_part(&request, view).await {
                Err(_) if attempts < ATTEMPTS_MAX && self.backend.reader().is_outdated(view) => {
                    attempts += 1;
                }
                outcome => break (outcome?, permit, fresh_within),
            }
        };
        let list = List {
            context: Arc::clone(self),
            permit,
            cursor: Cursor {
                store,
                revision: rest.revision(),
                count: earlier,
                ..Cursor::default()
            },
            can_move,
            is_newest,
            earlier,
            first: Some(first),
            rest: Some(rest),
            sampled: read.sampled,
        };
        let response = Response::new(stream::try_unfold(list, List::next).boxed());
        Ok(with_freshness(response, fresh_within))
    }

    /// A small list waits neither for a thread, nor for more memory than it needs.
    async fn first_part(
        &self,
        request: &RangeRequest,
        view: View,
    ) -> Result<(Part, RangeStream), Status> {
        let reader = self.backend.reader();
        let open = || reader.range_stream_at(request, view).map_err(refusal);
        let has_few_keys = request.revision <= 0
            && reader.has_at_most(&request.key, &request.range_end, SHORT_RANGE_KEYS as usize);
        if has_few_keys || (reader.is_loaded() && request.is_short(reader)) {
            let mut parts = open()?;
            let part = read_part(&mut parts).map_err(refusal)?;
            let (bytes, mut room) = (part.encoded_len(), self.account.count(Memory::Answers, 0));
            if bytes <= UNCOUNTED_BYTES || room.try_grow(bytes).is_ok() {
                return Ok(((part, room), parts));
            }
        }
        let parts = open()?;
        self.next_part(parts).await
    }

    async fn next_part(&self, mut parts: RangeStream) -> Result<(Part, RangeStream), Status> {
        let mut room = self.room_for(SHORT_BYTES).await?;
        let (part, parts) = self.blocking(move |_| Ok((read_part(&mut parts)?, parts))).await?;
        room.resize(part.encoded_len());
        Ok(((part, room), parts))
    }
}

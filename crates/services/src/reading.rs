//! Serves reads from this member's copy of the store, with the consistency that the client has
//! chosen.
//!
//! Each read first waits until the copy is recent enough, and then chooses its revision.
//! [`ServiceContext::choose_view`] is the only function that performs these two steps. Ranges,
//! streams of ranges and transactions all use it.

use std::time::Duration;

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::{
    RangeRequest, RangeResponse, RequestOp, ResponseHeader, TxnRequest, TxnResponse, request_op,
};
use conclave_auth::Credentials;
use conclave_backend::BoxFuture;
use conclave_fair::{Account, Limit, Memory, Reservation};
use conclave_kv::auth::{Access, Caller, Permit};
use conclave_kv::validate::ends_at_limit;
use conclave_kv::{KvError, Reader, Reply, View};
use conclave_runtime::{
    answers::{PIECE_BYTES, UNCOUNTED_BYTES},
    limits::refuse,
};
use conclave_tasks::{Consistency, ReadError, ReadSource, Reason};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::ServiceContext;
use super::consistency::{chosen_level, unknown_revision, with_freshness};
use super::context::{Origin, refusal};
use super::encoding::{ANSWER_TOO_LARGE, Answer, SHORT_BYTES, encode, encode_list};
use super::sampling::Sampled;

/// Maximum number of attempts to read the newest revision. A read starts again if a compaction has
/// removed the chosen revision in the meantime.
pub(super) const ATTEMPTS_MAX: usize = 8;
/// Maximum `limit` of a short range request. The thread that serves the connection reads short
/// ranges directly (see [`ReadRequest::is_short`]).
pub(super) const SHORT_RANGE_KEYS: i64 = 1_000;
/// Maximum number of comparisons and operations that a short transaction runs.
const SHORT_TXN_OPS: usize = 16;
/// A range request with a `limit` counts as short only if the store has at most this many keys. In
/// a larger store, the request can take long, because it also counts all matching keys beyond the
/// `limit`.
const COUNTED_KEYS: u64 = 200_000;

/// A read can grow to this part of the memory limit, as a divisor. A larger answer is measured
/// first, so that it is not built if it cannot fit.
const UNMEASURED_SHARE: usize = 16;

/// Says whether an answer can grow to a size in bytes.
type Room<'a> = &'a mut dyn FnMut(usize) -> bool;

/// The metadata of a read.
pub(super) struct Read {
    pub(super) credentials: Credentials,
    consistency: Consistency,
    /// When the read arrived. `None` if the client does not want to know how fresh the answer is.
    arrived: Option<Instant>,
    pub(super) sampled: Sampled,
}

/// A request that reads keys at a single revision, and gets its answer in one message.
pub(super) trait ReadRequest: Clone + Send + Sync + 'static {
    type Answer: Answer;

    /// Whether the read is short enough to run on the thread that serves the connection. A longer
    /// read would delay the other connections of that thread.
    fn is_short(&self, reader: &Reader) -> bool;

    /// The ranges that the request may read at the newest revision. Each range consists of its
    /// first key and its `range_end`.
    fn ranges(&self) -> Vec<(Bytes, Bytes)>;

    fn authorize(&self, reader: &Reader, caller: Option<&Caller>) -> Result<Permit, EtcdError>;

    /// Returns `None` if the answer has no room.
    fn read(
        &self,
        reader: &Reader,
        view: View,
        room: Room<'_>,
    ) -> Result<Option<Self::Answer>, KvError>;

    /// Answers in a faster way than [`read`](Self::read), if there is one and the answer has room.
    fn shortcut(
        &self,
        _: (&Reader, View),
        _ids: ResponseHeader,
        _: &Account,
    ) -> Option<Result<Response<Self::Answer>, Status>> {
        None
    }

    /// The room that the answer needs.
    fn size(&self, reader: &Reader, view: View) -> Result<usize, KvError>;

    fn header(answer: &mut Self::Answer) -> &mut ResponseHeader;
}

pub(super) fn access(RangeRequest { key, range_end, .. }: &RangeRequest) -> Access<'_> {
    Access::Read { key, range_end }
}

impl ReadRequest for RangeRequest {
    type Answer = RangeResponse;

    fn is_short(&self, reader: &Reader) -> bool {
        let is_limited = ends_at_limit(self) && self.limit <= SHORT_RANGE_KEYS;
        // The read also passes deleted keys. At an old revision, it reads all keys from the disk.
        let has_few_keys = || {
            reader.live_keys() <= COUNTED_KEYS
                && reader.has_at_most(&self.key, &self.range_end, COUNTED_KEYS as usize)
        };
        self.range_end.is_empty() || (is_limited && self.revision <= 0 && has_few_keys())
    }

    fn ranges(&self) -> Vec<(Bytes, Bytes)> {
        let is_newest = self.revision <= 0;
        is_newest.then(|| (self.key.clone(), self.range_end.clone())).into_iter().collect()
    }

    fn authorize(&self, reader: &Reader, caller: Option<&Caller>) -> Result<Permit, EtcdError> {
        reader.authorize(caller, access(self))
    }

    fn read(
        &self,
        reader: &Reader,
        view: View,
        room: Room<'_>,
    ) -> Result<Option<RangeResponse>, KvError> {
        reader.range_within(self, view, room)
    }

    fn shortcut(
        &self,
        (reader, view): (&Reader, View),
        ids: ResponseHeader,
        account: &Account,
    ) -> Option<Result<Response<RangeResponse>, Status>> {
        // Without a limit, the shortcut examines at most one page.
        if self.range_end.is_empty() || (self.limit > 0 && !self.is_short(reader)) {
            return None;
        }
        let mut room = account.count(Memory::Answers, 0);
        let mut fits = |bytes| bytes > PIECE_BYTES && room.try_grow(bytes).is_ok();
        let (mut rest, kvs) = reader.encoded_list(self, view, &mut fits)?;
        let header = Self::header(&mut rest);
        *header = ResponseHeader { revision: header.revision, ..ids };
        Some(encode_list(rest, kvs, room))
    }

    fn size(&self, reader: &Reader, view: View) -> Result<usize, KvError> {
        reader.range_size(self, view)
    }

    fn header(answer: &mut RangeResponse) -> &mut ResponseHeader {
        answer.header.get_or_insert_default()
    }
}

fn reads_single_keys(txn: &TxnRequest) -> bool {
    let reads_one_key = |op: &RequestOp| match &op.request {
        Some(request_op::Request::RequestRange(range)) => range.range_end.is_empty(),
        Some(request_op::Request::RequestTxn(_)) => false,
        _ => true,
    };
    txn.compare.iter().all(|compare| compare.range_end.is_empty())
        && txn.success.iter().chain(&txn.failure).all(reads_one_key)
}

impl ReadRequest for TxnRequest {
    type Answer = TxnResponse;

    /// A transaction is short if it has few operations, and each of them reads a single key.
    fn is_short(&self, _: &Reader) -> bool {
        let ops = self.compare.len() + self.success.len().max(self.failure.len());
        ops <= SHORT_TXN_OPS && reads_single_keys(self)
    }

    fn ranges(&self) -> Vec<(Bytes, Bytes)> {
        let compared = self.compare.iter().map(|of| (of.key.clone(), of.range_end.clone()));
        let read = self.success.iter().chain(&self.failure).flat_map(|op| match &op.request {
            Some(request_op::Request::RequestRange(range)) => range.ranges(),
            Some(request_op::Request::RequestTxn(nested)) => nested.ranges(),
            _ => Vec::new(),
        });
        compared.chain(read).collect()
    }

    fn authorize(&self, reader: &Reader, caller: Option<&Caller>) -> Result<Permit, EtcdError> {
        reader.authorize_txn(caller, self)
    }

    fn read(
        &self,
        reader: &Reader,
        view: View,
        room: Room<'_>,
    ) -> Result<Option<TxnResponse>, KvError> {
        reader.read_txn_within(self, view, room)
    }

    fn size(&self, reader: &Reader, view: View) -> Result<usize, KvError> {
        reader.read_txn_size(self, view)
    }

    fn header(answer: &mut TxnResponse) -> &mut ResponseHeader {
        answer.header.get_or_insert_default()
    }
}

/// The outcome of one attempt to read.
enum Attempt<A> {
    Answered(Result<Response<A>, Status>),
    NeedsBytes(usize),
}

/// Builds an answer. Returns `None` if it needs more than `bytes_max`, or if `room` cannot grow.
fn build<R: ReadRequest>(
    request: &R,
    (reader, view): (&Reader, View),
    ids: ResponseHeader,
    mut room: Reservation,
    bytes_max: usize,
) -> Result<Option<Attempt<R::Answer>>, KvError> {
    let answer = request.read(reader, view, &mut |bytes| {
        bytes <= room.bytes().max(UNCOUNTED_BYTES)
            || (bytes <= bytes_max && room.try_grow(bytes - room.bytes()).is_ok())
    })?;
    Ok(answer.map(|mut answer| {
        let header = R::header(&mut answer);
        *header = ResponseHeader { revision: header.revision, ..ids };
        Attempt::Answered(encode(answer, room))
    }))
}

impl ServiceContext {
    /// Returns the metadata of a read, or an error if this member cannot serve the read now.
    /// `serializable` is etcd's flag in the request. The flag has an effect only if the metadata
    /// does not name a consistency level.
    pub(super) fn admit_read<T>(
        &self,
        request: &Request<T>,
        serializable: bool,
    ) -> Result<Read, Status> {
        let chosen = chosen_level(request.metadata())?;
        let default = if serializable { Consistency::Stale } else { Consistency::Linearizable };
        let consistency = chosen.unwrap_or(default);
        self.admit(request.metadata(), consistency != Consistency::Linearizable)?;
        let arrived = chosen.map(|_| Instant::now());
        Ok(Read {
            credentials: Credentials::of(request),
            consistency,
            arrived,
            sampled: Sampled::default(),
        })
    }

    /// Answers a request that the caller has validated. If the answer has no room, the read waits
    /// for memory without a thread, and then starts again.
    pub(super) async fn read<R: ReadRequest>(
        &self,
        read: &Read,
        request: R,
    ) -> Result<Response<R::Answer>, Status> {
        let reader = self.backend.reader();
        let (mut attempts, mut reserved) = (1, None);
        loop {
            let (view, fresh_within) = self.choose_view(read, &request).await?;
            let caller = self.auth.caller(&read.credentials)?;
            let permit = request.authorize(reader, caller.as_ref())?;
            let outcome = self.attempt(&request, view, reserved.take()).await?;
            // A compaction removed the revision during the read. The client asked only for the
            // newest data and is not at fault, so read again.
            if matches!(outcome, Err(KvError::Etcd(EtcdError::Compacted)))
                && reader.is_outdated(view)
                && attempts < ATTEMPTS_MAX
            {
                attempts += 1;
                continue;
            }
            let attempt = outcome.map_err(|error| match error {
                KvError::AnswerNotKept { .. } => Status::resource_exhausted(ANSWER_TOO_LARGE),
                error => refusal(error),
            })?;
            match attempt {
                Attempt::Answered(response) => {
                    self.confirm(permit)?;
                    let response = response?;
                    read.sampled.answer(&response);
                    return Ok(with_freshness(response, fresh_within));
                }
                Attempt::NeedsBytes(_) if attempts >= ATTEMPTS_MAX => {
                    return Err(refuse(&self.account, Limit::Memory));
                }
                // The range can grow during the wait.
                Attempt::NeedsBytes(bytes) => {
                    reserved = Some(Box::pin(self.room_for(bytes + bytes / 64)).await?);
                }
            }
            attempts += 1;
        }
    }

    async fn attempt<R: ReadRequest>(
        &self,
        request: &R,
        view: View,
        reserved: Option<Reservation>,
    ) -> Result<Result<Attempt<R::Answer>, KvError>, Status> {
        let (reader, mut ids) = (self.backend.reader(), ResponseHeader::default());
        self.fill(&mut ids);
        if reserved.is_none()
            && reader.is_loaded()
            && let Some(response) = request.shortcut((reader, view), ids, &self.account)
        {
            return Ok(Ok(Attempt::Answered(response)));
        }
        let empty = || self.account.count(Memory::Answers, 0);
        if reserved.is_none()
            && reader.is_loaded()
            && request.is_short(reader)
            && let Some(outcome) =
                build(request, (reader, view), ids, empty(), SHORT_BYTES).transpose()
        {
            return Ok(outcome);
        }
        let (request, room) = (request.clone(), reserved.unwrap_or_else(empty));
        let bytes_max = room.bytes() + self.budget.limit_bytes() / UNMEASURED_SHARE;
        // Most reads are short, so their futures should not contain this one.
        Box::pin(self.blocking(move |reader| {
            let outcome = build(&request, (reader, view), ids, room, bytes_max).transpose();
            Ok(outcome.unwrap_or_else(|| request.size(reader, view).map(Attempt::NeedsBytes)))
        }))
        .await
    }

    /// Waits until this member's copy of the store is recent enough, and chooses the revision of
    /// the read. Also returns the revision's maximum age, if it is known. An age `d` means that the
    /// revision contains every write that was acknowledged at least `d` before the read arrived.
    pub(super) async fn choose_view(
        &self,
        read: &Read,
        request: &impl ReadRequest,
    ) -> Result<(View, Option<Duration>), Status> {
        let status = |error| status(self, error);
        let promised = self.reads.until_recent(self, read.consistency).await.map_err(status)?;
        self.load().await?;
        // Get the age first, then the revision. In the opposite order, a read barrier could
        // complete between the two steps, and the old revision would look fresher than it is.
        let fresh_within = read.arrived.and_then(|arrived| {
            let waited = arrived.elapsed();
            let known = self.backend.state_age().map(|age| age.saturating_sub(waited));
            promised.into_iter().chain(known).min()
        });
        let view = match read.consistency {
            Consistency::Linearizable => {
                let (ranges, patience) = (request.ranges(), self.request_timeout / 2);
                self.reads.unlocked_view(self, &ranges, patience).await.map_err(status)?
            }
            _ => self.backend.reader().view(),
        };
        read.sampled.confirm();
        Ok((view, fresh_within))
    }
}

impl ReadSource for ServiceContext {
    fn reader(&self) -> &Reader {
        self.backend.reader()
    }

    fn barrier(&self, age: Duration) -> BoxFuture<'_, Result<(), EtcdError>> {
        Box::pin(self.read_barrier_within(age))
    }

    fn apply(&self, command: Bytes) -> BoxFuture<'_, Result<Reply, Reason>> {
        Box::pin(async { Ok(self.apply(&Origin::MEMBER, command).await?) })
    }
}

fn status(context: &ServiceContext, error: ReadError) -> Status {
    match error {
        ReadError::Etcd(error) => context.at_limit(error, Limit::Reads),
        ReadError::UnknownRevision { revision, newest } => unknown_revision(revision, newest),
        ReadError::Command(status) => Status::from_error(status),
        ReadError::Malformed => refusal(KvError::Malformed),
    }
}

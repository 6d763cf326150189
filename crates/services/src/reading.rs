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
    RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse, request_op,
};
use conclave_auth::Credentials;
use conclave_backend::BoxFuture;
use conclave_kv::auth::{Access, Caller, Permit};
use conclave_kv::validate::ends_at_limit;
use conclave_kv::{KvError, Reader, Reply, View};
use conclave_storage::scheduling::release_memory;
use conclave_tasks::{Consistency, ReadError, ReadSource, Reason};
use tokio::time::Instant;
use tonic::{Request, Status};

use super::ServiceContext;
use super::consistency::{chosen_level, unknown_revision};
use super::context::{Origin, refusal};

/// Maximum number of attempts to read the newest revision. A read starts again if a compaction has
/// removed the chosen revision in the meantime.
const ATTEMPTS_MAX: usize = 8;
/// Maximum `limit` of a short range request. The thread that serves the connection reads short
/// ranges directly (see [`ReadRequest::is_short`]).
const SHORT_RANGE_KEYS: i64 = 1_000;
/// Maximum number of comparisons and operations that a short transaction runs.
const SHORT_TXN_OPS: usize = 16;
/// A range request with a `limit` counts as short only if the store has at most this many keys. In
/// a larger store, the request can take long, because it also counts all matching keys beyond the
/// `limit`.
const COUNTED_KEYS: u64 = 200_000;

const ANSWER_TOO_LARGE: &str =
    "etcdserver: the answer is too large: read the ranges in separate requests, or with a limit";

/// The metadata of a read.
pub(super) struct Read {
    pub(super) credentials: Credentials,
    consistency: Consistency,
    /// When the read arrived. `None` if the client does not want to know how fresh the answer is.
    arrived: Option<Instant>,
}

/// A request that reads keys at a single revision, and gets its answer in one message.
pub(super) trait ReadRequest: Clone + Send + Sync + 'static {
    type Answer: Send + 'static;

    /// Whether the read is short enough to run on the thread that serves the connection. A longer
    /// read would delay the other connections of that thread.
    fn is_short(&self, reader: &Reader) -> bool;

    /// The ranges that the request may read at the newest revision. Each range consists of its
    /// first key and its `range_end`.
    fn ranges(&self) -> Vec<(Bytes, Bytes)>;

    fn authorize(&self, reader: &Reader, caller: Option<&Caller>) -> Result<Permit, EtcdError>;

    fn read(&self, reader: &Reader, view: View) -> Result<Self::Answer, KvError>;
}

pub(super) fn access(RangeRequest { key, range_end, .. }: &RangeRequest) -> Access<'_> {
    Access::Read { key, range_end }
}

impl ReadRequest for RangeRequest {
    type Answer = RangeResponse;

    fn is_short(&self, reader: &Reader) -> bool {
        let is_limited = ends_at_limit(self) && self.limit <= SHORT_RANGE_KEYS;
        self.range_end.is_empty() || (is_limited && reader.live_keys() <= COUNTED_KEYS)
    }

    fn ranges(&self) -> Vec<(Bytes, Bytes)> {
        let is_newest = self.revision <= 0;
        is_newest.then(|| (self.key.clone(), self.range_end.clone())).into_iter().collect()
    }

    fn authorize(&self, reader: &Reader, caller: Option<&Caller>) -> Result<Permit, EtcdError> {
        reader.authorize(caller, access(self))
    }

    fn read(&self, reader: &Reader, view: View) -> Result<RangeResponse, KvError> {
        reader.range_at(self, view)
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

    fn read(&self, reader: &Reader, view: View) -> Result<TxnResponse, KvError> {
        let outcome = reader.read_txn(self, view);
        if matches!(outcome, Err(KvError::AnswerNotKept { .. })) {
            // The allocator would keep the memory of the dropped answer for this thread. Repeated
            // requests run on different threads, so this memory would add up.
            release_memory();
        }
        outcome
    }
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
        Ok(Read { credentials: Credentials::of(request), consistency, arrived })
    }

    /// Answers a request that the caller has validated. Also returns how fresh the answer is, if
    /// the client has asked for this and the member knows it.
    pub(super) async fn read<R: ReadRequest>(
        &self,
        read: &Read,
        request: R,
    ) -> Result<(R::Answer, Option<Duration>), Status> {
        let reader = self.backend.reader();
        let mut attempts = 1;
        loop {
            let (view, fresh_within) = self.choose_view(read, &request).await?;
            let caller = self.auth.caller(&read.credentials)?;
            let permit = request.authorize(reader, caller.as_ref())?;
            let outcome = if request.is_short(reader) {
                request.read(reader, view)
            } else {
                let request = request.clone();
                self.blocking(move |reader| Ok(request.read(reader, view))).await?
            };
            // A compaction removed the revision during the read. The client asked only for the
            // newest data and is not at fault, so read again.
            if matches!(outcome, Err(KvError::Etcd(EtcdError::Compacted)))
                && reader.is_outdated(view)
                && attempts < ATTEMPTS_MAX
            {
                attempts += 1;
                continue;
            }
            let answer = outcome.map_err(|error| match error {
                KvError::AnswerNotKept { .. } => Status::resource_exhausted(ANSWER_TOO_LARGE),
                error => refusal(error),
            })?;
            self.confirm(permit)?;
            return Ok((answer, fresh_within));
        }
    }

    /// Waits until this member's copy of the store is recent enough, and chooses the revision of
    /// the read. Also returns the revision's maximum age, if it is known. An age `d` means that the
    /// revision contains every write that was acknowledged at least `d` before the read arrived.
    pub(super) async fn choose_view(
        &self,
        read: &Read,
        request: &impl ReadRequest,
    ) -> Result<(View, Option<Duration>), Status> {
        let promised = self.reads.until_recent(self, read.consistency).await.map_err(status)?;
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

fn status(error: ReadError) -> Status {
    match error {
        ReadError::Etcd(error) => error.into(),
        ReadError::UnknownRevision { revision, newest } => unknown_revision(revision, newest),
        ReadError::Command(status) => Status::from_error(status),
        ReadError::Malformed => refusal(KvError::Malformed),
    }
}

//! `etcdserverpb.KV`: reads from this member's store and writes through consensus.

use std::sync::Arc;

use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::kv_server::Kv;
use conclave_api::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, RequestOp, ResponseHeader, TxnRequest, TxnResponse,
    request_op::Request as Op, response_op::Response as Done,
};
use conclave_kv::command::{self, Revision};
use conclave_kv::validate::{
    validate_compaction, validate_delete_range, validate_put, validate_range, validate_txn,
};
use conclave_kv::{Reply, only_reads};
use conclave_load::Call;
use conclave_metrics::{Counter, Metrics};
use tokio::time::{Duration, Instant, sleep};
use tonic::{Request, Response, Status, async_trait};

use super::ServiceContext;
use super::compactor::is_announcement;
use super::context::{Origin, mismatched, refusal};
use super::lists::Parts;

/// A physical compaction times out after this time, as on a full disk. The removal goes on.
const REMOVAL_MAX: Duration = Duration::from_secs(600);
/// The pause between two looks at a removal is this part of the time so far.
const REMOVAL_PAUSE_SHARE: u32 = 16;

/// Serves `etcdserverpb.KV` for one store.
pub struct KvService(pub Arc<ServiceContext>);

impl KvService {
    /// Waits until this replica has removed the compacted versions, or no longer serves.
    async fn await_removal(&self, revision: i64) -> Result<(), EtcdError> {
        let backend = &self.0.backend;
        let began = Instant::now();
        while !backend.reader().has_removed(revision) && !backend.has_left() {
            if began.elapsed() > REMOVAL_MAX {
                return Err(EtcdError::Timeout);
            }
            sleep(Duration::from_millis(1).max(began.elapsed() / REMOVAL_PAUSE_SHARE)).await;
        }
        Ok(())
    }

    fn count(&self, counter: fn(&Metrics) -> &Counter) {
        counter(&self.0.metrics).increment();
        counter(&self.0.totals).increment();
    }

    fn fill(&self, header: &mut Option<ResponseHeader>) {
        self.0.fill(header.get_or_insert_default());
    }

    /// Answers a transaction that only reads. Such a transaction needs no entry in the log.
    async fn read_txn(
        &self,
        request: Request<TxnRequest>,
    ) -> Result<Response<TxnResponse>, Status> {
        let mut read = self.0.admit_read(&request, is_serializable(request.get_ref()))?;
        // Ignore a valid request id, because a read is always safe to repeat. But refuse a
        // malformed id. To test whether the server supports ids, clients send an empty transaction
        // with a malformed id, and expect an error.
        Origin::of(&request)?;
        read.sampled = self.0.follow(&request, Call::Get, first_key);
        let request = request.into_inner();
        validate_txn(&request, &self.0.limits).map_err(refusal)?;
        let response = self.0.read(&read, request).await?;
        self.count(|of| &of.txns);
        Ok(response)
    }
}

/// Whether all operations of a transaction are reads with etcd's flag `serializable`. Unlike in
/// etcd, a transaction that only compares is linearizable, because it has not asked for less.
fn is_serializable(txn: &TxnRequest) -> bool {
    let is_weak =
        |op: &RequestOp| matches!(&op.request, Some(Op::RequestRange(range)) if range.serializable);
    let mut ops = txn.success.iter().chain(&txn.failure).peekable();
    ops.peek().is_some() && ops.all(is_weak)
}

/// Counts the operations that a transaction has run. Kubernetes sends each put in a transaction.
fn count_operations(txn: &TxnResponse, totals: &Metrics) {
    for done in txn.responses.iter().filter_map(|op| op.response.as_ref()) {
        match done {
            Done::ResponseRange(_) => totals.ranges.increment(),
            Done::ResponsePut(_) => totals.puts.increment(),
            Done::ResponseDeleteRange(_) => totals.deletes.increment(),
            Done::ResponseTxn(nested) => count_operations(nested, totals),
        }
    }
}

/// The first key that a transaction names.
fn first_key(txn: &TxnRequest) -> &[u8] {
    fn key(op: &RequestOp) -> Option<&[u8]> {
        match op.request.as_ref()? {
            Op::RequestRange(range) => Some(&range.key),
            Op::RequestPut(put) => Some(&put.key),
            Op::RequestDeleteRange(delete) => Some(&delete.key),
            Op::RequestTxn(_) => None,
        }
    }
    let compared = txn.compare.first().map(|compare| &*compare.key);
    compared.or_else(|| txn.success.iter().find_map(key)).unwrap_or_default()
}

/// The first key that a transaction writes if its comparisons hold. The compared key is often only
/// a lock.
fn written_key(txn: &TxnRequest) -> Option<&[u8]> {
    txn.success.iter().find_map(|op| match op.request.as_ref()? {
        Op::RequestPut(put) => Some(&*put.key),
        Op::RequestDeleteRange(delete) => Some(&*delete.key),
        Op::RequestRange(_) | Op::RequestTxn(_) => None,
    })
}

#[async_trait]
impl Kv for KvService {
    async fn range(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<RangeResponse>, Status> {
        let mut read = self.0.admit_read(&request, request.get_ref().serializable)?;
        read.sampled = self.0.follow_range(&request);
        let request = request.into_inner();
        validate_range(&request).map_err(refusal)?;
        let response = self.0.read(&read, request).await?;
        self.count(|of| &of.ranges);
        Ok(response)
    }

    async fn range_stream(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<Parts>, Status> {
        let response = self.0.list(request).await?;
        self.count(|of| &of.ranges);
        Ok(response)
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        self.0.admit(request.metadata(), false)?;
        let origin = Origin::of(&request)?;
        let sampled = self.0.follow(&request, Call::Put, |put| &put.key);
        let request = request.into_inner();
        validate_put(&request, &self.0.limits).map_err(refusal)?;
        match self.0.apply(&origin, command::put(Revision::Next, &request)).await? {
            Reply::Put(mut response) => {
                sampled.confirm();
                sampled.succeed(true);
                self.count(|of| &of.puts);
                self.fill(&mut response.header);
                self.0.respond(response).await
            }
            _ => Err(mismatched(origin.id)),
        }
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        self.0.admit(request.metadata(), false)?;
        let origin = Origin::of(&request)?;
        let sampled = self.0.follow(&request, Call::Delete, |delete| &delete.key);
        let request = request.into_inner();
        validate_delete_range(&request, &self.0.limits).map_err(refusal)?;
        match self.0.apply(&origin, command::delete_range(Revision::Next, &request)).await? {
            Reply::DeleteRange(mut response) => {
                sampled.confirm();
                sampled.succeed(response.deleted > 0);
                self.count(|of| &of.deletes);
                self.fill(&mut response.header);
                self.0.respond(response).await
            }
            _ => Err(mismatched(origin.id)),
        }
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        if only_reads(request.get_ref()) {
            return self.read_txn(request).await;
        }
        self.0.admit(request.metadata(), false)?;
        let origin = Origin::of(&request)?;
        let sampled = self
            .0
            .follow(&request, Call::Txn, |txn| written_key(txn).unwrap_or_else(|| first_key(txn)));
        let request = request.into_inner();
        validate_txn(&request, &self.0.limits).map_err(refusal)?;
        let command = command::txn(Revision::Next, &request);
        let reply = match is_announcement(&request) {
            // Announcements are rare, so the futures of other transactions should not contain one.
            true => Box::pin(self.0.announce(&origin, command)).await?,
            false => self.0.apply(&origin, command).await?,
        };
        let Reply::Txn(mut response) = reply else { return Err(mismatched(origin.id)) };
        sampled.confirm();
        sampled.succeed(response.succeeded && written_key(&request).is_some());
        self.count(|of| &of.txns);
        count_operations(&response, &self.0.totals);
        self.fill(&mut response.header);
        self.0.respond(response).await
    }

    async fn compact(
        &self,
        request: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        self.0.admit(request.metadata(), false)?;
        let origin = Origin::of(&request)?;
        validate_compaction(request.get_ref(), &self.0.limits).map_err(refusal)?;
        match self.0.apply(&origin, command::compaction(request.get_ref())).await? {
            Reply::Compaction(mut response) => {
                if request.get_ref().physical && self.0.backend.writes_checkpoints() {
                    self.await_removal(request.get_ref().revision).await?;
                }
                self.fill(&mut response.header);
                Ok(Response::new(response))
            }
            _ => Err(mismatched(origin.id)),
        }
    }
}

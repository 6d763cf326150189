//! Evaluates the commands that change keys. Plain puts are an exception: the state machine applies
//! them directly.
//!
//! A transaction runs in three steps. First, all comparisons, including nested ones, are evaluated
//! on the state before the transaction. Then the chosen operations are checked, so that none can
//! fail halfway. Then the operations run, and each operation sees the changes of the previous ones.
//! Readers see no change until the revision is published.

use bytes::Bytes;
use conclave_api::{
    errors::EtcdError,
    etcdserverpb::{
        Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest,
        RangeResponse, RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
        response_op::Response,
    },
    mvccpb::KeyValue,
};
use conclave_consensus::mutant;
use parking_lot::RwLockWriteGuard;

use crate::{
    budget::{Budget, Need, Room},
    command::KvError,
    interval::Interval,
    leases::Ended,
    pages::{Query, View},
    range::{self, header},
    state::Shared,
};

/// Maximum number of keys that a command deletes before it releases the lock.
const DELETE_KEYS_MAX: usize = 256;
/// Maximum number of keys that a comparison reads per page.
const COMPARE_KEYS_MAX: usize = 1024;

pub(crate) struct Evaluation<'a> {
    shared: &'a Shared,
    /// The state before the command.
    before: View,
    /// The revision for the command's changes.
    revision: i64,
    /// The index of the next change within the revision.
    index: u32,
    /// Once the budget is closed, the evaluation skips all reads that only the answer needs.
    budget: Budget<'a>,
}

impl<'a> Evaluation<'a> {
    pub(crate) fn new(shared: &'a Shared, before: View, revision: i64, need: Need) -> Self {
        let budget = Budget::new(need, Room::Batch(&shared.replies));
        Self { shared, before, revision, index: 0, budget }
    }

    /// Begins a transaction that only reads, and that does not come from the log.
    pub(crate) fn of_read(shared: &'a Shared, view: View, room: Room<'a>) -> Self {
        let budget = Budget::new(Need::Client, room);
        Self { shared, before: view, revision: view.revision, index: 0, budget }
    }

    /// Completes the command and makes its changes readable. Returns the store's revision.
    pub(crate) fn publish(self) -> i64 {
        if self.index > 0 {
            self.shared.state.write().publish(self.revision);
        }
        self.now().revision
    }

    /// Like [`publish`](Self::publish), but returns `answer` if it is complete.
    pub(crate) fn finish<T>(self, answer: T) -> Result<T, KvError> {
        let is_complete = self.has_answer();
        let revision = self.publish();
        if is_complete { Ok(answer) } else { Err(KvError::AnswerNotKept { revision }) }
    }

    /// Whether the budget has sufficed for the answer so far.
    pub(crate) fn has_answer(&self) -> bool {
        self.budget.is_open()
    }

    /// The view for the command's next operation. It includes the changes of the previous
    /// operations.
    fn now(&self) -> View {
        View {
            revision: if self.index > 0 { self.revision } else { self.before.revision },
            ..self.before
        }
    }

    fn range(&mut self, request: &RangeRequest, view: View) -> Result<RangeResponse, KvError> {
        range::execute_within(self.shared, request, view, &mut self.budget)
    }

    fn check_put(&self, request: &PutRequest) -> Result<(), KvError> {
        if request.lease != 0 && !self.shared.state.read().leases.contains(request.lease) {
            return Err(EtcdError::LeaseNotFound.into());
        }
        if (request.ignore_value || request.ignore_lease)
            && self.shared.get(&request.key, &Query::keys(self.before))?.is_none()
        {
            return Err(EtcdError::KeyNotFound.into());
        }
        Ok(())
    }

    /// Executes a put. The response has a header even if the put is part of a transaction.
    pub(crate) fn put(&mut self, request: &PutRequest) -> Result<PutResponse, KvError> {
        self.check_put(request)?;
        self.checked_put(request)
    }

    fn checked_put(&mut self, request: &PutRequest) -> Result<PutResponse, KvError> {
        let PutRequest { key, value, lease, prev_kv, ignore_value, ignore_lease } = request;
        let wants_before = *prev_kv && self.has_answer();
        let before = if wants_before || *ignore_value || *ignore_lease {
            let values = wants_before || *ignore_value;
            self.shared.get(key, &Query { values, ..Query::keys(self.now()) })?
        } else {
            None
        };
        let kept = |ignored: bool| before.as_ref().filter(|_| ignored);
        let value: &[u8] = kept(*ignore_value).map_or(value, |before| &before.value);
        let lease = kept(*ignore_lease).map_or(*lease, |before| before.lease);
        self.shared.state.write().put(key, value, lease, self.revision, self.index);
        self.index += 1;
        let prev_kv = before.filter(|_| wants_before);
        self.budget.count_keys(prev_kv.as_slice().len());
        self.budget.count_contents(prev_kv.as_slice(), false);
        Ok(PutResponse { header: header(self.revision), prev_kv })
    }

    pub(crate) fn delete_range(
        &mut self,
        request: &DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, KvError> {
        let interval = Interval::new(&request.key, &request.range_end);
        let mut response = DeleteRangeResponse::default();
        if request.prev_kv && self.has_answer() {
            let (key, range_end) = (request.key.clone(), request.range_end.clone());
            let all = RangeRequest { key, range_end, ..RangeRequest::default() };
            response.prev_kvs = self.range(&all, self.now())?.kvs;
        }
        if interval.single().is_some() {
            let deleted = self.shared.state.write().delete(&request.key, self.revision, self.index);
            self.index += u32::from(deleted);
            response.deleted = i64::from(deleted);
        } else {
            let mut rest = Some(interval.clone());
            while let Some(part) = rest.take() {
                let mut state = self.shared.state.write();
                let (deleted, resume) =
                    state.delete_some(&part, self.revision, &mut self.index, DELETE_KEYS_MAX);
                RwLockWriteGuard::unlock_fair(state);
                response.deleted += deleted;
                rest = resume.map(|key| interval.rest(Bytes::from(key)));
            }
        }
        response.header = header(self.now().revision);
        Ok(response)
    }

    /// Deletes the keys of a lease that has ended, in key order.
    pub(crate) fn end(&mut self, lease: Ended) {
        let mut keys = lease.keys.into_iter().peekable();
        while keys.peek().is_some() {
            let mut state = self.shared.state.write();
            for key in keys.by_ref().take(DELETE_KEYS_MAX) {
                self.index += u32::from(state.delete(&key, self.revision, self.index));
            }
            RwLockWriteGuard::unlock_fair(state);
        }
    }

    pub(crate) fn txn(&mut self, request: &TxnRequest) -> Result<TxnResponse, KvError> {
        let succeeds = self.all_hold(request)?;
        let path = self.nested_path(request, succeeds)?;
        self.check(request, succeeds, &mut path.iter().copied())?;
        let mut response = self.run(request, succeeds, &mut path.into_iter())?;
        response.header = header(self.now().revision);
        Ok(response)
    }

    /// Evaluates the comparisons of `part`, this store's share of a [transaction across
    /// stores](crate::across). Returns whether the comparisons hold. Also returns two optional
    /// errors: the error that the success branch would cause, and the error that the failure branch
    /// would cause.
    pub(crate) fn judge(&self, part: &TxnRequest) -> Result<(bool, [Option<KvError>; 2]), KvError> {
        let error_of = |succeeds| {
            let path = self.nested_path(part, succeeds)?;
            match self.check(part, succeeds, &mut path.into_iter()) {
                Err(error @ KvError::Engine(_)) => Err(error),
                outcome => Ok(outcome.err()),
            }
        };
        Ok((self.all_hold(part)?, [error_of(true)?, error_of(false)?]))
    }

    /// Runs the success branch or the failure branch of `part`, this store's share of a
    /// transaction. Call this method only if [`judge`](Self::judge) has returned no error for that
    /// branch.
    pub(crate) fn branch(
        &mut self,
        part: &TxnRequest,
        succeeds: bool,
    ) -> Result<TxnResponse, KvError> {
        let path = self.nested_path(part, succeeds)?;
        let mut response = self.run(part, succeeds, &mut path.into_iter())?;
        response.header = header(self.now().revision);
        Ok(response)
    }

    /// Evaluates the comparisons of the transactions that are nested in one branch of `request`.
    /// Returns for each of these transactions whether its comparisons hold, in the order in which
    /// the transactions run.
    fn nested_path(&self, request: &TxnRequest, succeeds: bool) -> Result<Vec<bool>, KvError> {
        let mut path = Vec::new();
        for op in branch(request, succeeds) {
            if let Some(Request::RequestTxn(nested)) = &op.request {
                let holds = self.all_hold(nested)?;
                path.push(holds);
                path.extend(self.nested_path(nested, holds)?);
            }
        }
        Ok(path)
    }

    fn all_hold(&self, request: &TxnRequest) -> Result<bool, KvError> {
        for compare in &request.compare {
            if !self.holds(compare)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Checks the chosen operations for errors before any of them runs.
    fn check(
        &self,
        request: &TxnRequest,
        succeeds: bool,
        path: &mut dyn Iterator<Item = bool>,
    ) -> Result<(), KvError> {
        for op in branch(request, succeeds) {
            match &op.request {
                Some(Request::RequestRange(range)) => self.check_range(range)?,
                Some(Request::RequestPut(put)) => self.check_put(put)?,
                Some(Request::RequestTxn(nested)) => {
                    self.check(nested, path.next() == Some(true), path)?
                }
                Some(Request::RequestDeleteRange(_)) | None => {}
            }
        }
        Ok(())
    }

    fn check_range(&self, range: &RangeRequest) -> Result<(), KvError> {
        if range.revision > self.before.revision {
            return Err(EtcdError::FutureRev.into());
        }
        if range.revision != 0 && range.revision < self.shared.state.read().compacted {
            return Err(EtcdError::Compacted.into());
        }
        Ok(())
    }

    fn run(
        &mut self,
        request: &TxnRequest,
        succeeded: bool,
        path: &mut dyn Iterator<Item = bool>,
    ) -> Result<TxnResponse, KvError> {
        let ops = branch(request, succeeded);
        let mut responses = Vec::with_capacity(if self.has_answer() { ops.len() } else { 0 });
        for op in ops {
            self.budget.begin_operation();
            let response = match &op.request {
                Some(Request::RequestRange(_)) if !self.has_answer() => None,
                Some(Request::RequestRange(range)) => {
                    let view = if mutant!(PutInvisibleToRange) { self.before } else { self.now() };
                    Some(Response::ResponseRange(self.range(range, view)?))
                }
                Some(Request::RequestPut(put)) => {
                    Some(Response::ResponsePut(self.checked_put(put)?))
                }
                Some(Request::RequestDeleteRange(delete)) => {
                    Some(Response::ResponseDeleteRange(self.delete_range(delete)?))
                }
                Some(Request::RequestTxn(nested)) => Some(Response::ResponseTxn(self.run(
                    nested,
                    path.next() == Some(true),
                    path,
                )?)),
                None => None,
            };
            if self.has_answer() {
                responses.push(ResponseOp { response });
            }
        }
        // The header of a nested response is empty, as in etcd.
        Ok(TxnResponse { header: Some(ResponseHeader::default()), succeeded, responses })
    }

    fn holds(&self, compare: &Compare) -> Result<bool, KvError> {
        let interval = Interval::new(&compare.key, &compare.range_end);
        let by_value = compare.target() == CompareTarget::Value;
        let query = Query { values: by_value, ..Query::keys(self.before) };
        if let Some(key) = interval.single() {
            return Ok(match self.shared.get(key, &query)? {
                Some(kv) => relates(compare, &kv),
                None => !by_value && relates(compare, &KeyValue::default()),
            });
        }
        let mut any = false;
        let mut rest = Some(interval.clone());
        while let Some(part) = rest.take() {
            let page = self.shared.page(&part, &query, COMPARE_KEYS_MAX)?;
            any |= !page.kvs.is_empty();
            if !page.kvs.iter().all(|kv| relates(compare, kv)) {
                return Ok(false);
            }
            rest = page.resume.map(|key| interval.rest(key));
        }
        // If no key exists in the range, a comparison of the value fails. Other comparisons use
        // zero for the revisions, the version and the lease.
        Ok(any || (!by_value && relates(compare, &KeyValue::default())))
    }
}

fn branch(request: &TxnRequest, succeeded: bool) -> &[RequestOp] {
    if succeeded { &request.success } else { &request.failure }
}

/// Whether a key satisfies a comparison. The comparison's *target* says which field of the key is
/// compared. If the operand's type does not match the target, zero or an empty value replaces the
/// operand.
fn relates(compare: &Compare, kv: &KeyValue) -> bool {
    let given = compare.target_union.as_ref();
    let order = match (CompareTarget::try_from(compare.target), given) {
        (Ok(CompareTarget::Version), Some(TargetUnion::Version(given))) => kv.version.cmp(given),
        (Ok(CompareTarget::Version), _) => kv.version.cmp(&0),
        (Ok(CompareTarget::Create), Some(TargetUnion::CreateRevision(given))) => {
            kv.create_revision.cmp(given)
        }
        (Ok(CompareTarget::Create), _) => kv.create_revision.cmp(&0),
        (Ok(CompareTarget::Mod), Some(TargetUnion::ModRevision(given))) => {
            kv.mod_revision.cmp(given)
        }
        (Ok(CompareTarget::Mod), _) => kv.mod_revision.cmp(&0),
        (Ok(CompareTarget::Value), Some(TargetUnion::Value(given))) => kv.value.cmp(given),
        (Ok(CompareTarget::Value), _) => kv.value.as_ref().cmp(&[]),
        (Ok(CompareTarget::Lease), Some(TargetUnion::Lease(given))) => kv.lease.cmp(given),
        (Ok(CompareTarget::Lease), _) => kv.lease.cmp(&0),
        // An unknown target comes from a later version of the API. Treat the compared values as
        // equal.
        (Err(_), _) => std::cmp::Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Ok(CompareResult::Greater) => order.is_gt(),
        Ok(CompareResult::Less) => order.is_lt(),
        // As in etcd, a comparison with an unknown relation is always true.
        Err(_) => true,
    }
}

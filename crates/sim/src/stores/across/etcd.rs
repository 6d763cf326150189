//! Builds the requests of the simulated clients, and reads the responses. Every key and every value
//! is a text.

use std::collections::BTreeMap;

use bytes::Bytes;
use conclave_api::{
    etcdserverpb::{
        Compare, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
        compare::{CompareTarget, TargetUnion},
        request_op::Request,
        response_op::Response,
    },
    mvccpb::KeyValue,
};
use conclave_consensus::GroupId;
use conclave_kv::command;

pub(super) fn put(key: &str, value: i64) -> PutRequest {
    PutRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: value.to_string().into(),
        ..PutRequest::default()
    }
}

/// Reads one key.
pub(super) fn get(key: &str) -> RangeRequest {
    RangeRequest { key: Bytes::copy_from_slice(key.as_bytes()), ..RangeRequest::default() }
}

/// Reads all keys with a prefix. The prefix ends with `/`.
pub(super) fn list(prefix: &str) -> RangeRequest {
    let end = prefix.trim_end_matches('/').to_owned() + "0";
    RangeRequest { range_end: end.into(), ..get(prefix) }
}

/// The condition that a key has this value. If `value` is `None`, the condition is that the key
/// does not exist.
pub(super) fn is(key: &str, value: Option<i64>) -> Compare {
    let (target, union) = match value {
        Some(value) => (CompareTarget::Value, TargetUnion::Value(value.to_string().into())),
        None => (CompareTarget::Create, TargetUnion::CreateRevision(0)),
    };
    let key = Bytes::copy_from_slice(key.as_bytes());
    Compare { target: target.into(), key, target_union: Some(union), ..Compare::default() }
}

pub(super) fn grant(id: i64, ttl_seconds: i64) -> Bytes {
    command::lease_grant(&LeaseGrantRequest { id, ttl: ttl_seconds })
}

/// The number in a value.
pub(super) fn number(kv: &KeyValue) -> i64 {
    std::str::from_utf8(&kv.value).ok().and_then(|text| text.parse().ok()).unwrap_or(i64::MIN)
}

/// The keys in the result of the range operation at index `at`.
pub(super) fn found(response: &TxnResponse, at: usize) -> &[KeyValue] {
    match response.responses.get(at).and_then(|op| op.response.as_ref()) {
        Some(Response::ResponseRange(range)) => &range.kvs,
        _ => &[],
    }
}

/// The parts of a transaction that is being built.
#[derive(Debug, Default)]
pub(super) struct Parts(BTreeMap<GroupId, TxnRequest>);

/// The position of a range's result: `(index of the part, index of the operation in the part)`.
pub(super) type ResultIndex = (usize, usize);

impl Parts {
    pub(super) fn part(&mut self, group: GroupId) -> &mut TxnRequest {
        self.0.entry(group).or_default()
    }

    pub(super) fn compare(&mut self, group: GroupId, compare: Compare) {
        self.part(group).compare.push(compare);
    }

    pub(super) fn put(&mut self, group: GroupId, put: PutRequest) {
        self.part(group).success.push(RequestOp { request: Some(Request::RequestPut(put)) });
    }

    /// Adds a read that runs only if the conditions hold. Returns the store and the index of the
    /// operation.
    pub(super) fn read(&mut self, group: GroupId, range: RangeRequest) -> (GroupId, usize) {
        let ops = &mut self.part(group).success;
        ops.push(RequestOp { request: Some(Request::RequestRange(range)) });
        (group, ops.len() - 1)
    }

    /// Adds a read that runs only if the conditions do not hold.
    pub(super) fn read_otherwise(
        &mut self,
        group: GroupId,
        range: RangeRequest,
    ) -> (GroupId, usize) {
        let ops = &mut self.part(group).failure;
        ops.push(RequestOp { request: Some(Request::RequestRange(range)) });
        (group, ops.len() - 1)
    }

    /// In each part, moves the `success` operations into a nested transaction.
    pub(super) fn nest(&mut self) {
        for part in self.0.values_mut() {
            let success = std::mem::take(&mut part.success);
            let nested = TxnRequest { success, ..TxnRequest::default() };
            part.success = vec![RequestOp { request: Some(Request::RequestTxn(nested)) }];
        }
    }

    /// Returns the positions at which the responses will contain the results of `reads`.
    pub(super) fn places(&self, reads: &[(GroupId, usize)]) -> Vec<ResultIndex> {
        let part = |group| self.0.keys().position(|of| *of == group).unwrap_or_default();
        reads.iter().map(|(group, op)| (part(*group), *op)).collect()
    }

    pub(super) fn into_parts(self) -> Vec<(GroupId, TxnRequest)> {
        self.0.into_iter().collect()
    }
}

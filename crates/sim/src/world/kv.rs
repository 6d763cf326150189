//! Translates between the actions of the simulated clients and the requests of the key-value state
//! machine.

use bytes::Bytes;
use conclave_api::{
    errors::EtcdError,
    etcdserverpb::{
        AlarmType, CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest,
        LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp, ResponseHeader, TxnRequest,
        compare, request_op, response_op,
    },
    mvccpb::KeyValue,
};
use conclave_kv::{
    KvError, Reader, Reply, alarms,
    command::{self, Revision},
    feature::Feature,
    queue,
};

use crate::history::{
    Action, Alarm, Answer, Key, Seen, Then, key_bytes, key_of, value_bytes, value_of,
};

/// Converts a client's request to a command for the consensus log. `None` if the client sends no
/// command for this request.
pub(crate) fn encode(action: &Action) -> Option<Bytes> {
    Some(match action {
        Action::Put { key, value } => command::put(Revision::Next, &put(*key, *value)),
        Action::Delete { from, to } => {
            let request = DeleteRangeRequest {
                key: key_bytes(*from).into(),
                range_end: key_bytes(*to).into(),
                prev_kv: true,
            };
            command::delete_range(Revision::Next, &request)
        }
        Action::Swap { key, expect, value } => {
            let (target, target_union) = match expect {
                Some(expect) => (
                    compare::CompareTarget::Value,
                    compare::TargetUnion::Value(value_bytes(*expect).into()),
                ),
                None => (compare::CompareTarget::Create, compare::TargetUnion::CreateRevision(0)),
            };
            let compare = Compare {
                result: compare::CompareResult::Equal.into(),
                target: target.into(),
                key: key_bytes(*key).into(),
                target_union: Some(target_union),
                ..Compare::default()
            };
            let request = TxnRequest {
                compare: vec![compare],
                success: vec![operation(request_op::Request::RequestPut(put(*key, *value)))],
                failure: vec![operation(request_op::Request::RequestRange(range(*key, key + 1)))],
            };
            command::txn(Revision::Next, &request)
        }
        Action::PutAll { keys, value } => {
            let puts = keys
                .iter()
                .map(|key| operation(request_op::Request::RequestPut(put(*key, *value))));
            let request = TxnRequest { success: puts.collect(), ..TxnRequest::default() };
            command::txn(Revision::Next, &request)
        }
        Action::Compact { revision } => {
            command::compaction(&CompactionRequest { revision: *revision, physical: false })
        }
        Action::Guarded { key, created, then } => {
            let own: Bytes = key_bytes(*key).into();
            let put = |request| operation(request_op::Request::RequestPut(request));
            let success = match then {
                Then::Hold { value, lease } => {
                    vec![put(PutRequest { lease: *lease, ..self::put(*key, *value) })]
                }
                Then::Leave => queue::deletion(own.clone(), *created).success,
                Then::Write { key, value } => {
                    let read = operation(request_op::Request::RequestRange(range(*key, key + 1)));
                    vec![put(self::put(*key, *value)), read]
                }
            };
            let request = TxnRequest {
                compare: vec![queue::created_at(own, *created)],
                success,
                failure: vec![operation(request_op::Request::RequestRange(range(*key, key + 1)))],
            };
            command::txn(Revision::Next, &request)
        }
        Action::Grant { lease, ttl_seconds } => {
            command::lease_grant(&LeaseGrantRequest { id: *lease, ttl: *ttl_seconds })
        }
        Action::Revoke { lease } => {
            command::lease_revoke(Revision::Next, &LeaseRevokeRequest { id: *lease })
        }
        Action::AllowAlarms => command::raise_feature_level(Feature::Alarms.level()),
        Action::ChangeAlarm { alarm, member, by_quota, ends } => {
            let kind = match alarm {
                Alarm::NoSpace => AlarmType::Nospace,
                Alarm::Corrupt => AlarmType::Corrupt,
            };
            let (member, by_quota) = (*member, *by_quota);
            let kind = kind.into();
            let alarm = alarms::Alarm { member, kind, by_quota, ..alarms::Alarm::default() };
            if *ends { command::end_alarm(&alarm) } else { command::raise_alarm(&alarm) }
        }
        // Reads need no command. The lease keeper itself encodes the commands for `Expire` and
        // `Remaining`.
        Action::Read { .. }
        | Action::ReadAt { .. }
        | Action::ReadWith { .. }
        | Action::Expire { .. }
        | Action::Remaining => return None,
    })
}

/// The request that ends an alarm.
pub(crate) fn ended(alarm: &alarms::Alarm) -> Action {
    let alarms::Alarm { member, by_quota, .. } = *alarm;
    let alarm = match alarm.kind() {
        AlarmType::Corrupt => Alarm::Corrupt,
        AlarmType::Nospace | AlarmType::None => Alarm::NoSpace,
    };
    Action::ChangeAlarm { alarm, member, by_quota, ends: true }
}

/// A request to read the keys `from..to`.
fn range(from: Key, to: Key) -> RangeRequest {
    RangeRequest {
        key: key_bytes(from).into(),
        range_end: key_bytes(to).into(),
        ..RangeRequest::default()
    }
}

fn put(key: Key, value: u64) -> PutRequest {
    PutRequest {
        key: key_bytes(key).into(),
        value: value_bytes(value).into(),
        ..PutRequest::default()
    }
}

fn operation(request: request_op::Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

/// Converts the reply of the state machine to the client's answer.
///
/// # Errors
/// If the reply is an unexpected error or contains a damaged value.
pub(crate) fn decode(request: &Action, reply: Bytes) -> Result<Answer, String> {
    let refused = Answer { revision: 0, done: false, seen: Vec::new() };
    let can_be_refused = matches!(
        request,
        Action::ChangeAlarm { .. }
            | Action::Compact { .. }
            | Action::Guarded { .. }
            | Action::Grant { .. }
            | Action::Revoke { .. }
    );
    let reply = match Reply::decode(reply) {
        Err(KvError::Etcd(EtcdError::NoSpace | EtcdError::Corrupt)) => return Ok(refused),
        Err(KvError::Etcd(_)) if can_be_refused => return Ok(refused),
        Err(error) => return Err(format!("{request:?} was answered with the error {error}")),
        Ok(reply) => reply,
    };
    let answer = |header: Option<ResponseHeader>, done, seen| {
        Ok(Answer { revision: header.unwrap_or_default().revision, done, seen })
    };
    match reply {
        Reply::Put(response) => answer(response.header, true, Vec::new()),
        Reply::Compaction(response) => answer(response.header, true, Vec::new()),
        Reply::DeleteRange(response) => {
            let seen = all_seen(&response.prev_kvs)?;
            if seen.len() as i64 != response.deleted {
                return Err(format!("{} deleted, {} shown", response.deleted, seen.len()));
            }
            answer(response.header, true, seen)
        }
        Reply::Txn(response) => {
            let mut found = Vec::new();
            for operation in &response.responses {
                if let Some(response_op::Response::ResponseRange(range)) = &operation.response {
                    found.extend(all_seen(&range.kvs)?);
                }
            }
            answer(response.header, response.succeeded, found)
        }
        // A request that raises or ends an alarm gets an answer without a header.
        Reply::Registry => answer(None, true, Vec::new()),
        Reply::LeaseGrant(response) => answer(response.header, true, Vec::new()),
        Reply::LeaseRevoke(response) => answer(response.header, true, Vec::new()),
        Reply::LeaseCheckpoint(response) => answer(response.header, true, Vec::new()),
    }
}

/// Reads the keys `from..to` at a revision, where 0 means the newest revision. If the revision is
/// compacted, the answer has `done` set to false.
///
/// # Errors
/// If the read fails for another reason, or returns a damaged value.
pub(crate) fn read(reader: &Reader, from: Key, to: Key, revision: i64) -> Result<Answer, String> {
    match reader.range(&RangeRequest { revision, ..range(from, to) }) {
        Ok(response) => {
            let revision = response.header.unwrap_or_default().revision;
            Ok(Answer { revision, done: true, seen: all_seen(&response.kvs)? })
        }
        Err(KvError::Etcd(EtcdError::Compacted)) if revision > 0 => {
            Ok(Answer { revision: reader.revision(), done: false, seen: Vec::new() })
        }
        Err(error) => Err(error.to_string()),
    }
}

fn all_seen(kvs: &[KeyValue]) -> Result<Vec<Seen>, String> {
    kvs.iter().map(seen).collect()
}

/// Converts a key-value pair of the store to the form that the simulated clients use.
///
/// # Errors
/// If the value is damaged.
pub(crate) fn seen(kv: &KeyValue) -> Result<Seen, String> {
    let key = key_of(&kv.key).ok_or_else(|| format!("no key of ours: {:?}", kv.key))?;
    let value = value_of(&kv.value).ok_or_else(|| format!("key {key} holds a mangled value"))?;
    let (modified, created, version) = (kv.mod_revision, kv.create_revision, kv.version);
    Ok(Seen { key, value, modified, created, version })
}

//! Tests requests with a request id. A retry with the same id gets the same answer as the first
//! attempt.

use std::time::Duration;

use conclave_api::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
    RangeRequest, RequestOp, TxnRequest, request_op,
};
use conclave_api::v3electionpb::election_client::ElectionClient;
use conclave_api::v3electionpb::{CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest};
use conclave_api::v3lockpb::lock_client::LockClient;
use conclave_api::v3lockpb::{LockRequest, UnlockRequest};
use conclave_backend::ProposeError;
use expect_test::expect;
use tonic::{Request, metadata::AsciiMetadataValue};

use crate::backend::{Fault, lines, start, told};
use crate::requests::get;

pub(crate) const CLIENT: &str = "0123456789abcdef0123456789abcdef";

pub(crate) fn named<T>(id: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().append("conclave-request-id", AsciiMetadataValue::try_from(id).unwrap());
    request
}

fn put(value: &str) -> PutRequest {
    PutRequest {
        key: "k".into(),
        value: value.to_owned().into(),
        prev_kv: true,
        ..PutRequest::default()
    }
}

fn deletion() -> DeleteRangeRequest {
    DeleteRangeRequest { key: "k".into(), ..DeleteRangeRequest::default() }
}

fn txn(value: &str) -> TxnRequest {
    let ops =
        [request_op::Request::RequestRange(get("k")), request_op::Request::RequestPut(put(value))];
    let success = ops.map(|request| RequestOp { request: Some(request) }).to_vec();
    TxnRequest { success, ..TxnRequest::default() }
}

#[testbed::test]
async fn a_repeated_request_gets_the_first_answer() {
    let running = start(|_| {});
    let mut kv = running.kv();
    let id = |sequence: u64| format!("{CLIENT}-{sequence}");
    let first = kv.put(named(&id(1), put("1"))).await.unwrap().into_inner();
    assert_eq!(kv.put(named(&id(1), put("2"))).await.unwrap().into_inner(), first);
    let first = kv.txn(named(&id(2), txn("3"))).await.unwrap().into_inner();
    // If the server knows that a command was dropped, it proposes the command again with the same
    // request id.
    running.fake.fail(Fault::Propose(ProposeError::Dropped));
    assert_eq!(kv.txn(named(&id(2), txn("4"))).await.unwrap().into_inner(), first);
    let first = kv.delete_range(named(&id(3), deletion())).await.unwrap().into_inner();
    kv.put(put("5")).await.unwrap();
    assert_eq!(kv.delete_range(named(&id(3), deletion())).await.unwrap().into_inner(), first);
    let compaction = CompactionRequest { revision: 4, physical: false };
    let first = kv.compact(named(&id(4), compaction)).await.unwrap().into_inner();
    kv.put(put("6")).await.unwrap();
    assert_eq!(kv.compact(named(&id(4), compaction)).await.unwrap().into_inner(), first);
    let response =
        kv.range(named("invalid, but reads ignore the id", get("k"))).await.unwrap().into_inner();
    assert_eq!((&response.kvs[0].value[..], response.header.unwrap().revision), (&b"6"[..], 6));
    running.server.shutdown().await;
}

/// A client revokes a lease, and grants a new lease with the same lease id. A retry of the
/// revocation must not end the new lease.
#[testbed::test]
async fn a_repeated_revocation_does_not_end_a_new_lease_with_the_same_id() {
    let running = start(|_| {});
    let mut leases = running.leases();
    let id = |sequence: u64| format!("{CLIENT}-{sequence}");
    let grant = LeaseGrantRequest { ttl: 60, id: 7 };
    let granted = leases.lease_grant(named(&id(1), grant)).await.unwrap().into_inner();
    assert_eq!(leases.lease_grant(named(&id(1), grant)).await.unwrap().into_inner(), granted);
    let revoke = LeaseRevokeRequest { id: 7 };
    let revoked = leases.lease_revoke(named(&id(2), revoke)).await.unwrap().into_inner();
    leases.lease_grant(grant).await.unwrap();
    assert_eq!(leases.lease_revoke(named(&id(2), revoke)).await.unwrap().into_inner(), revoked);
    leases.lease_revoke(revoke).await.unwrap();
    running.server.shutdown().await;
}

/// Waits at most ten seconds for an answer. If the server treated a retry as a new request, the
/// retry would wait forever.
async fn soon<T>(answer: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(10), answer)
        .await
        .expect("the repeated call gets an answer")
}

/// If the server treated the retry as a new request, the retry would wait for the lock that the
/// first call already owns.
#[testbed::test]
async fn a_repeated_lock_without_a_lease_returns_the_first_lock() {
    let running = start(|_| {});
    let mut locks = LockClient::new(running.channel());
    let id = |sequence: u64| format!("{CLIENT}-{sequence}");
    let lock = |sequence| named(&id(sequence), LockRequest { name: "name".into(), lease: 0 });
    let token =
        |answer: &tonic::Response<_>| answer.metadata().get("conclave-fencing-token").cloned();
    let first = locks.lock(lock(1)).await.unwrap();
    let again = soon(locks.lock(lock(1))).await.unwrap();
    assert_eq!((token(&first), &first.get_ref().key), (token(&again), &again.get_ref().key));
    // While this call waits for the lock, the client cancels the call. A retry of the call gets the
    // lock after the unlock below.
    let waiting = tokio::time::timeout(Duration::from_millis(50), locks.lock(lock(2)));
    assert!(waiting.await.is_err());
    let mut others = locks.clone();
    let request = lock(2);
    let again = tokio::spawn(async move { others.lock(request).await });
    let unlock = || named(&id(3), UnlockRequest { key: first.get_ref().key.clone() });
    let unlocked = locks.unlock(unlock()).await.unwrap().into_inner();
    let second = again.await.unwrap().unwrap().into_inner();
    assert_ne!(second.key, first.get_ref().key);
    // After the unlock, the test creates the same key again. A retry of the unlock must not delete
    // the new key.
    running
        .kv()
        .put(PutRequest { key: first.get_ref().key.clone(), ..PutRequest::default() })
        .await
        .unwrap();
    assert_eq!(locks.unlock(unlock()).await.unwrap().into_inner(), unlocked);
    let found = RangeRequest { key: first.into_inner().key, ..RangeRequest::default() };
    assert_eq!(running.kv().range(found).await.unwrap().into_inner().count, 1);
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_late_repetition_does_not_replace_a_newer_proclamation() {
    let running = start(|_| {});
    let mut elections = ElectionClient::new(running.channel());
    let id = |sequence: u64| format!("{CLIENT}-{sequence}");
    let campaign =
        |value: &'static str| CampaignRequest { name: "e".into(), lease: 0, value: value.into() };
    let elected = elections.campaign(named(&id(1), campaign("a"))).await.unwrap().into_inner();
    let again = soon(elections.campaign(named(&id(1), campaign("a")))).await.unwrap().into_inner();
    assert_eq!(again.leader, elected.leader);
    let proclaim = |value: &'static str| ProclaimRequest {
        leader: elected.leader.clone(),
        value: value.into(),
    };
    let first = elections.proclaim(named(&id(2), proclaim("b"))).await.unwrap().into_inner();
    elections.proclaim(named(&id(3), proclaim("c"))).await.unwrap();
    assert_eq!(elections.proclaim(named(&id(2), proclaim("b"))).await.unwrap().into_inner(), first);
    soon(elections.campaign(named(&id(1), campaign("a")))).await.unwrap();
    let leader = elections
        .leader(LeaderRequest { name: "e".into() })
        .await
        .unwrap()
        .into_inner()
        .kv
        .unwrap();
    assert_eq!(&leader.value[..], b"c");
    let resign = || named(&id(4), ResignRequest { leader: elected.leader.clone() });
    let resigned = elections.resign(resign()).await.unwrap().into_inner();
    running.kv().put(put("elsewhere")).await.unwrap();
    assert_eq!(elections.resign(resign()).await.unwrap().into_inner(), resigned);
    running.server.shutdown().await;
}

#[testbed::test]
async fn invalid_ids_are_refused() {
    let running = start(|_| {});
    let mut kv = running.kv();
    let mut replies = Vec::new();
    for id in ["", "7", &format!("{CLIENT}0-7"), &format!("{CLIENT}-18446744073709551616")] {
        replies.push(told(kv.put(named(id, put("1"))).await));
    }
    let mut twice = named(&format!("{CLIENT}-1"), deletion());
    twice.metadata_mut().append("conclave-request-id", AsciiMetadataValue::from_static("7"));
    replies.push(told(kv.delete_range(twice).await));
    assert_eq!(kv.range(get("k")).await.unwrap().into_inner().header.unwrap().revision, 1);
    for sequence in 100..165 {
        kv.put(named(&format!("{CLIENT}-{sequence}"), put("1"))).await.unwrap();
    }
    replies.push(told(kv.put(named(&format!("{CLIENT}-100"), put("2"))).await));
    replies.push(told(kv.txn(named(&format!("{CLIENT}-101"), txn("2"))).await));
    kv.put(put(&"x".repeat(5000))).await.unwrap();
    kv.put(named(&format!("{CLIENT}-165"), put("2"))).await.unwrap();
    replies.push(told(kv.put(named(&format!("{CLIENT}-165"), put("2"))).await));
    expect![[r#"
        InvalidArgument: conclave-request-id: a request id is 32 hexadecimal digits, a hyphen and a decimal number below 2^64
        InvalidArgument: conclave-request-id: a request id is 32 hexadecimal digits, a hyphen and a decimal number below 2^64
        InvalidArgument: conclave-request-id: a request id is 32 hexadecimal digits, a hyphen and a decimal number below 2^64
        InvalidArgument: conclave-request-id: a request id is 32 hexadecimal digits, a hyphen and a decimal number below 2^64
        InvalidArgument: conclave-request-id: given more than once
        FailedPrecondition: etcdserver: request is older than the outcomes kept for this client
        InvalidArgument: 0123456789abcdef0123456789abcdef-101 is the id of a request of another kind
        AlreadyExists: etcdserver: request was applied at revision 68, but its answer was too large to keep
    "#]].assert_eq(&lines(replies));
    assert_eq!(kv.range(get("k")).await.unwrap().into_inner().header.unwrap().revision, 68);
    running.server.shutdown().await;
}

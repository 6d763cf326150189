//! Tests two cases: the member's own disk is almost full, or the disks of other members are almost
//! full.

use std::sync::atomic::Ordering;

use conclave_api::etcdserverpb::maintenance_client::MaintenanceClient;
use conclave_api::etcdserverpb::request_op::Request;
use conclave_api::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
    RangeRequest, RequestOp, StatusRequest, TxnRequest,
};
use conclave_backend::{Backend as _, Room};
use expect_test::expect;

use crate::backend::{Running, lines, start, told};
use crate::http_client::ask;
use crate::retries::{CLIENT, named};

fn txn(request: Request) -> TxnRequest {
    TxnRequest { success: vec![RequestOp { request: Some(request) }], ..TxnRequest::default() }
}

/// Sends one request of each kind, and returns the outcomes.
async fn outcomes(running: &Running, lease: i64) -> String {
    let (mut kv, mut leases) = (running.kv(), running.leases());
    let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
    let range = RangeRequest { key: "k".into(), ..RangeRequest::default() };
    let delete = DeleteRangeRequest { key: "k".into(), ..DeleteRangeRequest::default() };
    let revision = running.fake.reader().revision();
    let compaction = CompactionRequest { revision, ..CompactionRequest::default() };
    lines([
        format!("put: {}", told(kv.put(put.clone()).await)),
        format!("txn with a put: {}", told(kv.txn(txn(Request::RequestPut(put))).await)),
        format!("grant: {}", told(leases.lease_grant(LeaseGrantRequest { id: 9, ttl: 60 }).await)),
        format!("range: {}", told(kv.range(range).await)),
        format!("delete: {}", told(kv.delete_range(delete.clone()).await)),
        format!(
            "txn with a delete: {}",
            told(kv.txn(txn(Request::RequestDeleteRange(delete))).await)
        ),
        format!("revoke: {}", told(leases.lease_revoke(LeaseRevokeRequest { id: lease }).await)),
        format!("compact: {}", told(kv.compact(compaction).await)),
    ])
}

#[testbed::test]
async fn a_full_disk_refuses_only_what_needs_space() {
    let running = start(|_| {});
    let put = PutRequest { key: "k".into(), ..PutRequest::default() };
    for lease in [1, 2] {
        running.grant(lease).await;
        running.kv().put(put.clone()).await.unwrap();
    }
    *running.fake.room.lock().unwrap() = Room::Reserve;
    expect![[r#"
        put: ResourceExhausted: etcdserver: no space left on the member's disk
        txn with a put: ResourceExhausted: etcdserver: no space left on the member's disk
        grant: ResourceExhausted: etcdserver: no space left on the member's disk
        range: ok
        delete: ok
        txn with a delete: ok
        revoke: ok
        compact: ok
    "#]]
    .assert_eq(&outcomes(&running, 1).await);
    // A request with a request id gets `Unavailable` instead of `ResourceExhausted`, because its
    // outcome is unknown. The request may be a retry, and this member may already have applied the
    // first attempt.
    assert_eq!(
        told(running.kv().put(named(&format!("{CLIENT}-1"), put.clone())).await),
        "Unavailable: etcdserver: no space left on the member's disk"
    );
    let mut maintenance = MaintenanceClient::new(running.channel());
    let status = maintenance.status(StatusRequest::default()).await.unwrap().into_inner();
    assert_eq!(status.errors, ["etcdserver: no space left on the member's disk"]);
    let address = running.server.client_addr();
    assert!(ask(address, "GET", "/metrics").await.contains("\nconclave_disk_full 1\n"));

    *running.fake.room.lock().unwrap() = Room::None;
    let outcomes = outcomes(&running, 2).await;
    assert_eq!(outcomes.matches("no space left").count(), 7, "{outcomes}");

    *running.fake.room.lock().unwrap() = Room::Enough;
    assert_eq!(told(running.kv().put(put).await), "ok");
    assert!(ask(address, "GET", "/metrics").await.contains("\nconclave_disk_full 0\n"));
}

#[testbed::test]
async fn a_member_with_space_refuses_data_if_too_few_others_have_space() {
    let running = start(|_| {});
    running.grant(1).await;
    running.fake.others_are_full.store(true, Ordering::SeqCst);
    expect![[r#"
        put: ResourceExhausted: etcdserver: no space left on the disks of other members
        txn with a put: ResourceExhausted: etcdserver: no space left on the disks of other members
        grant: ResourceExhausted: etcdserver: no space left on the disks of other members
        range: ok
        delete: ok
        txn with a delete: ok
        revoke: ok
        compact: ok
    "#]]
    .assert_eq(&outcomes(&running, 1).await);
}

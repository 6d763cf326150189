//! Tests the lists of leases, locks, elections and watches.

use std::time::UNIX_EPOCH;

use conclave_api::etcdserverpb::watch_client::WatchClient;
use conclave_api::etcdserverpb::watch_request::RequestUnion;
use conclave_api::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
    WatchCreateRequest, WatchRequest,
};
use conclave_api::v3electionpb::CampaignRequest;
use conclave_api::v3electionpb::election_client::ElectionClient;
use conclave_api::v3lockpb::LockRequest;
use conclave_api::v3lockpb::lock_client::LockClient;
use futures::channel::mpsc::unbounded;
use serde_json::json;
use testbed::eventually;

use super::{ask, column, pages};
use crate::backend::start;
use crate::gateway::{Http, base64};

#[testbed::test]
async fn a_lease_shows_its_times_and_the_keys_that_its_end_deletes() {
    let running = start(|_| {});
    for id in [5, 7, 9] {
        running.grant(id).await;
    }
    for key in ["b", "a", "c"] {
        let put = PutRequest { key: key.into(), lease: 7, ..PutRequest::default() };
        running.kv().put(put).await.unwrap();
    }
    running.fake.pass(20);
    let mut found = ask(&running, "leases", json!({"id": "7", "keys_limit": 2})).await;
    found["leases"][0].as_object_mut().unwrap().remove("client");
    let keys = [base64("a"), base64("b")];
    let lease =
        json!({"id": "7", "granted_ttl": "60", "ttl": "40", "key_count": "3", "keys": keys});
    assert_eq!(found, json!({"leases": [lease], "count": "3"}));
    assert_eq!(ask(&running, "leases", json!({"id": "8"})).await, json!({"count": "3"}));
    let all = pages(&running, "leases", "leases", json!({"limit": 2})).await;
    assert_eq!(column(&all, "id"), ["5", "7", "9"]);
    running.server.shutdown().await;
}

#[testbed::test]
async fn locks_and_elections_show_their_owners_and_waiters() {
    let running = start(|_| {});
    let mut tasks = Vec::new();
    // Create the keys in an order that differs from their alphabetical order.
    for lease in [0x13, 0x12, 0x11] {
        running.grant(lease).await;
        let mut client = LockClient::new(running.channel());
        let waiting = async |count: u64| {
            let found = ask(&running, "locks", json!({"waiting_limit": 9})).await;
            found["locks"][0]["waiting_count"].as_u64().unwrap_or_default() == count
        };
        let request = LockRequest { name: "jobs/a".into(), lease };
        if lease == 0x13 {
            client.lock(request).await.unwrap();
        } else {
            tasks.push(tokio::spawn(async move { client.lock(request).await }));
            eventually(async || waiting(u64::from(0x13 - lease as u8)).await).await;
        }
    }
    let mut election = ElectionClient::new(running.channel());
    let name = bytes::Bytes::from("leader");
    running.grant(0x20).await;
    let campaign = CampaignRequest { name, lease: 0x20, value: "host-1".into() };
    election.campaign(campaign).await.unwrap();
    // This key belongs to a lease, but is not in the queue of any lock or election.
    let put = PutRequest { key: "jobs/b/x".into(), lease: 0x11, ..PutRequest::default() };
    running.kv().put(put).await.unwrap();

    let all = pages(&running, "locks", "locks", json!({"limit": 1, "waiting_limit": 1})).await;
    assert_eq!(column(&all, "name"), [base64("jobs/a"), base64("leader")]);
    assert_eq!(all[0]["owner"]["key"], base64("jobs/a/13"));
    assert_eq!((&all[0]["owner"]["lease"], &all[0]["waiting_count"]), (&json!("19"), &json!(2)));
    assert_eq!(column(all[0]["waiting"].as_array().unwrap(), "key"), [base64("jobs/a/12")]);
    assert_eq!(all[1]["owner"]["value"], base64("host-1"));
    let some = pages(&running, "locks", "locks", json!({"prefix": base64("le")})).await;
    assert_eq!(column(&some, "name"), [base64("leader")]);
    tasks.iter().for_each(tokio::task::JoinHandle::abort);
    running.server.shutdown().await;
}

#[testbed::test]
async fn open_watches_show_their_clients_and_keys() {
    let running = start(|_| {});
    let create = |key: &str, range_end: &str| {
        let (key, range_end) = (key.to_owned().into(), range_end.to_owned().into());
        let create = WatchCreateRequest { key, range_end, ..WatchCreateRequest::default() };
        WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
    };
    let (sender, requests) = unbounded();
    for request in [create("a", ""), create("b", "c"), create("c", "\0")] {
        sender.unbounded_send(request).unwrap();
    }
    let mut watches =
        WatchClient::new(running.channel()).watch(requests).await.unwrap().into_inner();
    for _ in 0..3 {
        assert!(watches.message().await.unwrap().unwrap().created);
    }
    let all = pages(&running, "watches", "watches", json!({"limit": 1})).await;
    let fields = |field| column(&all, field);
    assert_eq!(fields("key"), ["a", "b", "c"].map(base64));
    assert_eq!(fields("range_end"), ["".to_owned(), base64("c"), base64("\0")]);
    assert_eq!(fields("watch_id"), ["", "1", "2"]);
    assert!(fields("client").iter().all(|client| client.starts_with("127.0.0.1:")), "{all:?}");
    assert!(fields("since_ms").iter().all(|since| since.len() == 13), "{all:?}");
    assert!(fields("created_ms").iter().all(|since| since.len() == 13), "{all:?}");
    assert!(fields("lag").iter().all(|lag| lag.is_empty()), "{all:?}");
    // A later watch on the same connection has its own creation time.
    let first: u128 = fields("created_ms")[0].parse().unwrap();
    eventually(async || UNIX_EPOCH.elapsed().unwrap().as_millis() > first).await;
    sender.unbounded_send(create("d", "")).unwrap();
    assert!(watches.message().await.unwrap().unwrap().created);
    let later = pages(&running, "watches", "watches", json!({})).await;
    let created = column(&later, "created_ms");
    assert!(created[0] == fields("created_ms")[0] && created[3] > created[0], "{later:?}");
    drop((sender, watches));
    eventually(async || ask(&running, "watches", json!({})).await == json!({})).await;
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_lease_shows_the_client_of_its_last_grant_or_renewal() {
    let running = start(|_| {});
    let client = async || ask(&running, "leases", json!({})).await["leases"][0]["client"].clone();
    running.leases().lease_grant(LeaseGrantRequest { id: 7, ttl: 60 }).await.unwrap();
    let granted = client().await;
    assert!(granted["address"].as_str().unwrap().starts_with("127.0.0.1:"), "{granted}");
    assert_eq!(granted["grant_seen"], true);

    let mut other = Http::connect(running.server.client_addr()).await;
    other.request("POST", "/v3/lease/keepalive", "", r#"{"ID": "7"}"#).await;
    eventually(async || client().await["address"] != granted["address"]).await;
    assert_eq!(client().await["first_seen_ms"], granted["first_seen_ms"]);

    // If a `Lock` call names no lease, the server grants a lease for it.
    running.leases().lease_revoke(LeaseRevokeRequest { id: 7 }).await.unwrap();
    let lock = LockRequest { name: "jobs".into(), lease: 0 };
    LockClient::new(running.channel()).lock(lock).await.unwrap();
    let locks = ask(&running, "locks", json!({})).await;
    assert_eq!(locks["locks"][0]["owner"]["client"]["grant_seen"], true, "{locks}");
    drop(other);
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_lock_is_held_since_the_client_before_the_owner_left() {
    let running = start(|_| {});
    let put = async |key: &str, lease| {
        let put = PutRequest { key: key.to_owned().into(), lease, ..PutRequest::default() };
        running.kv().put(put).await.unwrap().into_inner().header.unwrap().revision
    };
    let held = async |name: &str| {
        let found = ask(&running, "locks", json!({"prefix": base64(name)})).await;
        let lock = &found["locks"][0];
        let revision: i64 = lock["held_since_revision"].as_str().unwrap().parse().unwrap();
        (revision, lock["held_longer"] == true)
    };
    for lease in [1, 2] {
        running.grant(lease).await;
    }
    let joined = put("a/1", 1).await;
    put("a/2", 2).await;
    put("b/1", 1).await;
    assert_eq!(held("a").await, (joined, false));
    for _ in 0..5 {
        put("other", 0).await;
    }
    let unlock = DeleteRangeRequest { key: "a/1".into(), ..DeleteRangeRequest::default() };
    let left = running.kv().delete_range(unlock).await.unwrap().into_inner().header.unwrap();
    put("other", 0).await;
    let newest = put("other", 0).await;
    assert_eq!(held("a").await, (left.revision, false));
    running.kv().compact(CompactionRequest { revision: newest, physical: false }).await.unwrap();
    assert_eq!(held("a").await, (left.revision, false), "the member remembers the answer");
    assert_eq!(held("b").await, (newest, true));
    running.server.shutdown().await;
}

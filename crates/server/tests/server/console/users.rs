//! Tests that each user sees only what it is allowed to read.

use conclave_api::etcdserverpb::{PutRequest, RangeRequest};
use serde_json::{Value, json};

use super::{call, call_as, column};
use crate::auth::{by, start_guarded};
use crate::gateway::base64;

#[testbed::test]
async fn a_reader_sees_only_its_keys_and_root_sees_everything() {
    let running = start_guarded().await;
    let (root, reader) = (running.token("root").await, running.token("reader").await);
    for (key, lease) in [("k/a", 5), ("secret/a", 6)] {
        let mut leases = running.leases();
        let grant = conclave_api::etcdserverpb::LeaseGrantRequest { id: lease, ttl: 60 };
        leases.lease_grant(by(&root, grant)).await.unwrap();
        let key = bytes::Bytes::from(key);
        let put = PutRequest { key: key.clone(), lease, ..PutRequest::default() };
        running.kv().put(by(&root, put)).await.unwrap();
        let range = RangeRequest { key, ..RangeRequest::default() };
        running.kv().range(by(&root, range)).await.unwrap();
    }
    let ask = async |token: &str, method: &str, request: Value| {
        call_as(&running, &format!("authorization: {token}\r\n"), method, &request).await
    };
    let rows = |answer: &Value, list: &str, field: &str| -> Vec<String> {
        let rows = answer[list].as_array().cloned().unwrap_or_default();
        column(&rows, field).into_iter().map(str::to_owned).collect()
    };

    let (_, busy) = ask(&reader, "busy", json!({})).await;
    assert_eq!(rows(&busy, "prefixes", "prefix"), [base64("k/")], "{busy}");
    assert_eq!((busy.get("clients"), busy.get("stores")), (None, None));
    let (_, busy) = ask(&root, "busy", json!({})).await;
    assert_eq!(busy["prefixes"].as_array().unwrap().len(), 2, "{busy}");
    assert!(busy.get("clients").is_some() && busy.get("stores").is_some(), "{busy}");

    let (_, leases) = ask(&reader, "leases", json!({})).await;
    assert_eq!(rows(&leases, "leases", "id"), ["5"], "{leases}");
    let client = &leases["leases"][0]["client"];
    assert_eq!((client.get("user"), client.get("address")), (None, None));
    assert_eq!(client["grant_seen"], true);
    let (_, leases) = ask(&root, "leases", json!({})).await;
    assert_eq!(leases["leases"][0]["client"]["user"], "root");
    assert_eq!(rows(&leases, "leases", "id"), ["5", "6"], "{leases}");

    let prefix = |prefix: &str| json!({"prefix": base64(prefix)});
    assert_eq!(ask(&reader, "keys", prefix("k/")).await.0, 200);
    assert_eq!(ask(&root, "keys", json!({})).await.0, 200);
    for request in [prefix("secret/"), json!({})] {
        let (status, answer) = ask(&reader, "keys", request).await;
        assert_eq!((status, &answer["message"]), (403, &json!("etcdserver: permission denied")));
    }
    assert_eq!(ask(&reader, "history", json!({"key": base64("k/a")})).await.0, 200);
    assert_eq!(ask(&reader, "history", json!({"key": base64("secret/a")})).await.0, 403);

    // Each of these keys is in the queue of a lock.
    for (key, lease) in [("k/lock/5", 5), ("secret/lock/6", 6)] {
        let put = PutRequest { key: key.into(), lease, ..PutRequest::default() };
        running.kv().put(by(&root, put)).await.unwrap();
    }
    let (_, locks) = ask(&reader, "locks", json!({"limit": 1})).await;
    assert_eq!(rows(&locks, "locks", "name"), [base64("k/lock")], "{locks}");
    // There must be no `next_page` token, because it would reveal the name of a lock that this user
    // must not see.
    assert_eq!(locks["next_page"].as_str().unwrap_or_default(), "", "{locks}");

    assert_eq!(ask(&reader, "placement", json!({})).await.0, 403);
    assert_eq!(ask(&reader, "now", json!({})).await.0, 200);
    running.server.shutdown().await;
}

#[testbed::test]
async fn the_page_learns_who_the_caller_is() {
    let running = start_guarded().await;
    let reader = running.token("reader").await;
    assert_eq!(call(&running, "caller", &json!({})).await, (200, json!({"needs_login": true})));
    let token = format!("authorization: {reader}\r\n");
    let (_, caller) = call_as(&running, &token, "caller", &json!({})).await;
    assert_eq!(caller, json!({"needs_login": true, "user": "reader"}));
    let (status, answer) = call_as(&running, "authorization: x\r\n", "caller", &json!({})).await;
    assert_eq!((status, &answer["message"]), (401, &json!("etcdserver: invalid auth token")));
    running.server.shutdown().await;
    let open = crate::backend::start(|_| {});
    assert_eq!(call(&open, "caller", &json!({})).await, (200, json!({"is_root": true})));
    open.server.shutdown().await;
}

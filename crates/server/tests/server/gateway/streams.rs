//! Tests the streaming methods: watches, lease renewals and election observers. One HTTP request
//! can contain several JSON requests, and one HTTP response can contain several answers.

use serde_json::{Value, json};
use testbed::eventually;

use super::Http;
use crate::backend::start;
use crate::http_client::ask;

const FOO: &str = "Zm9v";

fn result(line: &str) -> Value {
    assert!(line.ends_with("}\n"), "{line:?}");
    let mut result = serde_json::from_str::<Value>(line).unwrap()["result"].take();
    result["header"].take();
    result
}

#[testbed::test]
async fn a_watch_sends_each_change_as_a_separate_line_and_chunk() {
    let running = start(|_| {});
    let address = running.server.client_addr();
    let (mut watch, mut writer) = (Http::connect(address).await, Http::connect(address).await);
    let put = json!({"key": FOO, "value": "YmFy"}).to_string();
    writer.post("/v3/kv/put", &put).await;
    let create = json!({"create_request": {"key": FOO, "start_revision": "2", "filters": []}});
    watch.request("POST", "/v3/watch", "", &create.to_string()).await;
    let head = watch.head().await;
    assert_eq!((head.status, head.header("content-type")), (200, Some("application/json")));
    assert_eq!(result(&watch.chunk().await.unwrap()), json!({"header": null, "created": true}));
    for revision in 2..5 {
        let kv = json!({
            "key": FOO, "value": "YmFy", "create_revision": "2",
            "mod_revision": revision.to_string(),
            "version": (revision - 1).to_string(),
        });
        let events = json!({"header": null, "events": [{"kv": kv}]});
        assert_eq!(result(&watch.chunk().await.unwrap()), events);
        writer.post("/v3/kv/put", &put).await;
    }
    watch.chunk().await.unwrap();
    writer.post("/v3/kv/deleterange", &json!({"key": FOO}).to_string()).await;
    let events = json!([{"type": "DELETE", "kv": {"key": FOO, "mod_revision": "6"}}]);
    assert_eq!(result(&watch.chunk().await.unwrap())["events"], events);
    // When the node stops, the stream ends with an error.
    let stopping = tokio::spawn(running.server.shutdown());
    let error = json!({"error": {
        "code": 14, "message": "etcdserver: server stopped",
        "grpc_code": 14, "http_code": 503, "http_status": "Service Unavailable",
    }});
    assert_eq!(serde_json::from_str::<Value>(&watch.chunk().await.unwrap()).unwrap(), error);
    assert_eq!(watch.chunk().await, None);
    stopping.await.unwrap();
}

#[testbed::test]
async fn a_watch_ends_when_its_client_disconnects() {
    let running = start(|_| {});
    let address = running.server.client_addr();
    let watchers = async || {
        let metrics = ask(address, "GET", "/metrics").await;
        let line = metrics
            .lines()
            .find_map(|line| line.strip_prefix("etcd_debugging_mvcc_watcher_total "));
        line.unwrap().to_owned()
    };
    let mut watch = Http::connect(address).await;
    let create = json!({"create_request": {"key": FOO}}).to_string();
    watch.request("POST", "/v3/watch", "", &create).await;
    watch.head().await;
    watch.chunk().await.unwrap();
    assert_eq!(watchers().await, "1");
    drop(watch);
    eventually(async || watchers().await == "0").await;
    running.server.shutdown().await;
}

#[testbed::test]
async fn requests_of_a_stream_are_answered_before_the_body_ends() {
    let running = start(|_| {});
    running.grant(7).await;
    let mut http = Http::connect(running.server.client_addr()).await;
    http.send("POST /v3/lease/keepalive HTTP/1.1\r\nhost: h\r\ntransfer-encoding: chunked\r\n\r\n")
        .await;
    // The second request arrives in two parts.
    http.send("d\r\n{\"ID\":7}{\"ID\"\r\n").await;
    http.head().await;
    assert_eq!(
        result(&http.chunk().await.unwrap()),
        json!({"header": null, "ID": "7", "TTL": "60"})
    );
    http.send("6\r\n:\"8\"} \r\n").await;
    assert_eq!(result(&http.chunk().await.unwrap()), json!({"header": null, "ID": "8"}));
    http.send("0\r\n\r\n").await;
    assert_eq!(http.chunk().await, None);
    // The connection stays open for the next request.
    assert_eq!(http.post("/v3/kv/range", r#"{"key":"Zm9v"}"#).await.0, 200);
    running.server.shutdown().await;
}

#[testbed::test]
async fn an_invalid_stream_gets_an_error() {
    let running = start(|_| {});
    let mut http = Http::connect(running.server.client_addr()).await;
    let mut told = String::new();
    for (path, body) in [
        ("watch", ""),
        ("watch", "{}"),
        ("watch", r#"{"key":"Zm9v"}"#),
        ("watch", "value="),
        ("watch", r#"{"create_request":{"key":"#),
        ("lease/keepalive", "[7]"),
    ] {
        let (status, body) = http.post(&format!("/v3/{path}"), body).await;
        assert_eq!(body["error"]["http_code"], status);
        told += &format!("{status} {}\n", body["error"]["message"].as_str().unwrap());
    }
    expect_test::expect![[r#"
        400 expected a JSON object
        400 the request has none of the fields create_request, cancel_request, progress_request
        400 the request has none of the fields create_request, cancel_request, progress_request
        400 expected a JSON object
        400 EOF while parsing a value at line 1 column 25
        400 expected a JSON object
    "#]]
    .assert_eq(&told);
    // If an error follows the first answer, the error is the last line of the response.
    http.request("POST", "/v3/lease/keepalive", "", r#"{"ID":7} and more"#).await;
    assert_eq!(http.head().await.status, 200);
    result(&http.chunk().await.unwrap());
    let error: Value = serde_json::from_str(&http.chunk().await.unwrap()).unwrap();
    assert_eq!(error["error"]["message"], "expected a JSON object");
    assert_eq!(http.chunk().await, None);
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_stop_ends_a_stream_of_renewals_with_an_error() {
    let running = start(|_| {});
    running.grant(7).await;
    let mut http = Http::connect(running.server.client_addr()).await;
    http.send("POST /v3/lease/keepalive HTTP/1.1\r\nhost: h\r\ntransfer-encoding: chunked\r\n\r\n")
        .await;
    http.send("8\r\n{\"ID\":7}\r\n").await;
    http.head().await;
    assert_eq!(result(&http.chunk().await.unwrap())["TTL"], "60");
    let (_, last) = tokio::join!(running.server.shutdown(), async move { http.chunk().await });
    assert_eq!(serde_json::from_str::<Value>(&last.unwrap()).unwrap()["error"]["http_code"], 503);
}

#[testbed::test]
async fn an_observer_sees_each_leader() {
    let running = start(|_| {});
    running.grant(7).await;
    let address = running.server.client_addr();
    let (mut observer, mut leader) = (Http::connect(address).await, Http::connect(address).await);
    let campaign = json!({"name": FOO, "value": "YmFy", "lease": "7"}).to_string();
    let (_, won) = leader.post("/v3/election/campaign", &campaign).await;
    observer.request("POST", "/v3/election/observe", "", &json!({"name": FOO}).to_string()).await;
    observer.head().await;
    assert_eq!(result(&observer.chunk().await.unwrap())["kv"]["value"], "YmFy");
    let proclaim = json!({"leader": won["leader"], "value": FOO}).to_string();
    assert_eq!(leader.post("/v3/election/proclaim", &proclaim).await.0, 200);
    assert_eq!(result(&observer.chunk().await.unwrap())["kv"]["value"], FOO);
    drop(observer);
    running.server.shutdown().await;
}

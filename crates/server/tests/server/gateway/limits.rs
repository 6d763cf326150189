//! Sends requests that are too large or too deeply nested, and too many requests at the same time.

use std::time::Duration;

use conclave_api::etcdserverpb::HashRequest;
use conclave_api::etcdserverpb::maintenance_client::MaintenanceClient;
use conclave_platform::thread::cores;
use serde_json::json;
use testbed::eventually;
use tokio::time::timeout;

use super::Http;
use crate::backend::start;

/// The maximum size of a JSON request with the default settings.
const BYTES_MAX: usize = 4 << 20;

#[testbed::test]
async fn a_request_that_is_too_large_is_refused() {
    let running = start(|_| {});
    let mut http = Http::connect(running.server.client_addr()).await;
    let mut told = String::new();
    for value_bytes in [2_000_000, 2_500_000, 4_000_000, BYTES_MAX + 1] {
        let put = json!({"key": "Zm9v", "value": "A".repeat(value_bytes)}).to_string();
        let (status, body) = http.post("/v3/kv/put", &put).await;
        told += &format!("{status} {}\n", body["message"].as_str().unwrap_or("ok"));
    }
    expect_test::expect![[r#"
        200 ok
        400 etcdserver: request is too large
        429 grpc: received message larger than max (2097152 bytes)
        429 the JSON request is larger than max (4194304 bytes)
    "#]]
    .assert_eq(&told);
    // With `expect: 100-continue`, a client sends the body only after the server agrees. So if the
    // body is too large, the server can refuse the request before the client sends the body.
    http.send(
        "POST /v3/kv/put HTTP/1.1\r\nhost: h\r\nexpect: 100-continue\r\ncontent-length: \
         9000000\r\n\r\n",
    )
    .await;
    assert_eq!(http.head().await.status, 429);
    let mut http = Http::connect(running.server.client_addr()).await;
    http.send(
        "POST /v3/kv/put HTTP/1.1\r\nhost: h\r\nexpect: 100-continue\r\ncontent-length: 2\r\n\r\n",
    )
    .await;
    assert_eq!(http.head().await.status, 100);
    http.send("{}").await;
    assert_eq!(http.head().await.status, 400);
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_large_request_and_its_answer_are_served() {
    let running = start(|_| {});
    let mut http = Http::connect(running.server.client_addr()).await;
    let value = "QUJD".repeat(250_000);
    let put = json!({"key": "Zm9v", "value": value}).to_string();
    assert_eq!(http.post("/v3/kv/put", &put).await.0, 200);
    let (status, found) = http.post("/v3/kv/range", r#"{"key":"Zm9v"}"#).await;
    assert_eq!((status, found["kvs"][0]["value"].as_str()), (200, Some(&*value)));
    running.server.shutdown().await;
}

#[testbed::test]
async fn the_answer_to_a_write_does_not_wait_for_long_reads() {
    let running = start(|_| {});
    let mut http = Http::connect(running.server.client_addr()).await;
    let value = "QUJD".repeat(50_000);
    http.post("/v3/kv/put", &json!({"key": "Zm9v", "value": value}).to_string()).await;
    running.fake.scans.stop();
    let threads = cores();
    let reads: Vec<_> = (0..threads)
        .map(|_| {
            let mut client = MaintenanceClient::new(running.channel());
            tokio::spawn(async move { client.hash(HashRequest {}).await })
        })
        .collect();
    eventually(async || running.fake.scans.waiting() == threads).await;
    // The answer is large, because it contains the previous value.
    let (status, put) = http.post("/v3/kv/put", r#"{"key":"Zm9v","prev_kv":true}"#).await;
    running.fake.scans.resume();
    assert_eq!((status, &put["error"]), (200, &serde_json::Value::Null));
    assert!(put["prev_kv"]["value"] == value, "the answer has another previous value");
    for read in reads {
        read.await.unwrap().unwrap();
    }
    running.server.shutdown().await;
}

#[testbed::test]
async fn deeply_nested_json_is_refused() {
    let running = start(|_| {});
    let mut http = Http::connect(running.server.client_addr()).await;
    // Each nested transaction adds three levels to the JSON: the transaction, a list and an
    // operation.
    let txns = |levels| {
        let open = r#"{"success":[{"request_txn":"#.repeat(levels);
        format!("{open}{{}}{}", "}]}".repeat(levels))
    };
    assert_eq!(http.post("/v3/kv/txn", &txns(40)).await.0, 200);
    for levels in [43, 10_000] {
        let (status, body) = http.post("/v3/kv/txn", &txns(levels)).await;
        assert_eq!(status, 400);
        let text = body["message"].as_str().unwrap();
        assert!(text.starts_with("recursion limit exceeded"), "{text}");
    }
    // The parser skips unknown fields without recursion.
    let (open, close) = ("[".repeat(1_000_000), "]".repeat(1_000_000));
    let unknown = format!(r#"{{"key":"Zm9v","unknown":{open}{close}}}"#);
    assert_eq!(http.post("/v3/kv/range", &unknown).await.0, 200);
    running.server.shutdown().await;
}

#[testbed::test]
async fn too_many_headers_are_refused() {
    let running = start(|_| {});
    for headers in ["a: b\r\n".repeat(200), format!("a: {}\r\n", "b".repeat(60_000)).repeat(8)] {
        let mut http = Http::connect(running.server.client_addr()).await;
        http.request("POST", "/v3/kv/range", &headers, "{}").await;
        assert_eq!(http.head().await.status, 431);
        assert!(http.is_closed().await);
    }
    running.server.shutdown().await;
}

#[testbed::test]
async fn all_calls_together_are_limited_to_the_maximum_number_of_streams() {
    let running = start(|config| config.max_concurrent_streams = 2);
    let address = running.server.client_addr();
    let mut watches = Vec::new();
    for _ in 0..2 {
        let mut watch = Http::connect(address).await;
        watch.request("POST", "/v3/watch", "", r#"{"create_request":{"key":"Zm9v"}}"#).await;
        watch.head().await;
        watches.push(watch);
    }
    let mut http = Http::connect(address).await;
    http.request("POST", "/v3/kv/range", "", r#"{"key":"Zm9v"}"#).await;
    assert!(timeout(Duration::from_millis(100), http.head()).await.is_err());
    watches.pop();
    assert_eq!(http.head().await.status, 200);
    drop(watches);
    running.server.shutdown().await;
}

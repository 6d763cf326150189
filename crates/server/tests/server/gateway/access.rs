//! Tests which origins, hosts and users are allowed to use the gateway.

use super::{Head, Http};
use crate::backend::{Running, start};

async fn ask(running: &Running, method: &str, path: &str, headers: &str) -> (Head, String) {
    let mut http = Http::connect(running.server.client_addr()).await;
    http.send(format!("{method} {path} HTTP/1.1\r\n{headers}content-length: 0\r\n\r\n")).await;
    let head = http.head().await;
    let body = http.body(&head).await;
    (head, body)
}

fn allowed(head: &Head) -> Option<&str> {
    head.header("access-control-allow-origin")
}

#[testbed::test]
async fn pages_of_every_origin_may_read_responses_unless_a_list_restricts_them() {
    let all = start(|_| {});
    let some = start(|config| config.cors = vec!["https://a.example".to_owned()]);
    for (method, path) in [("POST", "/v3/kv/range"), ("GET", "/health"), ("OPTIONS", "/v3/kv/put")]
    {
        let (head, _) = ask(&all, method, path, "host: h\r\n").await;
        assert_eq!(allowed(&head), Some("*"), "{path}");
        assert!(head.header("access-control-allow-headers").unwrap().contains("authorization"));
        let (head, _) = ask(&some, method, path, "host: h\r\norigin: https://a.example\r\n").await;
        assert_eq!(allowed(&head), Some("https://a.example"), "{path}");
        for headers in ["host: h\r\n", "host: h\r\norigin: https://b.example\r\n"] {
            let (head, _) = ask(&some, method, path, headers).await;
            assert_eq!(allowed(&head), None, "{path}");
        }
    }
    all.server.shutdown().await;
    some.server.shutdown().await;
}

#[testbed::test]
async fn only_listed_hosts_are_served() {
    let hosts = vec!["db.example".to_owned(), "::1".to_owned()];
    let running = start(|config| config.host_whitelist = hosts);
    for host in ["db.example", "DB.example:2379", "[::1]", "[::1]:2379"] {
        let headers = format!("host: {host}\r\n");
        assert_eq!(ask(&running, "GET", "/version", &headers).await.0.status, 200, "{host}");
    }
    for headers in ["host: evil.example\r\n", "host: db.example.evil\r\n", "host: \r\n"] {
        for (method, path) in [("GET", "/version"), ("POST", "/v3/kv/range"), ("OPTIONS", "/")] {
            let (head, body) = ask(&running, method, path, headers).await;
            assert_eq!((head.status, allowed(&head)), (421, None), "{headers}");
            assert!(body.contains("--host-whitelist"), "{body}");
        }
    }
    // The list of allowed hosts (`--host-whitelist`) does not apply to gRPC, because gRPC clients
    // are not browsers.
    running.grant(7).await;
    running.server.shutdown().await;
}

#[testbed::test]
async fn the_gateway_can_be_turned_off() {
    let running = start(|config| config.enable_grpc_gateway = false);
    let (head, body) = ask(&running, "POST", "/v3/kv/range", "host: h\r\n").await;
    assert_eq!((head.status, body.as_str()), (404, "404 page not found\n"));
    running.server.shutdown().await;
}

#[testbed::test]
async fn metadata_is_passed_to_the_service_and_back_to_the_client() {
    let running = start(|_| {});
    running.grant(7).await;
    running.fake.raft.lock().unwrap().leader = None;
    let mut http = Http::connect(running.server.client_addr()).await;
    let mut told = Vec::new();
    let range = r#"{"key":"Zm9v","serializable":true}"#;
    for headers in ["", "Grpc-Metadata-Hasleader: true\r\n"] {
        http.request("POST", "/v3/kv/range", headers, range).await;
        let head = http.head().await;
        told.push(head.status);
        http.body(&head).await;
    }
    assert_eq!(told, [200, 503]);
    running.fake.raft.lock().unwrap().leader = Some(1);
    http.request("POST", "/v3/lock/lock", "", r#"{"name":"Zm9v","lease":7}"#).await;
    let head = http.head().await;
    assert_eq!(head.header("grpc-metadata-conclave-fencing-token"), Some("2"));
    running.server.shutdown().await;
}

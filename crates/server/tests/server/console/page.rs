//! Tests the console's files. Also tests which websites may use the node's API through a browser.

use conclave_config::url::Url;
use serde_json::json;
use testbed::free_port;

use super::call_as;
use crate::backend::{Running, start};
use crate::gateway::{Head, Http};

async fn get(running: &Running, method: &str, path: &str, headers: &str) -> (Head, String) {
    let mut http = Http::connect(running.server.client_addr()).await;
    http.request(method, path, headers, "").await;
    let head = http.head().await;
    let has_body = method != "HEAD" && head.status != 304;
    let body = if has_body { http.body(&head).await } else { String::new() };
    (head, body)
}

#[testbed::test]
async fn the_page_is_served_with_headers_that_allow_only_this_node() {
    let running = start(|_| {});
    let (head, body) = get(&running, "GET", "/console/", "").await;
    assert_eq!(head.status, 200);
    assert!(body.starts_with("<!doctype html>"), "{body}");
    assert_eq!(head.header("content-type"), Some("text/html; charset=utf-8"));
    assert_eq!(head.header("x-content-type-options"), Some("nosniff"));
    assert_eq!(head.header("cache-control"), Some("no-cache"));
    assert_eq!(head.header("access-control-allow-origin"), None);
    let policy = head.header("content-security-policy").unwrap();
    for rule in ["default-src 'none'", "script-src 'self'", "frame-ancestors 'none'"] {
        assert!(policy.contains(rule), "{policy}");
    }
    let known = format!("if-none-match: {}\r\n", head.header("etag").unwrap());
    assert_eq!(get(&running, "GET", "/console/index.html", &known).await.0.status, 304);
    let (of_head, _) = get(&running, "HEAD", "/console/", "").await;
    assert_eq!(of_head.header("content-length"), head.header("content-length"));
    let (moved, _) = get(&running, "GET", "/console", "").await;
    assert_eq!((moved.status, moved.header("location")), (302, Some("console/")));
    for path in ["/console/none.js", "/console/../Cargo.toml", "/console//index.html"] {
        assert_eq!(get(&running, "GET", path, "").await.0.status, 404, "{path}");
    }
    assert_eq!(get(&running, "POST", "/console/", "").await.0.status, 405);
    running.server.shutdown().await;
}

#[testbed::test]
async fn the_console_can_be_turned_off() {
    let running = start(|config| config.console = false);
    assert_eq!(get(&running, "GET", "/console/", "").await.0.status, 404);
    let (status, answer) = call_as(&running, "", "now", &json!({})).await;
    assert_eq!(status, 501);
    assert!(answer["message"].as_str().unwrap().contains("--console=false"), "{answer}");
    running.server.shutdown().await;
    let without_gateway = start(|config| config.enable_grpc_gateway = false);
    assert_eq!(get(&without_gateway, "GET", "/console/", "").await.0.status, 404);
    without_gateway.server.shutdown().await;
}

#[testbed::test]
async fn pages_of_other_websites_cannot_use_the_api() {
    let open = start(|_| {});
    let listed = start(|config| config.cors = vec!["https://a.example".to_owned()]);
    // Each request has the header `host: h:1`, so `http://h:1` is the server's own origin.
    for (headers, expected) in [
        ("", [200, 200]),
        ("origin: http://h:1\r\n", [200, 200]),
        ("origin: https://proxy.example\r\nsec-fetch-site: same-origin\r\n", [200, 200]),
        ("origin: https://a.example\r\n", [403, 200]),
        ("origin: https://evil.example\r\n", [403, 403]),
        ("origin: http://h:2\r\n", [403, 403]),
        ("origin: null\r\n", [403, 403]),
        ("origin: http://h:1\r\nsec-fetch-site: cross-site\r\n", [403, 403]),
    ] {
        for (running, expected) in [&open, &listed].into_iter().zip(expected) {
            let mut http = Http::connect(running.server.client_addr()).await;
            http.request("POST", "/v3/console/now", headers, "{}").await;
            assert_eq!(http.head().await.status, expected, "{headers}");
            for path in ["/v3/stores/purge", "/v3/transactions/txn"] {
                let mut http = Http::connect(running.server.client_addr()).await;
                http.request("POST", path, headers, "{}").await;
                assert_eq!(http.head().await.status == 403, expected == 403, "{path} {headers}");
            }
        }
    }
    // With a list of allowed origins, the gateway refuses writes from web pages of other origins.
    // Without the list, it accepts writes from all web pages, as in etcd.
    for (running, expected) in [(&open, 200), (&listed, 403)] {
        let mut http = Http::connect(running.server.client_addr()).await;
        let put = r#"{"key":"aw=="}"#;
        http.request("POST", "/v3/kv/put", "origin: https://evil.example\r\n", put).await;
        assert_eq!(http.head().await.status, expected);
    }
    open.server.shutdown().await;
    listed.server.shutdown().await;
}

#[testbed::test]
async fn the_addresses_for_metrics_serve_the_page_but_no_keys() {
    let port = free_port();
    let running = start(|config| config.listen_metrics_urls = vec![Url::new("127.0.0.1", port)]);
    let mut http = Http::connect(([127, 0, 0, 1], port).into()).await;
    for (method, path, expected) in [
        ("GET", "/console/", 200),
        ("POST", "/v3/console/now", 200),
        ("POST", "/v3/console/keys", 404),
        ("POST", "/v3/kv/range", 404),
    ] {
        http.request(method, path, "", if method == "POST" { "{}" } else { "" }).await;
        let head = http.head().await;
        http.body(&head).await;
        assert_eq!(head.status, expected, "{path}");
    }
    running.server.shutdown().await;
}

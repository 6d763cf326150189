//! Tests the console's web page and API. The tests call the API in the same way as the page does.

mod keys;
mod load;
mod page;
mod sessions;
mod users;

use serde_json::{Value, json};

use crate::backend::Running;
use crate::gateway::{Http, base64};

/// Calls a method of the console. Returns the status and the answer.
async fn call(running: &Running, method: &str, request: &Value) -> (u16, Value) {
    call_as(running, "", method, request).await
}

/// Calls a method of the console with additional headers. Each header must end with `\r\n`.
async fn call_as(running: &Running, headers: &str, method: &str, request: &Value) -> (u16, Value) {
    let mut http = Http::connect(running.server.client_addr()).await;
    http.request("POST", &format!("/v3/console/{method}"), headers, &request.to_string()).await;
    let head = http.head().await;
    let body = http.body(&head).await;
    (head.status, serde_json::from_str(&body).unwrap_or_else(|error| panic!("{error}: {body}")))
}

/// Calls a method of the console, which must succeed.
async fn ask(running: &Running, method: &str, request: Value) -> Value {
    let (status, answer) = call(running, method, &request).await;
    assert_eq!(status, 200, "{method} {request}: {answer}");
    answer
}

/// Reads all pages of a list.
async fn pages(running: &Running, method: &str, rows: &str, mut request: Value) -> Vec<Value> {
    let mut all = Vec::new();
    loop {
        let answer = ask(running, method, request.clone()).await;
        all.extend(answer[rows].as_array().cloned().unwrap_or_default());
        let Some(next) = answer.get("next_page") else { return all };
        request["page"] = next.clone();
        assert!(all.len() < 10_000, "the pages do not end: {request}");
    }
}

/// One field of each row.
fn column<'a>(rows: &'a [Value], field: &str) -> Vec<&'a str> {
    rows.iter().map(|row| row[field].as_str().unwrap_or_default()).collect()
}

#[testbed::test]
async fn wrong_limits_and_pages_get_one_clear_error() {
    let running = crate::backend::start(|_| {});
    for (method, request, error) in [
        ("leases", json!({"limit": 1001}), "limit: the maximum is 1000"),
        ("leases", json!({"keys_limit": 1001}), "keys_limit: the maximum is 1000"),
        ("leases", json!({"page": "x"}), "page: use the value of next_page"),
        ("locks", json!({"page": "%"}), "page: use the value of next_page"),
        ("watches", json!({"page": "x"}), "page: use the value of next_page"),
        ("watches", json!({"page": "a.b"}), "page: use the value of next_page"),
        ("placement", json!({"limit": 4_000_000}), "limit: the maximum is 1000"),
        ("keys", json!({"value_limit": 1025}), "value_limit: the maximum is 1024"),
        ("keys", json!({"revision": "9"}), "required revision is a future revision"),
        ("keys", json!({"prefix": base64(&"x".repeat(40_000))}), "prefix: the maximum is"),
        ("history", json!({}), "key is not provided"),
        ("history", json!({"key": "aw==", "page": "1.2"}), "page: use the value of next_page"),
        ("series", json!({"member_id": "77"}), "there is no member 77"),
    ] {
        let (status, answer) = call(&running, method, &request).await;
        let told = answer["message"].as_str().unwrap_or_default();
        assert!(status >= 400 && told.contains(error), "{method} {request}: {status} {answer}");
    }
    running.server.shutdown().await;
}

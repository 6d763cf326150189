//! Sends the same requests as APISIX, which keeps its routes in etcd as JSON values. In each
//! answer, the tests check the fields that APISIX and its client `lua-resty-etcd` use.

use serde_json::{Value, json};
use tokio::io::AsyncReadExt;

use super::{Http, base64};
use crate::backend::{Running, start};

/// `lua-resty-etcd` does not send the header `content-type`.
const HEADERS: &str = "user-agent: lua-resty-http/0.17.1 (Lua) ngx_lua/10025\r\n";

/// The routes are the keys from `/apisix/routes/` to `/apisix/routes0`.
const ROUTES: &str = "/apisix/routes/";
const ROUTES_END: &str = "/apisix/routes0";
const ROUTE: &str = "/apisix/routes/1";

/// Writes JSON as Lua's `cjson` does: it escapes slashes.
fn text(body: &Value) -> String {
    body.to_string().replace('/', "\\/")
}

struct Apisix(Http);

impl Apisix {
    async fn connect(running: &Running) -> Self {
        Self(Http::connect(running.server.client_addr()).await)
    }

    /// Sends a request, and checks that the status is below 500. After a 5xx status, APISIX stops
    /// using the member for some time.
    async fn call(&mut self, path: &str, body: &Value) -> Value {
        let body = if body.is_null() { String::new() } else { text(body) };
        self.0.request("POST", &format!("/v3{path}"), HEADERS, &body).await;
        let head = self.0.head().await;
        assert!(head.status < 500, "{}", head.status);
        serde_json::from_str(&self.0.body(&head).await).unwrap()
    }

    /// Reads all routes. The request has every field, most of them with the default value.
    async fn routes(&mut self) -> Value {
        let range = json!({
            "key": base64(ROUTES), "range_end": base64(ROUTES_END),
            "limit": 0, "revision": 0, "sort_order": 0, "sort_target": 0,
            "serializable": false, "keys_only": false, "count_only": false,
            "min_mod_revision": 0, "max_mod_revision": 0,
            "min_create_revision": 0, "max_create_revision": 0,
        });
        self.call("/kv/range", &range).await
    }
}

/// A separate program prepares etcd before APISIX starts for the first time. This program uses a
/// different HTTP client than APISIX itself, and treats any answer that contains "error" as a
/// failure.
#[testbed::test]
async fn apisix_creates_its_directories() {
    let running = start(|_| {});
    let body = json!({"value": base64("init_dir"), "key": base64(ROUTES)}).to_string();
    for (request, body, expected) in [
        ("GET /version", "", r#""etcdcluster":"3.7.0""#),
        ("POST /v3/kv/put", &body, r#""revision":"2""#),
    ] {
        let mut http = Http::connect(running.server.client_addr()).await;
        let length = body.len();
        http.send(format!(
            "{request} HTTP/1.1\r\nhost: 127.0.0.1:2379\r\nconnection: close, TE\r\nte: \
             trailers\r\nuser-agent: LuaSocket 3.0.0\r\ncontent-length: {length}\r\n\r\n{body}"
        ))
        .await;
        let mut answer = String::new();
        http.0.read_to_string(&mut answer).await.unwrap();
        assert!(answer.starts_with("HTTP/1.1 200 OK\r\n"), "{answer}");
        assert!(answer.contains(expected) && !answer.contains("error"), "{answer}");
    }
    running.server.shutdown().await;
}

#[testbed::test]
async fn apisix_gets_the_expected_error_from_a_member_without_authentication() {
    let running = start(|_| {});
    let mut apisix = Apisix::connect(&running).await;
    let login = json!({"name": "apisix", "password": "secret"});
    let refusal = apisix.call("/auth/authenticate", &login).await;
    assert_eq!(refusal["error"], "etcdserver: authentication is not enabled");
    running.server.shutdown().await;
}

#[testbed::test]
async fn apisix_writes_and_reads_routes() {
    let running = start(|_| {});
    let mut apisix = Apisix::connect(&running).await;
    let none = apisix.routes().await;
    assert_eq!((none.get("kvs"), none.get("error")), (None, None));
    // The base64 of this value contains slashes.
    let value = base64(r#"{"uri":"/???"}"#);
    assert!(value.contains('/'), "{value}");
    let put = json!({"key": base64(ROUTE), "value": value, "prev_kv": true});
    assert_eq!(apisix.call("/kv/put", &put).await.get("prev_kv"), None);
    assert_eq!(apisix.call("/kv/put", &put).await["prev_kv"]["value"], value);
    let found = apisix.routes().await;
    assert_eq!(found["header"]["revision"], "3");
    assert_eq!(
        found["kvs"],
        json!([{
            "key": base64(ROUTE), "value": value,
            "create_revision": "2", "mod_revision": "3", "version": "2",
        }])
    );

    // The transaction requires that the key was last changed at revision 3, so it succeeds only the
    // first time. Its field names mix camel case and underscores.
    let known = json!({
        "key": base64(ROUTE), "target": "MOD", "result": "EQUAL", "mod_revision": "3",
    });
    let change = json!({
        "compare": [known],
        "success": [{"requestPut": {"key": base64(ROUTE), "value": base64("{}")}}],
    });
    assert_eq!(apisix.call("/kv/txn", &change).await["succeeded"], true);
    assert_eq!(apisix.call("/kv/txn", &change).await.get("succeeded"), None);
    // The key exists. So the first transaction, which can only create the key, has no effect. The
    // second transaction replaces the key's value.
    let absent = json!({"key": base64(ROUTE), "target": "CREATE", "createRevision": 0});
    for branch in ["success", "failure"] {
        let put = json!({"requestPut": {"key": base64(ROUTE), "value": value}});
        let answer = apisix.call("/kv/txn", &json!({"compare": [absent], branch: [put]})).await;
        assert_eq!(answer.get("succeeded"), None);
    }
    assert_eq!(apisix.routes().await["kvs"][0]["version"], "4");

    let delete = json!({"key": base64(ROUTE)});
    assert_eq!(apisix.call("/kv/deleterange", &delete).await["deleted"], "1");
    assert_eq!(apisix.call("/kv/deleterange", &delete).await.get("deleted"), None);
    running.server.shutdown().await;
}

#[testbed::test]
async fn apisix_registers_its_instances_with_leases() {
    let running = start(|_| {});
    let mut apisix = Apisix::connect(&running).await;
    let lease = apisix.call("/lease/grant", &json!({"TTL": 15, "ID": 0})).await["ID"].take();
    let put = json!({"key": base64("/apisix/data_plane/1"), "value": "MQ==", "lease": lease});
    apisix.call("/kv/put", &put).await;
    let own = json!({"ID": lease});
    assert_eq!(apisix.call("/lease/keepalive", &own).await["result"]["TTL"], "15");
    let left = apisix.call("/kv/lease/timetolive", &json!({"ID": lease, "keys": true})).await;
    assert_eq!(left["keys"], json!([base64("/apisix/data_plane/1")]));
    assert_eq!((&left["TTL"], &left["grantedTTL"]), (&json!("15"), &json!("15")));
    // This request has no body.
    assert_eq!(apisix.call("/lease/leases", &Value::Null).await["leases"], json!([own]));
    apisix.call("/kv/lease/revoke", &own).await;
    assert_eq!(apisix.call("/lease/leases", &Value::Null).await.get("leases"), None);
    running.server.shutdown().await;
}

/// APISIX parses each chunk that ends with a newline. So each chunk must be one complete answer.
#[testbed::test]
async fn apisix_watches_its_routes_and_notices_a_compaction() {
    let running = start(|_| {});
    let mut apisix = Apisix::connect(&running).await;
    let put = json!({"key": base64(ROUTE), "value": base64("{}")});
    apisix.call("/kv/put", &put).await;
    apisix.call("/kv/put", &put).await;
    for (start_revision, compacted) in [(3, None), (2, Some("3"))] {
        if let Some(revision) = compacted {
            apisix.call("/kv/compaction", &json!({"revision": revision})).await;
        }
        let mut watch = Http::connect(running.server.client_addr()).await;
        let create = json!({"create_request": {
            "key": base64(ROUTES), "range_end": base64(ROUTES_END),
            "start_revision": start_revision, "prev_kv": true, "progress_notify": true,
        }});
        watch.request("POST", "/v3/watch", HEADERS, &text(&create)).await;
        assert!(watch.head().await.status < 300);
        let result = loop {
            let chunk = watch.chunk().await.unwrap();
            assert!(chunk.ends_with('\n'), "{chunk:?}");
            let mut message: Value = serde_json::from_str(&chunk).unwrap();
            if message["result"].get("created").is_none() || message["result"]["canceled"] == true {
                break message["result"].take();
            }
        };
        match compacted {
            None => {
                let event = &result["events"][0];
                assert_eq!(event["kv"]["mod_revision"], "3");
                assert_eq!(event["prev_kv"]["value"], base64("{}"));
            }
            Some(revision) => {
                assert_eq!(result["canceled"], true);
                assert_eq!(result["compact_revision"], revision);
            }
        }
    }
    running.server.shutdown().await;
}

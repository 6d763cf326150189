//! Sends the same requests as Patroni. This tool records in etcd which PostgreSQL server is the
//! leader. In each answer, the tests check the fields that Patroni uses.

use serde_json::{Value, json};

use super::{Http, base64};
use crate::backend::{Running, start};

const HEADERS: &str = "accept-encoding: identity\r\ncontent-type: application/json\r\nuser-agent: \
                       Patroni/4.0.4 Python/3.11.2 Linux\r\n";

/// The keys of the Patroni cluster `pg` lie in the range `DIRECTORY..DIRECTORY_END`.
const DIRECTORY: &str = "/service/pg/";
const DIRECTORY_END: &str = "/service/pg0";
const LEADER: &str = "/service/pg/leader";

/// A connection on which Patroni sends its requests.
struct Patroni(Http);

impl Patroni {
    async fn connect(running: &Running) -> Self {
        Self(Http::connect(running.server.client_addr()).await)
    }

    /// Sends a request. On failure, returns the error text and the error code, which Patroni uses
    /// to identify the error.
    async fn call(&mut self, path: &str, fields: &Value) -> Result<Value, (String, i64)> {
        self.0.request("POST", &format!("/v3{path}"), HEADERS, &fields.to_string()).await;
        let head = self.0.head().await;
        let answer: Value = serde_json::from_str(&self.0.body(&head).await).unwrap();
        if head.status < 400 {
            return Ok(answer);
        }
        let (text, code) = match &answer["error"] {
            Value::String(text) => (text.as_str(), &answer["code"]),
            of_stream => (of_stream["message"].as_str().unwrap(), &of_stream["grpc_code"]),
        };
        Err((text.to_owned(), code.as_i64().unwrap()))
    }

    async fn grant(&mut self) -> String {
        let lease = self.call("/lease/grant", &json!({"TTL": 30})).await.unwrap();
        lease["ID"].as_str().unwrap().to_owned()
    }

    async fn directory(&mut self) -> Value {
        let range = json!({
            "key": base64(DIRECTORY), "range_end": base64(DIRECTORY_END), "serializable": true,
        });
        self.call("/kv/range", &range).await.unwrap()
    }

    /// Renews the leader key, or creates it if it does not exist. Returns whether this succeeded.
    async fn update_leader(&mut self, name: &str, lease: &str) -> bool {
        let put = json!({"key": base64(LEADER), "value": base64(name), "lease": lease});
        let own = json!({"key": base64(LEADER), "target": "VALUE", "value": base64(name)});
        let create = json!({
            "compare": [{"key": base64(LEADER), "target": "CREATE", "create_revision": "0"}],
            "success": [{"request_put": put}],
        });
        let txn = json!({
            "compare": [own],
            "success": [{"request_put": put}],
            "failure": [{"request_txn": create}],
        });
        let answer = self.call("/kv/txn", &txn).await.unwrap();
        answer["succeeded"] == true || answer["responses"][0]["response_txn"]["succeeded"] == true
    }
}

/// Creates a transaction that puts a key if a comparison is true.
fn put_if(compare: &Value, key: &str, value: &str, lease: Option<&str>) -> Value {
    let mut put = json!({"key": base64(key), "value": base64(value)});
    if let Some(lease) = lease {
        put["lease"] = lease.into();
    }
    json!({"compare": [compare], "success": [{"request_put": put}]})
}

#[testbed::test]
async fn patroni_finds_the_version_and_the_members() {
    let running = start(|_| {});
    let mut patroni = Patroni::connect(&running).await;
    patroni
        .0
        .send("GET /version HTTP/1.1\r\nhost: 127.0.0.1:2379\r\naccept-encoding: identity\r\n\r\n")
        .await;
    let head = patroni.0.head().await;
    let version: Value = serde_json::from_str(&patroni.0.body(&head).await).unwrap();
    for name in ["etcdserver", "etcdcluster"] {
        let numbers = version[name].as_str().unwrap().split('.').map(|part| part.parse().unwrap());
        // If the version is 3.4 or later, Patroni uses the paths below `/v3`.
        assert!(numbers.collect::<Vec<u32>>() >= vec![3, 4], "{version}");
    }
    let members = patroni.call("/cluster/member/list", &json!({})).await.unwrap();
    assert_eq!(members["members"][0]["clientURLs"], json!(["http://127.0.0.1:2379"]));
    running.server.shutdown().await;
}

#[testbed::test]
async fn patroni_with_a_password_continues_without_authentication() {
    let running = start(|_| {});
    let mut patroni = Patroni::connect(&running).await;
    let login = json!({"name": "patroni", "password": "secret"});
    let refusal = patroni.call("/auth/authenticate", &login).await.unwrap_err();
    assert_eq!(refusal, ("etcdserver: authentication is not enabled".to_owned(), 9));
    running.server.shutdown().await;
}

#[testbed::test]
async fn patroni_elects_a_leader() {
    let running = start(|_| {});
    let mut patroni = Patroni::connect(&running).await;
    assert_eq!(patroni.directory().await.get("kvs"), None);
    let [lease, other_lease] = [patroni.grant().await, patroni.grant().await];
    let absent = json!({"target": "CREATE", "create_revision": "0", "key": base64(LEADER)});
    let take = put_if(&absent, LEADER, "a", Some(&lease));
    assert_eq!(patroni.call("/kv/txn", &take).await.unwrap()["succeeded"], true);
    let take = put_if(&absent, LEADER, "b", Some(&other_lease));
    assert_eq!(patroni.call("/kv/txn", &take).await.unwrap().get("succeeded"), None);

    assert!(patroni.update_leader("a", &lease).await);
    assert!(!patroni.update_leader("b", &other_lease).await);
    let found = patroni.directory().await;
    assert_eq!(
        found["kvs"],
        json!([{
            "key": base64(LEADER), "value": base64("a"), "lease": lease,
            "create_revision": "2", "mod_revision": "3", "version": "2",
        }])
    );
    // Patroni compares these values with earlier answers to detect a member that lags behind.
    assert_eq!(
        found["header"],
        json!({"cluster_id": "12", "member_id": "10", "revision": "3", "raft_term": "3"})
    );

    let own = json!({"key": base64(LEADER), "target": "VALUE", "value": base64("a")});
    let delete = json!({"request_delete_range": {"key": base64(LEADER)}});
    let release = json!({"compare": [own], "success": [delete]});
    assert_eq!(patroni.call("/kv/txn", &release).await.unwrap()["succeeded"], true);
    assert!(patroni.update_leader("b", &other_lease).await, "the key is free");
    running.server.shutdown().await;
}

#[testbed::test]
async fn patroni_keeps_its_lease_and_notices_its_loss() {
    let running = start(|_| {});
    let mut patroni = Patroni::connect(&running).await;
    let lease = patroni.grant().await;
    let renewal = json!({"ID": lease});
    let renewed = patroni.call("/lease/keepalive", &renewal).await.unwrap();
    assert_eq!(renewed["result"]["TTL"], "30");
    running.fake.end_lease(lease.parse().unwrap());
    let lost = patroni.call("/lease/keepalive", &renewal).await.unwrap();
    assert_eq!((lost["result"].is_object(), lost["result"].get("TTL")), (true, None));
    let member = json!({"key": base64("/service/pg/members/a"), "value": "", "lease": lease});
    let refusal = patroni.call("/kv/put", &member).await.unwrap_err();
    assert_eq!(refusal, ("etcdserver: requested lease not found".to_owned(), 5));
    running.server.shutdown().await;
}

#[testbed::test]
async fn patroni_changes_its_configuration_only_from_the_version_that_it_knows() {
    let running = start(|_| {});
    let mut patroni = Patroni::connect(&running).await;
    let config = "/service/pg/config";
    let put = json!({"key": base64(config), "value": base64("{}")});
    let first = patroni.call("/kv/put", &put).await.unwrap();
    let revision = &first["header"]["revision"];
    let known = json!({"target": "MOD", "mod_revision": revision, "key": base64(config)});
    let change = put_if(&known, config, r#"{"ttl":30}"#, None);
    assert_eq!(patroni.call("/kv/txn", &change).await.unwrap()["succeeded"], true);
    assert_eq!(patroni.call("/kv/txn", &change).await.unwrap().get("succeeded"), None);
    let delete = json!({"request_delete_range": {"key": base64(config)}});
    let delete = json!({"compare": [known], "success": [delete]});
    assert_eq!(patroni.call("/kv/txn", &delete).await.unwrap().get("succeeded"), None);
    let all = json!({"key": base64(DIRECTORY), "range_end": base64(DIRECTORY_END)});
    assert_eq!(patroni.call("/kv/deleterange", &all).await.unwrap()["deleted"], "1");
    running.server.shutdown().await;
}

#[testbed::test]
async fn patroni_follows_the_changes_of_its_cluster() {
    let running = start(|_| {});
    let mut patroni = Patroni::connect(&running).await;
    let mut watch = Http::connect(running.server.client_addr()).await;
    let revision = patroni.directory().await["header"]["revision"].take();
    let create = json!({"create_request": {
        "key": base64(DIRECTORY), "range_end": base64(DIRECTORY_END),
        "start_revision": revision, "filters": [],
    }});
    watch.request("POST", "/v3/watch", HEADERS, &create.to_string()).await;
    let head = watch.head().await;
    assert_eq!((head.status, head.header("transfer-encoding")), (200, Some("chunked")));
    let put = json!({"key": base64(LEADER), "value": base64("a")});
    patroni.call("/kv/put", &put).await.unwrap();
    patroni.call("/kv/deleterange", &json!({"key": base64(LEADER)})).await.unwrap();
    let mut events = Vec::new();
    while events.len() < 2 {
        let mut message: Value = serde_json::from_str(&watch.chunk().await.unwrap()).unwrap();
        let result = message["result"].take();
        let header = &result["header"];
        assert_eq!((&header["cluster_id"], &header["raft_term"]), (&json!("12"), &json!("3")));
        assert_eq!(result.get("canceled"), None);
        events.extend(result["events"].as_array().into_iter().flatten().cloned());
    }
    assert_eq!(events[0].get("type"), None);
    assert_eq!(events[0]["kv"]["value"], base64("a"));
    assert_eq!(events[1]["type"], "DELETE");
    assert_eq!(events[1]["kv"], json!({"key": base64(LEADER), "mod_revision": "3"}));
    drop(watch);
    running.server.shutdown().await;
}

//! Tests users of the JSON gateway. These users send their token in the header `Authorization`.

use serde_json::{Value, json};

use super::start_with;
use crate::gateway::Http;

impl Http {
    /// Sends a request with a token. Returns the status and the body of the answer.
    async fn post_as(&mut self, token: &str, path: &str, body: Value) -> (u16, Value) {
        let header = format!("Authorization: {token}\r\n");
        self.request("POST", path, &header, &body.to_string()).await;
        let head = self.head().await;
        let body = self.body(&head).await;
        (head.status, serde_json::from_str(&body).unwrap())
    }

    async fn token(&mut self, name: &str) -> String {
        let login = json!({"name": name, "password": name}).to_string();
        let (_, answer) = self.post("/v3/auth/authenticate", &login).await;
        answer["token"].as_str().unwrap().to_owned()
    }
}

#[testbed::test]
async fn users_are_administered_and_used_with_json() {
    let running = start_with(|_| {});
    let mut http = Http::connect(running.server.client_addr()).await;
    for (path, body) in [
        ("user/add", json!({"name": "root", "password": "root"})),
        ("user/grant", json!({"user": "root", "role": "root"})),
        ("role/add", json!({"name": "app"})),
        ("role/grant", json!({"name": "app", "perm": {"permType": "READWRITE", "key": "Zm9v"}})),
        ("user/add", json!({"name": "ann", "password": "ann"})),
        ("user/grant", json!({"user": "ann", "role": "app"})),
        ("enable", json!({})),
    ] {
        let (status, answer) = http.post(&format!("/v3/auth/{path}"), &body.to_string()).await;
        assert_eq!(status, 200, "{path}: {answer}");
    }
    let (status, refusal) = http.post("/v3/kv/range", r#"{"key":"Zm9v"}"#).await;
    assert_eq!((status, &refusal["error"]), (400, &json!("etcdserver: user name is empty")));

    let ann = http.token("ann").await;
    let put = |key| json!({"key": key, "value": "YmFy"});
    assert_eq!(http.post_as(&ann, "/v3/kv/put", put("Zm9v")).await.0, 200);
    assert_eq!(http.post_as(&format!("Bearer {ann}"), "/v3/kv/put", put("Zm9v")).await.0, 200);
    let (status, refusal) = http.post_as(&ann, "/v3/kv/put", put("YmFy")).await;
    assert_eq!((status, &refusal["error"]), (403, &json!("etcdserver: permission denied")));
    let (status, refusal) = http.post_as("x.1", "/v3/kv/put", put("Zm9v")).await;
    assert_eq!((status, &refusal["error"]), (401, &json!("etcdserver: invalid auth token")));

    let root = http.token("root").await;
    let (_, role) = http.post_as(&root, "/v3/auth/role/get", json!({"role": "app"})).await;
    assert_eq!(role["perm"], json!([{"permType": "READWRITE", "key": "Zm9v"}]));
    let (_, user) = http.post_as(&ann, "/v3/auth/user/get", json!({"name": "ann"})).await;
    assert_eq!(user["roles"], json!(["app"]));
    assert_eq!(http.post_as(&root, "/v3/auth/disable", json!({})).await.0, 200);
    assert_eq!(http.post("/v3/kv/put", &put("YmFy").to_string()).await.0, 200);
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_wrong_password_gives_one_clear_error() {
    let running = start_with(|_| {});
    running.enable().await;
    let mut http = Http::connect(running.server.client_addr()).await;
    let login = r#"{"name":"root","password":"wrong"}"#;
    let (status, refusal) = http.post("/v3/auth/authenticate", login).await;
    let text = "etcdserver: authentication failed, invalid user ID or password";
    assert_eq!((status, &refusal["error"]), (400, &json!(text)));
    running.server.shutdown().await;
}

//! Tests the lists of keys, and the history of a key.

use conclave_api::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest};
use serde_json::{Value, json};

use super::{ask, call, column, pages};
use crate::backend::{Running, start};
use crate::gateway::base64;

async fn put(running: &Running, key: &str, value: &str) {
    let (key, value) = (key.to_owned().into(), value.to_owned().into());
    running.kv().put(PutRequest { key, value, ..PutRequest::default() }).await.unwrap();
}

#[testbed::test]
async fn keys_are_listed_as_folders_with_sizes_and_the_beginnings_of_values() {
    let running = start(|_| {});
    let large = "é<script>".repeat(100_000);
    for key in ["a/1", "a/2", "a/b/1", "b", "c"] {
        put(&running, key, if key == "b" { &large } else { "v" }).await;
    }
    let request = json!({"separator": base64("/"), "value_limit": 4, "limit": 2});
    let all = pages(&running, "keys", "rows", request).await;
    assert_eq!(column(&all, "key"), ["a/", "b", "c"].map(base64));
    assert_eq!(all[0], json!({"key": base64("a/"), "key_count": "3"}));
    assert_eq!(all[1]["value_bytes"], large.len().to_string());
    assert_eq!(all[1]["value"], base64("é<s"));
    let inside = json!({"prefix": base64("a/"), "separator": base64("/")});
    let answer = ask(&running, "keys", inside.clone()).await;
    assert_eq!(answer["revision"], "6");
    let rows = answer["rows"].as_array().unwrap();
    assert_eq!(column(rows, "key"), ["a/1", "a/2", "a/b/"].map(base64));
    assert_eq!((&rows[0]["mod_revision"], rows[0].get("value")), (&json!("2"), None));

    // All pages of a list show the keys at the same revision as the first page.
    let first = ask(&running, "keys", json!({"limit": 1})).await;
    put(&running, "a/0", "new").await;
    put(&running, "a/2", "new").await;
    let request = json!({"value_limit": 9, "page": first["next_page"]});
    let rest = pages(&running, "keys", "rows", request).await;
    assert_eq!(rest[0]["value"], base64("v"));
    assert_eq!(rest.len(), 4);
    running.server.shutdown().await;
}

#[testbed::test]
async fn the_history_of_a_key_includes_its_earlier_lives_until_a_compaction() {
    let running = start(|_| {});
    for value in ["1", "22"] {
        put(&running, "k", value).await;
    }
    let key = bytes::Bytes::from("k");
    let delete = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
    running.kv().delete_range(delete).await.unwrap();
    running.fake.checkpoint();
    put(&running, "k", "333").await;
    let request = json!({"key": base64("k"), "limit": 3, "value_limit": 2});
    let numbers = |all: &[Value]| -> Vec<String> {
        let shown = |entry: &Value| {
            format!("{} {} {}", entry["revision"], entry["version"], entry["value_bytes"])
        };
        all.iter().map(shown).collect()
    };
    let all = pages(&running, "history", "changes", request.clone()).await;
    assert_eq!(
        numbers(&all),
        [r#""5" "1" "3""#, r#""4" null null"#, r#""3" "2" "2""#, r#""2" "1" "1""#]
    );
    assert_eq!((&all[0]["value"], &all[1]["deleted"]), (&json!(base64("33")), &json!(true)));
    let compact = CompactionRequest { revision: 3, physical: false };
    running.kv().compact(compact).await.unwrap();
    let answer = ask(&running, "history", request).await;
    assert_eq!((answer["changes"].as_array().unwrap().len(), answer.get("next_page")), (3, None));
    assert_eq!(answer["compact_revision"], "3");
    let (status, answer) = call(&running, "keys", &json!({"revision": "2"})).await;
    assert!(status >= 400 && answer["message"].as_str().unwrap().contains("compacted"), "{answer}");
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_list_continues_after_a_compaction_unless_the_client_chose_the_revision() {
    let running = start(|_| {});
    for key in ["a", "b", "c"] {
        put(&running, key, "old").await;
    }
    let first = ask(&running, "keys", json!({"limit": 1})).await;
    put(&running, "b", "new").await;
    running.kv().compact(CompactionRequest { revision: 5, physical: false }).await.unwrap();
    let mut request = json!({"limit": 1, "value_limit": 9, "page": first["next_page"]});
    let rest = pages(&running, "keys", "rows", request.clone()).await;
    assert_eq!(column(&rest, "key"), ["b", "c"].map(base64));
    assert_eq!(rest[0]["value"], base64("new"));
    request["revision"] = first["revision"].clone();
    let (status, answer) = call(&running, "keys", &request).await;
    assert!(status >= 400 && answer["message"].as_str().unwrap().contains("compacted"), "{answer}");
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_history_can_begin_before_a_revision() {
    let running = start(|_| {});
    for value in ["2", "3", "4", "5"] {
        put(&running, "k", value).await;
    }
    let request = json!({"key": base64("k"), "limit": 1, "before_revision": "4"});
    let all = pages(&running, "history", "changes", request).await;
    assert_eq!(column(&all, "revision"), ["3", "2"]);
    running.server.shutdown().await;
}

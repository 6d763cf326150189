//! Tests the service `conclave.v1.Nodes` through the JSON gateway.

use expect_test::expect;

use super::Cluster;
use super::administration::ask;
use crate::backend::{lines, start};

#[testbed::test]
async fn nodes_are_listed_with_their_replicas_and_changed_by_name_or_id() {
    let (running, cluster) = Cluster::start(|_| {});
    cluster.node.lock().unwrap().id = 0xa;
    let long = format!(r#"set {{"node": "m1", "zone": "{}"}}"#, "z".repeat(256));
    let mut replies = Vec::new();
    for call in [
        "list {}",
        r#"set {"node": "m1", "draining": true}"#,
        r#"set {"node": "a", "zone": " east", "weight": 500}"#,
        r#"set {"node": "m1", "draining": false, "zone": ""}"#,
        r#"set {"node": "m1", "weight": 0}"#,
        r#"set {"node": "b"}"#,
        "set {}",
        r#"preview {"node": "m1", "draining": true}"#,
        r#"moves {"stopped": true}"#,
        "list {}",
    ] {
        replies.push(ask(&running, "nodes", call).await);
    }
    expect![[r#"
        list {}
          200 {"nodes":[{"arriving":1,"id":"10","leaders":1,"name":"m1","replicas":2,"weight":1000}]}
        set {"node": "m1", "draining": true}
          200 {"arriving":1,"draining":true,"id":"10","leaders":1,"leaving":2,"name":"m1","replicas":2,"weight":1000}
        set {"node": "a", "zone": " east", "weight": 500}
          200 {"arriving":1,"draining":true,"id":"10","leaders":1,"leaving":2,"name":"m1","replicas":2,"weight":500,"zone":"east"}
        set {"node": "m1", "draining": false, "zone": ""}
          200 {"arriving":1,"id":"10","leaders":1,"name":"m1","replicas":2,"weight":500}
        set {"node": "m1", "weight": 0}
          400 "the weight must be from 1 to 1000000; to empty a node, drain it"
        set {"node": "b"}
          404 "there is no member \"b\""
        set {}
          404 "there is no member \"\""
        preview {"node": "m1", "draining": true}
          200 {"nodes":[{"arriving":1,"draining":true,"id":"10","leaders":1,"leaving":2,"name":"m1","replicas":2,"weight":500}]}
        moves {"stopped": true}
          200 {"stopped":true}
        list {}
          200 {"moves_stopped":true,"nodes":[{"arriving":1,"id":"10","leaders":1,"name":"m1","replicas":2,"weight":500}]}
    "#]]
    .assert_eq(&lines(replies));
    let preview = ask(&running, "nodes", r#"preview {"node": "m2", "is_new": true}"#).await;
    assert!(preview.ends_with(r#"{"name":"m2","weight":1000}]}"#), "{preview}");
    for (name, why) in [("m1", "another member has"), ("m1 ", "another member"), ("a,b", "comma")] {
        let call = format!(r#"preview {{"node": "{name}", "is_new": true}}"#);
        let refused = ask(&running, "nodes", &call).await;
        assert!(refused.contains("400 ") && refused.contains(why), "{refused}");
    }
    let refused = ask(&running, "nodes", r#"set {"node": "m2", "is_new": true}"#).await;
    assert!(refused.contains(r#"400 "is_new is only for a preview"#), "{refused}");
    let refused = ask(&running, "nodes", &long).await;
    assert!(refused.ends_with(r#"400 "a zone has at most 255 bytes and no control characters""#));
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_program_with_one_backend_has_nodes_without_settings() {
    let running = start(|_| {});
    let list = ask(&running, "nodes", "list {}").await;
    assert!(list.ends_with(r#"200 {"nodes":[{"id":"10","name":"m1","weight":1000}]}"#), "{list}");
    let refused = ask(&running, "nodes", r#"set {"node": "m1", "draining": true}"#).await;
    assert!(refused.ends_with(r#"400 "etcdserver: not capable""#), "{refused}");
    running.server.shutdown().await;
}

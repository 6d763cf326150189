//! Tests the service `conclave.v1.Stores` through the JSON gateway.

use expect_test::expect;

use super::Cluster;
use crate::backend::{Running, lines, start};
use crate::gateway::Http;

/// Calls a method of `service`. `call` has the form `METHOD MESSAGE`.
pub(super) async fn ask(running: &Running, service: &str, call: &str) -> String {
    let (method, body) = call.split_once(' ').unwrap();
    let mut http = Http::connect(running.server.client_addr()).await;
    let (status, answer) = http.post(&format!("/v3/{service}/{method}"), body).await;
    let shown = if status == 200 { answer } else { answer["message"].clone() };
    format!("{call}\n  {status} {shown}")
}

#[testbed::test]
async fn stores_are_administered_with_short_requests() {
    let (running, _) = Cluster::start(|_| {});
    let mut replies = Vec::new();
    for call in [
        r#"create {"name": "t1"}"#,
        r#"create {"name": "t2", "engine": "raft", "quota_bytes": 1048576, "replica_count": 5}"#,
        r#"create {"name": "t3", "engine": "zab"}"#,
        r#"set {"name": "t1", "quota_bytes": 4096, "replica_count": 1}"#,
        r#"set {"name": "t1"}"#,
        r#"set {"name": "t1", "client_cert_names": ["a", " b"]}"#,
        r#"set {"name": "t1", "client_cert_names": [""]}"#,
        r#"set {"name": "default", "quota_bytes": 4096}"#,
        r#"delete {"name": "t1"}"#,
        r#"delete {"name": "t9"}"#,
        r#"undelete {"name": "t1", "new_name": "t4"}"#,
        r#"show {"name": "t4"}"#,
        r#"show {"name": "17"}"#,
        r#"show {"name": "default"}"#,
        r#"show {"name": "t1"}"#,
        r#"domain {"domain": "Tenants.Example."}"#,
        r#"domain {"domain": "tenants_example"}"#,
        r#"domain {"domain": "0.0.1"}"#,
        r#"list {}"#,
        r#"domain {}"#,
    ] {
        replies.push(ask(&running, "stores", call).await);
    }
    expect![[r#"
        create {"name": "t1"}
          200 {"engine":"paxos","id":"16","name":"t1","quota_bytes":"2147483648","replica_count":3,"replicas":[{"node_id":"10","node_name":"m1"}],"state":"active"}
        create {"name": "t2", "engine": "raft", "quota_bytes": 1048576, "replica_count": 5}
          200 {"engine":"raft","id":"17","name":"t2","quota_bytes":"1048576","replica_count":5,"replicas":[{"node_id":"10","node_name":"m1"}],"state":"active"}
        create {"name": "t3", "engine": "zab"}
          400 "the engine must be raft or paxos"
        set {"name": "t1", "quota_bytes": 4096, "replica_count": 1}
          200 {"engine":"paxos","id":"16","name":"t1","quota_bytes":"4096","replica_count":1,"replicas":[{"node_id":"10","node_name":"m1"}],"state":"active"}
        set {"name": "t1"}
          200 {"engine":"paxos","id":"16","name":"t1","quota_bytes":"4096","replica_count":1,"replicas":[{"node_id":"10","node_name":"m1"}],"state":"active"}
        set {"name": "t1", "client_cert_names": ["a", " b"]}
          403 "etcdserver: permission denied: without users in the store \"default\", only a client certificate with the common name \"root\" can administer protected stores: use one, or first enable users"
        set {"name": "t1", "client_cert_names": [""]}
          200 {"engine":"paxos","id":"16","name":"t1","quota_bytes":"4096","replica_count":1,"replicas":[{"node_id":"10","node_name":"m1"}],"state":"active"}
        set {"name": "default", "quota_bytes": 4096}
          400 "etcdserver: the store \"default\" cannot be created, changed or deleted"
        delete {"name": "t1"}
          200 {"engine":"paxos","id":"16","name":"t1","purge_at":"86400","quota_bytes":"4096","replica_count":1,"replicas":[{"node_id":"10","node_name":"m1"}],"state":"deleted"}
        delete {"name": "t9"}
          404 "etcdserver: there is no store \"t9\""
        undelete {"name": "t1", "new_name": "t4"}
          200 {"engine":"paxos","id":"16","name":"t4","quota_bytes":"4096","replica_count":1,"replicas":[{"node_id":"10","node_name":"m1"}],"state":"active"}
        show {"name": "t4"}
          200 {"engine":"paxos","id":"16","name":"t4","quota_bytes":"4096","replica_count":1,"replicas":[{"node_id":"10","node_name":"m1"}],"state":"active"}
        show {"name": "17"}
          200 {"engine":"raft","id":"17","name":"t2","quota_bytes":"1048576","replica_count":5,"replicas":[{"node_id":"10","node_name":"m1"}],"state":"active"}
        show {"name": "default"}
          200 {"engine":"raft","id":"1","name":"default","quota_bytes":"2147483648","replica_count":1,"replicas":[{"node_id":"10","node_name":"m1"}],"state":"active"}
        show {"name": "t1"}
          404 "etcdserver: there is no store \"t1\""
        domain {"domain": "Tenants.Example."}
          200 {"domain":"tenants.example"}
        domain {"domain": "tenants_example"}
          400 "\"tenants_example\" is not a domain name"
        domain {"domain": "0.0.1"}
          400 "the client URL http://127.0.0.1:2379 of a member is below the domain 0.0.1: use a domain that has only stores"
        list {}
          200 {"domain":"tenants.example","stores":[{"engine":"raft","id":"1","name":"default","quota_bytes":"2147483648","replica_count":1,"replicas":[{"node_id":"10","node_name":"m1"}],"state":"active"},{"engine":"paxos","id":"16","name":"t4","quota_bytes":"4096","replica_count":1,"replicas":[{"node_id":"10","node_name":"m1"}],"state":"active"},{"engine":"raft","id":"17","name":"t2","quota_bytes":"1048576","replica_count":5,"replicas":[{"node_id":"10","node_name":"m1"}],"state":"active"}]}
        domain {}
          200 {}
    "#]].assert_eq(&lines(replies));
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_program_with_one_backend_lists_only_the_store_default() {
    let running = start(|_| {});
    let mut replies = Vec::new();
    for call in ["list {}", r#"create {"name": "t1"}"#, r#"delete {"name": "t1"}"#] {
        replies.push(ask(&running, "stores", call).await);
    }
    expect![[r#"
        list {}
          200 {"stores":[{"engine":"raft","id":"1","name":"default","quota_bytes":"2147483648","replica_count":1,"replicas":[{"node_id":"10","node_name":"m1"}],"state":"active"}]}
        create {"name": "t1"}
          400 "etcdserver: not capable"
        delete {"name": "t1"}
          404 "etcdserver: there is no store \"t1\""
    "#]].assert_eq(&lines(replies));
    running.server.shutdown().await;
}

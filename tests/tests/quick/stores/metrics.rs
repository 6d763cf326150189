//! Tests what etcd's dashboards and alert rules see of named stores.

use conclave_api::etcdserverpb::{RequestOp, TxnRequest, kv_client::KvClient, request_op::Request};
use conclave_api::v3lockpb::{LockRequest, lock_client::LockClient};
use conclave_config::url::Url;
use conclave_tests::requests::page;

use super::*;

async fn metrics_at(address: &str) -> String {
    page(address, "/metrics").await.unwrap()
}

/// In Kubernetes, each pod can reach a port that no network policy limits. The client port must
/// stay open for the tenants.
#[testbed::test]
async fn with_users_the_client_port_names_no_store_to_a_client_without_a_certificate() {
    let for_metrics = Url::new("127.0.0.1", testbed::free_port());
    let cluster = Cluster::start_with(1, |config| {
        config.listen_metrics_urls = vec![for_metrics.clone()];
    })
    .await;
    cluster.create(0, "hidden").await;
    cluster.plain_client(0, "hidden").put("k").await.unwrap();
    let for_clients = cluster.node(0).client_addr().to_string();
    sleep(Duration::from_secs(5)).await;
    assert!(metrics_at(&for_clients).await.contains("hidden"), "anybody can list the stores");

    cluster.plain_client(0, "default").require_users().await;
    let text = metrics_at(&for_clients).await;
    assert!(!text.contains("hidden"), "{text}");
    assert!(
        text.contains("\netcd_server_has_leader 1\n") && text.contains("\nconclave_stores 1\n")
    );
    assert!(metrics_at(&for_metrics.authority()).await.contains("hidden"));
}

#[testbed::test]
async fn the_metrics_of_etcd_cover_all_stores_and_no_wait_for_a_lock() {
    let cluster = Cluster::start(1).await;
    cluster.create(0, "a").await;
    cluster.plain_client(0, "default").put("k").await.unwrap();
    let client = cluster.plain_client(0, "a");
    let mut watch = client.watch("k", 0).await.unwrap();
    let put = Request::RequestPut(PutRequest { key: "k".into(), ..PutRequest::default() });
    let txn = TxnRequest { success: vec![RequestOp { request: Some(put) }], ..Default::default() };
    KvClient::new(client.channel.clone()).txn(client.request(txn)).await.unwrap();
    watch.message().await.unwrap();
    let lock = client.request(LockRequest { name: "l".into(), lease: 0 });
    LockClient::new(client.channel.clone()).lock(lock).await.unwrap();
    sleep(Duration::from_secs(5)).await;

    let text = metrics_at(&cluster.node(0).client_addr().to_string()).await;
    for (series, value) in [
        ("etcd_mvcc_put_total", Some("2")),
        ("etcd_debugging_mvcc_keys_total", Some("3")),
        ("etcd_debugging_mvcc_watcher_total", Some("1")),
        (r#"grpc_server_msg_received_total{grpc_method="Watch",grpc_service="etcd"#, Some("1")),
        (r#"grpc_server_msg_sent_total{grpc_method="Watch",grpc_service="etcd"#, Some("2")),
        (r#"grpc_server_msg_sent_total{grpc_method="Put""#, Some("1")),
        (r#"grpc_server_handling_seconds_count{grpc_method="Put""#, Some("1")),
        (r#"grpc_server_handling_seconds_count{grpc_method="Lock""#, None),
        (r#"conclave_long_call_seconds_count{grpc_method="Lock""#, Some("1")),
    ] {
        let line = text.lines().find(|line| line.starts_with(series));
        assert_eq!(line.and_then(|line| line.rsplit(' ').next()), value, "{series}");
    }
}

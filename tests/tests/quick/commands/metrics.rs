//! Tests the metrics of a real node.

use conclave_tests::requests::page;
use expect_test::expect_file;
use testbed::LIMIT;

use crate::commands::cluster::Cluster;

pub(crate) async fn metrics(cluster: &Cluster, member: usize) -> String {
    page(cluster.endpoint(member), "/metrics").await.unwrap()
}

/// The beginning of the file that lists the names of the metrics.
const DESCRIPTION: &str =
    "# The names and types of all metrics. Dashboards and alert rules depend on them.\n\n";

#[testbed::test]
async fn the_names_of_metrics_stay() {
    let cluster = Cluster::advertised(2, |_| {}).await;
    // Wait until the members have measured their first round-trip time.
    let is_measured = |text: &str| {
        let name = "etcd_network_peer_round_trip_time_seconds_count{";
        text.lines().any(|line| line.starts_with(name) && !line.ends_with(" 0"))
    };
    let measured = async { while !is_measured(&metrics(&cluster, 0).await) {} };
    tokio::time::timeout(LIMIT, measured).await.expect("a round trip");
    let text = metrics(&cluster, 0).await;
    let mut names: Vec<_> = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")).collect();
    names.sort_unstable();
    expect_file!["metrics.txt"].assert_eq(&format!("{DESCRIPTION}{}\n", names.join("\n")));
    // Dashboards subtract and divide these counters. So each counter must exist, with the value 0,
    // even before any client has called the gRPC method.
    for series in [
        r#"grpc_server_started_total{grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream"} 0"#,
        r#"grpc_server_handled_total{grpc_code="Unavailable",grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"} 0"#,
    ] {
        assert!(text.lines().any(|line| line == series), "{series} in\n{text}");
    }
    cluster.shutdown().await;
}

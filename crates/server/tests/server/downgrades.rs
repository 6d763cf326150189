//! Tests the requests of `etcdctl downgrade`, and the cluster version that clients see.

use conclave_api::etcdserverpb::downgrade_request::DowngradeAction;
use conclave_api::etcdserverpb::maintenance_client::MaintenanceClient;
use conclave_api::etcdserverpb::{DowngradeRequest, StatusRequest};
use expect_test::expect;

use crate::backend::{Running, lines, start, told};
use crate::http_client::ask;

async fn downgrade(running: &Running, action: DowngradeAction, version: &str) -> String {
    let request = DowngradeRequest { action: action.into(), version: version.to_owned() };
    match MaintenanceClient::new(running.channel()).downgrade(request).await {
        Ok(response) => response.into_inner().version,
        refused => told(refused),
    }
}

/// The versions in `/version`, in the status and in the metrics.
async fn versions(running: &Running) -> String {
    let address = running.server.client_addr();
    let page = ask(address, "GET", "/version").await;
    let metrics = ask(address, "GET", "/metrics").await;
    let metric = metrics.lines().find(|line| line.starts_with("etcd_cluster_version{")).unwrap();
    let mut client = MaintenanceClient::new(running.channel());
    let status = client.status(StatusRequest::default()).await.unwrap().into_inner();
    let info = status.downgrade_info.unwrap();
    lines([
        page.lines().last().unwrap().to_owned(),
        metric.to_owned(),
        format!("{} {} {:?}", status.storage_version, info.enabled, info.target_version),
    ])
}

#[testbed::test]
async fn a_downgrade_is_refused_and_changes_no_version() {
    let running = start(|_| {});
    let steps = [
        (DowngradeAction::Cancel, ""),
        (DowngradeAction::Validate, "3"),
        (DowngradeAction::Validate, "3.7"),
        (DowngradeAction::Validate, "3.5.0"),
        (DowngradeAction::Validate, "3.6"),
        (DowngradeAction::Enable, "3.6.0"),
    ];
    let mut told = Vec::new();
    for (action, version) in steps {
        told.push(format!("{action:?} {version}: {}", downgrade(&running, action, version).await));
    }
    expect![[r#"
        Cancel : FailedPrecondition: etcdserver: no inflight downgrade job
        Validate 3: InvalidArgument: etcdserver: wrong downgrade target version format
        Validate 3.7: InvalidArgument: etcdserver: invalid downgrade target version
        Validate 3.5.0: InvalidArgument: etcdserver: invalid downgrade target version
        Validate 3.6: InvalidArgument: etcdserver: invalid downgrade target version
        Enable 3.6.0: InvalidArgument: etcdserver: invalid downgrade target version
    "#]]
    .assert_eq(&lines(told));
    let after = versions(&running).await;
    for expected in
        [r#""etcdcluster":"3.7.0""#, r#"{cluster_version="3.7"} 1"#, r#"3.7.0 false """#]
    {
        assert!(after.contains(expected), "{after}");
    }
    running.server.shutdown().await;
}

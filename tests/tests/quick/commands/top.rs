//! Tests `conclave top`, `conclave store top`, and the requests with which members collect each
//! other's state.

use conclave_api::etcdserverpb::maintenance_client::MaintenanceClient;
use conclave_api::etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction};
use conclave_client::{Client, Config};
use conclave_tests::requests::page;
use serde_json::Value;
use testbed::LIMIT;

use crate::commands::cluster::{Cluster, conclave};

#[testbed::test]
async fn all_members_report_their_state_until_one_stops() {
    let mut cluster = Cluster::advertised(3, |_| {}).await;
    let line = format!("top --endpoints {}", cluster.endpoint(0));
    // The members connect to each other only when the first request arrives, so the first attempts
    // can fail.
    let is_well = async { while conclave(&line).await.code != 0 {} };
    tokio::time::timeout(LIMIT, is_well).await.unwrap();
    let shown = conclave(&line).await.output;
    assert!(shown.starts_with("All is well: 3 of 3 members serve.\n\nMEMBER"), "{shown}");
    assert!(!shown.contains('\x1b'), "{shown}");
    let json = conclave(&format!("{line} --json")).await.output;
    let report: Value = serde_json::from_str(&json).unwrap();
    let members = report["now"]["members"].as_array().unwrap();
    let leaders: Vec<&Value> = members.iter().map(|member| &member["state"]["leader_id"]).collect();
    assert!(leaders.len() == 3 && leaders.iter().all(|leader| *leader == leaders[0]), "{report}");
    assert!(report["busy"].get("silent_members").is_none(), "{report}");

    cluster.stop(2).await;
    let names_it = async {
        while !conclave(&line).await.output.contains("critical: Member n2 does not answer") {}
    };
    tokio::time::timeout(LIMIT, names_it).await.unwrap();
    cluster.shutdown().await;
}

/// Repeats a command until its JSON output lists exactly these kinds of problems for a store.
async fn until(line: &str, store: &str, kinds: &[&str]) -> Value {
    let mut report = Value::Null;
    let listed = async {
        loop {
            let outcome = conclave(line).await;
            report = serde_json::from_str(&outcome.output).unwrap_or(outcome.errors.into());
            let Some(problems) = report["problems"].as_array() else { continue };
            assert_eq!(outcome.code, i32::from(!problems.is_empty()));
            let is_named =
                |problem: &&Value| problem["stores"].as_array().unwrap().contains(&store.into());
            let mut found: Vec<_> =
                problems.iter().filter(is_named).map(|problem| problem["kind"].clone()).collect();
            found.dedup();
            if found == kinds {
                return;
            }
        }
    };
    assert!(tokio::time::timeout(LIMIT, listed).await.is_ok(), "{kinds:?} of {store}: {report}");
    report
}

#[testbed::test]
async fn status_and_metrics_name_the_stores_with_problems_even_without_the_console() {
    let mut cluster = Cluster::advertised(3, |config| config.console = false).await;
    let endpoint = cluster.endpoint(0);
    let line = |command: &str| format!("{command} --json --endpoints={endpoint}");
    for store in ["small --quota-bytes=1000B", "wrong", "fine"] {
        let created = conclave(&line(&format!("store create {store}"))).await;
        assert_eq!(created.code, 0, "{created:?}");
    }
    let client = Client::new(Config::of([format!("http://{endpoint}")])).unwrap();
    let small = client.in_store("small").unwrap();
    let fill = async { while small.put("key", vec![1; 100_000]).await.is_ok() {} };
    tokio::time::timeout(LIMIT, fill).await.unwrap();
    for store in ["wrong", "default"] {
        let (action, alarm) = (AlarmAction::Activate.into(), AlarmType::Corrupt.into());
        let raise = |to, alarm| async { MaintenanceClient::new(to).alarm(alarm).await };
        let request = AlarmRequest { action, alarm, member_id: 7 };
        client.in_store(store).unwrap().ask(request, raise).await.unwrap();
    }
    until(&line("status"), "small", &["full"]).await;
    until(&line("status"), "wrong", &["corrupt"]).await;
    // The alarm names no member of the cluster.
    until(&line("status"), "default", &["corrupt"]).await;
    let own = until(&line("status --store=fine"), "fine", &[]).await;
    assert_eq!((&own["well"], &own["checked_stores"]), (&true.into(), &1.into()), "{own}");
    let top = until(&line("store top --sort=quota --search=CRIT"), "fine", &[]).await;
    let rows = top["stores"].as_array().unwrap();
    assert!(rows.len() == 3 && rows[0]["name"] == "small", "{top}");
    // The alarm of `default` does not cut off the other stores.
    for path in ["/readyz/data_corruption", "/health"] {
        assert!(page(&endpoint, path).await.unwrap().contains("200 OK"), "{path}");
    }
    let metrics = page(&endpoint, "/metrics").await.unwrap();
    for line in [r#"problem{store="wrong",problem="corrupt"} 1"#, r#"health{store="default"} 2"#] {
        assert!(metrics.contains(line), "{line} in {metrics}");
    }

    cluster.stop(2).await;
    until(&line("status"), "fine", &["missing-replicas"]).await;
    cluster.stop(1).await;
    until(&line("status"), "fine", &["no-quorum"]).await;
    cluster.shutdown().await;
}

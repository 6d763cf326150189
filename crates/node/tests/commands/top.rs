//! Tests `conclave top`, and the requests with which members collect each other's state for the
//! console.

use serde_json::Value;

use crate::cluster::{Cluster, LIMIT, conclave};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_members_report_their_state_until_one_stops() {
    let mut cluster = Cluster::start(3, |_| {}).await;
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
    let leaders: Vec<&Value> = members.iter().map(|of| &of["state"]["leader_id"]).collect();
    assert!(leaders.len() == 3 && leaders.iter().all(|of| *of == leaders[0]), "{report}");
    assert!(report["busy"].get("silent_members").is_none(), "{report}");

    cluster.stop(2).await;
    let names_it = async {
        while !conclave(&line).await.output.contains("critical: Member n2 does not answer") {}
    };
    tokio::time::timeout(LIMIT, names_it).await.unwrap();
    cluster.shutdown().await;
}

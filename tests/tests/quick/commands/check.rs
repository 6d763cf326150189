//! Tests `conclave check`.

use serde_json::Value;

use crate::commands::cluster::{Cluster, conclave};

#[testbed::test]
async fn a_machine_is_measured_against_the_members_of_its_cluster() {
    let mut cluster = Cluster::advertised(3, |_| {}).await;
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    let line = format!("check {} --json --endpoints {}", data.display(), cluster.endpoint(0));
    let findings = |output: &str| serde_json::from_str::<Vec<Value>>(output).unwrap();
    let of = |findings: &[Value], check: &str| {
        let found = findings.iter().find(|finding| finding["check"] == check);
        found.unwrap_or_else(|| panic!("{check} in {findings:?}")).clone()
    };
    let measured = findings(&conclave(&line).await.output);
    for check in ["client port of n1", "peer port of n2", "clock of n0", "open files"] {
        assert_eq!(of(&measured, check)["well"], true, "{measured:?}");
    }
    // The results of these checks depend on the machine. A failed check must name a remedy, and a
    // successful check must not.
    for check in ["disk syncs", "free space"] {
        let finding = of(&measured, check);
        assert_ne!(
            finding["well"].as_bool(),
            finding["remedy"].as_str().map(|text| !text.is_empty())
        );
    }
    assert_eq!(directory.path().read_dir().unwrap().count(), 0, "the command cleans up");

    cluster.stop(1).await;
    let shown = conclave(&line).await;
    let measured = findings(&shown.output);
    assert_eq!(shown.code, 1, "{measured:?}");
    for check in ["client port of n1", "peer port of n1"] {
        let finding = of(&measured, check);
        assert!(finding["well"] == false && finding["remedy"] != "", "{finding:?}");
    }
    cluster.shutdown().await;
}

#[testbed::test]
async fn without_endpoints_only_the_machine_is_checked() {
    let directory = tempfile::tempdir().unwrap();
    let shown = conclave(&format!("check {}", directory.path().display())).await;
    let checks: Vec<_> = shown.output.lines().skip(3).map(|line| &line[..10]).collect();
    assert_eq!(checks, ["disk syncs", "free space", "open files"], "{shown:?}");
    assert_eq!(conclave("check").await.code, 2, "the directory is missing");
}

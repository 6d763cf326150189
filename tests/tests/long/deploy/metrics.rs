//! Checks that members serve every metric that an alert rule or a dashboard uses. The check covers
//! the rules and dashboards of both Conclave and etcd.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

use anyhow::Result;
use conclave_api::etcdserverpb::PutRequest;
use conclave_tests::load::connect;
use conclave_tests::trial::program;
use serde_json::Value as Json;
use xtask::server::{Launch, Ports, http_get};
use xtask::{skipped, workspace};

use super::helm::{file, folder};

/// The prefixes in the names of a node's metrics.
const PREFIXES: [&str; 5] = ["conclave_", "etcd_", "grpc_server_", "os_", "process_"];
/// Metrics that have samples only while something is wrong, with an archive, with TLS, or after the
/// first back-up.
const RARE: [&str; 7] = [
    "conclave_certificate_expiry_timestamp_seconds",
    "conclave_store_backup_age_seconds",
    "conclave_unfit_replicas",
    "etcd_debugging_server_alarms",
    "conclave_store_problem",
    "conclave_store_damage_age_seconds",
    "conclave_store_archive_lag_seconds",
];
/// The metrics that etcd's alert rules and dashboards use.
const USED_WITH_ETCD: &str = include_str!("etcd_metrics.txt");
/// Labels that Prometheus adds.
const ADDED: [&str; 3] = ["instance", "job", "namespace"];

/// Collects the texts of all fields with the name `expr`, at any depth.
fn expressions(value: &Json, into: &mut Vec<String>) {
    match value {
        Json::Object(fields) => {
            into.extend(fields.get("expr").and_then(Json::as_str).map(str::to_owned));
            fields.values().for_each(|field| expressions(field, into));
        }
        Json::Array(items) => items.iter().for_each(|item| expressions(item, into)),
        _ => {}
    }
}

/// Returns the metrics in an expression. For each metric, also returns the names of the labels in
/// its selector.
fn selected(expression: &str) -> Vec<(&str, Vec<&str>)> {
    let mut found = Vec::new();
    let is_part = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let mut rest = expression;
    while let Some(start) = rest.find(is_part) {
        rest = &rest[start..];
        let (name, after) = rest.split_at(rest.find(|c| !is_part(c)).unwrap_or(rest.len()));
        rest = after;
        if !PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
            continue;
        }
        let mut labels = Vec::new();
        if let Some((inside, after)) = rest.strip_prefix('{').and_then(|rest| rest.split_once('}'))
        {
            rest = after;
            labels.extend(inside.split(',').filter_map(|one| one.split(['=', '!']).next()));
        }
        found.push((name, labels));
    }
    found
}

#[test]
fn the_metrics_of_an_expression_are_found() {
    let expression = r#"rate(etcd_a_total{job=~"$job",code!="OK"}[5m]) / sum by (le) (os_b) > 0.5"#;
    assert_eq!(selected(expression), [("etcd_a_total", vec!["job", "code"]), ("os_b", vec![])]);
}

#[tokio::test]
async fn members_serve_the_metrics_of_alert_rules_and_dashboards() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let ports = Ports::free(3);
    let flags = [format!("--backup-dir={}", dir.path().join("backup").display())];
    let program = program()?;
    let cluster = Launch::at(&ports).flags(flags).start()?;
    // The latency metrics of a method exist only after its first call.
    connect(&cluster.endpoints()[0])?.put(PutRequest::default()).await.unwrap_err();
    // Per-store metrics exist only after a store was created.
    let endpoint = format!("--endpoints={}", cluster.endpoints()[0]);
    let created = Command::new(&program).args(["store", "create", "a", &endpoint]).status()?;
    assert!(created.success());
    let metrics = http_get(ports[0].client, "/metrics")?;
    cluster.stop()?;
    // The labels of each metric.
    let mut served = BTreeMap::<&str, BTreeSet<&str>>::new();
    for line in metrics.lines().filter(|line| !line.starts_with('#')) {
        let (name, labels) = line.split_once(['{', ' ']).unwrap_or((line, ""));
        let labels = labels.split(',').filter_map(|label| Some(label.split_once('=')?.0));
        served.entry(name).or_default().extend(labels);
    }
    let mut used = Vec::new();
    expressions(&file("files/alerts.yaml")?, &mut used);
    let rules = used.len();
    let dashboard = std::fs::read_to_string(folder().join("files/dashboard.json"))?;
    expressions(&serde_json::from_str(&dashboard)?, &mut used);
    assert!(rules > 0 && used.len() > rules);
    for expression in &used {
        for (name, labels) in selected(expression) {
            if RARE.contains(&name) {
                assert!(metrics.contains(&format!("# TYPE {name} ")), "no {name}");
                continue;
            }
            let Some(known) = served.get(name) else { panic!("no {name}, used by {expression}") };
            for label in labels {
                let exists = known.contains(label) || ADDED.contains(&label);
                assert!(exists, "{name} has no label {label}, used by {expression}");
            }
        }
    }
    let manual = std::fs::read_to_string(workspace::root().join("docs/operations/health.md"))?;
    let is_entry = |line: &&str| !line.is_empty() && !line.starts_with('#');
    for line in USED_WITH_ETCD.lines().filter(is_entry) {
        if let Some(missing) = line.strip_prefix('-') {
            assert!(!served.contains_key(missing), "{missing} is no longer missing");
            assert!(manual.contains(missing), "the manual does not say that {missing} is missing");
            continue;
        }
        let (name, labels) = line.split_once(' ').unwrap_or((line, ""));
        let Some(known) = served.get(name) else { panic!("no {name}, used with etcd") };
        for label in labels.split_whitespace() {
            assert!(known.contains(label), "{name} has no label {label}, used with etcd");
        }
    }
    Ok(())
}

#[test]
fn the_alerts_name_each_store_with_a_problem() -> Result<()> {
    test_rules(&workspace::root().join("tests/tests/long/deploy/alerts.yaml"))
}

#[test]
fn the_alerts_ignore_other_programs_and_notice_a_member_without_a_target() -> Result<()> {
    test_rules(&workspace::root().join("tests/tests/long/deploy/neighbours.yaml"))
}

pub(crate) fn test_rules(cases: &Path) -> Result<()> {
    match Command::new("promtool").args(["test", "rules"]).arg(cases).status() {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            skipped::record("the alert rules were not tested, because promtool is not installed");
        }
        status => assert!(status?.success()),
    }
    Ok(())
}

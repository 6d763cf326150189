//! Tests that the commands, the console and the metrics present one verdict about health.

use std::fs;
use std::time::Duration;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use conclave_client::Client;
use conclave_node::config::{AutoCompaction, Backup, Quota};
use conclave_tests::requests::page;
use serde_json::Value;
use testbed::{fill_disk, until};
use tokio::time::sleep;

use crate::commands::cluster::{Cluster, conclave};
use crate::commands::init::{Made, fails, works};

const SECOND: Duration = Duration::from_secs(1);
const QUOTA_BYTES: u64 = 1 << 20;

async fn json(line: &str) -> Value {
    let outcome = conclave(&format!("{line} --json")).await;
    serde_json::from_str(&outcome.output).unwrap_or_else(|_| panic!("{line}: {outcome:?}"))
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

async fn row(flags: &str, store: &str) -> Value {
    let all = json(&format!("store top {flags}")).await;
    items(&all["stores"]).iter().find(|row| row["name"] == store).unwrap().clone()
}

/// Checks that each presenter shows one problem of the store, with this severity. The JSON of
/// `top`, `store top` and `store show` has the answers from which the console draws its views.
/// Returns the first finding.
async fn assert_severity(endpoint: &str, store: &str, kind: &str, severity: &str) -> Value {
    let flags = format!("--endpoints={endpoint}");
    let status = json(&format!("status {flags}")).await;
    let fleet = json(&format!("store top {flags}")).await;
    let now = json(&format!("top {flags}")).await["now"].take();
    for answer in [status, fleet, now] {
        let names_store = |problem: &&Value| {
            problem["what"].as_str().unwrap().starts_with(&format!("Store {store}:"))
        };
        let problems = items(&answer["problems"]).iter().filter(names_store);
        let found = Vec::from_iter(problems.map(|problem| &problem["severity"]));
        assert_eq!(found, [severity], "{answer}");
    }
    let row = row(&flags, store).await;
    assert!(row["health"] == severity && items(&row["problems"]) == [kind], "{row}");

    let mut report = json(&format!("store show {store} {flags}")).await["report"].take();
    let (problem, finding) = (&report["problems"][0], &report["findings"][0]);
    let found = [&report["health"]["health"], &problem["severity"], &finding["severity"]];
    assert_eq!(found, [severity; 3], "{report}");
    assert_eq!([&problem["kind"], &finding["problem"]], [kind; 2], "{report}");

    let metrics = page(endpoint, "/metrics").await.unwrap();
    let level = if severity == "critical" { 2 } else { 1 };
    for line in [
        format!("conclave_store_health{{store=\"{store}\"}} {level}"),
        format!("conclave_store_problem{{store=\"{store}\",problem=\"{kind}\"}} 1"),
    ] {
        assert!(metrics.contains(&line), "{line} in {metrics}");
    }
    report["findings"][0].take()
}

#[testbed::test]
async fn all_presenters_agree_about_a_store_that_fills_with_history() {
    let cluster = Cluster::advertised(3, |config| config.quota = Quota::Bytes(QUOTA_BYTES)).await;
    let endpoint = cluster.endpoint(0);
    let flags = format!("--endpoints={endpoint}");
    works(&format!("store create shop {flags}")).await;
    for store in ["shop", "default"] {
        let client = Client::connect([&endpoint]).unwrap().in_store(store).unwrap();
        let rewrite = async || client.put("key", vec![7; 50_000]).await;
        while row(&flags, store).await["size_bytes"].as_u64().unwrap() < QUOTA_BYTES * 85 / 100 {
            rewrite().await.unwrap();
        }
        let finding = assert_severity(&endpoint, store, "almost-full", "warning").await;
        assert_eq!(finding["kind"], "history");

        while rewrite().await.is_ok() {
            sleep(SECOND).await;
        }
        sleep(SECOND).await;
        let finding = assert_severity(&endpoint, store, "full", "critical").await;
        assert_eq!(finding["kind"], "history");
        let own = json(&format!("status --store={store} {flags}")).await;
        let is_own = |problem: &&Value| problem["stores"][0] == store;
        assert_eq!(items(&own["problems"]).iter().filter(is_own).count(), 1, "{own}");
    }
    cluster.shutdown().await;
}

#[testbed::test]
async fn all_presenters_agree_about_a_store_whose_replicas_are_all_down() {
    let mut cluster = Cluster::advertised(3, |_| {}).await;
    let endpoint = cluster.endpoint(0);
    works(&format!("node set n2 --pool=small --endpoints={endpoint}")).await;
    works(&format!("store create shop --replicas=1 --pool=small --endpoints={endpoint}")).await;
    cluster.stop(2).await;
    sleep(10 * SECOND).await;
    let finding = assert_severity(&endpoint, "shop", "no-quorum", "critical").await;
    assert_eq!(finding["kind"], "no-quorum");
    cluster.shutdown().await;
}

#[testbed::test]
async fn a_refused_put_counts_as_refused_and_adds_no_written_bytes() {
    let (made, nodes) = Made::finished().await;
    let (admin, tenant) = (made.flags("admin"), made.flags("stores/shop"));
    let put = |prefix: &str| format!("put /{prefix}/key {} {tenant}", "v".repeat(2_000));
    let assert_refusals = async |limit: &str, error: &str| {
        // The state reaches all members, and the earlier refusals leave the rate.
        sleep(25 * SECOND).await;
        assert_eq!(row(&admin, "shop").await["refusals_per_second"], 0.0);
        for _ in 0..3 {
            fails(&put(limit), 1, error).await;
        }
        let row = row(&admin, "shop").await;
        assert!(row["refusals_per_second"].as_f64() > Some(0.0), "{row}");
        assert!(!items(&row["problems"]).contains(&"refusals".into()), "{row}");
        let report = json(&format!("store show shop {tenant}")).await["report"].take();
        assert!(items(&report["refusing_limits"]).contains(&limit.into()), "{report}");
        let puts = items(&report["calls"]).iter().find(|row| row["call"] == "put").unwrap();
        assert!(puts["failed_per_second"].as_f64() > Some(0.0), "{puts}");
        let prefix = BASE64_STANDARD.encode(format!("/{limit}/"));
        let traffic = items(&report["prefixes"]).iter().find(|row| row["prefix"] == prefix);
        assert_eq!(traffic.unwrap().get("written_bytes_per_second"), None, "{report}");
    };
    works(&put("first")).await;
    works(&format!("store set shop --quota-bytes=1000B {admin}")).await;
    assert_refusals("quota", "database space exceeded").await;

    works(&format!("store set shop --quota-bytes=1GiB {admin}")).await;
    until("the alarm ends", async || conclave(&put("first")).await.code == 0).await;
    for node in &nodes {
        fill_disk(node.machine());
    }
    assert_refusals("disk", "no space left").await;
}

#[testbed::test]
async fn a_new_store_waits_two_intervals_before_its_member_is_late_with_back_ups() {
    let interval = 20 * SECOND;
    let cluster = Cluster::advertised(1, |config| {
        let dir = config.data_dir.with_extension("backups");
        config.backup = Some(Backup { dir, interval, keep: 2 });
    })
    .await;
    let flags = format!("--endpoints={}", cluster.endpoint(0));
    let kinds = async || {
        let status = json(&format!("status {flags}")).await;
        Vec::from_iter(items(&status["problems"]).iter().map(|problem| problem["kind"].clone()))
    };
    sleep(3 * interval).await;
    // A file in place of the store's directory keeps the store without a back-up.
    let stores = cluster.configs[0].backup.as_ref().unwrap().dir.join("stores");
    fs::create_dir_all(&stores).unwrap();
    fs::write(stores.join("shop.16"), "").unwrap();
    works(&format!("store create shop {flags}")).await;
    sleep(interval / 2).await;
    assert_eq!(kinds().await, ["backup-fails"]);
    sleep(2 * interval).await;
    assert_eq!(kinds().await, ["machine", "backup-fails"]);
    cluster.shutdown().await;
}

#[testbed::test]
async fn flags_that_differ_are_notes_in_each_command() {
    let cluster = Cluster::advertised(3, |config| {
        if config.name == "n1" {
            config.quota = Quota::Unlimited;
            config.auto_compaction = Some(AutoCompaction::Periodic(3_600 * SECOND));
            config.memory_limit = Some(1 << 30);
        }
    })
    .await;
    sleep(5 * SECOND).await;
    for command in ["status", "top", "store top"] {
        let shown = works(&format!("{command} --endpoints={}", cluster.endpoint(0))).await;
        assert_eq!(shown.matches("The members differ in").count(), 2, "{shown}");
        for note in [
            "--quota-backend-bytes: 2147483648 on n0, n2; none on n1.",
            "--auto-compaction-retention: 1h on n1; none on n0, n2.",
        ] {
            assert!(shown.contains(note), "{note} in {shown}");
        }
    }
    cluster.shutdown().await;
}

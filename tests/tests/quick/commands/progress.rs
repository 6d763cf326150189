//! Tests that long commands show their progress, and that short ones print nothing more.

use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use conclave_api::etcdserverpb::{SnapshotRequest, maintenance_client::MaintenanceClient};
use conclave_client::{Client, Config, Tls};
use conclave_tests::secured::require_users;
use testbed::{Speed, Work, set_speed};
use tokio::time::sleep;

use crate::commands::cluster::{Cluster, conclave, start};
use crate::commands::metrics::metrics;
use crate::commands::store::shown;

const REWIND: &str = "archive rewind --store=shop --revision=15";

#[testbed::test]
async fn a_save_that_waits_for_the_member_says_so() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = Cluster::advertised(1, |_| {}).await;
    let (file, endpoint) = (directory.path().join("saved.db"), cluster.endpoint(0));
    let line = format!("snapshot save {} --json --endpoints={endpoint}", file.display());
    let short = conclave(&line).await;
    assert_eq!((short.code, &*short.errors), (0, ""));

    for _ in 0..6 {
        cluster.put(0, "key", &"v".repeat(1 << 20)).await;
    }
    // Two clients that stop reading keep both turns of the store.
    let mut stalled = Vec::new();
    for _ in 0..2 {
        let mut client = MaintenanceClient::new(cluster.channel(0));
        let mut pieces = client.snapshot(SnapshotRequest {}).await.unwrap().into_inner();
        pieces.message().await.unwrap();
        stalled.push((client, pieces));
    }
    let save = start(&line);
    sleep(Duration::from_secs(12)).await;
    drop(stalled);
    assert_eq!(save.wait().await, Some(0), "{}", save.errors());
    let line = "conclave: the member prepares the snapshot (2 s)\n";
    assert!(save.errors().starts_with(line), "{}", save.errors());
    serde_json::from_str::<serde_json::Value>(&save.output()).unwrap();
    cluster.shutdown().await;
}

#[testbed::test]
async fn each_command_says_why_it_waits_for_a_cluster_without_a_quorum() {
    let mut cluster = Cluster::advertised(3, |_| {}).await;
    let at = cluster.endpoint(0);
    let watch = start(&format!("watch key --endpoints={at}"));
    sleep(Duration::from_secs(9)).await;
    assert_eq!(watch.errors(), "");
    watch.kill();

    cluster.stop(1).await;
    cluster.stop(2).await;
    sleep(Duration::from_secs(5)).await;
    let lines = ["store create a", "node drain n0", "store domain a.example", "put k v"];
    let commands = lines.map(|line| start(&format!("{line} --endpoints={at}")));
    sleep(Duration::from_millis(1_900)).await;
    assert!(commands.iter().all(|command| command.errors().is_empty()));
    sleep(Duration::from_millis(200)).await;
    for command in &commands {
        assert_eq!(command.errors(), format!("conclave: waiting for the cluster at {at} (2 s)\n"));
    }
    assert_eq!(commands[0].wait().await, Some(1));
    let why = "n1 does not answer; n2 does not answer; there is no leader";
    assert!(commands[0].errors().contains(why), "{}", commands[0].errors());
    cluster.shutdown().await;
}

/// Starts a cluster with the user `root`, whose password is `secret`.
async fn with_users(count: usize) -> Cluster {
    let cluster = Cluster::advertised(count, |config| config.bcrypt_cost = 4).await;
    require_users(&Client::connect([cluster.endpoint(0)]).unwrap(), "secret", &[]).await.unwrap();
    cluster
}

/// The number of logins that have begun at a member.
async fn logins(cluster: &Cluster, member: usize) -> u32 {
    let series = r#"grpc_server_started_total{grpc_method="Authenticate""#;
    let text = metrics(cluster, member).await;
    let line = text.lines().find(|line| line.starts_with(series));
    line.map_or(0, |line| line.rsplit_once(' ').unwrap().1.parse().unwrap())
}

#[testbed::test]
async fn a_command_with_a_slow_login_logs_in_once() {
    let cluster = with_users(1).await;
    let at = cluster.endpoint(0);
    set_speed("n0", Work::Log, Speed::delay(Duration::from_secs(4)));
    let listed = conclave(&format!("store list --endpoints={at} --user=root:secret")).await;
    set_speed("n0", Work::Log, Speed::default());
    assert_eq!(listed.code, 0, "{listed:?}");
    assert_eq!(listed.errors, format!("conclave: waiting for the cluster at {at} (2 s)\n"));
    assert_eq!(logins(&cluster, 0).await, 1);
    cluster.shutdown().await;
}

#[testbed::test]
async fn a_command_asks_the_other_members_with_the_token_that_it_has() {
    let cluster = with_users(3).await;
    let endpoints = [0, 1, 2].map(|member| cluster.endpoint(member)).join(",");
    let line = format!("status --endpoints={endpoints} --user=root:secret");
    let status = conclave(&line).await;
    assert_eq!(status.code, 0, "{status:?}");
    let counts = futures::future::join_all((0..3).map(|member| logins(&cluster, member))).await;
    assert_eq!(counts.iter().sum::<u32>(), 1, "{counts:?}");
    cluster.shutdown().await;
}

#[testbed::test]
async fn a_command_that_cannot_log_in_without_a_quorum_says_why() {
    let mut cluster = with_users(3).await;
    let (running, stopped) = (cluster.endpoint(0), cluster.endpoint(1));
    cluster.stop(1).await;
    cluster.stop(2).await;
    sleep(Duration::from_secs(5)).await;
    let line = format!("store list --endpoints={running},{stopped} --user=root:secret");
    let listed = conclave(&line).await;
    let why = format!(": {stopped} does not answer; there is no leader");
    assert!(listed.code == 1 && listed.errors.contains(&why), "{listed:?}");
    cluster.shutdown().await;
}

#[testbed::test]
async fn a_rewind_and_a_drain_report_while_replicas_are_copied() {
    let directory = tempfile::tempdir().unwrap();
    let url = format!("file://{}", directory.path().display());
    let cluster = Cluster::advertised(4, |config| {
        config.archive = Some(conclave_config::Archive::new(url.clone()));
        // A copy of the store takes about 7 s.
        config.snapshot_serve_bytes_per_second = Some(1 << 20);
    })
    .await;
    let endpoint = cluster.endpoint(0);
    let run = async |line: &str| conclave(&format!("{line} --json --endpoints={endpoint}")).await;
    shown(&run("store create shop").await);
    let client = Client::secured(Config::of([endpoint.clone()]), &Tls::default()).unwrap();
    let (shop, random) = (client.in_store("shop").unwrap(), RandomState::new());
    for key in 0..15 {
        let value = (0..70_000).flat_map(|at| random.hash_one((key, at)).to_le_bytes());
        shop.put(format!("key-{key}"), value.collect::<Vec<u8>>()).await.unwrap();
    }
    let is_archived = async || run(&format!("{REWIND} {url} --dry-run")).await.code == 0;
    testbed::until("the archive has the store", is_archived).await;

    let rewound = run(&format!("{REWIND} {url}")).await;
    shown(&rewound);
    assert!(rewound.errors.contains("shop: the cluster imports the data"), "{rewound:?}");

    shown(&run("node stop-moves").await);
    let stopped = run("node drain n0 --wait").await;
    assert!(stopped.code == 1 && stopped.errors.contains("node resume-moves"), "{stopped:?}");
    shown(&run("node resume-moves").await);
    let drained = run("node drain n0 --wait").await;
    assert_eq!(shown(&drained)["replicas"], 0);
    assert!(drained.errors.contains("replicas that must still leave n0: "), "{drained:?}");
    let again = run("node drain n0 --wait").await;
    assert_eq!((again.code, &*again.errors), (0, ""));
    cluster.shutdown().await;
}

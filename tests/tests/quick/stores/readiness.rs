//! Tests when a member becomes ready, so that an operator can restart or replace the next member.

use conclave_catalog::CATALOG;
use conclave_config::engine::Engine;
use conclave_kv::RevisionObserver;
use conclave_membership::Departures as _;
use conclave_multistore::PATIENCE;
use conclave_tests::requests::page;

use super::*;

impl Cluster {
    /// Waits until `/readyz` answers 200.
    pub(super) async fn wait_until_ready(&self, at: usize) {
        until("the member is ready", async || self.passes(at, "readyz").await).await;
    }

    pub(super) async fn passes(&self, at: usize, check: &str) -> bool {
        page(self.node(at).client_addr(), &format!("/{check}")).await.unwrap().contains(" 200 ")
    }
}

/// Makes each write of a store take long.
#[derive(Debug)]
struct Slow;

impl RevisionObserver for Slow {
    fn advanced(&self) {
        conclave_platform::thread::sleep(Duration::from_secs(9));
    }
}

#[testbed::test]
async fn a_member_with_named_stores_is_ready_beside_a_slow_default_but_not_alone() {
    let mut cluster = Cluster::start(3).await;
    cluster.create(0, "a").await;
    cluster.wait_until_ready(0).await;
    let slow: Arc<dyn RevisionObserver> = Arc::new(Slow);
    cluster.open(0, "default").await.reader().observe(&slow);
    cluster.put(1, "k", "").await;
    for check in ["readyz", "health", "livez"] {
        assert!(cluster.passes(0, check).await, "{check}");
    }
    sleep(Duration::from_secs(10)).await;
    cluster.stop(1).await;
    cluster.stop(2).await;
    for check in ["readyz", "health", "livez"] {
        assert_eq!(cluster.passes(0, check).await, check == "livez", "{check}");
    }
}

/// If a member does not know the DNS domain of the stores, it refuses many requests, even requests
/// to the store `default`.
#[testbed::test]
async fn a_member_that_does_not_know_the_domain_never_becomes_ready() {
    let mut cluster = Cluster::with_short_logs(1, Engine::Raft).await;
    cluster.stop(0).await;
    cluster.damage(0, CATALOG);
    cluster.start_all().await;
    let now = Instant::now();
    for now in [now, now + PATIENCE] {
        assert!(!cluster.stores(0).readiness.is_ready(now));
    }
    // Without the catalog, no replica can leave the member. So the removal of the member must fail.
    let stores = cluster.stores(0);
    let prepared = within("an answer", stores.keeper.turnover.prepare(stores.place.node)).await;
    assert_eq!(prepared, Err(EtcdError::Timeout));
}

#[testbed::test]
async fn a_member_without_data_is_ready_after_it_has_all_its_replicas() {
    let mut cluster = Cluster::start(3).await;
    let names: Vec<String> = (0..20).map(|nth| format!("s{nth}")).collect();
    for name in &names {
        cluster.create(0, name).await;
        put(&cluster.open(0, name).await, "k", "1").await;
    }
    cluster.stop(2).await;
    std::fs::remove_dir_all(&cluster.configs[2].data_dir).unwrap();
    cluster.configs[2].rejoin = true;
    cluster.start_all().await;
    cluster.wait_until_ready(2).await;
    // Restart the member again. This time, it keeps its data.
    cluster.stop(2).await;
    cluster.start_all().await;
    cluster.wait_until_ready(2).await;
    // Now the next member can stop, and each store still has a quorum.
    cluster.stop(1).await;
    for name in &names {
        put(&cluster.open(0, name).await, "k", "2").await;
    }
}

#[testbed::test]
async fn a_member_is_ready_while_another_member_imports_a_store() {
    let mut cluster = Cluster::start(3).await;
    cluster.create(0, "a").await;
    cluster.begin_import(0, "b").await;
    cluster.stop(1).await;
    cluster.start_all().await;
    cluster.wait_until_ready(1).await;
}

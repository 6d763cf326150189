//! Tests members whose state of `default` or of the catalog is damaged, while their log is intact.

use conclave_backend::StoreChange;
use conclave_catalog::{CATALOG, DEFAULT};
use conclave_config::engine::Engine;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// A value in the catalog that stands for a text.
fn quota_bytes(text: &str) -> u64 {
    (text.len() as u64) << 30
}

impl Cluster {
    /// Starts a cluster with the store `a`. The logs of `default` and of the catalog lack their
    /// first entries, so no member can rebuild these states alone.
    pub(super) async fn with_short_logs(size: usize, engine: Engine) -> Self {
        let cluster = Self::start_with(size, |config| {
            (config.engine, config.snapshot_count, config.snapshot_catchup_entries) =
                (engine, 3, 5);
        })
        .await;
        cluster.create(0, "a").await;
        cluster.change_both(0, "first").await;
        for (at, group) in (0..size).flat_map(|at| [(at, DEFAULT), (at, CATALOG)]) {
            assert!(cluster.stores(at).node.storage.wal.state(group).first.0 > 1);
        }
        cluster
    }

    /// Adds entries to the logs of `default` and of the catalog.
    async fn change_both(&self, at: usize, value: &'static str) {
        self.wait_for_catalog(at).await;
        for round in (0..12).rev() {
            self.put(at, "k", value).await;
            let mut change = StoreChange::default();
            change.quota_bytes = Some(quota_bytes(value) + round);
            self.stores(at).admin().set("a", change).await.unwrap();
            sleep(SECOND / 10).await;
        }
    }

    async fn check_all(&self, value: &str) {
        for at in 0..self.nodes.len() {
            self.wait_until_ready(at).await;
            assert_eq!(get(&self.open(at, "default").await, "k").await.unwrap(), value);
            assert_eq!(
                self.stores(at).admin().list().await.unwrap()[0].quota_bytes,
                quota_bytes(value)
            );
            assert_eq!(
                [DEFAULT, CATALOG].map(|group| self.stores(at).repairs.damage(group)),
                [None, None]
            );
            self.plain_client(at, "a").put("k").await.unwrap();
        }
    }

    async fn stop_all(&mut self) {
        for at in 0..self.nodes.len() {
            self.stop(at).await;
        }
    }
}

#[testbed::test]
async fn one_intact_state_of_each_group_repairs_all_others() {
    for engine in Engine::ALL {
        let mut cluster = Cluster::with_short_logs(3, engine).await;
        let place = cluster.stores(0).place;
        for damaged in [
            &[(0, DEFAULT), (0, CATALOG)][..],
            // The logs of the first member now begin with the snapshots.
            &[(0, DEFAULT), (1, DEFAULT), (0, CATALOG), (1, CATALOG)],
            &[(0, DEFAULT), (1, CATALOG), (2, CATALOG)],
        ] {
            cluster.stop_all().await;
            damaged.iter().for_each(|(at, group)| cluster.damage(*at, *group));
            cluster.start_all().await;
            cluster.check_all("first").await;
        }
        assert_eq!(cluster.stores(0).place, place);
        cluster.shutdown().await;
    }
}

#[testbed::test]
async fn a_state_can_come_from_a_later_term_than_the_log() {
    for engine in Engine::ALL {
        let mut cluster = Cluster::with_short_logs(3, engine).await;
        cluster.stop_all().await;
        cluster.start_member(1).await;
        cluster.start_member(2).await;
        cluster.change_both(1, "second").await;
        cluster.damage(0, CATALOG);
        std::fs::remove_dir_all(cluster.files(0, DEFAULT)).unwrap();
        cluster.start_all().await;
        cluster.check_all("second").await;
        cluster.shutdown().await;
    }
}

/// Of the members that run at the end, only the damaged one has the last write.
#[testbed::test]
async fn a_repaired_member_keeps_the_entries_that_it_has_acknowledged() {
    for engine in Engine::ALL {
        let mut cluster = Cluster::with_short_logs(3, engine).await;
        cluster.stop_all().await;
        cluster.configs.iter_mut().for_each(|config| config.snapshot_count = 1_000);
        cluster.start_all().await;
        cluster.put(2, "k", "everywhere").await;
        cluster.stop(2).await;
        cluster.put(0, "k", "acknowledged").await;
        cluster.stop(0).await;
        cluster.stop(1).await;
        cluster.damage(0, DEFAULT);
        cluster.start_member(2).await;
        cluster.start_member(0).await;
        assert_eq!(get(&cluster.open(2, "default").await, "k").await.unwrap(), "acknowledged");
        cluster.shutdown().await;
    }
}

/// An old catalog can list a replica that the member has destroyed and forgotten. If the member
/// started this replica again, it could vote twice in one term.
#[testbed::test]
async fn a_fetched_catalog_starts_no_replica_before_a_quorum_confirms_it() {
    let mut cluster = Cluster::with_short_logs(4, Engine::Raft).await;
    let source = cluster.without_replica("a").await;
    let damaged = (source + 1) % 4;
    cluster.stop_all().await;
    cluster.damage(damaged, CATALOG);
    cluster.start_member(source).await;
    for _ in 0..2 {
        cluster.start_member(damaged).await;
        within("the catalog is fetched", cluster.stores(damaged).catalog.group()).await;
        sleep(5 * SECOND).await;
        assert!(cluster.stores(damaged).hosted.read().is_empty());
        cluster.stop(damaged).await;
    }
    cluster.start_all().await;
    cluster.check_all("first").await;
    cluster.open(damaged, "a").await;
}

#[testbed::test]
async fn without_an_intact_state_nothing_is_deleted_and_no_client_waits() {
    let mut cluster = Cluster::with_short_logs(3, Engine::Raft).await;
    cluster.stop_all().await;
    let pointers = [DEFAULT, CATALOG].map(|group| cluster.files(0, group).join("current"));
    let intact = pointers.each_ref().map(|pointer| std::fs::read(pointer).unwrap());
    cluster.damage(0, DEFAULT);
    let error = Node::start(cluster.configs[0].clone()).await.unwrap_err().to_string();
    assert!(error.contains("docs/operations/damage.md"), "{error}");
    std::fs::write(&pointers[0], &intact[0]).unwrap();

    (0..3).for_each(|at| cluster.damage(at, CATALOG));
    cluster.start_all().await;
    let began = Instant::now();
    let refusal = cluster.plain_client(0, "a").put("k").await.unwrap_err();
    assert!(refusal.message().contains("docs/operations/damage.md"), "{refusal}");
    assert!(began.elapsed() < SECOND / 10);

    sleep(5 * SECOND).await;
    std::fs::write(&pointers[1], &intact[1]).unwrap();
    cluster.check_all("first").await;
}

#[testbed::test]
async fn a_single_member_rebuilds_its_states_from_complete_logs() {
    let mut cluster = Cluster::start_with(1, |config| config.snapshot_count = 4).await;
    cluster.create(0, "a").await;
    cluster.change_both(0, "first").await;
    cluster.stop(0).await;
    cluster.damage(0, DEFAULT);
    cluster.damage(0, CATALOG);
    cluster.start_all().await;
    cluster.check_all("first").await;
}

#[testbed::test]
async fn a_member_that_finds_damage_later_restarts_when_all_others_run() {
    let (mut cluster, _) = Cluster::with_saved_key(3, Engine::Raft, "default").await;
    cluster.damage_value(0, DEFAULT);
    cluster.start_member(0).await;
    cluster.start_member(1).await;
    within("there is a leader", cluster.node(0).ready()).await;
    cluster.first_value(0, "default").await.unwrap_err();
    assert!(timeout(16 * SECOND, cluster.node(0).halted()).await.is_err());
    cluster.start_all().await;
    within("the member asks for its restart", cluster.node(0).halted()).await;
    cluster.stop(0).await;
    cluster.start_all().await;
    cluster.first_value(0, "default").await.unwrap();
}

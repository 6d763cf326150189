//! Tests what a member answers between its start and its first read barrier.

use conclave_api::etcdserverpb::{
    SnapshotRequest, StatusRequest, kv_client::KvClient, maintenance_client::MaintenanceClient,
};
use conclave_config::engine::Engine;
use testbed::{Speed, Work, set_speed};
use tonic::{Code, transport::Channel};

use super::{plain_client::PlainClient, *};

const STORES: [&str; 2] = ["default", "a"];
const SECOND: Duration = Duration::from_secs(1);

impl PlainClient {
    /// The revision of a serializable read.
    async fn read(&self) -> Result<i64, Code> {
        let range = RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
        let answer = KvClient::new(self.channel.clone()).range(self.request(range)).await;
        Ok(answer.map_err(|status| status.code())?.into_inner().header.unwrap().revision)
    }

    async fn read_stale(&self) -> Result<i64, Code> {
        self.clone().with("conclave-consistency", "stale").read().await
    }

    /// The revision and the term.
    async fn status(&self) -> Result<(i64, u64), Code> {
        let answer = MaintenanceClient::new(self.channel.clone())
            .status(self.request(StatusRequest {}))
            .await;
        let header = answer.map_err(|status| status.code())?.into_inner().header.unwrap();
        Ok((header.revision, header.raft_term))
    }

    async fn snapshot(&self) -> Result<(), Code> {
        let answer = MaintenanceClient::new(self.channel.clone())
            .snapshot(self.request(SnapshotRequest {}))
            .await;
        answer.map(drop).map_err(|status| status.code())
    }
}

impl Cluster {
    /// Each of the [`STORES`] has the revision 1 in its checkpoint, and the revision 2 in its log.
    async fn with_tails(engine: Engine) -> Self {
        let cluster = Self::start_with(3, |config| config.engine = engine).await;
        cluster.create(0, "a").await;
        sleep(90 * SECOND).await;
        for store in STORES {
            assert_eq!(cluster.plain_client(0, store).put("k").await.unwrap(), 2);
        }
        cluster
    }

    fn weak_client(&self, at: usize, store: &str) -> PlainClient {
        self.plain_client(at, store).with("hasleader", "false")
    }

    async fn crash_all(&mut self) {
        for node in self.nodes.iter_mut().filter_map(Option::take) {
            // A halted node records nothing at its stop.
            node.stores().handle.task_panicked("test");
            node.shutdown().await;
        }
    }
}

#[testbed::test]
#[ignore = "long: a long virtual time"]
async fn after_a_clean_stop_a_lone_member_shows_all_that_it_had() {
    for engine in Engine::ALL {
        let mut cluster = Cluster::with_tails(engine).await;
        for at in [2, 1, 0] {
            cluster.stop(at).await;
        }
        cluster.start_member(0).await;
        sleep(SECOND / 10).await;
        for store in STORES {
            let client = cluster.weak_client(0, store);
            assert_eq!(client.read().await, Ok(2), "{engine}: {store}");
            assert!(matches!(client.status().await, Ok((2, 1..))), "{engine}: {store}");
        }
        cluster.shutdown().await;
    }
}

#[testbed::test]
async fn a_lone_member_of_a_cluster_without_stores_serves_weak_reads() {
    let mut cluster = Cluster::start(3).await;
    assert_eq!(cluster.plain_client(0, "default").put("k").await.unwrap(), 2);
    sleep(10 * SECOND).await;
    assert_eq!(
        cluster.open(0, "default").await.reader().feature_level(),
        conclave_kv::feature::LEVEL
    );
    for at in [2, 1, 0] {
        cluster.stop(at).await;
    }
    cluster.start_member(0).await;
    assert_eq!(cluster.weak_client(0, "default").read().await, Ok(2));
}

#[testbed::test]
async fn a_lone_member_that_has_missed_the_domain_leads_no_host_name_to_default() {
    let mut cluster = Cluster::start(3).await;
    cluster.plain_client(0, "default").put("k").await.unwrap();
    sleep(SECOND).await;
    cluster.stop(2).await;
    cluster.wait_for_catalog(0).await;
    cluster.stores(0).admin().set_domain("stores.example").await.unwrap();
    cluster.stop(1).await;
    cluster.stop(0).await;
    cluster.start_member(2).await;
    sleep(10 * SECOND).await;
    let address = format!("http://{}", cluster.node(2).client_addr());
    let host = "http://t1.stores.example".parse().unwrap();
    let channel =
        conclave_client::plain_channel(Channel::from_shared(address).unwrap().origin(host));
    let range = RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
    let refused = KvClient::new(channel).range(range).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable, "{refused}");
}

#[testbed::test]
async fn a_member_that_has_missed_the_closing_of_default_does_not_serve_it() {
    let mut cluster = Cluster::start(3).await;
    sleep(SECOND).await;
    cluster.stop(2).await;
    cluster.plain_client(0, "default").put("k").await.unwrap();
    let mut change = conclave_catalog::ClusterChange::default();
    change.default_closed = Some(true);
    cluster.stores(0).admin().change_cluster(change).await.unwrap();
    cluster.start_member(2).await;
    let put = PutRequest { key: "k".into(), ..PutRequest::default() };
    let refused = KvClient::new(cluster.channel(2)).put(put).await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
}

#[testbed::test]
#[ignore = "long: a long virtual time"]
async fn after_a_crash_a_lone_member_serves_only_calls_that_accept_an_old_state() {
    for engine in Engine::ALL {
        let mut cluster = Cluster::with_tails(engine).await;
        cluster.crash_all().await;
        cluster.start_member(0).await;
        assert!(timeout(SECOND / 10, cluster.passes(0, "livez")).await.unwrap());
        for store in STORES {
            let client = cluster.weak_client(0, store);
            assert_eq!(client.read().await, Err(Code::Unavailable), "{engine}: {store}");
            assert_eq!(client.status().await, Err(Code::Unavailable), "{engine}: {store}");
            assert_eq!(client.read_stale().await, Ok(1), "{engine}: {store}");
            assert_eq!(client.snapshot().await, Ok(()), "{engine}: {store}");
        }
        cluster.start_member(1).await;
        for store in STORES {
            assert_eq!(cluster.weak_client(0, store).read().await, Ok(2), "{engine}: {store}");
        }
        cluster.shutdown().await;
    }
}

#[testbed::test]
async fn a_lone_member_refuses_all_reads_if_its_log_may_have_changed_the_users() {
    let mut cluster = Cluster::with_tails(Engine::Raft).await;
    for store in STORES {
        cluster.plain_client(0, store).require_users().await;
    }
    cluster.crash_all().await;
    cluster.start_member(0).await;
    sleep(2 * SECOND).await;
    for store in STORES {
        let client = cluster.weak_client(0, store);
        assert_eq!(client.read_stale().await, Err(Code::Unavailable), "{store}");
        assert_eq!(client.snapshot().await, Err(Code::Unavailable), "{store}");
    }
}

#[testbed::test]
async fn forwarded_reads_do_not_go_back_when_a_slower_replica_takes_over() {
    let mut cluster = Cluster::start(4).await;
    cluster.create(0, "a").await;
    let forwarder = cluster.without_replica("a").await;
    let client = cluster.weak_client(forwarder, "a");
    sleep(SECOND).await;
    let first = cluster.index_of(cluster.stores(forwarder).elsewhere("a")[0]);
    for at in (0..4).filter(|at| *at != first) {
        set_speed(&cluster.configs[at].name, Work::Apply, Speed::delay(SECOND));
    }
    assert_eq!(client.put("k").await.unwrap(), 2);
    cluster.stop(first).await;
    assert_eq!(client.read().await, Ok(2));
}

#[testbed::test]
async fn a_member_waits_for_a_replica_that_is_behind_only_if_a_ready_member_serves_the_store() {
    let mut cluster = Cluster::with_tails(Engine::Raft).await;
    // Applying this value takes 20 seconds after each restart.
    put(&cluster.open(0, "a").await, "large", &"v".repeat(200_000)).await;
    let slow_down =
        |config: &Config| set_speed(&config.name, Work::Apply, Speed::bandwidth(10_000));
    cluster.stop(0).await;
    slow_down(&cluster.configs[0]);
    cluster.start_all().await;
    sleep(10 * SECOND).await;
    assert!(!cluster.passes(0, "readyz").await && !cluster.passes(0, "health").await);
    assert_eq!(cluster.weak_client(0, "a").read().await, Ok(3), "the member forwards the call");
    cluster.wait_until_ready(0).await;

    // This crash cannot end a thread, so no slow one may be applying the next value then.
    testbed::heal();
    put(&cluster.open(1, "a").await, "large", &"v".repeat(200_000)).await;
    cluster.crash_all().await;
    cluster.configs.iter().for_each(slow_down);
    cluster.start_all().await;
    sleep(12 * SECOND).await;
    for at in 0..3 {
        assert!(cluster.passes(at, "readyz").await, "one store keeps all members unready");
        assert!(cluster.stores(at).running("a").unwrap().awaits_first_barrier());
    }
}

/// A message with entries and a piece of a snapshot each take eight seconds on this link.
#[testbed::test]
#[ignore = "long: megabytes of data"]
async fn a_member_catches_up_over_a_very_slow_link() {
    const VALUE_BYTES: u32 = 128 << 10;
    for engine in Engine::ALL {
        for (snapshot_count, seconds_max) in [(100_000, 60), (5, 180)] {
            let mut cluster = Cluster::running(3, |config| {
                config.engine = engine;
                config.snapshot_count = snapshot_count;
                config.snapshot_catchup_entries = 0;
            })
            .await;
            cluster.stop(2).await;
            sleep(3 * SECOND).await;
            for key in 0..24 {
                cluster.put(0, &key.to_string(), &"v".repeat(VALUE_BYTES as usize)).await;
            }
            sleep(15 * SECOND).await;
            for from in ["n0", "n1"] {
                testbed::set_link_speed(from, "n2", Speed::bandwidth(VALUE_BYTES));
            }
            cluster.start_member(2).await;
            let began = Instant::now();
            while !cluster.passes(2, "readyz").await {
                assert!(began.elapsed() < seconds_max * SECOND, "{engine}, {snapshot_count}");
                sleep(SECOND).await;
            }
            println!("{engine}, {snapshot_count}: {:?}", began.elapsed());
            testbed::heal();
            cluster.shutdown().await;
        }
    }
}

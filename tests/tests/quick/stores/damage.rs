//! Tests members that have a damaged replica of an individual store.

use std::path::PathBuf;

use conclave_api::etcdserverpb::{RequestOp, TxnRequest, kv_client::KvClient, request_op::Request};
use conclave_catalog::CATALOG;
use conclave_config::engine::Engine;

use super::*;

impl Cluster {
    /// Damages the state of a group at a stopped member.
    pub(super) fn damage(&self, at: usize, group: GroupId) {
        let state = self.files(at, group);
        // A group without a checkpoint has no files yet.
        std::fs::create_dir_all(&state).unwrap();
        std::fs::write(state.join("current"), "damaged").unwrap();
    }

    /// Stops all members, and damages the data of a group at the first member. Then starts only the
    /// first member, as a new cluster.
    async fn survive_with_damage(&mut self, group: GroupId, given_up: &[&str]) {
        for at in 0..self.nodes.len() {
            self.stop(at).await;
        }
        self.damage(0, group);
        self.configs.truncate(1);
        self.nodes.truncate(1);
        self.configs[0].force_new_cluster = true;
        if !given_up.is_empty() {
            let refusal = Node::start(self.configs[0].clone()).await.unwrap_err().to_string();
            assert!(refusal.ends_with(&format!("stores={}", given_up.join(","))), "{refusal}");
        }
        self.configs[0].give_up_stores = given_up.iter().map(ToString::to_string).collect();
        self.start_all().await;
    }
}

#[testbed::test]
async fn a_damaged_store_does_not_keep_the_survivor_of_a_lost_quorum_from_starting() {
    let mut cluster = Cluster::start(2).await;
    cluster.create(0, "a").await;
    cluster.create(0, "b").await;
    put(&cluster.open(0, "b").await, "k", "1").await;
    let damaged = GroupId(cluster.open(0, "a").await.store_id());
    cluster.survive_with_damage(damaged, &["a"]).await;
    put(&cluster.open(0, "default").await, "k", "1").await;
    assert_eq!(get(&cluster.open(0, "b").await, "k").await, Some("1".to_owned()));
    assert!(cluster.stores(0).running("a").is_none());
}

#[testbed::test]
async fn a_damaged_catalog_does_not_keep_the_survivor_of_a_lost_quorum_from_starting() {
    let mut cluster = Cluster::with_short_logs(2, Engine::Raft).await;
    cluster.survive_with_damage(CATALOG, &["default"]).await;
    put(&cluster.open(0, "default").await, "k", "1").await;
}

/// The state of the first survivor does not open. The damage of the second shows only in a copy.
#[testbed::test]
async fn a_forced_start_takes_the_intact_replica_of_any_survivor() {
    for (engine, name) in [(Engine::Raft, "a"), (Engine::Paxos, "a"), (Engine::Raft, "default")] {
        let (mut cluster, group) = Cluster::with_saved_key(3, engine, name).await;
        cluster.damage(0, group);
        cluster.damage_value(1, group);
        let others = cluster.configs.split_off(1);
        cluster.nodes.truncate(1);
        cluster.configs[0].force_new_cluster = true;
        cluster.configs[0].rescue_from = others.into_iter().map(|other| other.data_dir).collect();
        cluster.start_all().await;
        let store = cluster.open(0, name).await;
        assert_eq!(get(&store, "k").await, Some("new".to_owned()));
        put(&store, "k", "newer").await;
        drop(store);
        cluster.shutdown().await;
    }
}

#[testbed::test]
async fn the_survivor_of_a_lost_quorum_rebuilds_its_catalog_from_a_complete_log() {
    let mut cluster = Cluster::start(2).await;
    cluster.create(0, "a").await;
    cluster.survive_with_damage(CATALOG, &[]).await;
    put(&cluster.open(0, "a").await, "k", "1").await;
}

impl Cluster {
    /// Creates the store `a`. Stops all members when each has two values of `k` in the files of the
    /// store `name`.
    pub(super) async fn with_saved_key(size: usize, engine: Engine, name: &str) -> (Self, GroupId) {
        let mut cluster = Self::start_with(size, |config| {
            (config.engine, config.snapshot_count) = (engine, 1);
        })
        .await;
        cluster.create(0, "a").await;
        let group = GroupId(cluster.open(0, name).await.store_id());
        // The start of a store reads the first block of a table. A large value before `k` keeps the
        // first value of `k` out of this block. One revision brings both into the same table.
        let success = [("before", "-".repeat(20_000)), ("k", value())].map(|(key, value)| {
            let put = PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() };
            RequestOp { request: Some(Request::RequestPut(put)) }
        });
        let both = TxnRequest { success: success.into(), ..TxnRequest::default() };
        propose(&cluster.open(0, name).await, command::txn(Revision::Next, &both)).await;
        for at in 0..size {
            let store = cluster.open(at, name).await;
            put(&store, "k", "new").await;
            let slot = store.raft().committed_index;
            let hosted = cluster.stores(at).hosted.read().get(&group).and_then(|it| it.backend());
            let backend = hosted.unwrap_or_else(|| Arc::clone(&cluster.stores(at).default));
            let saved = async {
                while backend.store.state.checkpoint().is_none_or(|last| last.meta.slot.0 < slot) {
                    put(&store, "other", "").await;
                }
            };
            within("a checkpoint has the key", saved).await;
        }
        for at in 0..size {
            cluster.stop(at).await;
        }
        (cluster, group)
    }

    pub(super) fn files(&self, at: usize, group: GroupId) -> PathBuf {
        let state = self.configs[at].data_dir.join(format!("state/group-{}", group.0));
        let found = std::fs::read_dir(&state).into_iter().flatten().next();
        found.map_or(state.join("generation-0"), |entry| entry.unwrap().path())
    }

    /// Flips a bit in the first value of `k`.
    pub(super) fn damage_value(&self, at: usize, group: GroupId) {
        for table in std::fs::read_dir(self.files(at, group).join("tables")).unwrap() {
            let path = table.unwrap().path();
            let mut bytes = std::fs::read(&path).unwrap();
            if let Some(found) = bytes.windows(6).position(|part| part == b"needle") {
                bytes[found] ^= 1;
                std::fs::write(path, bytes).unwrap();
            }
        }
    }

    pub(super) async fn first_value(
        &self,
        at: usize,
        name: &str,
    ) -> Result<bytes::Bytes, tonic::Status> {
        let client = self.plain_client(at, name);
        let range = RangeRequest { key: "k".into(), revision: 2, ..RangeRequest::default() };
        let found = KvClient::new(client.channel.clone()).range(client.request(range)).await?;
        Ok(found.into_inner().kvs.remove(0).value)
    }

    async fn wait_until_rebuilt(&self, at: usize, group: GroupId) {
        let stores = self.stores(at);
        until("the replica is rebuilt", async || {
            let entry = stores.catalog.group().await.reader.store(group).unwrap();
            let own = entry.voting().find(|replica| replica.place() == stores.place);
            let is_new = own.is_some_and(|own| !entry.first_replicas().contains(own));
            is_new && stores.repairs.damage(group).is_none()
        })
        .await;
        self.open(at, "a").await;
        assert_eq!(self.first_value(at, "a").await.unwrap(), value());
    }
}

fn value() -> String {
    format!("needle{}", "-".repeat(20_000))
}

#[testbed::test]
#[ignore = "long: heavy load"]
async fn damaged_replicas_are_rebuilt_on_three_nodes_and_fail_no_read() {
    for engine in Engine::ALL {
        let (mut cluster, group) = Cluster::with_saved_key(3, engine, "a").await;
        cluster.damage_value(0, group);
        cluster.start_all().await;
        get(&cluster.open(1, "a").await, "k").await;
        assert_eq!(cluster.first_value(0, "a").await.unwrap(), value());
        cluster.wait_until_rebuilt(0, group).await;

        cluster.stop(1).await;
        std::fs::remove_file(cluster.files(1, group).join("current")).unwrap();
        cluster.start_all().await;
        cluster.wait_until_rebuilt(1, group).await;
        cluster.shutdown().await;
    }
}

#[testbed::test]
async fn the_last_copy_stays_and_its_node_is_ready() {
    let (mut cluster, group) = Cluster::with_saved_key(1, Engine::Raft, "a").await;
    let pointer = cluster.files(0, group).join("current");
    let intact = std::fs::read(&pointer).unwrap();
    std::fs::remove_file(&pointer).unwrap();
    cluster.start_all().await;
    until("the node is ready", async || cluster.stores(0).readiness.is_ready(Instant::now())).await;
    assert!(cluster.stores(0).repairs.damage(group).unwrap().contains("current is missing"));

    cluster.stop(0).await;
    std::fs::write(pointer, intact).unwrap();
    cluster.damage_value(0, group);
    cluster.start_all().await;
    get(&cluster.open(0, "a").await, "other").await;
    let refused = cluster.first_value(0, "a").await.unwrap_err();
    assert!(refused.message().contains("damaged"), "{refused}");
    assert!(cluster.stores(0).repairs.damage(group).is_some());
    assert_eq!(get(&cluster.open(0, "a").await, "k").await.unwrap(), "new");
}

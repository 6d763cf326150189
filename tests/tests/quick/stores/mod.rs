//! Tests the stores of a cluster with real nodes in this process.

mod absence;
mod across;
mod archiving;
mod consistency;
mod damage;
mod departures;
mod domain;
mod drains;
mod effects;
mod forwarding;
mod idle;
mod importing;
mod lists;
mod maintenance;
mod metrics;
mod moves;
mod plain_client;
mod planned_work;
mod purging;
mod readiness;
mod repair;
mod restart_grace;
mod returning;
mod sealing;
mod trust;
mod users;
mod vital_tasks;

use std::{
    path::Path,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use conclave_api::{
    errors::EtcdError,
    etcdserverpb::{LeaseGrantRequest, PutRequest, RangeRequest},
};
use conclave_backend::{Add, Change, NewStore, ServedStore, StoreError, Stores as _};
use conclave_catalog::Command;
use conclave_config::{ClusterState, Config, url::Url};
use conclave_consensus::GroupId;
use conclave_kv::{
    KvError, Reply,
    command::{self, Revision},
};
use conclave_multistore::{NodeStores, PAUSE};
use conclave_node::Node;
use conclave_platform::net::TcpListener;
use conclave_storage::LogStore as _;
use futures::future::join_all;
use testbed::{LIMIT, retry, until, within};
use tokio::time::{Instant, sleep, timeout};

use crate::harness::{Cluster, member_config, members_of};

/// Makes elections and logins fast.
fn speed_up(config: &mut Config) {
    config.heartbeat_interval = Duration::from_millis(20);
    config.election_timeout = Duration::from_millis(400);
    config.bcrypt_cost = 4;
}

impl Cluster {
    async fn start(size: usize) -> Self {
        Self::start_with(size, |_| {}).await
    }

    async fn start_with(size: usize, adjust: impl Fn(&mut Config)) -> Self {
        Self::running(size, |config| {
            speed_up(config);
            adjust(config);
        })
        .await
    }

    fn stores(&self, at: usize) -> &Arc<NodeStores> {
        self.node(at).stores()
    }

    /// The index of the member with this id. All members must be running.
    fn index_of(&self, id: u64) -> usize {
        (0..self.nodes.len()).find(|at| self.stores(*at).place.node == id).unwrap()
    }

    /// Waits until the catalog has a leader. Call this after a member has stopped.
    async fn wait_for_catalog(&self, at: usize) {
        let answers = async { while self.stores(at).admin().list().await.is_err() {} };
        within("the catalog has a leader", answers).await;
    }

    async fn create(&self, at: usize, name: &str) {
        let mut request = NewStore::default();
        request.name = name.to_owned();
        let created = within(name, self.stores(at).admin().create(request)).await;
        assert_eq!(created.unwrap().name, name);
    }

    /// Returns a member's backend of a store, as soon as the member serves the store.
    async fn open(&self, at: usize, name: &str) -> Arc<dyn ServedStore> {
        until(name, async || match self.stores(at).open(name).await {
            // A new member may have no replicas yet.
            Err(StoreError::NotServed(_)) => None,
            outcome => Some(outcome.unwrap()),
        })
        .await
    }

    /// Adds a voting member, and starts it.
    async fn add(&mut self) {
        self.announce().await;
        self.start_all().await;
    }

    /// Stops a member's replica of the catalog, so that the member keeps an old catalog.
    async fn freeze_catalog(&self, at: usize) {
        self.stores(at).handle.stop_group(conclave_catalog::CATALOG).await;
        self.wait_for_catalog((at + 1) % self.nodes.len()).await;
    }

    /// Adds a voting member, without starting it.
    async fn announce(&mut self) {
        let mut config = member_config(self.root.path(), self.nodes.len());
        speed_up(&mut config);
        let add = Add { peer_urls: vec![config.listen_peer_urls[0].to_string()], learner: false };
        self.open(0, "default").await.change_members(Change::Add(add)).await.unwrap();
        let running = self.configs.iter().zip(&self.nodes).filter(|(_, node)| node.is_some());
        config.initial_cluster = members_of(running.map(|(config, _)| config).chain([&config]));
        config.initial_cluster_state = ClusterState::Existing;
        self.configs.push(config);
        self.nodes.push(None);
    }

    /// Removes a deleted store and its data, as if the retention time had passed.
    async fn purge(&self, at: usize, group: GroupId) {
        let stores = self.stores(at);
        let purged = async {
            loop {
                let version = stores.catalog.group().await.reader.store(group).unwrap().version;
                if stores.catalog.change(Command::Purge { group: group.0, version }).await.is_ok() {
                    return;
                }
            }
        };
        within("the store is purged", purged).await;
    }

    /// Waits until no member has the state or the log of a group. All members must be running.
    async fn wait_until_destroyed(&self, group: GroupId) {
        let is_gone = |at: usize| {
            let state = self.configs[at].data_dir.join(format!("state/group-{}", group.0));
            !state.exists() && !self.stores(at).node.storage.wal.groups().contains(&group)
        };
        until("all replicas are destroyed", async || (0..self.nodes.len()).all(is_gone)).await;
    }

    /// Stops a member, and then removes it.
    async fn lose(&mut self, at: usize) {
        let id = self.stores(at).place.node;
        self.stop(at).await;
        self.remove_stopped(id).await;
    }

    async fn remove_stopped(&self, id: u64) {
        let other = self.nodes.iter().position(Option::is_some).unwrap();
        let default = self.open(other, "default").await;
        retry("the member is removed", async || default.change_members(Change::Remove(id)).await)
            .await;
    }

    /// Removes a member, and waits until it stops.
    async fn remove(&mut self, at: usize) {
        let node = self.nodes[at].take().unwrap();
        let id = node.stores().place.node;
        self.remove_stopped(id).await;
        within("the member halts", node.halted()).await;
        node.shutdown().await;
    }
}

async fn put(store: &Arc<dyn ServedStore>, key: &str, value: &str) -> i64 {
    let (key, value) = (key.to_owned().into(), value.to_owned().into());
    let command = command::put(Revision::Next, &PutRequest { key, value, ..PutRequest::default() });
    match propose(store, command).await {
        Reply::Put(response) => response.header.unwrap().revision,
        other => panic!("{other:?}"),
    }
}

/// Proposes a command until the store answers.
async fn propose(store: &Arc<dyn ServedStore>, command: bytes::Bytes) -> Reply {
    Reply::decode(retry("a write", async || store.propose(command.clone()).await).await).unwrap()
}

/// Returns the value of a key, after the store has applied all acknowledged writes.
async fn get(store: &Arc<dyn ServedStore>, key: &str) -> Option<String> {
    retry("a read barrier", async || store.read_barrier(Duration::ZERO).await).await;
    let request = RangeRequest { key: key.to_owned().into(), ..RangeRequest::default() };
    let found = store.reader().range(&request).unwrap().kvs.pop()?;
    Some(String::from_utf8(found.value.to_vec()).unwrap())
}

#[testbed::test]
async fn every_member_serves_each_store_with_its_own_keys_revisions_and_leases() {
    let cluster = Cluster::start(3).await;
    for at in 0..3 {
        assert_eq!(cluster.stores(at).admin().list().await.unwrap(), []);
        let missing = cluster.stores(at).open("a").await.err();
        assert_eq!(missing, Some(StoreError::NotFound("a".to_owned())));
    }
    cluster.create(0, "a").await;
    cluster.create(1, "b").await;
    for at in 0..3 {
        let (a, b) = (cluster.open(at, "a").await, cluster.open(at, "b").await);
        let default = cluster.open(at, "default").await;
        assert_eq!(put(&a, "k", &format!("a{at}")).await, 2 + at as i64);
        put(&b, &format!("{at}"), "b").await;
        assert_eq!(get(&b, "k").await, None);
        assert_eq!(get(&default, "k").await, None);
        let next = cluster.open((at + 1) % 3, "a").await;
        assert_eq!(get(&next, "k").await, Some(format!("a{at}")));
    }
    let grant = command::lease_grant(&LeaseGrantRequest { id: 7, ttl: 60 });
    cluster.open(0, "a").await.propose(grant).await.unwrap();
    for at in 0..3 {
        let renewed = async |name| cluster.open(at, name).await.renew_lease(7).await;
        assert_eq!(renewed("a").await, Ok(Some(60)));
        assert_eq!(renewed("b").await, Ok(None));
        assert_eq!(renewed("default").await, Ok(None));
    }
}

#[testbed::test]
async fn a_deleted_store_takes_no_write_even_at_a_member_that_still_serves_it() {
    let cluster = Cluster::start(3).await;
    cluster.create(0, "a").await;
    let before: Vec<_> = join_all((0..3).map(|at| cluster.open(at, "a"))).await;
    // A replica that has not caught up since its start would not even propose the late write.
    for store in &before {
        put(store, "k", "1").await;
    }
    cluster.stores(1).admin().delete("a").await.unwrap();
    let late = PutRequest { key: "k".into(), value: "late".into(), ..PutRequest::default() };
    for store in &before {
        // A server that has not noticed the deletion yet may still use this backend. So the store
        // itself must refuse the command.
        let reply = store.propose(command::put(Revision::Next, &late)).await.unwrap();
        let refused = Reply::decode(reply).unwrap_err();
        assert!(matches!(refused, KvError::Etcd(EtcdError::Stopped)), "{refused}");
        assert!(store.read_barrier(Duration::ZERO).await.is_err());
        within("the server is told", store.stopped()).await;
    }
    for at in 0..3 {
        let missing = cluster.stores(at).open("a").await.err();
        assert_eq!(missing, Some(StoreError::NotFound("a".to_owned())));
        assert!(cluster.stores(at).running("a").is_none());
    }
    // The name is free again, so a new store can have it.
    cluster.create(2, "a").await;
    assert_eq!(get(&cluster.open(0, "a").await, "k").await, None);
    let restored = cluster.stores(0).admin().undelete("a", Some("b")).await.unwrap();
    assert_eq!(restored.name, "b");
    for at in 0..3 {
        assert_eq!(get(&cluster.open(at, "b").await, "k").await, Some("1".to_owned()));
    }
}

#[testbed::test]
async fn stores_and_their_data_survive_restarts() {
    let mut cluster = Cluster::start(3).await;
    for name in ["a", "b"] {
        cluster.create(0, name).await;
        put(&cluster.open(1, name).await, "k", name).await;
    }
    cluster.stop(2).await;
    put(&cluster.open(0, "a").await, "k", "new").await;
    cluster.start_all().await;
    assert_eq!(get(&cluster.open(2, "a").await, "k").await, Some("new".to_owned()));
    for at in 0..3 {
        cluster.stop(at).await;
    }
    cluster.start_all().await;
    for at in 0..3 {
        assert_eq!(get(&cluster.open(at, "a").await, "k").await, Some("new".to_owned()));
        assert_eq!(get(&cluster.open(at, "b").await, "k").await, Some("b".to_owned()));
    }
    cluster.create(1, "c").await;
}

/// The stores must remove their replicas from a member before the member leaves the cluster.
/// Otherwise, in a cluster of two, the stores would lose their quorum when the removed member
/// stops.
#[testbed::test]
async fn stores_follow_the_members_of_the_cluster() {
    let mut cluster = Cluster::start(2).await;
    cluster.create(0, "a").await;
    put(&cluster.open(0, "a").await, "k", "1").await;
    cluster.add().await;
    assert_eq!(get(&cluster.open(2, "a").await, "k").await, Some("1".to_owned()));
    cluster.remove(0).await;
    cluster.remove(1).await;
    let alone = cluster.open(2, "a").await;
    put(&alone, "k", "2").await;
    assert_eq!(get(&alone, "k").await, Some("2".to_owned()));
    cluster.create(2, "b").await;
}

#[testbed::test]
async fn the_survivor_of_a_lost_quorum_keeps_its_stores() {
    let mut cluster = Cluster::start(3).await;
    cluster.create(0, "a").await;
    put(&cluster.open(0, "a").await, "k", "1").await;
    for at in 0..3 {
        assert_eq!(get(&cluster.open(at, "a").await, "k").await, Some("1".to_owned()));
    }
    for at in 0..3 {
        cluster.stop(at).await;
    }
    cluster.configs.truncate(1);
    cluster.nodes.truncate(1);
    cluster.configs[0].force_new_cluster = true;
    cluster.start_all().await;
    let alone = cluster.open(0, "a").await;
    assert_eq!(get(&alone, "k").await, Some("1".to_owned()));
    put(&alone, "k", "2").await;
    cluster.create(0, "b").await;
}

#[testbed::test]
async fn purged_stores_leave_nothing_on_any_disk() {
    let cluster = Cluster::start(3).await;
    cluster.create(0, "a").await;
    cluster.create(0, "b").await;
    put(&cluster.open(0, "a").await, "k", "1").await;
    // Wait until every member has the store. A slow member could otherwise see the creation and the
    // removal together, and never start a replica.
    for at in 0..3 {
        assert_eq!(get(&cluster.open(at, "a").await, "k").await, Some("1".to_owned()));
    }
    let store = cluster.stores(0).admin().delete("a").await.unwrap();
    let (group, version) = (store.group, store.version);
    let is_in_log =
        |at: usize| cluster.stores(at).node.storage.wal.groups().contains(&GroupId(group));
    until("all logs have the store", async || (0..3).all(is_in_log)).await;
    cluster.stores(0).catalog.change(Command::Purge { group, version }).await.unwrap();
    // A member marks the log as destroyed, but the test could miss this mark, so do not wait for
    // it. The member removes the mark after its next checkpoint of the catalog, which can follow
    // within milliseconds.
    cluster.wait_until_destroyed(GroupId(group)).await;
    assert!(cluster.stores(0).admin().undelete("a", None).await.is_err());
    put(&cluster.open(1, "b").await, "k", "1").await;
}

#[testbed::test]
async fn a_damaged_store_does_not_affect_the_others() {
    let mut cluster = Cluster::start(3).await;
    cluster.create(0, "a").await;
    cluster.create(0, "b").await;
    let group = cluster.open(0, "a").await.store_id();
    cluster.stop(0).await;
    cluster.damage(0, GroupId(group));
    cluster.start_all().await;
    put(&cluster.open(0, "b").await, "k", "1").await;
    put(&cluster.open(1, "a").await, "k", "1").await;
    assert_eq!(get(&cluster.open(0, "a").await, "k").await.unwrap(), "1", "it is rebuilt");
}

#[testbed::test]
async fn a_store_has_three_replicas_and_moves_away_from_a_member_that_leaves() {
    let mut cluster = Cluster::start(4).await;
    cluster.create(0, "a").await;
    let id = |at: usize| cluster.stores(at).place.node;
    let serving = cluster.stores(0).elsewhere("a");
    let fourth = (1..4).find(|at| !serving.contains(&id(*at)));
    let fourth = fourth.unwrap_or(0);
    // `list` waits until this member's catalog has the new store.
    cluster.stores(fourth).admin().list().await.unwrap();
    assert_eq!(cluster.stores(fourth).elsewhere("a").len(), 3);
    let first = (fourth + 1) % 4;
    put(&cluster.open(first, "a").await, "k", "1").await;
    cluster.remove(first).await;
    assert_eq!(get(&cluster.open(fourth, "a").await, "k").await, Some("1".to_owned()));
}

#[testbed::test]
async fn a_member_that_is_down_can_be_removed_and_its_replicas_too() {
    let mut cluster = Cluster::start(3).await;
    cluster.create(0, "a").await;
    cluster.lose(2).await;
    // This removal works only if the store has dropped its replica on the lost member. Otherwise
    // the last member would hold only one of three replicas, which is not a quorum.
    cluster.remove(1).await;
    put(&cluster.open(0, "a").await, "k", "1").await;
}

#[testbed::test]
async fn a_member_that_lost_its_disk_gets_new_replicas() {
    let mut cluster = Cluster::start(3).await;
    cluster.create(0, "a").await;
    put(&cluster.open(2, "a").await, "k", "1").await;
    let lost = cluster.stores(2).place;
    cluster.stop(2).await;
    std::fs::remove_dir_all(&cluster.configs[2].data_dir).unwrap();
    cluster.configs[2].rejoin = true;
    cluster.start_all().await;
    assert_ne!(cluster.stores(2).place, lost);
    let store = cluster.open(2, "a").await;
    assert_eq!(get(&store, "k").await, Some("1".to_owned()));
    // All groups must replace the lost replica before another member can stop.
    let new = cluster.stores(2).place.node;
    cluster.open(1, "a").await;
    let stores = cluster.stores(1);
    let hosted = Arc::clone(&stores.hosted.read()[&GroupId(store.store_id())]);
    let default = stores.default.store.group.membership.clone();
    let catalog = stores.catalog.group().await.membership.clone();
    for mut membership in [default, catalog, hosted.group.membership.clone()] {
        let is_replaced = |membership: &conclave_consensus::Membership| {
            let votes =
                |node| membership.voters.iter().any(|replica| membership.nodes[replica].0 == node);
            !membership.is_joint() && votes(new) && !votes(lost.node)
        };
        let replaced = async { membership.wait_for(is_replaced).await.is_ok() };
        assert!(within("the replica is replaced", replaced).await);
    }
    drop(hosted);
    cluster.stop(0).await;
    put(&cluster.open(2, "a").await, "k", "2").await;
    assert_eq!(get(&cluster.open(1, "a").await, "k").await, Some("2".to_owned()));
}

mod interruptions;
mod schedules;

use std::{pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_api::etcdserverpb::PutRequest;
use conclave_backend::{
    Add, Backend as _, Change, Coordination as _, FeatureError, NewStore, NodeChange, StoreError,
    Stores as _,
};
use conclave_config::{ClusterState, Config, url::parse_members};
use conclave_datadir::{DataDir, identity};
use conclave_kv::{
    command::{self, Revision},
    feature::{Feature, LEVEL, LEVEL_BASE, LEVEL_FIRST},
};
use conclave_peers::{network::Network, peering::Peering};
use conclave_store::replicated::ReplicatedBackend;
use futures::future::join_all;
use tempfile::TempDir;
use testbed::{free_port, retry, until};
use tokio::time::{Instant, sleep};

use crate::start::{Running, start};

/// A member without client ports.
struct Member {
    running: Running,
    network: Network,
    data_dir: DataDir,
    config: Config,
    root: TempDir,
}

impl Member {
    fn config(name: &str, members: &str, root: &TempDir) -> Config {
        let initial_cluster = parse_members(members).unwrap();
        let urls = initial_cluster[name].clone();
        Config {
            name: name.to_owned(),
            data_dir: root.path().join("data"),
            initial_cluster,
            initial_advertise_peer_urls: urls.clone(),
            listen_peer_urls: urls,
            heartbeat_interval: Duration::from_millis(20),
            election_timeout: Duration::from_millis(300),
            snapshot_count: 10,
            ..Config::default()
        }
    }

    async fn run(config: Config, root: TempDir) -> Self {
        Self::run_with(config, root, LEVEL).await
    }

    /// If the member founds a cluster, this cluster takes the level `new_level`.
    async fn run_with(config: Config, root: TempDir, new_level: u32) -> Self {
        let peering = Arc::new(Peering::new(&config).unwrap());
        let bootstrap = match conclave_datadir::stored_bootstrap(&config.data_dir, &config).unwrap()
        {
            Some(recorded) => recorded,
            None if config.rejoin => conclave_membership::rejoin(&config, &*peering).await.unwrap(),
            None if config.initial_cluster_state == ClusterState::Existing => {
                conclave_membership::find_cluster(&config, &*peering).await.unwrap()
            }
            None => identity::bootstrap(&config).unwrap(),
        };
        let network = Network::listen(&config, &bootstrap, &peering).await.unwrap();
        let mut data_dir = DataDir::open(&config.data_dir, &bootstrap, &config).unwrap();
        let running = start(&config, &bootstrap, &mut data_dir, &network, new_level).await.unwrap();
        Self { running, network, data_dir, config, root }
    }

    /// Stops the member and starts it again on the same data.
    async fn restart(self) -> Self {
        let (config, root) = self.stop().await;
        Self::run(config, root).await
    }

    /// Stops the member. Its data stays.
    async fn stop(self) -> (Config, TempDir) {
        let Self { running, network, data_dir, config, root } = self;
        running.stop(&network).await;
        drop((network, data_dir));
        (config, root)
    }

    /// Stops the member immediately, without a message to the other members.
    fn crash(self) {
        self.running.tasks.iter().for_each(tokio::task::JoinHandle::abort);
    }

    fn backend(&self) -> &ReplicatedBackend {
        &self.running.backend
    }

    fn id(&self) -> u64 {
        self.backend().identity().member_id
    }

    /// Returns two feature levels: the level of the store, and the level that a version of Conclave
    /// must support to open the data directory.
    fn levels(&self) -> (u32, u32) {
        let required_level = self.data_dir.required_level().unwrap();
        (self.backend().reader().feature_level(), required_level.get())
    }

    /// Returns the number of other members to which this member is connected.
    fn connections(&self) -> usize {
        let peers = self.network.transport.stats().peers;
        peers.iter().filter(|peer| peer.consensus.connected_since.is_some()).count()
    }

    /// Proposes a command repeatedly until it is applied.
    async fn apply(&self, command: Bytes) {
        retry("there is a leader", async || self.backend().propose(command.clone()).await).await;
    }

    async fn put(&self, key: &str) {
        let put = PutRequest { key: key.to_owned().into(), ..PutRequest::default() };
        self.apply(command::put(Revision::Next, &put)).await;
    }

    /// Adds a learner with this peer port, and returns its id.
    async fn add_learner(&self, port: u16) -> u64 {
        let add = Add { peer_urls: vec![format!("http://127.0.0.1:{port}")], learner: true };
        retry("there is a leader", async || {
            self.backend().change_members(Change::Add(add.clone())).await
        })
        .await
    }
}

/// The settings of the founders of a cluster.
fn founders(size: usize) -> Vec<(Config, TempDir)> {
    let member = |number: usize| format!("n{number}=http://127.0.0.1:{}", free_port());
    let members = (1..=size).map(member).collect::<Vec<_>>().join(",");
    let founder = |number| {
        let root = tempfile::tempdir().unwrap();
        (Member::config(&format!("n{number}"), &members, &root), root)
    };
    (1..=size).map(founder).collect()
}

/// Starts a cluster at the first level, where an earlier release has left most clusters.
async fn cluster(size: usize) -> Vec<Member> {
    let start = |(config, root)| Member::run_with(config, root, LEVEL_FIRST);
    let started = join_all(founders(size).into_iter().map(start)).await;
    until_connected(&started).await;
    started
}

async fn until_level(members: &[Member], level: u32) {
    until("all members have the level", async || {
        members.iter().all(|member| member.levels() == (level, level))
    })
    .await;
}

/// Waits until all members are connected and know the same leader.
async fn until_connected(members: &[Member]) {
    until("the members are connected", async || {
        let leader = members[0].backend().raft().leader;
        leader.is_some()
            && members.iter().all(|member| {
                member.connections() == members.len() - 1
                    && member.backend().raft().leader == leader
            })
    })
    .await;
}

/// Removes the leader from the list, and returns it.
fn take_leader(members: &mut Vec<Member>) -> Member {
    let leader = members[0].backend().raft().leader;
    let at = members.iter().position(|member| Some(member.id()) == leader);
    members.swap_remove(at.expect("there is a leader"))
}

#[testbed::test]
async fn a_new_cluster_takes_the_newest_level() {
    for size in [1, 3] {
        let start = |(config, root)| Member::run(config, root);
        until_level(&join_all(founders(size).into_iter().map(start)).await, LEVEL).await;
    }
}

#[testbed::test]
async fn a_new_cluster_takes_the_newest_level_when_its_last_founder_starts() {
    let mut founders = founders(3);
    let (config, root) = founders.remove(2);
    let start = |(config, root)| Member::run(config, root);
    let members = join_all(founders.into_iter().map(start)).await;
    members[0].put("key").await;
    // The members must remember through a restart that their cluster is new.
    let mut members = join_all(members.into_iter().map(Member::restart)).await;
    members[0].put("key").await;
    assert_eq!(members[0].levels(), (LEVEL_FIRST, LEVEL));
    members.push(Member::run(config, root).await);
    until_level(&members, LEVEL).await;
}

#[testbed::test]
async fn an_upgraded_cluster_keeps_its_level_through_restarts_and_a_late_founder() {
    let mut founders = founders(3);
    let (config, root) = founders.remove(2);
    let start = |(config, root)| Member::run_with(config, root, LEVEL_FIRST);
    let members = join_all(founders.into_iter().map(start)).await;
    members[0].put("key").await;
    let mut members = join_all(members.into_iter().map(Member::restart)).await;
    members.push(Member::run(config, root).await);
    members[2].put("key").await;
    sleep(Duration::from_secs(10)).await;
    for member in &members {
        assert_eq!(member.levels(), (LEVEL_FIRST, LEVEL_FIRST));
    }
}

#[testbed::test]
async fn a_feature_is_used_only_after_every_member_has_answered() {
    let members = cluster(1).await;
    let (first, port) = (&members[0], free_port());
    let id = first.add_learner(port).await;
    let require = || first.backend().require_base_level();
    let address = format!("http://127.0.0.1:{port}");
    assert_eq!(require().await, Err(FeatureError::NoAnswer(address)));
    assert_eq!(first.levels(), (1, 1));
    first.backend().change_members(Change::Remove(id)).await.unwrap();
    require().await.unwrap();
    assert_eq!(first.levels(), (LEVEL_BASE, LEVEL_BASE));
}

#[testbed::test]
async fn a_level_that_the_members_do_not_support_is_refused_without_a_promise() {
    let members = cluster(3).await;
    for member in &members {
        let refused = member.backend().node().features.raise_level(LEVEL + 1).await;
        assert!(matches!(refused, Err(FeatureError::OlderVersion(_))), "{refused:?}");
    }
    assert!(members.iter().all(|member| member.levels() == (1, 1)));
}

#[testbed::test]
async fn a_store_gets_a_feature_of_its_cluster_while_a_member_is_down() {
    let mut members = cluster(3).await;
    let level = LEVEL_BASE;
    members[0].backend().node().features.raise_level(level).await.unwrap();
    let stores = Arc::clone(&members[0].running.stores);
    let catalog = &stores.catalog.group().await.reader;
    until("the catalog knows the nodes", async || catalog.nodes().len() == 3).await;
    // An earlier release has created the store without a higher level.
    let create = conclave_catalog::Command::Create {
        name: "a".to_owned(),
        engine: conclave_catalog::Engine::Raft,
        places: vec![stores.place],
        quota_bytes: 0,
        client_names: Vec::new(),
        replica_count: 1,
        snapshot_until: 0,
    };
    stores.catalog.change(create).await.unwrap();
    let store = retry("the store runs", async || stores.open("a").await).await;
    members.remove(2).crash();
    store.require_base_level().await.unwrap();
    assert_eq!((store.reader().feature_level(), members[0].levels()), (level, (level, level)));
}

#[testbed::test]
async fn a_member_that_is_down_can_be_drained_below_the_base_level() {
    let mut members = cluster(3).await;
    let level = Feature::Stores.level();
    members[0].backend().node().features.raise_level(level).await.unwrap();
    let stores = Arc::clone(&members[0].running.stores);
    let catalog = &stores.catalog.group().await.reader;
    until("the catalog knows the nodes", async || catalog.nodes().len() == 3).await;
    let down = members[2].id();
    members.remove(2).stop().await;
    let mut drain = NodeChange::default();
    drain.draining = Some(true);
    let drained = async || stores.nodes().set_node(down, drain.clone()).await;
    assert!(retry("the catalog has a leader", drained).await.draining);
    assert_eq!(members[0].levels(), (level, level));
}

#[testbed::test]
async fn a_first_use_at_any_member_raises_the_level_of_all() {
    let members = cluster(3).await;
    let used = members.iter().map(|member| member.backend().require_base_level());
    for outcome in join_all(used).await {
        outcome.unwrap();
    }
    for member in &members {
        assert_eq!(member.levels(), (LEVEL_BASE, LEVEL_BASE));
    }
}

#[testbed::test]
async fn a_request_for_a_feature_goes_to_the_next_leader_if_the_leader_fails() {
    let mut members = cluster(3).await;
    take_leader(&mut members).crash();
    // We expect `NoAnswer`: a new leader has received the request, but cannot reach the failed
    // member. If there were no new leader, the error would be a timeout.
    let refused = members[0].backend().require_base_level().await;
    assert!(matches!(refused, Err(FeatureError::NoAnswer(_))), "{refused:?}");
}

#[testbed::test]
async fn many_requests_for_a_feature_leave_room_for_lease_renewals() {
    let mut members = cluster(3).await;
    let leader = take_leader(&mut members);
    members.remove(0).crash();
    let follower = members[0].backend();
    let mut requests = pin!(join_all((0..2_000).map(|_| follower.require_base_level())));
    tokio::select! {
        biased;
        _ = &mut requests => panic!("the renewal waited for the other requests"),
        renewed = follower.renew_lease(7) => assert_eq!(renewed, Ok(None)),
    }
    for refused in requests.await {
        assert!(matches!(refused, Err(FeatureError::NoAnswer(_))), "{refused:?}");
    }
    leader.crash();
}

#[testbed::test]
async fn a_store_of_an_upgraded_cluster_waits_for_all_members_and_gets_its_own_id() {
    let mut members = cluster(3).await;
    members[0].backend().node().features.raise_level(Feature::Stores.level()).await.unwrap();
    let mut store = NewStore::default();
    store.name = "a".to_owned();
    let (config, root) = members.remove(2).stop().await;
    let refused = members[0].running.stores.admin().create(store.clone()).await;
    assert!(matches!(refused, Err(StoreError::Feature(FeatureError::NoAnswer(_)))), "{refused:?}");
    members.push(Member::run(config, root).await);
    until_connected(&members).await;
    members[0].running.stores.admin().create(store).await.unwrap();
    until_level(&members, LEVEL_BASE).await;
    assert!(members[0].running.stores.catalog().reader().unwrap().has_timelines());
}

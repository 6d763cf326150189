mod interruptions;
mod released;
mod schedules;

use std::{
    pin::pin,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use conclave_api::{
    errors::EtcdError,
    etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest, request_op::Request as Op},
};
use conclave_backend::{
    Add, Backend as _, Change, Downgrade, FeatureError, NewStore, StoreError, Stores as _,
};
use conclave_config::{ClusterState, Config, url::parse_members};
use conclave_consensus::NodeId;
use conclave_datadir::{DataDir, identity};
use conclave_kv::{
    command::{self, Revision},
    feature::Feature,
};
use conclave_membership::features::PAUSE;
use conclave_peers::{network::Network, peering::Peering};
use conclave_store::replicated::ReplicatedBackend;
use conclave_transport::{
    ClusterId, Inbound, Packet, TcpOptions, TcpTransport, Transport as _, VERSION_MAX, VERSION_MIN,
};
use futures::future::join_all;
use prost::Message as _;
use tempfile::TempDir;
use testbed::{free_port, retry, until};
use tokio::time::{Instant, timeout};

use crate::start::{Running, start};

const PATIENCE: Duration = Duration::from_secs(30);

/// A member without client ports.
struct Member {
    running: Running,
    network: Network,
    data_dir: DataDir,
    config: Config,
    root: TempDir,
}

impl Member {
    /// Starts a new member that uses the peer protocol up to `version_max`. With the lowest
    /// version, the member behaves like the first release of Conclave.
    async fn start(name: &str, members: &str, version_max: u32) -> Self {
        let root = tempfile::tempdir().unwrap();
        Self::run(Self::config(name, members, &root), root, version_max).await
    }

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

    async fn run(config: Config, root: TempDir, version_max: u32) -> Self {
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
        let listening = Network::listen_with(&config, &bootstrap, &peering, version_max);
        let network = listening.await.unwrap();
        let mut data_dir = DataDir::open(&config.data_dir, &bootstrap, &config).unwrap();
        let running = start(&config, &bootstrap, &mut data_dir, &network).await.unwrap();
        Self { running, network, data_dir, config, root }
    }

    /// Stops the member and starts it again on the same data.
    async fn restart(self, version_max: u32) -> Self {
        let (config, root) = self.stop().await;
        Self::run(config, root, version_max).await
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

    /// Waits until this member has applied all writes that were acknowledged before this call. Then
    /// returns the member's keys.
    async fn keys(&self) -> String {
        self.backend().read_barrier(Duration::ZERO).await.unwrap();
        let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        let found = self.backend().reader().range(&all).unwrap().kvs;
        let keys = found.iter().map(|kv| String::from_utf8_lossy(&kv.key));
        keys.collect::<Vec<_>>().join(" ")
    }

    /// Writes keys until a checkpoint contains everything that was written before this call.
    async fn checkpoint(&self) {
        let writing = async {
            // A single checkpoint is not enough, because it may have begun before this call.
            for _ in 0..2 {
                let last = self.backend().metrics().backend_commit;
                while self.backend().metrics().backend_commit == last {
                    self.put("checkpoint").await;
                }
            }
        };
        timeout(PATIENCE, writing).await.expect("the member takes checkpoints");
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

async fn cluster(size: usize) -> Vec<Member> {
    cluster_with(size, VERSION_MAX).await
}

/// Starts members that use the peer protocol up to `version_max`.
async fn cluster_with(size: usize, version_max: u32) -> Vec<Member> {
    let member = |number: usize| format!("n{number}=http://127.0.0.1:{}", free_port());
    let members = (1..=size).map(member).collect::<Vec<_>>().join(",");
    let names: Vec<String> = (1..=size).map(|number| format!("n{number}")).collect();
    let starting = names.iter().map(|name| Member::start(name, &members, version_max));
    let started = join_all(starting).await;
    until_connected(&started).await;
    started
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

/// Simulates a member with the first released version of Conclave. It answers every request with
/// its name, supports only the first version of the protocol, and replicates nothing.
#[derive(Debug, Default)]
struct FirstVersion(OnceLock<Arc<TcpTransport>>);

impl Inbound for FirstVersion {
    fn receive(&self, from: NodeId, packets: Vec<Packet>) {
        /// The first released version of Conclave answers every request with this message.
        #[derive(Clone, PartialEq, prost::Message)]
        struct Introduction {
            #[prost(string, tag = "1")]
            name: String,
            #[prost(string, repeated, tag = "2")]
            client_urls: Vec<String>,
        }
        let client_urls = vec!["http://127.0.0.1:1".to_owned()];
        let body: Bytes =
            Introduction { name: "old".to_owned(), client_urls }.encode_to_vec().into();
        for packet in packets {
            if let (Packet::Request { id, .. }, Some(transport)) = (packet, self.0.get()) {
                transport.send(from, &mut vec![Packet::Response { id, body: body.clone() }]);
            }
        }
    }
}

impl FirstVersion {
    async fn start(id: u64, port: u16, of: &Member) -> Arc<TcpTransport> {
        let cluster = ClusterId(of.backend().identity().cluster_id);
        let listen = vec![format!("127.0.0.1:{port}")];
        let options = TcpOptions {
            versions: (VERSION_MIN, VERSION_MIN),
            ..TcpOptions::new(NodeId(id), cluster, listen)
        };
        let transport = Arc::new(TcpTransport::bind(options).await.unwrap());
        let this = Arc::new(Self::default());
        let _ = this.0.set(Arc::clone(&transport));
        transport.start(this);
        let address = of.network.transport.addresses()[0].to_string();
        transport.set_peer(NodeId(of.id()), &[address]);
        transport
    }
}

#[testbed::test]
async fn a_cluster_of_two_versions_works_and_uses_a_newer_feature_after_the_last_upgrade() {
    let mut members = cluster_with(3, VERSION_MIN).await;
    let mut written = Vec::new();
    for step in 1..=3 {
        let older = members.remove(0);
        members.push(older.restart(VERSION_MAX).await);
        until_connected(&members).await;
        for (at, member) in members.iter().enumerate() {
            let key = format!("{step}-{at}");
            member.put(&key).await;
            written.push(key);
        }
        for member in &members {
            assert_eq!(member.keys().await, written.join(" "));
        }
        if step < 3 {
            let refused = members[2].backend().require(Feature::Users).await;
            assert!(matches!(refused, Err(FeatureError::OlderVersion(_))), "{refused:?}");
            assert!(members.iter().all(|member| member.levels() == (1, 1)));
        }
    }
    members[0].backend().require(Feature::Users).await.unwrap();
    for member in &members {
        assert_eq!(member.keys().await, written.join(" "));
        assert_eq!(member.levels(), (2, 2));
    }
}

#[testbed::test]
async fn a_feature_is_used_only_after_every_member_has_answered() {
    let members = cluster(1).await;
    let (first, port) = (&members[0], free_port());
    let id = first.add_learner(port).await;
    let require = || first.backend().require(Feature::Users);
    let address = format!("http://127.0.0.1:{port}");
    assert_eq!(require().await, Err(FeatureError::NoAnswer(address)));
    let old = FirstVersion::start(id, port, first).await;
    until("the old version is connected", async || first.connections() == 1).await;
    let refused = require().await;
    assert!(matches!(refused, Err(FeatureError::OlderVersion(_))), "{refused:?}");
    assert_eq!(first.levels(), (1, 1), "the member can still return to the old version");
    first.backend().change_members(Change::Remove(id)).await.unwrap();
    require().await.unwrap();
    assert_eq!(first.levels(), (2, 2));
    // The cluster now refuses a member with the old version, even if the member has a new id.
    old.shutdown().await;
    let id = first.add_learner(port).await;
    let old = FirstVersion::start(id, port, first).await;
    let versions = format!("versions {}..={VERSION_MAX} of the peer protocol", VERSION_MIN + 1);
    until("the old version is refused", async || {
        let mut failures = old.stats().peers.into_iter().filter_map(|p| p.consensus.last_failure);
        failures.any(|failure| failure.why.contains(&versions))
    })
    .await;
    old.shutdown().await;
}

#[testbed::test]
async fn a_first_use_at_any_member_raises_the_level_of_all() {
    let members = cluster(3).await;
    let used = members.iter().map(|member| member.backend().require(Feature::Users));
    for outcome in join_all(used).await {
        outcome.unwrap();
    }
    for member in &members {
        assert_eq!(member.levels(), (2, 2));
    }
    let refused = members[1].backend().downgrade(Downgrade::Enable).await;
    assert!(matches!(refused, Err(FeatureError::NotReadable(_))), "{refused:?}");
    assert!(members.iter().all(|member| !member.backend().is_downgrading()));
}

#[testbed::test]
async fn a_request_for_a_feature_goes_to_the_next_leader_if_the_leader_fails() {
    let mut members = cluster(3).await;
    take_leader(&mut members).crash();
    // We expect `NoAnswer`: a new leader has received the request, but cannot reach the failed
    // member. If there were no new leader, the error would be a timeout.
    let refused = members[0].backend().require(Feature::Users).await;
    assert!(matches!(refused, Err(FeatureError::NoAnswer(_))), "{refused:?}");
}

#[testbed::test]
async fn many_requests_for_a_feature_leave_room_for_lease_renewals() {
    let mut members = cluster(3).await;
    let leader = take_leader(&mut members);
    members.remove(0).crash();
    let follower = members[0].backend();
    let mut requests = pin!(join_all((0..2_000).map(|_| follower.require(Feature::Users))));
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
async fn a_downgrade_needs_the_answer_of_every_member() {
    let mut members = cluster(3).await;
    members[0].backend().downgrade(Downgrade::Enable).await.unwrap();
    members.remove(2).crash();
    let cancelled = members[0].backend().downgrade(Downgrade::Cancel).await;
    assert!(matches!(cancelled, Err(FeatureError::NotCancelled(_))), "{cancelled:?}");
    assert!(members.iter().all(|member| !member.backend().is_downgrading()));
    // `Validate` and `Enable` both need an answer from the failed member, because it may have
    // promised to refuse older versions.
    for step in [Downgrade::Validate, Downgrade::Enable] {
        let refused = members[0].backend().downgrade(step).await;
        assert!(matches!(refused, Err(FeatureError::NoAnswer(_))), "{refused:?}");
    }
    assert!(members.iter().all(|member| !member.backend().is_downgrading()));
}

#[testbed::test]
async fn no_feature_comes_into_use_while_a_downgrade_is_enabled() {
    let mut members = cluster(3).await;
    let step = async |member: &Member, step| member.backend().downgrade(step).await;
    let in_process = Err(EtcdError::DowngradeInProcess.into());
    let none = Err(EtcdError::NoInflightDowngrade.into());
    assert_eq!(step(&members[0], Downgrade::Cancel).await, none);
    assert_eq!(step(&members[0], Downgrade::Validate).await, Ok(()));
    assert_eq!(step(&members[0], Downgrade::Enable).await, Ok(()));
    assert!(members.iter().all(|member| member.backend().is_downgrading()));
    assert_eq!(step(&members[1], Downgrade::Enable).await, in_process);
    assert_eq!(members[1].backend().require(Feature::Users).await, in_process);
    // A restart disables the downgrade on this member. It stays disabled until an operator enables
    // it again.
    let restarted = members.remove(0).restart(VERSION_MAX).await;
    assert!(!restarted.backend().is_downgrading());
    members.push(restarted);
    until_connected(&members).await;
    assert_eq!(members[2].backend().require(Feature::Users).await, in_process);
    assert_eq!(step(&members[1], Downgrade::Enable).await, Ok(()));
    assert!(members.iter().all(|member| member.backend().is_downgrading()));
    assert!(members.iter().all(|member| member.levels() == (1, 1)));
    assert_eq!(step(&members[2], Downgrade::Cancel).await, Ok(()));
    members[1].backend().require(Feature::Users).await.unwrap();
}

#[testbed::test]
async fn a_growing_store_stays_readable_while_a_downgrade_is_enabled() {
    let members = cluster(1).await;
    let member = &members[0];
    member.backend().downgrade(Downgrade::Enable).await.unwrap();
    let put = |number: u32| RequestOp {
        request: Some(Op::RequestPut(PutRequest {
            key: number.to_string().into(),
            ..PutRequest::default()
        })),
    };
    // A store changes to state layout 5 when it has 131,072 keys.
    for part in 0..4 {
        let keys = part << 15..(part + 1) << 15;
        let fill = TxnRequest { success: keys.map(put).collect(), ..TxnRequest::default() };
        member.apply(command::txn(Revision::Next, &fill)).await;
    }
    member.checkpoint().await;
    assert!(member.backend().reader().is_readable_by_first_version());
    member.backend().downgrade(Downgrade::Cancel).await.unwrap();
    member.checkpoint().await;
    assert!(!member.backend().reader().is_readable_by_first_version());
}

/// An older member would skip the commands of stores, and would have no replicas.
#[testbed::test]
async fn no_store_is_created_while_a_member_runs_the_first_release() {
    let mut members = cluster_with(3, VERSION_MIN).await;
    for step in 1..=3 {
        let older = members.remove(0);
        members.push(older.restart(VERSION_MAX).await);
        until_connected(&members).await;
        let mut store = NewStore::default();
        store.name = "a".to_owned();
        let created = members[2].running.stores.create(store).await;
        if step < 3 {
            let older = matches!(created, Err(StoreError::Feature(FeatureError::OlderVersion(_))));
            assert!(older, "{created:?}");
            assert!(members.iter().all(|member| member.levels() == (1, 1)));
        } else {
            created.unwrap();
        }
    }
}

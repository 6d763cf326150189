//! Tests that requests and membership changes succeed as soon as a member is ready.

use std::time::Duration;

use conclave_api::etcdserverpb::cluster_client::ClusterClient;
use conclave_api::etcdserverpb::kv_client::KvClient;
use conclave_api::etcdserverpb::{MemberAddRequest, MemberPromoteRequest, PutRequest};
use conclave_node::config::{ClusterState, url::Url};
use conclave_node::{Config, Engine, Node};
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};

use conclave_runtime::ports::free_port;

/// Maximum time until a member is ready, even on a busy machine.
const PATIENCE: Duration = Duration::from_secs(60);

/// Members on loopback. Each member has its own peer port.
struct Members {
    directory: tempfile::TempDir,
    ports: [u16; 3],
    engine: Engine,
}

impl Members {
    fn new(engine: Engine) -> Self {
        let ports = [(); 3].map(|()| free_port());
        Self { directory: tempfile::tempdir().unwrap(), ports, engine }
    }

    fn url(&self, member: usize) -> Url {
        Url::new("127.0.0.1", self.ports[member])
    }

    /// Starts a member of a cluster that consists of the first `count` members.
    async fn start(&self, member: usize, count: usize, state: ClusterState) -> Node {
        let name = |member| format!("n{member}");
        let config = Config {
            name: name(member),
            data_dir: self.directory.path().join(name(member)),
            listen_client_urls: vec![Url::new("127.0.0.1", 0)],
            listen_peer_urls: vec![self.url(member)],
            initial_advertise_peer_urls: vec![self.url(member)],
            initial_cluster: (0..count).map(|at| (name(at), vec![self.url(at)])).collect(),
            initial_cluster_state: state,
            engine: self.engine,
            ..Config::default()
        };
        timeout(PATIENCE, Node::start(config)).await.expect("the member starts in time").unwrap()
    }
}

async fn until_ready(node: &Node) {
    timeout(PATIENCE, node.ready()).await.expect("the member is ready in time");
}

fn channel(node: &Node) -> Channel {
    Endpoint::from_shared(format!("http://{}", node.client_addr())).unwrap().connect_lazy()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_succeed_as_soon_as_a_member_is_ready() {
    for engine in Engine::ALL {
        let members = Members::new(engine);
        let start = |member| members.start(member, 2, ClusterState::New);
        let (first, second) = tokio::join!(start(0), start(1));
        tokio::join!(until_ready(&first), until_ready(&second));
        first.shutdown().await;
        second.shutdown().await;

        // This member starts alone, so there is no quorum yet.
        let first = start(0).await;
        let ready = async {
            until_ready(&first).await;
            let put = PutRequest { key: "k".into(), ..PutRequest::default() };
            KvClient::new(channel(&first)).put(put).await.unwrap();
        };
        let second = async {
            let second = start(1).await;
            until_ready(&second).await;
            second
        };
        let ((), second) = tokio::join!(ready, second);
        // A third member can be added only if the leader knows that the first two have started.
        let peer_ur_ls = vec![members.url(2).to_string()];
        let request = MemberAddRequest { peer_ur_ls, is_learner: false };
        ClusterClient::new(channel(&second)).member_add(request).await.unwrap();
        first.shutdown().await;
        second.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_can_be_promoted_as_soon_as_it_is_ready() {
    for engine in Engine::ALL {
        let members = Members::new(engine);
        let mut nodes = vec![members.start(0, 1, ClusterState::New).await];
        until_ready(&nodes[0]).await;
        let mut cluster = ClusterClient::new(channel(&nodes[0]));
        for member in 1..members.ports.len() {
            let peer_ur_ls = vec![members.url(member).to_string()];
            let request = MemberAddRequest { peer_ur_ls, is_learner: true };
            let added = cluster.member_add(request).await.unwrap().into_inner();
            let id = added.member.unwrap().id;
            let learner = members.start(member, member + 1, ClusterState::Existing).await;
            until_ready(&learner).await;
            let promoted = cluster.member_promote(MemberPromoteRequest { id }).await;
            let members = promoted.unwrap().into_inner().members;
            assert!(members.iter().all(|member| !member.is_learner), "{members:?}");
            nodes.push(learner);
        }
        for node in nodes {
            node.shutdown().await;
        }
    }
}

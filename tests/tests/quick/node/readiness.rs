//! Tests that requests and membership changes succeed as soon as a member is ready.

use std::time::Duration;

use conclave_api::etcdserverpb::cluster_client::ClusterClient;
use conclave_api::etcdserverpb::kv_client::KvClient;
use conclave_api::etcdserverpb::{MemberAddRequest, MemberPromoteRequest, PutRequest};
use conclave_node::config::ClusterState;
use conclave_node::{Config, Engine, Node};
use tokio::time::timeout;

use crate::harness::{Cluster, channel, members_of};

/// Maximum time until a member is ready, even on a busy machine.
const PATIENCE: Duration = Duration::from_secs(60);

/// Three members with the default timeouts. They do not run yet.
fn members_on(engine: Engine) -> Cluster {
    let Config { heartbeat_interval, election_timeout, .. } = Config::default();
    Cluster::new(3, |config| {
        *config = Config { engine, heartbeat_interval, election_timeout, ..config.clone() }
    })
}

/// Starts a member of a cluster that consists of the first `count` members.
async fn start(members: &Cluster, member: usize, count: usize, state: ClusterState) -> Node {
    let mut config = members.configs[member].clone();
    config.initial_cluster = members_of(&members.configs[..count]);
    config.initial_cluster_state = state;
    timeout(PATIENCE, Node::start(config)).await.expect("the member starts in time").unwrap()
}

async fn until_ready(node: &Node) {
    timeout(PATIENCE, node.ready()).await.expect("the member is ready in time");
}

#[testbed::test]
async fn requests_succeed_as_soon_as_a_member_is_ready() {
    for engine in Engine::ALL {
        let members = members_on(engine);
        let start = |member| start(&members, member, 2, ClusterState::New);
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
        let peer_ur_ls = vec![members.configs[2].listen_peer_urls[0].to_string()];
        let request = MemberAddRequest { peer_ur_ls, is_learner: false };
        ClusterClient::new(channel(&second)).member_add(request).await.unwrap();
        first.shutdown().await;
        second.shutdown().await;
    }
}

#[testbed::test]
async fn a_learner_can_be_promoted_as_soon_as_it_is_ready() {
    for engine in Engine::ALL {
        let members = members_on(engine);
        let mut nodes = vec![start(&members, 0, 1, ClusterState::New).await];
        until_ready(&nodes[0]).await;
        let mut cluster = ClusterClient::new(channel(&nodes[0]));
        for member in 1..members.configs.len() {
            let peer_ur_ls = vec![members.configs[member].listen_peer_urls[0].to_string()];
            let request = MemberAddRequest { peer_ur_ls, is_learner: true };
            let added = cluster.member_add(request).await.unwrap().into_inner();
            let id = added.member.unwrap().id;
            let learner = start(&members, member, member + 1, ClusterState::Existing).await;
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

//! Runs the members of a cluster inside the test's process, so that the test can reach into them.

use std::path::Path;
use std::time::Duration;

use conclave_api::etcdserverpb::{PutRequest, kv_client::KvClient};
use conclave_client::plain_channel;
use conclave_config::url::{Members, Url};
use conclave_node::{Config, Node};
use futures::future::join_all;
use tempfile::TempDir;
use testbed::{Process, free_port, retry, within};
use tonic::transport::{Channel, Endpoint};

/// Starts a node. In the testbed, it gets its own process, on a machine with the node's name.
pub(crate) async fn start(config: Config) -> Node {
    if conclave_platform::is_system() {
        return Node::start(config).await.unwrap();
    }
    Process::new(&config.name).run(async || Node::start(config).await.unwrap()).await.unwrap()
}

/// A cluster whose members listen on the loopback address. The members are named `n0`, `n1` and so
/// on.
pub(crate) struct Cluster {
    /// `None` for a member that does not run.
    pub(crate) nodes: Vec<Option<Node>>,
    /// The settings for the next start of each member.
    pub(crate) configs: Vec<Config>,
    pub(crate) root: TempDir,
}

/// The settings of the member with this index, without `initial_cluster`.
pub(crate) fn member_config(root: &Path, at: usize) -> Config {
    let (name, peer) = (format!("n{at}"), vec![Url::new("127.0.0.1", free_port())]);
    Config {
        data_dir: root.join(&name),
        name,
        listen_client_urls: vec![Url::new("127.0.0.1", 0)],
        listen_peer_urls: peer.clone(),
        initial_advertise_peer_urls: peer,
        heartbeat_interval: Duration::from_millis(50),
        election_timeout: Duration::from_millis(500),
        ..Config::default()
    }
}

/// The value of `initial_cluster` for these members.
pub(crate) fn members_of<'a>(configs: impl IntoIterator<Item = &'a Config>) -> Members {
    configs
        .into_iter()
        .map(|member| (member.name.clone(), member.listen_peer_urls.clone()))
        .collect()
}

pub(crate) fn channel(node: &Node) -> Channel {
    plain_channel(Endpoint::from_shared(format!("http://{}", node.client_addr())).unwrap())
}

impl Cluster {
    /// Applies `adjust` to the settings of each member, and starts no member.
    pub(crate) fn new(size: usize, adjust: impl Fn(&mut Config)) -> Self {
        let root = tempfile::tempdir().unwrap();
        let mut configs: Vec<_> = (0..size).map(|at| member_config(root.path(), at)).collect();
        let founders = members_of(&configs);
        for config in &mut configs {
            config.initial_cluster = founders.clone();
            adjust(config);
        }
        Self { nodes: (0..size).map(|_| None).collect(), configs, root }
    }

    /// Like [`new`](Self::new), followed by [`start_all`](Self::start_all).
    pub(crate) async fn running(size: usize, adjust: impl Fn(&mut Config)) -> Self {
        let mut cluster = Self::new(size, adjust);
        cluster.start_all().await;
        cluster
    }

    /// Starts all members that do not run, and waits until all members are ready.
    pub(crate) async fn start_all(&mut self) {
        let absent = self.nodes.iter_mut().zip(&self.configs).filter(|(node, _)| node.is_none());
        let starting = absent.map(|(node, config)| async move {
            *node = Some(start(config.clone()).await);
        });
        join_all(starting).await;
        let ready = join_all(self.nodes.iter().flatten().map(Node::ready));
        within("the members find each other", ready).await;
    }

    /// Starts one member, without waiting until it is ready.
    pub(crate) async fn start_member(&mut self, at: usize) {
        self.nodes[at] = Some(start(self.configs[at].clone()).await);
    }

    pub(crate) async fn stop(&mut self, at: usize) {
        self.nodes[at].take().unwrap().shutdown().await;
    }

    pub(crate) async fn shutdown(self) {
        for node in self.nodes.into_iter().flatten() {
            node.shutdown().await;
        }
    }

    pub(crate) fn node(&self, at: usize) -> &Node {
        self.nodes[at].as_ref().unwrap()
    }

    pub(crate) fn channel(&self, at: usize) -> Channel {
        channel(self.node(at))
    }

    /// Writes a key through a member, as soon as there is a leader.
    pub(crate) async fn put(&self, at: usize, key: &str, value: &str) {
        let mut kv = KvClient::new(self.channel(at));
        let [key, value] = [key, value].map(|text| text.to_owned().into());
        let put = PutRequest { key, value, ..PutRequest::default() };
        retry("there is a quorum", async || kv.put(put.clone()).await).await;
    }
}

//! Tests TLS connections between members. The tests run three members in this process.

use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use conclave_api::etcdserverpb::cluster_client::ClusterClient;
use conclave_api::etcdserverpb::kv_client::KvClient;
use conclave_api::etcdserverpb::{MemberListRequest, MemberUpdateRequest, PutRequest};
use conclave_node::config::url::{Members, Url};
use conclave_node::{Config, Node};
use conclave_tls::{Authority, Subject};
use conclave_transport::{Enquiry, Plain, enquire};
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint};

use crate::backend::eventually;
use crate::logs;
use crate::tls::Office;
use conclave_runtime::ports::free_port;

/// Three members on loopback, and the files for their certificates.
struct Cluster {
    office: Office,
    ports: Vec<u16>,
    nodes: Vec<Option<Node>>,
}

#[derive(Clone, Copy, PartialEq)]
enum Listens {
    Plain,
    Both,
    Tls,
}

impl Cluster {
    fn new() -> Self {
        logs::keep();
        let office = Office::open();
        let ports = (0..3).map(|_| free_port()).collect();
        Self { office, ports, nodes: Vec::new() }
    }

    fn url(&self, member: usize, is_secure: bool) -> Url {
        let url = Url::new("127.0.0.1", self.ports[member]);
        if is_secure { url.secured() } else { url }
    }

    fn config(&self, member: usize, listens: Listens) -> Config {
        let is_secure = listens == Listens::Tls;
        let plain = Some(self.url(member, false)).filter(|_| listens != Listens::Tls);
        let secure = Some(self.url(member, true)).filter(|_| listens != Listens::Plain);
        let name = |member| format!("n{member}");
        let founders: Members = (0..self.ports.len())
            .map(|member| (name(member), vec![self.url(member, is_secure)]))
            .collect();
        let mut config = Config {
            name: name(member),
            data_dir: self.office.path(&name(member)),
            listen_client_urls: vec![Url::new("127.0.0.1", 0)],
            listen_peer_urls: plain.into_iter().chain(secure).collect(),
            initial_advertise_peer_urls: vec![self.url(member, is_secure)],
            initial_cluster: founders,
            heartbeat_interval: Duration::from_millis(50),
            election_timeout: Duration::from_millis(500),
            ..Config::default()
        };
        if listens != Listens::Plain {
            config.peer_tls.cert_file = Some(self.office.path("server.pem"));
            config.peer_tls.key_file = Some(self.office.path("server.key"));
            config.peer_tls.trusted_ca_file = Some(self.office.path("ca.pem"));
            config.peer_tls.client_cert_auth = true;
            let revoked = self.office.path("revoked.pem");
            config.peer_tls.crl_file = Some(revoked).filter(|file| file.exists());
        }
        config
    }

    async fn found(&mut self, listens: Listens) {
        let starting =
            (0..self.ports.len()).map(|member| Node::start(self.config(member, listens)));
        let nodes = futures::future::join_all(starting).await;
        self.nodes = nodes.into_iter().map(|node| Some(node.unwrap())).collect();
    }

    /// Restarts the members one after the other. The other members continue to serve.
    async fn restart(&mut self, listens: Listens) {
        for member in 0..self.ports.len() {
            self.nodes[member].take().unwrap().shutdown().await;
            self.put((member + 1) % self.ports.len()).await;
            self.nodes[member] = Some(Node::start(self.config(member, listens)).await.unwrap());
            // Wait until this member can write again before restarting the next member.
            self.put(member).await;
        }
    }

    fn channel(&self, member: usize) -> Channel {
        let address: SocketAddr = self.nodes[member].as_ref().unwrap().client_addr();
        Endpoint::from_shared(format!("http://{address}")).unwrap().connect_lazy()
    }

    /// Writes through a member, as soon as there is a leader.
    async fn put(&self, member: usize) {
        let mut kv = KvClient::new(self.channel(member));
        let put = PutRequest { key: "k".into(), ..PutRequest::default() };
        let written = async { while kv.put(put.clone()).await.is_err() {} };
        tokio::time::timeout(Duration::from_secs(20), written).await.expect("there is a quorum");
    }

    async fn stop(self) {
        for node in self.nodes.into_iter().flatten() {
            node.shutdown().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_connect_with_tls_and_refuse_plain_text_and_invalid_certificates() {
    let mut cluster = Cluster::new();
    let revoked = cluster.office.issue("eve");
    let list = cluster.office.authority.revoke(&[&revoked]).unwrap();
    fs::write(cluster.office.path("revoked.pem"), list).unwrap();
    cluster.found(Listens::Tls).await;
    for member in 0..3 {
        cluster.put(member).await;
    }
    let address = cluster.url(0, false).authority();
    let asked = enquire(&Plain, &address, &Enquiry::default(), Duration::from_secs(5)).await;
    assert!(asked.is_err(), "{asked:?}");
    logs::wait_for(&["rejected connection on peer endpoint", "speaks plain text"]).await;
    let stranger = Authority::new("other").unwrap().issue(&Subject::new("", ["127.0.0.1"]));
    for (made, why) in [
        (None, "presented no certificate"),
        (stranger.ok(), "not signed by"),
        (Some(revoked), "is revoked"),
    ] {
        let stream = TcpStream::connect(&address).await.unwrap();
        // With TLS 1.3, the client's handshake ends before the server has checked the client's
        // certificate. So only the server's log shows the refusal.
        let _ = cluster.office.client(made).connect(stream, "127.0.0.1").await;
        logs::wait_for(&["rejected connection on peer endpoint", why]).await;
    }
    cluster.stop().await;
}

/// The members' addresses in the registry keep the scheme `http` for the whole test. If a member
/// listens only with TLS, it must ignore this scheme, and connect to these addresses with TLS.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_to_tls_without_new_registered_addresses_keeps_the_quorum() {
    let mut cluster = Cluster::new();
    cluster.found(Listens::Plain).await;
    cluster.restart(Listens::Both).await;
    cluster.restart(Listens::Tls).await;
    for member in 0..3 {
        cluster.put(member).await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_cluster_moves_to_tls_member_by_member() {
    let mut cluster = Cluster::new();
    cluster.found(Listens::Plain).await;
    cluster.restart(Listens::Both).await;
    let mut members = ClusterClient::new(cluster.channel(0));
    let listed = members.member_list(MemberListRequest { linearizable: true }).await.unwrap();
    for member in listed.into_inner().members {
        let secured = Url::parse(&member.peer_ur_ls[0]).unwrap().secured().to_string();
        let update = MemberUpdateRequest { id: member.id, peer_ur_ls: vec![secured] };
        eventually(async || members.clone().member_update(update.clone()).await.is_ok()).await;
        cluster.put(0).await;
    }
    cluster.restart(Listens::Tls).await;
    for member in 0..3 {
        cluster.put(member).await;
    }
    cluster.stop().await;
}

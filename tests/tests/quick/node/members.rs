//! Tests TLS connections between members. The tests run three members in this process.

use std::fs;
use std::time::Duration;

use conclave_api::etcdserverpb::cluster_client::ClusterClient;
use conclave_api::etcdserverpb::{MemberListRequest, MemberUpdateRequest};
use conclave_node::Config;
use conclave_node::config::url::Url;
use conclave_platform::net::TcpStream;
use conclave_tls::{Authority, Subject};
use conclave_transport::{Enquiry, Plain, enquire};
use testbed::eventually;

use crate::harness::Cluster;
use crate::node::logs;
use crate::node::office::Office;

#[derive(Clone, Copy, PartialEq)]
enum Listens {
    Plain,
    Both,
    Tls,
}

impl Listens {
    fn configure(self, config: &mut Config, office: &Office) {
        if self == Self::Plain {
            return;
        }
        let secure = vec![config.listen_peer_urls[0].clone().secured()];
        if self == Self::Tls {
            config.listen_peer_urls.clear();
            config.initial_advertise_peer_urls = secure.clone();
            config
                .initial_cluster
                .values_mut()
                .flatten()
                .for_each(|url| *url = url.clone().secured());
        }
        config.listen_peer_urls.extend(secure);
        config.peer_tls.cert_file = Some(office.path("server.pem"));
        config.peer_tls.key_file = Some(office.path("server.key"));
        config.peer_tls.trusted_ca_file = Some(office.path("ca.pem"));
        config.peer_tls.client_cert_auth = true;
        config.peer_tls.crl_file = Some(office.path("revoked.pem")).filter(|file| file.exists());
    }
}

async fn start(office: &Office, listens: Listens) -> Cluster {
    Cluster::running(3, |config| listens.configure(config, office)).await
}

/// Restarts the members one after the other. The other members continue to serve.
async fn restart(cluster: &mut Cluster, office: &Office, listens: Listens) {
    for member in 0..3 {
        cluster.stop(member).await;
        cluster.put((member + 1) % 3, "k", "").await;
        listens.configure(&mut cluster.configs[member], office);
        cluster.start_member(member).await;
        // Wait until this member can write again before restarting the next member.
        cluster.put(member, "k", "").await;
    }
}

#[testbed::test]
async fn members_connect_with_tls_and_refuse_plain_text_and_invalid_certificates() {
    let office = Office::open();
    let revoked = office.issue("eve");
    let list = office.authority.revoke(&[&revoked]).unwrap();
    fs::write(office.path("revoked.pem"), list).unwrap();
    let cluster = start(&office, Listens::Tls).await;
    for member in 0..3 {
        cluster.put(member, "k", "").await;
    }
    let address = cluster.configs[0].listen_peer_urls[0].authority();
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
        let _ = office.client(made).connect(stream, "127.0.0.1").await;
        logs::wait_for(&["rejected connection on peer endpoint", why]).await;
    }
    cluster.shutdown().await;
}

/// The members' addresses in the registry keep the scheme `http` for the whole test. If a member
/// listens only with TLS, it must ignore this scheme, and connect to these addresses with TLS.
#[testbed::test]
async fn a_move_to_tls_without_new_registered_addresses_keeps_the_quorum() {
    let office = Office::open();
    let mut cluster = start(&office, Listens::Plain).await;
    restart(&mut cluster, &office, Listens::Both).await;
    restart(&mut cluster, &office, Listens::Tls).await;
    for member in 0..3 {
        cluster.put(member, "k", "").await;
    }
    cluster.shutdown().await;
}

#[testbed::test]
async fn a_running_cluster_moves_to_tls_member_by_member() {
    let office = Office::open();
    let mut cluster = start(&office, Listens::Plain).await;
    restart(&mut cluster, &office, Listens::Both).await;
    let mut members = ClusterClient::new(cluster.channel(0));
    let listed = members.member_list(MemberListRequest { linearizable: true }).await.unwrap();
    for member in listed.into_inner().members {
        let secured = Url::parse(&member.peer_ur_ls[0]).unwrap().secured().to_string();
        let update = MemberUpdateRequest { id: member.id, peer_ur_ls: vec![secured] };
        eventually(async || members.clone().member_update(update.clone()).await.is_ok()).await;
        cluster.put(0, "k", "").await;
    }
    restart(&mut cluster, &office, Listens::Tls).await;
    for member in 0..3 {
        cluster.put(member, "k", "").await;
    }
    cluster.shutdown().await;
}

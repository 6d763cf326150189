//! Tests TLS connections between members. The tests run three members in this process.

use std::fs;
use std::time::Duration;

use conclave_api::etcdserverpb::cluster_client::ClusterClient;
use conclave_api::etcdserverpb::{MemberListRequest, MemberUpdateRequest};
use conclave_node::Config;
use conclave_node::config::url::Url;
use conclave_platform::net::TcpStream;
use conclave_tests::access::SERVER;
use conclave_tests::secured::{Certificates, trusting_dialer};
use conclave_tls::{Authority, Subject};
use conclave_transport::{Enquiry, Plain, enquire};
use testbed::eventually;

use crate::harness::Cluster;
use crate::node::logs;

#[derive(Clone, Copy, PartialEq)]
enum Listens {
    Plain,
    Both,
    Tls,
}

impl Listens {
    fn configure(self, config: &mut Config, files: &Certificates) {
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
        config.peer_tls = files.port(SERVER);
        config.peer_tls.crl_file = Some(files.path("revoked.pem")).filter(|file| file.exists());
    }
}

async fn start(files: &Certificates, listens: Listens) -> Cluster {
    Cluster::running(3, |config| listens.configure(config, files)).await
}

/// Restarts the members one after the other. The other members continue to serve.
async fn restart(cluster: &mut Cluster, files: &Certificates, listens: Listens) {
    for member in 0..3 {
        cluster.stop(member).await;
        cluster.put((member + 1) % 3, "k", "").await;
        listens.configure(&mut cluster.configs[member], files);
        cluster.start_member(member).await;
        // Wait until this member can write again before restarting the next member.
        cluster.put(member, "k", "").await;
    }
}

#[testbed::test]
async fn members_connect_with_tls_and_refuse_plain_text_and_invalid_certificates() {
    let authority = Authority::new("members").unwrap();
    let files = Certificates::of(&authority).unwrap();
    let revoked = files.issue("eve", &authority).unwrap();
    let list = authority.revoke(&[&revoked]).unwrap();
    fs::write(files.path("revoked.pem"), list).unwrap();
    let cluster = start(&files, Listens::Tls).await;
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
        let _ = trusting_dialer(made).unwrap().connect(stream, "127.0.0.1").await;
        logs::wait_for(&["rejected connection on peer endpoint", why]).await;
    }
    cluster.shutdown().await;
}

/// The members' addresses in the registry keep the scheme `http` for the whole test. If a member
/// listens only with TLS, it must ignore this scheme, and connect to these addresses with TLS.
#[testbed::test]
async fn a_move_to_tls_without_new_registered_addresses_keeps_the_quorum() {
    let files = Certificates::create().unwrap();
    let mut cluster = start(&files, Listens::Plain).await;
    restart(&mut cluster, &files, Listens::Both).await;
    restart(&mut cluster, &files, Listens::Tls).await;
    for member in 0..3 {
        cluster.put(member, "k", "").await;
    }
    cluster.shutdown().await;
}

#[testbed::test]
async fn a_running_cluster_moves_to_tls_member_by_member() {
    let files = Certificates::create().unwrap();
    let mut cluster = start(&files, Listens::Plain).await;
    restart(&mut cluster, &files, Listens::Both).await;
    let mut members = ClusterClient::new(cluster.channel(0));
    let listed = members.member_list(MemberListRequest { linearizable: true }).await.unwrap();
    for member in listed.into_inner().members {
        let secured = Url::parse(&member.peer_ur_ls[0]).unwrap().secured().to_string();
        let update = MemberUpdateRequest { id: member.id, peer_ur_ls: vec![secured] };
        eventually(async || members.clone().member_update(update.clone()).await.is_ok()).await;
        cluster.put(0, "k", "").await;
    }
    restart(&mut cluster, &files, Listens::Tls).await;
    for member in 0..3 {
        cluster.put(member, "k", "").await;
    }
    cluster.shutdown().await;
}

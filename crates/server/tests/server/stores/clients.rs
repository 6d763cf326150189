//! Tests which stores a client can use with its certificate.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use conclave_api::conclave::v1::stores_client::StoresClient;
use conclave_api::conclave::v1::{CreateRequest, ListRequest};
use conclave_api::etcdserverpb::kv_client::KvClient;
use conclave_api::etcdserverpb::watch_client::WatchClient;
use conclave_api::etcdserverpb::{WatchCreateRequest, WatchRequest, watch_request::RequestUnion};
use conclave_config::url::Url;
use conclave_platform::net::TcpStream;
use conclave_tls::Subject;
use expect_test::expect;
use futures::stream::{StreamExt, iter, pending};
use tokio::time::timeout;
use tonic::transport::Channel;

use super::{Cluster, get, to_store};
use crate::backend::{Running, lines, told};
use crate::http_client;
use crate::office::Office;
use crate::tls::channel;

/// Starts a server that accepts both plain-text connections and TLS connections with a client
/// certificate.
pub(super) fn start(office: &Office) -> (Running, std::sync::Arc<Cluster>) {
    Cluster::start(|config| {
        office.equip(config);
        config.client_tls.trusted_ca_file = Some(office.path("ca.pem"));
        config.listen_client_urls.push(Url::new("127.0.0.1", 0));
    })
}

/// Returns a connection for a client whose certificate has this common name and this DNS name.
pub(super) fn connect(
    office: &Office,
    address: SocketAddr,
    common_name: &str,
    host: &str,
) -> Channel {
    let made = office.authority.issue(&Subject::new(common_name, [host])).unwrap();
    channel(address, office.client(Some(made)))
}

async fn read(channel: Channel, store: &str) -> String {
    told(KvClient::new(channel).range(to_store(store, get())).await)
}

#[testbed::test]
async fn a_client_uses_only_the_stores_that_list_its_certificate() {
    let office = Office::open();
    let (running, cluster) = start(&office);
    let address = running.server.client_addr();
    cluster.list_clients("t1", &["tenant-1", "t1.clients.example"]);
    let connect = |common_name, host| connect(&office, address, common_name, host);
    let mut replies = Vec::new();
    for (label, channel) in [
        ("by common name", connect("tenant-1", "localhost")),
        ("by common name with space", connect(" tenant-1 ", "localhost")),
        ("by DNS name", connect("", "t1.clients.example")),
        ("another", connect("operator", "localhost")),
        ("none", running.channel()),
    ] {
        for store in ["default", "t1", "t2", "t9"] {
            replies.push(format!("{label}: {store}: {}", read(channel.clone(), store).await));
        }
    }
    let mut stores = StoresClient::new(connect("tenant-1", "localhost"));
    replies.push(format!("administration: {}", told(stores.list(ListRequest {}).await)));
    let mut stores = StoresClient::new(connect("operator", "localhost"));
    let names = ["tenant-2", " operator"].map(str::to_owned).to_vec();
    let own = CreateRequest { client_cert_names: names, ..CreateRequest::default() };
    replies.push(format!("own certificate: {}", told(stores.create(own).await)));
    for (method, path) in [("POST", "/v3/maintenance/status"), ("GET", "/metrics")] {
        let stream = TcpStream::connect(address).await.unwrap();
        let client = office.client(Some(office.issue("tenant-1")));
        let stream = client.connect(stream, "127.0.0.1").await.unwrap();
        replies.push(format!("{path}: {}", http_client::ask_on(stream, method, path).await));
    }
    expect![[r#"
        by common name: default: PermissionDenied: etcdserver: permission denied: the certificate of this client is not for the store "default"
        by common name: t1: ok
        by common name: t2: PermissionDenied: etcdserver: permission denied: the certificate of this client is not for the store "t2"
        by common name: t9: NotFound: etcdserver: there is no store "t9"
        by common name with space: default: PermissionDenied: etcdserver: permission denied: the certificate of this client is not for the store "default"
        by common name with space: t1: ok
        by common name with space: t2: PermissionDenied: etcdserver: permission denied: the certificate of this client is not for the store "t2"
        by common name with space: t9: NotFound: etcdserver: there is no store "t9"
        by DNS name: default: PermissionDenied: etcdserver: permission denied: the certificate of this client is not for the store "default"
        by DNS name: t1: ok
        by DNS name: t2: PermissionDenied: etcdserver: permission denied: the certificate of this client is not for the store "t2"
        by DNS name: t9: NotFound: etcdserver: there is no store "t9"
        another: default: ok
        another: t1: PermissionDenied: etcdserver: permission denied: the certificate of this client is not for the store "t1"
        another: t2: ok
        another: t9: NotFound: etcdserver: there is no store "t9"
        none: default: ok
        none: t1: PermissionDenied: etcdserver: permission denied: the store "t1" needs a client certificate
        none: t2: ok
        none: t9: NotFound: etcdserver: there is no store "t9"
        administration: PermissionDenied: etcdserver: permission denied: the certificate of this client is not for the store "default"
        own certificate: FailedPrecondition: the certificate of this client has the name "operator": with this change, the client could no longer administer the cluster
        /v3/maintenance/status: 403 {"code":7,"error":"etcdserver: permission denied: the certificate of this client is not for the store \"default\"","message":"etcdserver: permission denied: the certificate of this client is not for the store \"default\""}
        /metrics: 403 only clients that can use the store default can read the metrics
    "#]]
    .assert_eq(&lines(replies));
    running.server.shutdown().await;
}

/// A member that has just started has an outdated catalog. The catalog may lack the newest lists of
/// allowed clients.
#[testbed::test]
async fn a_client_with_a_certificate_waits_until_the_catalog_is_current() {
    let office = Office::open();
    let (running, cluster) = start(&office);
    cluster.is_starting.store(true, Ordering::Release);
    let tenant = connect(&office, running.server.client_addr(), "tenant-1", "localhost");
    let before = cluster.asked.load(Ordering::Relaxed);
    let waiting = tokio::spawn(async move { read(tenant, "default").await });
    let by_host = running.channel_to("t1.stores.example");
    let by_host = tokio::spawn(async move { told(KvClient::new(by_host).range(get()).await) });
    let waits = async {
        while cluster.asked.load(Ordering::Relaxed) < before + 3 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let _ = timeout(Duration::from_secs(5), waits).await;
    let mut members =
        conclave_api::etcdserverpb::cluster_client::ClusterClient::new(running.channel());
    let other =
        told(members.member_list(conclave_api::etcdserverpb::MemberListRequest::default()).await);
    assert_eq!(other, "ok", "without a certificate, only calls for keys wait");
    cluster.list_clients("t1", &["tenant-1"]);
    cluster.is_starting.store(false, Ordering::Release);
    let answer = waiting.await.unwrap();
    assert!(answer.starts_with("PermissionDenied"), "{answer}");
    let answer = by_host.await.unwrap();
    assert!(answer.starts_with("PermissionDenied"), "without a certificate: {answer}");
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_watch_ends_if_its_client_can_no_longer_use_the_store() {
    let (running, cluster) = Cluster::start(|_| {});
    let create = WatchCreateRequest { key: "k".into(), ..WatchCreateRequest::default() };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let open = async |channel: Channel, store: &str| {
        let requests = iter([create.clone()]).chain(pending());
        let opened = WatchClient::new(channel).watch(to_store(store, requests)).await;
        let mut watch = opened.unwrap().into_inner();
        assert!(watch.message().await.unwrap().unwrap().created);
        watch
    };
    let (one, other) = (running.channel(), running.channel());
    let missing = read(other.clone(), "t9").await;
    assert!(missing.starts_with("NotFound"), "{missing}");
    let (mut of_t1, mut of_t2) = (open(one, "t1").await, open(other, "t2").await);
    cluster.list_clients("t9", &["tenant-9"]);
    cluster.list_clients("t1", &["tenant-1"]);
    let ended = timeout(Duration::from_secs(10), of_t1.message()).await.unwrap();
    assert!(ended.is_err());
    let continues = timeout(Duration::from_millis(20), of_t2.message()).await;
    assert!(continues.is_err(), "the watch of another store has ended");
    running.server.shutdown().await;
}

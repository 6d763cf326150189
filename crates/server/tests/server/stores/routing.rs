//! Tests which store a request uses.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use conclave_api::etcdserverpb::cluster_client::ClusterClient;
use conclave_api::etcdserverpb::kv_client::KvClient;
use conclave_api::etcdserverpb::lease_client::LeaseClient;
use conclave_api::etcdserverpb::{
    LeaseKeepAliveRequest, MemberListRequest, RangeRequest, RangeResponse,
};
use conclave_api::grpc::health::v1::HealthCheckRequest;
use conclave_api::grpc::health::v1::health_client::HealthClient;
use conclave_backend::StoreAdmin as _;
use conclave_config::Config;
use conclave_config::url::Url;
use conclave_fair::{Budget, Resource};
use conclave_server::Server;
use expect_test::expect;
use futures::{SinkExt as _, channel::mpsc};
use serde_json::{Value, json};
use tonic::{Request, Response, Status};

use super::{Cluster, DOMAIN, get, put, to_store};
use crate::backend::{Fake, Running, lines, serve, start, told};
use crate::gateway::Http;
use crate::wire::{Wire, request};

/// Writes a key to each store. The value of the key is the name of the store.
async fn name_stores(running: &Running) {
    for store in ["default", "t1", "t2"] {
        let written = running.kv().put(to_store(store, put(store))).await.unwrap().into_inner();
        assert_eq!(written.header.unwrap().revision, 2, "each store has its own revisions");
    }
}

/// Returns the value from a range response, or the error text.
fn value(answer: Result<Response<RangeResponse>, Status>) -> String {
    match answer {
        Ok(answer) => match answer.into_inner().kvs.pop() {
            Some(kv) => String::from_utf8(kv.value.into()).unwrap(),
            None => "nothing".to_owned(),
        },
        refused => told(refused),
    }
}

#[testbed::test]
async fn a_request_uses_the_store_of_its_metadata_or_of_its_host() {
    let (running, _) = Cluster::start(|_| {});
    name_stores(&running).await;
    for (host, metadata, expected) in [
        ("127.0.0.1", None, "default"),
        ("127.0.0.1", Some("t1"), "t1"),
        ("t1.stores.example", None, "t1"),
        ("T2.Stores.Example", None, "t2"),
        ("t1.stores.example", Some("t2"), "t2"),
        ("t1.stores.example", Some("default"), "default"),
        ("default.stores.example", None, "default"),
        ("stores.example", None, "default"),
        ("t1.example", None, "default"),
    ] {
        let request = match metadata {
            Some(store) => to_store(store, get()),
            None => Request::new(get()),
        };
        let found = KvClient::new(running.channel_to(host)).range(request).await;
        assert_eq!(value(found), expected, "{host} {metadata:?}");
    }
    running.server.shutdown().await;
}

/// A member that has just started does not yet know the DNS domain of the stores. So it cannot tell
/// whether a host name selects a store, and the request must wait.
#[testbed::test]
async fn a_host_that_may_name_a_store_waits_until_the_domain_is_known() {
    let own = Url::new("db.example", 2379);
    let (running, cluster) = Cluster::start(|config| config.advertise_client_urls = vec![own]);
    name_stores(&running).await;
    cluster.set_domain("").await.unwrap();
    cluster.is_starting.store(true, Ordering::Release);
    for host in ["127.0.0.1", "[::1]", "localhost", "DB.example"] {
        // A call for keys would wait at each host, because `default` may be closed.
        let mut members = ClusterClient::new(running.channel_to(host));
        assert_eq!(told(members.member_list(MemberListRequest::default()).await), "ok", "{host}");
    }
    let asked = || cluster.asked.load(Ordering::Relaxed);
    let before = asked();
    let mut kv = KvClient::new(running.channel_to("t1.stores.example"));
    let called = tokio::spawn(async move { value(kv.range(get()).await) });
    let address = running.server.client_addr();
    let posted = tokio::spawn(read_by_gateway(address, "t1.stores.example", ""));
    let both_wait = async {
        while asked() < before + 10 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let _ = tokio::time::timeout(Duration::from_secs(1), both_wait).await;
    cluster.set_domain(DOMAIN).await.unwrap();
    cluster.is_starting.store(false, Ordering::Release);
    assert_eq!(called.await.unwrap(), "t1");
    assert_eq!(posted.await.unwrap(), (200, json!("dDE=")));
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_wrong_name_never_leads_to_the_store_default() {
    let (running, _) = Cluster::start(|_| {});
    name_stores(&running).await;
    let mut replies = Vec::new();
    for name in [&b"t9"[..], b"", b"T1", b"t1 ", b"t\xff", &[b'a'; 64]] {
        replies.push(value(running.kv().range(to_store(name, get())).await));
    }
    let mut twice = to_store("t1", get());
    twice.metadata_mut().append("conclave-store", "t1".parse().unwrap());
    replies.push(value(running.kv().range(twice).await));
    for host in ["t9.stores.example", "a.t1.stores.example"] {
        replies.push(value(KvClient::new(running.channel_to(host)).range(get()).await));
    }
    expect![[r#"
        NotFound: etcdserver: there is no store "t9"
        InvalidArgument: conclave-store: the name of a store must not be empty
        InvalidArgument: conclave-store: the name of a store has only lower-case letters, digits and hyphens, with a letter or digit at both ends
        InvalidArgument: conclave-store: the name of a store has only lower-case letters, digits and hyphens, with a letter or digit at both ends
        InvalidArgument: conclave-store: the name of a store is not text
        InvalidArgument: conclave-store: the name of a store has at most 63 characters
        InvalidArgument: conclave-store: given more than once
        NotFound: etcdserver: there is no store "t9"
        InvalidArgument: a.t1.stores.example: the name of a store has only lower-case letters, digits and hyphens, with a letter or digit at both ends
    "#]]
    .assert_eq(&lines(replies));
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_program_with_one_backend_serves_only_the_store_default() {
    let running = start(|_| {});
    running.kv().put(to_store("default", put("v"))).await.unwrap();
    assert_eq!(value(KvClient::new(running.channel_to("t1.x")).range(get()).await), "v");
    let refused = running.kv().range(to_store("t1", get())).await;
    assert_eq!(value(refused), "NotFound: etcdserver: there is no store \"t1\"");
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_store_starts_with_its_first_request() {
    let (running, cluster) = Cluster::start(|_| {});
    cluster.sleeping.lock().unwrap().insert("t3".to_owned(), Arc::new(Fake::new(18)));
    let mut kv = running.kv();
    kv.put(to_store("t3", put("v"))).await.unwrap();
    assert_eq!(value(kv.range(to_store("t3", get())).await), "v");
    assert_eq!(value(kv.range(get()).await), "nothing");
    running.server.shutdown().await;
}

/// After a restart, the first calls arrive before the member knows the stores. If their connections
/// stayed without a store, they would all share one place in the fair queue.
/// Runs in real time, because work takes no virtual time.
#[tokio::test]
async fn a_stream_that_opens_before_its_store_is_known_counts_for_this_store() {
    let (cluster, budget) = (Arc::new(Cluster::default()), Budget::default());
    cluster.sleeping.lock().unwrap().insert("t3".to_owned(), Arc::new(Fake::new(18)));
    let serve_stores = |listeners, config: &Config, fake: Arc<Fake>| {
        fake.budget.set(budget.clone()).unwrap();
        Server::serve_stores(listeners, config, fake, cluster)
    };
    let (running, account) = (serve(|_| {}, serve_stores), budget.account(18));
    let (mut requests, sent) = mpsc::channel(1);
    let mut leases = LeaseClient::new(running.channel());
    let mut answers = leases.lease_keep_alive(to_store("t3", sent)).await.unwrap().into_inner();
    for _ in 0..3 {
        requests.send(LeaseKeepAliveRequest { id: 7 }).await.unwrap();
        answers.message().await.unwrap().unwrap();
    }
    assert!(account.worked(Resource::Requests) > Duration::ZERO);

    account.set_limits(1, 0);
    let read = to_store("t3", RangeRequest { key: "k".into(), ..RangeRequest::default() });
    let refused = KvClient::new(running.channel()).range(read).await.unwrap_err();
    assert_eq!(refused.metadata().get("conclave-limit").unwrap(), "connections");
    running.server.shutdown().await;
}

/// The Go client 3.5.0 sends its whole list of endpoints in the HTTP/2 field `:authority`, which
/// normally contains one host.
#[testbed::test]
async fn the_first_endpoint_of_an_old_client_chooses_the_store() {
    let (running, _) = Cluster::start(|_| {});
    name_stores(&running).await;
    let mut wire = Wire::connect(&running).await;
    let authority = b"#initially=[http://t1.stores.example:2379;http://t2.stores.example:2379]";
    // The second request does not repeat the text of `:authority`. It refers to the text by an
    // index into the connection's HPACK table.
    for stream in [1, 3] {
        wire.headers(stream, &request("/etcdserverpb.KV/Range", authority));
        let read = RangeRequest { key: "k".into(), ..RangeRequest::default() };
        wire.message(stream, &read, true);
        let answer = wire.answer::<RangeResponse>(stream).await.unwrap();
        assert_eq!(answer.kvs[0].value, "t1");
    }
    running.server.shutdown().await;
}

/// Reads a key through the gateway. Returns the status, and the value or the error.
async fn read_by_gateway(address: SocketAddr, host: &str, headers: &str) -> (u16, Value) {
    let mut http = Http::connect(address).await;
    let body = r#"{"key": "aw=="}"#;
    http.send(format!(
        "POST /v3/kv/range HTTP/1.1\r\nhost: {host}:2379\r\ncontent-length: \
         {}\r\n{headers}\r\n{body}",
        body.len()
    ))
    .await;
    let head = http.head().await;
    let body = http.body(&head).await;
    let answer: Value = serde_json::from_str(&body).unwrap_or_default();
    let found = &answer["kvs"][0]["value"];
    (head.status, if found.is_null() { answer["message"].clone() } else { found.clone() })
}

#[testbed::test]
async fn the_gateway_uses_the_same_rules() {
    let hosts = vec!["db.example".to_owned()];
    let (running, _) = Cluster::start(|config| config.host_whitelist = hosts);
    name_stores(&running).await;
    let address = running.server.client_addr();
    let ask = async |host: &str, headers: &str| read_by_gateway(address, host, headers).await;
    let (default, t1, t2) = (json!("ZGVmYXVsdA=="), json!("dDE="), json!("dDI="));
    assert_eq!(ask("db.example", "").await, (200, default));
    assert_eq!(ask("db.example", "conclave-store: t1\r\n").await, (200, t1.clone()));
    assert_eq!(ask("db.example", "Grpc-Metadata-Conclave-Store: t2\r\n").await, (200, t2));
    // The server accepts requests to the host names of stores, although the list of allowed hosts
    // does not contain these names.
    assert_eq!(ask("t1.stores.example", "").await, (200, t1));
    let unknown = json!("etcdserver: there is no store \"t9\"");
    assert_eq!(ask("t9.stores.example", "").await, (404, unknown.clone()));
    assert_eq!(ask("db.example", "conclave-store: t9\r\n").await, (404, unknown));
    running.server.shutdown().await;
}

/// Some clients switch to the URLs that `MemberList` returns. These URLs must keep the host name
/// that selects the client's store.
#[testbed::test]
async fn the_members_have_the_host_by_which_the_client_chose_the_store() {
    let (running, _) = Cluster::start(|_| {});
    let urls = async |host: &str, request: Request<MemberListRequest>| {
        let list = ClusterClient::new(running.channel_to(host)).member_list(request).await;
        list.unwrap().into_inner().members.pop().unwrap().client_ur_ls
    };
    let list = MemberListRequest::default;
    let own = ["http://127.0.0.1:2379"];
    assert_eq!(urls("127.0.0.1", Request::new(list())).await, own);
    assert_eq!(urls("127.0.0.1", to_store("t1", list())).await, own);
    let of_t1 = ["http://t1.stores.example:2379"];
    assert_eq!(urls("T1.stores.example", Request::new(list())).await, of_t1);
    // A call that another member has forwarded names the store twice: in its host name and in its
    // metadata.
    assert_eq!(urls("t1.stores.example", to_store("t1", list())).await, of_t1);
    running.server.shutdown().await;
}

#[testbed::test]
async fn the_health_of_a_node_does_not_depend_on_a_store() {
    let (running, _) = Cluster::start(|_| {});
    let mut health = HealthClient::new(running.channel_to("t9.stores.example"));
    assert_eq!(told(health.check(HealthCheckRequest::default()).await), "ok");
    running.server.shutdown().await;
}

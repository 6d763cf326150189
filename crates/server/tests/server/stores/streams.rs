//! Tests watches and leases in a store, and what happens when the store stops.

use std::sync::Arc;
use std::time::Duration;

use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::watch_client::WatchClient;
use conclave_api::etcdserverpb::{WatchCreateRequest, WatchRequest, watch_request::RequestUnion};
use conclave_client::{Client, Watch};
use futures::stream::{StreamExt, iter, pending};
use testbed::eventually;
use tokio::time::timeout;

use super::{Cluster, get, put, to_store};
use crate::backend::{Fake, Fault, told};
use crate::gateway::Http;

const PATIENCE: Duration = Duration::from_secs(10);

#[testbed::test]
async fn a_client_uses_one_store_for_all_requests() {
    let (running, cluster) = Cluster::start(|_| {});
    let default = Client::connect([running.server.client_addr().to_string()]).unwrap();
    let t1 = default.in_store("t1").unwrap();
    let mut watcher = t1.watch(Watch::new("k"));
    timeout(PATIENCE, watcher.established()).await.unwrap().unwrap();
    default.put("k", "default").await.unwrap();
    let written = t1.put("k", "t1").await.unwrap();
    let batch = timeout(PATIENCE, watcher.next()).await.unwrap().unwrap();
    assert_eq!((batch.revision, &*batch.events[0].kv.value), (written, &b"t1"[..]));
    let lease = t1.lease(Duration::from_secs(60)).await.unwrap();
    let leases = |fake: &Fake| conclave_backend::Backend::reader(fake).leases().len();
    let t1_has = leases(&cluster.running.lock().unwrap()["t1"]);
    assert_eq!((t1_has, leases(&running.fake)), (1, 0));
    lease.revoke().await.unwrap();
    assert!(default.in_store("").is_err() && default.in_store("t\n1").is_err());
    running.server.shutdown().await;
}

/// The store's watches end with the code `Unavailable`, which makes etcd's clients reopen their
/// watches.
#[testbed::test]
async fn a_store_that_stops_ends_its_streams_and_releases_its_data() {
    let (running, cluster) = Cluster::start(|_| {});
    let create = WatchCreateRequest { key: "k".into(), ..WatchCreateRequest::default() };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let open = async |store: &str| {
        let requests = iter([create.clone()]).chain(pending());
        let opened = WatchClient::new(running.channel()).watch(to_store(store, requests)).await;
        let mut watch = opened.unwrap().into_inner();
        assert!(watch.message().await.unwrap().unwrap().created);
        watch
    };
    let (mut of_t1, mut of_t2) = (open("t1").await, open("t2").await);
    running.kv().put(to_store("t1", put("v"))).await.unwrap();
    assert_eq!(of_t1.message().await.unwrap().unwrap().events.len(), 1);

    let backend = cluster.stop("t1");
    let ended = timeout(PATIENCE, of_t1.message()).await.unwrap();
    assert_eq!(told(ended), "Unavailable: etcdserver: server stopped");
    eventually(async || Arc::strong_count(&backend) == 1).await;
    let refused = running.kv().range(to_store("t1", get())).await;
    assert_eq!(told(refused), "NotFound: etcdserver: there is no store \"t1\"");

    // The store starts again with a new backend.
    cluster.running.lock().unwrap().insert("t1".to_owned(), Arc::new(Fake::new(16)));
    let found = running.kv().range(to_store("t1", get())).await.unwrap().into_inner();
    assert_eq!(found.count, 0);
    running.kv().put(to_store("t2", put("v"))).await.unwrap();
    assert_eq!(of_t2.message().await.unwrap().unwrap().events.len(), 1, "other stores continue");
    running.server.shutdown().await;
}

#[testbed::test]
async fn an_unused_store_releases_its_servers_unless_a_stream_is_open() {
    let (running, cluster) =
        Cluster::start(|config| config.unload_after = Duration::from_millis(1));
    let [t1, t2] = ["t1", "t2"].map(|name| Arc::clone(&cluster.running.lock().unwrap()[name]));
    let released = Arc::strong_count(&t1);
    let default = Client::connect([running.server.client_addr().to_string()]).unwrap();
    let (of_t1, of_t2) = (default.in_store("t1").unwrap(), default.in_store("t2").unwrap());
    of_t1.put("k", "1").await.unwrap();
    eventually(async || Arc::strong_count(&t1) == released).await;

    let mut watcher = of_t1.watch(Watch::new("k"));
    timeout(PATIENCE, watcher.established()).await.unwrap().unwrap();
    for _ in 0..5 {
        of_t2.put("k", "1").await.unwrap();
        eventually(async || Arc::strong_count(&t2) == released).await;
    }
    assert!(Arc::strong_count(&t1) > released);
    let written = of_t1.put("k", "2").await.unwrap();
    assert_eq!(timeout(PATIENCE, watcher.next()).await.unwrap().unwrap().revision, written);
    running.server.shutdown().await;
}

/// For a client of the gateway, such as Patroni, each renewal is a request of its own.
#[testbed::test]
async fn a_single_renewal_outlives_the_stops_of_its_replica() {
    let (running, cluster) = Cluster::start(|_| {});
    let fake = Arc::clone(&cluster.running.lock().unwrap()["t1"]);
    for (stops, status) in [(3, 200), (100, 503)] {
        (0..stops).for_each(|_| fake.fail(Fault::Renew(EtcdError::Stopped)));
        let mut http = Http::connect(running.server.client_addr()).await;
        http.request("POST", "/v3/lease/keepalive", "conclave-store: t1\r\n", r#"{"ID":7}"#).await;
        assert_eq!(http.head().await.status, status);
    }
    running.server.shutdown().await;
}

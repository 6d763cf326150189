//! Tests calls to a member that has a replica of the store, but does not serve the store.

use std::cell::Cell;

use conclave_backend::StoreChange;
use conclave_client::{Client, Error, Keys, Revision, Watch};
use conclave_platform::net::TcpStream;
use conclave_tests::requests::exchange;
use futures::future::join_all;
use tonic::Code;

use super::*;

impl Cluster {
    pub(super) fn client(&self, at: usize) -> Client {
        let address = self.node(at).client_addr();
        Client::connect([format!("http://{address}")]).unwrap()
    }

    /// Makes a member stop serving all stores except `default`. Its replicas of the stores still
    /// run.
    pub(super) fn stop_serving(&self, at: usize) {
        self.stores(at).hosted.read().values().for_each(|hosted| hosted.close());
    }
}

#[testbed::test]
async fn a_member_forwards_calls_and_streams_if_its_replica_does_not_serve() {
    let mut cluster = Cluster::start(3).await;
    cluster.create(0, "t1").await;
    for at in 1..3 {
        cluster.open(at, "t1").await;
    }
    cluster.stop_serving(0);
    assert!(cluster.stores(0).running("t1").is_none());

    let client = cluster.client(0).in_store("t1").unwrap();
    let mut watcher = client.watch(Watch::new(Keys::prefix("k")).after(Revision(1)));
    let forwarded = async {
        client.put("k1", "one").await.unwrap();
        let found = client.get("k1").await.unwrap().unwrap();
        assert_eq!(found.value, "one");
        let seen = watcher.next().await.unwrap();
        assert_eq!(seen.events[0].key(), "k1");
    };
    within("the other members serve the store", forwarded).await;
    assert!(cluster.client(0).get("k1").await.unwrap().is_none(), "`default` has its own keys");
    assert!(cluster.stores(0).running("t1").is_none(), "the replica serves again");

    // The calls must still succeed when one of the other two members stops.
    let members = cluster.stores(0).elsewhere("t1");
    let first = (1..3).find(|at| cluster.stores(*at).place.node == members[0]).unwrap();
    cluster.stop(first).await;
    let put = async {
        while let Err(error) = client.put("k2", "two").await {
            tracing::info!(%error, "the store has no leader yet");
        }
    };
    within("the last member with a replica answers", put).await;
}

#[testbed::test]
async fn a_forwarded_watch_ends_when_the_forwarding_member_stops() {
    let mut cluster = Cluster::start(3).await;
    cluster.create(0, "t1").await;
    for at in 0..3 {
        cluster.open(at, "t1").await;
    }
    cluster.stop_serving(0);
    let mut answers = cluster.plain_client(0, "t1").watch("k", 0).await.unwrap();
    let began = Instant::now();
    cluster.stop(0).await;
    assert!(began.elapsed() < conclave_server::DRAIN_LIMIT, "the stop waited for the watch");
    assert_eq!(answers.message().await.unwrap_err().message(), EtcdError::Stopped.text());
}

#[testbed::test]
async fn a_failed_replica_does_not_get_all_forwarded_calls() {
    let cluster = Cluster::start(3).await;
    cluster.create(0, "t1").await;
    for at in 1..3 {
        cluster.open(at, "t1").await;
    }
    let members = cluster.stores(0).elsewhere("t1");
    let first = (1..3).find(|at| cluster.stores(*at).place.node == members[0]).unwrap();
    cluster.stop_serving(0);
    cluster.stop_serving(first);
    let client = cluster.client(0).in_store("t1").unwrap();
    let put = async {
        while let Err(error) = client.put("k", "v").await {
            tracing::info!(%error, "the first member does not serve the store");
        }
    };
    within("the other member answers", put).await;

    // The other members trust the calls that this member forwards. So this member itself must check
    // which clients can use the store.
    let client_names = Some(vec!["tenant-1".to_owned()]);
    let mut change = StoreChange::default();
    change.client_names = client_names;
    cluster.stores(0).admin().set("t1", change).await.unwrap();
    let refused = within("an answer", client.get("k")).await.unwrap_err();
    let is_denied = matches!(refused, Error::Answered { code: Code::PermissionDenied, .. });
    assert!(is_denied, "{refused}");
}

#[testbed::test]
async fn a_member_with_an_old_catalog_leads_no_client_into_a_store_of_others() {
    let cluster = Cluster::start(3).await;
    for name in ["reused", "closed"] {
        cluster.create(0, name).await;
        put(&cluster.open(2, name).await, "k", "1").await;
    }
    cluster.freeze_catalog(2).await;
    cluster.stop_serving(2);
    cluster.stores(0).admin().delete("reused").await.unwrap();
    cluster.create(0, "reused").await;
    let client_names = Some(vec!["tenant-1".to_owned()]);
    let mut change = StoreChange::default();
    change.client_names = client_names;
    cluster.stores(0).admin().set("closed", change).await.unwrap();
    cluster.wait_for_catalog(1).await;

    // A client cannot supply the metadata that members add.
    let new = cluster.open(0, "reused").await;
    let client = cluster.plain_client(2, "reused");
    client.with("conclave-store-id", &new.store_id().to_string()).put("k").await.unwrap_err();
    assert_eq!(get(&new, "k").await, None);
    let client = cluster.plain_client(2, "closed").with("conclave-client-name", "tenant-1");
    assert_eq!(client.put("k").await.unwrap_err().code(), Code::PermissionDenied);
}

#[testbed::test]
async fn a_forwarded_call_of_the_gateway_keeps_the_host_name_of_its_store() {
    let cluster = Cluster::start(2).await;
    let mut request = NewStore::default();
    request.name = "a".to_owned();
    request.replica_count = 1;
    cluster.stores(0).admin().create(request).await.unwrap();
    cluster.stores(0).admin().set_domain("stores.example").await.unwrap();
    cluster.wait_for_catalog(1).await;
    let node = cluster.nodes[cluster.without_replica("a").await].as_ref().unwrap();
    let http = TcpStream::connect(node.client_addr()).await.unwrap();
    let request = "POST /v3/cluster/member/list HTTP/1.0\r\nHost: a.stores.example\r\n\
                   Content-Length: 2\r\n\r\n{}";
    let answer = exchange(http, request).await.unwrap();
    assert!(answer.contains("http://a.stores.example:"), "{answer}");
}

#[testbed::test]
async fn a_clean_stop_fails_no_write_that_another_member_forwards() {
    let mut cluster = Cluster::start(4).await;
    cluster.create(0, "t1").await;
    let forwarder = cluster.without_replica("t1").await;
    let client = cluster.plain_client(forwarder, "t1");
    for at in (0..4).filter(|at| *at != forwarder).cycle().take(6) {
        let has_stopped = Cell::new(false);
        let writers = (0..24).map(async |writer| {
            while !has_stopped.get() {
                client.put("k").await.unwrap();
                sleep(Duration::from_millis(writer % 8)).await;
            }
        });
        let stop = async {
            client.put("k").await.unwrap();
            cluster.stop(at).await;
            has_stopped.set(true);
        };
        tokio::join!(join_all(writers), stop);
        cluster.start_all().await;
        cluster.open(at, "t1").await;
    }
}

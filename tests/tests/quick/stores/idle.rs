//! Tests that a member removes the keys of unused stores from memory, and that clients do not
//! notice this.

use conclave_api::conclave::v1::{LeasesRequest, console_client::ConsoleClient};
use conclave_api::etcdserverpb::lease_client::LeaseClient;

use super::*;

/// Starts a cluster whose members unload unused stores after a very short time.
async fn start() -> Cluster {
    Cluster::start_with(3, |config| {
        (config.snapshot_count, config.unload_after) = (1, Duration::from_millis(10));
    })
    .await
}

/// Waits until no member has the keys of the store in memory.
async fn until_unloaded(backends: &[Arc<dyn ServedStore>]) {
    until("the store is unloaded", async || {
        !backends.iter().any(|backend| backend.reader().is_loaded())
    })
    .await;
}

async fn backends(cluster: &Cluster, name: &str) -> Vec<Arc<dyn ServedStore>> {
    join_all((0..3).map(|at| cluster.open(at, name))).await
}

#[testbed::test]
async fn an_unloaded_store_serves_restarts_and_is_deleted_like_any_other() {
    let mut cluster = start().await;
    cluster.create(0, "a").await;
    let all = backends(&cluster, "a").await;
    for at in 0..3 {
        put(&all[at], "k", &at.to_string()).await;
        until_unloaded(&all).await;
        assert_eq!(get(&all[(at + 1) % 3], "k").await, Some(at.to_string()));
    }
    until_unloaded(&all).await;
    drop(all);
    cluster.stop(2).await;
    cluster.start_all().await;
    let all = backends(&cluster, "a").await;
    until_unloaded(&all).await;
    assert_eq!(get(&all[2], "k").await, Some("2".to_owned()));

    until_unloaded(&all).await;
    cluster.stores(1).admin().delete("a").await.unwrap();
    join_all(all.iter().map(|store| within("the server is told", store.stopped()))).await;
    assert!(all[0].read_barrier(Duration::ZERO).await.is_err());
    cluster.stores(0).admin().undelete("a", None).await.unwrap();
    assert_eq!(get(&cluster.open(2, "a").await, "k").await, Some("2".to_owned()));
    assert!(cluster.open(0, "default").await.reader().is_loaded());
}

#[testbed::test]
async fn a_lease_ends_in_time_although_its_store_is_unloaded_again_and_again() {
    let cluster = start().await;
    cluster.create(0, "a").await;
    let all = backends(&cluster, "a").await;
    // The lease must still be valid after the store was unloaded twice, even if the machine is
    // slow. So measure how long two unloads take, and derive the lease's time to live from that.
    let began = Instant::now();
    for _ in 0..2 {
        get(&all[1], "k").await;
        until_unloaded(&all).await;
    }
    let ttl = Duration::from_secs(2 + 2 * began.elapsed().as_secs());
    let grant = command::lease_grant(&LeaseGrantRequest { id: 7, ttl: ttl.as_secs() as i64 });
    let granted = Instant::now();
    all[0].propose(grant).await.unwrap();
    let leased = PutRequest { key: "k".into(), lease: 7, ..PutRequest::default() };
    all[0].propose(command::put(Revision::Next, &leased)).await.unwrap();
    let mut unloaded = 0;
    while get(&all[1], "k").await.is_some() {
        until_unloaded(&all).await;
        unloaded += 1;
        assert!(granted.elapsed() < ttl + LIMIT, "the lease does not end");
    }
    assert!(granted.elapsed() >= ttl && unloaded > 1, "{unloaded} unloads in {ttl:?}");
}

#[testbed::test]
async fn the_console_knows_the_client_of_a_lease_in_an_idle_store() {
    let cluster = start().await;
    cluster.create(0, "a").await;
    let all = backends(&cluster, "a").await;
    put(&all[0], "k", "v").await;
    let client = cluster.client(0).in_store("a").unwrap().with_timeout(LIMIT);
    let grant = |way, request| async move { LeaseClient::new(way).lease_grant(request).await };
    client.ask_once(LeaseGrantRequest { id: 7, ttl: 3_600 }, grant).await.unwrap();
    for _ in 0..2 {
        get(&all[0], "k").await;
        until_unloaded(&all).await;
    }
    let list = |way, request| async move { ConsoleClient::new(way).leases(request).await };
    let leases = client.ask(LeasesRequest::default(), list).await.unwrap().leases;
    assert!(leases[0].client.as_ref().is_some_and(|client| client.grant_seen), "{leases:?}");
}

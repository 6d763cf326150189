//! Tests that drains, new members and restarts do not disturb a client with the rules of etcd's Go
//! client. That client repeats no write, and opens a watch again only after some errors.

use std::sync::atomic::Ordering;

use conclave_api::{
    etcdserverpb::{CompactionRequest, PutRequest, kv_client::KvClient},
    v3lockpb::{LockRequest, UnlockRequest, lock_client::LockClient},
};
use conclave_catalog::Engine;
use tonic::{Code, Status};

use super::{plain_client::PlainClient, *};

fn assert_watch_survives(end: &Status) {
    assert_eq!(end.code(), Code::Unavailable, "{end}");
    assert_ne!(end.message(), EtcdError::NoLeader.text());
}

/// Watches a key until the revision in `last`, and checks that no revision is missing.
async fn watch(client: PlainClient, last: tokio::sync::watch::Receiver<i64>) {
    let mut next = 2;
    while next <= *last.borrow() {
        let following = async {
            let mut stream = client.watch("k", next).await?;
            while next <= *last.borrow() {
                let response = stream.message().await?.unwrap();
                assert!(!response.canceled, "{response:?}");
                for event in response.events {
                    assert_eq!(event.kv.unwrap().mod_revision, next);
                    next += 1;
                }
            }
            Ok(())
        };
        following.await.unwrap_or_else(|end| assert_watch_survives(&end));
    }
}

/// Writes and watches through all clients until `stop` is set. Each write must take effect once.
async fn use_store(clients: Vec<PlainClient>, stop: Arc<AtomicBool>) {
    let last = tokio::sync::watch::Sender::new(i64::MAX);
    let watches = join_all(clients.iter().map(|client| watch(client.clone(), last.subscribe())));
    let writes = async {
        let mut revision = 1;
        while !stop.load(Ordering::Relaxed) {
            for written in join_all(clients.iter().map(|client| client.put("k"))).await {
                written.unwrap();
                revision += 1;
            }
            sleep(Duration::from_millis(50)).await;
        }
        last.send_replace(revision + 1);
        assert_eq!(clients[0].put("k").await.unwrap(), revision + 1);
    };
    futures::join!(watches, writes);
}

#[testbed::test]
#[ignore = "long: heavy load"]
async fn drains_fail_no_write_and_end_no_watch() {
    let cluster = Cluster::start_with(4, |config| config.election_timeout *= 2).await;
    let (stop, mut users) = (Arc::new(AtomicBool::new(false)), Vec::new());
    let stores = [("a", Engine::Raft, 3), ("b", Engine::Paxos, 3), ("c", Engine::Raft, 1)];
    for (store, engine, replica_count) in stores {
        let (name, engine) = (store.to_owned(), Some(engine));
        let mut request = NewStore::default();
        request.name = name;
        request.engine = engine;
        request.replica_count = replica_count;
        let node = cluster.stores(0).admin().create(request).await.unwrap().replicas[0].node;
        let at = cluster.index_of(node);
        get(&cluster.open(at, store).await, "k").await;
        let token = cluster.plain_client(at, store).require_users().await;
        let clients = (0..4).map(|at| cluster.plain_client(at, store).with("token", &token));
        users.push(tokio::spawn(use_store(clients.collect(), Arc::clone(&stop))));
    }
    for (store, ..) in stores {
        let entry = cluster.stores(0).catalog.group().await.reader.named(store).unwrap();
        cluster.drain(entry.replicas[0].node).await;
        cluster.set_draining(entry.replicas[0].node, false).await;
    }
    stop.store(true, Ordering::Relaxed);
    for user in users {
        within("the watches see all writes", user).await.unwrap();
    }
}

#[testbed::test]
async fn a_wait_for_a_lock_and_an_idle_watch_continue_after_a_move() {
    let cluster = Cluster::start(2).await;
    let mut request = NewStore::default();
    request.name = "a".to_owned();
    request.replica_count = 1;
    let node = cluster.stores(0).admin().create(request).await.unwrap().replicas[0].node;
    let at = cluster.index_of(node);
    let (store, client) = (cluster.open(at, "a").await, cluster.plain_client(at, "a"));
    put(&store, "k", "1").await;
    let mut idle = client.watch("idle", 0).await.unwrap();
    let mut locks = LockClient::new(client.channel.clone());
    let lock = || client.request(LockRequest { name: "l".into(), lease: 0 });
    let key = locks.lock(lock()).await.unwrap().into_inner().key;
    let (mut waiter, second) = (locks.clone(), lock());
    let waiting = tokio::spawn(async move { waiter.lock(second).await });
    within("the second client waits", async {
        while store.reader().stats().keys < 3 {
            sleep(PAUSE).await;
        }
    })
    .await;
    let revision = put(&store, "k", "2").await;
    let compaction = CompactionRequest { revision, physical: false };
    store.propose(command::compaction(&compaction)).await.unwrap();
    drop(store);

    cluster.drain(node).await;
    let put = PutRequest { key: "idle".into(), ..PutRequest::default() };
    KvClient::new(client.channel.clone()).put(client.request(put)).await.unwrap();
    assert_eq!(idle.message().await.unwrap().unwrap().events.len(), 1);
    assert!(!waiting.is_finished());
    locks.unlock(client.request(UnlockRequest { key })).await.unwrap();
    let owner = within("the lock", waiting).await.unwrap().unwrap();
    assert_eq!(owner.metadata().get("conclave-fencing-token").unwrap(), "4", "its first place");
}

/// Checks the errors of a member that has started, but has not reached a leader.
async fn assert_go_client_retries(client: PlainClient) {
    let go = client.clone().with("client-api-version", "3.7");
    let (watch, put, login) = futures::join!(go.watch("k", 0), go.put("k"), go.log_in());
    assert_watch_survives(&watch.unwrap_err());
    for refused in [put.unwrap_err(), login.unwrap_err()] {
        assert_eq!(refused.code(), Code::Unavailable);
        assert_eq!(refused.message(), "there is no connection available");
    }
}

#[testbed::test]
async fn the_first_member_after_a_restart_of_all_ends_no_watch() {
    let mut cluster = Cluster::start(2).await;
    cluster.stop(0).await;
    cluster.stop(1).await;
    cluster.start_member(0).await;
    assert_go_client_retries(cluster.plain_client(0, "default")).await;
}

/// Writes at a member that is starting. The member holds the call for two seconds. If the start
/// takes longer, the member refuses the call, and the Go client repeats it.
async fn first_put(client: &PlainClient) -> Result<i64, Status> {
    let go = client.clone().with("client-api-version", "3.7");
    within("the member starts", async {
        loop {
            let began = Instant::now();
            match go.put("k").await {
                Err(refused) if refused.message() == "there is no connection available" => {
                    assert!(began.elapsed() >= Duration::from_secs(2), "{refused:?}");
                }
                answer => return answer,
            }
        }
    })
    .await
}

#[testbed::test]
async fn a_member_that_needs_a_snapshot_fails_no_write() {
    let short_logs = |config: &mut Config| {
        (config.snapshot_count, config.snapshot_catchup_entries) = (20, 2);
    };
    let mut cluster = Cluster::start_with(3, short_logs).await;
    cluster.stop(2).await;
    let store = cluster.open(0, "default").await;
    let log = |at: usize| cluster.stores(at).node.storage.wal.state(GroupId(store.store_id()));
    let lacked = log(0).last.max(log(1).last).next();
    within("the logs are shortened", async {
        while log(0).first <= lacked || log(1).first <= lacked {
            put(&store, "k", "v").await;
        }
    })
    .await;
    cluster.start_member(2).await;
    first_put(&cluster.plain_client(2, "default")).await.unwrap();
    assert!(cluster.open(2, "default").await.metrics().snapshots.begun > 0);
}

#[testbed::test]
async fn a_new_voter_serves_its_first_calls() {
    let mut cluster = Cluster::start(1).await;
    cluster.create(0, "a").await;
    cluster.announce().await;
    cluster.start_member(1).await;
    let first_calls = async |store| {
        let client = cluster.plain_client(1, store);
        let (watch, put) = futures::join!(client.watch("k", 0), first_put(&client));
        put.unwrap();
        watch.map(drop).unwrap_or_else(|end| assert_watch_survives(&end));
    };
    futures::join!(first_calls("default"), first_calls("a"));
}

//! Tests locks over real gRPC: the order of the queue, the end of a wait, and cleanup.

use std::time::Duration;

use conclave_api::etcdserverpb::{LeaseLeasesRequest, PutRequest, RangeRequest};
use conclave_api::v3lockpb::lock_client::LockClient;
use conclave_api::v3lockpb::{LockRequest, LockResponse, UnlockRequest};
use conclave_backend::{Backend as _, BarrierError, ProposeError};
use expect_test::expect;
use testbed::eventually;
use tokio::task::JoinHandle;
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::backend::{Fault, Running, lines, start, told};

fn locks(running: &Running) -> LockClient<Channel> {
    LockClient::new(running.channel())
}

fn lock(name: &'static [u8], lease: i64) -> LockRequest {
    LockRequest { name: name.into(), lease }
}

type Locking = JoinHandle<Result<Response<LockResponse>, Status>>;

/// Starts a `Lock` call, and waits until the call has put its key into the lock's queue.
async fn begin(running: &Running, name: &'static [u8], lease: i64) -> Locking {
    let before = keys(running).len();
    let mut client = locks(running);
    let call = tokio::spawn(async move { client.lock(lock(name, lease)).await });
    eventually(async || keys(running).len() > before).await;
    call
}

/// Returns all keys of the store, ordered by creation revision.
fn keys(running: &Running) -> Vec<String> {
    let all = RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        sort_target: 2,
        sort_order: 1,
        ..RangeRequest::default()
    };
    let kvs = running.fake.reader().range(&all).unwrap().kvs;
    kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key).into_owned()).collect()
}

fn token(response: &Response<LockResponse>) -> i64 {
    response.metadata().get("conclave-fencing-token").unwrap().to_str().unwrap().parse().unwrap()
}

#[testbed::test]
async fn clients_get_the_lock_in_order_of_arrival_with_increasing_tokens() {
    let running = start(|_| {});
    for id in 1..=4 {
        running.grant(id).await;
    }
    let first = locks(&running).lock(lock(b"name", 1)).await.unwrap();
    let mut calls = Vec::new();
    for id in 2..=4 {
        calls.push(begin(&running, b"name", id).await);
    }
    assert_eq!(keys(&running), ["name/1", "name/2", "name/3", "name/4"]);
    let (mut key, mut last) = (first.get_ref().key.clone(), token(&first));
    assert_eq!((&key[..], last), (&b"name/1"[..], 2));
    for call in calls {
        assert!(!call.is_finished());
        let unlocked = locks(&running).unlock(UnlockRequest { key }).await.unwrap().into_inner();
        assert_eq!(unlocked.header.unwrap().member_id, 0xa);
        let next = call.await.unwrap().unwrap();
        assert!(
            token(&next) > last && next.get_ref().header.as_ref().unwrap().revision >= token(&next)
        );
        (key, last) = (next.into_inner().key, last + 1);
    }
    assert_eq!(&key[..], b"name/4");
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_waiter_that_leaves_does_not_change_the_order_of_the_others() {
    let running = start(|_| {});
    for id in 1..=4 {
        running.grant(id).await;
    }
    locks(&running).lock(lock(b"name", 1)).await.unwrap();
    let second = begin(&running, b"name", 2).await;
    let third = begin(&running, b"name", 3).await;
    let fourth = begin(&running, b"name", 4).await;
    running.revoke(3).await;
    // A client stops waiting when its own lease ends, even if the lock is not free.
    expect!["Unknown: mutex: session is expired"].assert_eq(&told(third.await.unwrap()));
    running.revoke(1).await;
    second.await.unwrap().unwrap();
    assert!(!fourth.is_finished());
    assert_eq!(keys(&running), ["name/2", "name/4"]);
    running.revoke(2).await;
    assert_eq!(fourth.await.unwrap().unwrap().into_inner().key, "name/4");
    running.server.shutdown().await;
}

/// When a client becomes the first in the queue for a lock, the server checks once more that the
/// client's lease still exists. If the lease ends during this check, the client does not get the
/// lock.
#[testbed::test]
async fn ownership_is_checked_again_after_the_wait() {
    let running = start(|_| {});
    running.grant(1).await;
    running.grant(2).await;
    locks(&running).lock(lock(b"name", 1)).await.unwrap();
    let second = begin(&running, b"name", 2).await;
    // The server waits for a read barrier before it passes the lock to the next client. Make the
    // barrier fail 20 times, so that the next client's lease ends during this wait.
    (0..20).for_each(|_| running.fake.fail(Fault::Barrier(BarrierError::NoLeader)));
    running.fake.end_lease(1);
    while running.fake.faults_left() == 20 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    running.fake.end_lease(2);
    expect!["Unknown: mutex: session is expired"].assert_eq(&told(second.await.unwrap()));
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_cancelled_call_leaves_no_key() {
    let running = start(|_| {});
    for id in 1..=3 {
        running.grant(id).await;
    }
    locks(&running).lock(lock(b"name", 1)).await.unwrap();
    let second = begin(&running, b"name", 2).await;
    let third = begin(&running, b"name", 3).await;
    second.abort();
    eventually(async || keys(&running) == ["name/1", "name/3"]).await;
    assert!(!third.is_finished());
    let session = begin(&running, b"name", 0).await;
    session.abort();
    eventually(async || keys(&running) == ["name/1", "name/3"]).await;
    let mut leases = running.leases();
    let all = leases.lease_leases(LeaseLeasesRequest {}).await.unwrap().into_inner().leases;
    assert_eq!(all.len(), 3, "the session for the cancelled call is gone too");
    // If the client cancels a call after a timeout, the server must delete the call's key.
    let mut client = locks(&running);
    let limited = tokio::time::timeout(Duration::from_millis(50), client.lock(lock(b"name", 2)));
    assert!(limited.await.is_err());
    eventually(async || keys(&running) == ["name/1", "name/3"]).await;
    running.server.shutdown().await;
}

#[testbed::test]
async fn calls_with_the_same_lease_share_a_place() {
    let running = start(|_| {});
    running.grant(1).await;
    running.grant(2).await;
    let first = locks(&running).lock(lock(b"name", 1)).await.unwrap();
    let again = locks(&running).lock(lock(b"name", 1)).await.unwrap();
    assert_eq!((token(&first), &first.get_ref().key), (token(&again), &again.get_ref().key));
    // As in etcd, two calls with the same lease share one key in the queue. If the later call is
    // cancelled, the server deletes the key, and the earlier call fails.
    let waiting = begin(&running, b"name", 2).await;
    let mut client = locks(&running);
    let limited = tokio::time::timeout(Duration::from_millis(50), client.lock(lock(b"name", 2)));
    assert!(limited.await.is_err());
    expect!["Unknown: mutex: session is expired"].assert_eq(&told(waiting.await.unwrap()));
    assert_eq!(keys(&running), ["name/1"]);
    // Lease 1 already owns the lock. So a cancelled call with this lease must not delete the key.
    let again = tokio::time::timeout(Duration::from_millis(1), client.lock(lock(b"name", 1)));
    drop(again.await);
    tokio::time::sleep(Duration::from_millis(20)).await;
    assert_eq!(keys(&running), ["name/1"]);
    running.server.shutdown().await;
}

/// Two calls use the same lease, so they share one key in the queue. When the client cancels the
/// first call, the server must keep the key for the second call.
#[testbed::test]
async fn a_repeated_call_keeps_the_place_of_the_cancelled_one() {
    let running = start(|_| {});
    running.grant(1).await;
    running.grant(2).await;
    let first = locks(&running).lock(lock(b"name", 1)).await.unwrap();
    let given_up = begin(&running, b"name", 2).await;
    let revision = running.fake.reader().revision();
    let mut client = locks(&running);
    let again = tokio::spawn(async move { client.lock(lock(b"name", 2)).await });
    eventually(async || running.fake.reader().revision() > revision).await;
    given_up.abort();
    tokio::time::sleep(Duration::from_millis(20)).await;
    locks(&running).unlock(UnlockRequest { key: first.into_inner().key }).await.unwrap();
    let owned = again.await.unwrap().unwrap();
    assert_eq!((token(&owned), keys(&running)), (revision, vec!["name/2".to_owned()]));
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_lock_without_a_lease_gets_a_session_of_one_minute() {
    let running = start(|_| {});
    let owned = locks(&running).lock(lock(b"name", 0)).await.unwrap().into_inner();
    let waiting = begin(&running, b"name", 0).await;
    running.fake.pass(59);
    assert_eq!(keys(&running).len(), 2);
    assert_eq!(keys(&running)[0].as_bytes(), &owned.key[..]);
    running.fake.pass(1);
    // The two calls named no lease, so the server created a lease for each of them. As in etcd, the
    // server never renews these leases, even while a call waits. Both leases began at the same
    // time, so both have expired.
    expect!["Unknown: mutex: session is expired"].assert_eq(&told(waiting.await.unwrap()));
    assert!(keys(&running).is_empty());
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_name_can_contain_any_bytes() {
    let running = start(|_| {});
    running.grant(-255).await;
    for name in [&b""[..], b"/", b"a/b", b"\0\xff", b"name", b"\xff\xff"] {
        let owned = locks(&running)
            .lock(LockRequest { name: name.to_vec().into(), lease: -255 })
            .await
            .unwrap();
        assert_eq!(&owned.get_ref().key[..], &[name, b"/-ff"].concat());
    }
    // As in etcd, the queue of the lock `a` also contains the keys of all locks whose names start
    // with `a/`.
    running.grant(1).await;
    let waiting = begin(&running, b"a", 1).await;
    locks(&running).unlock(UnlockRequest { key: "a/b/-ff".into() }).await.unwrap();
    waiting.await.unwrap().unwrap();
    running.server.shutdown().await;
}

#[testbed::test]
async fn invalid_requests_get_the_same_errors_as_in_etcd() {
    let running = start(|_| {});
    let mut client = locks(&running);
    running.kv().put(PutRequest { key: "mine".into(), ..PutRequest::default() }).await.unwrap();
    let mut replies = vec![
        told(client.lock(lock(b"name", 77)).await),
        told(client.unlock(UnlockRequest::default()).await),
        told(client.unlock(UnlockRequest { key: "unknown".into() }).await),
        told(client.unlock(UnlockRequest { key: "mine".into() }).await),
    ];
    assert!(keys(&running).is_empty(), "any client that names a key may unlock it");
    running.grant(1).await;
    let long = LockRequest { name: vec![b'x'; 40_000].into(), lease: 1 };
    replies.push(told(client.lock(long).await));
    running.fake.fail(Fault::Propose(ProposeError::Overloaded));
    replies.push(told(client.lock(lock(b"name", 1)).await));
    expect![[r#"
        Unknown: etcdserver: requested lease not found
        Unknown: etcdserver: key is not provided
        ok
        ok
        Unknown: etcdserver: request is too large
        Unknown: etcdserver: too many requests
    "#]]
    .assert_eq(&lines(replies));
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_shutdown_ends_all_waits() {
    let running = start(|_| {});
    running.grant(1).await;
    running.grant(2).await;
    locks(&running).lock(lock(b"name", 1)).await.unwrap();
    let waiting = begin(&running, b"name", 2).await;
    let stop = tokio::spawn(running.server.shutdown());
    expect!["Unavailable: etcdserver: server stopped"].assert_eq(&told(waiting.await.unwrap()));
    stop.await.unwrap();
}

//! Tests `conclave.v1.Transactions`: transactions across stores.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use conclave_api::{
    conclave::v1::{
        ListTransactionsRequest, Part, TxnRequest, transactions_client::TransactionsClient,
    },
    errors::EtcdError,
    etcdserverpb::{self, request_op},
};
use conclave_backend::{
    Backend, BoxFuture, Coordination as _, Hosting, ProposeError, Replica, Replicas, ServedStore,
};
use conclave_kv::{Reader, across, alarms::Alarm, command};
use conclave_twopc::{Outcome, ParticipantId, Patience, Proposal, TxnId, Verdict};
use expect_test::expect;
use testbed::until;
use tokio::time::{sleep, timeout};
use tonic::Request;

use super::{
    Cluster,
    administration::ask,
    get,
    permissions::{guard, token},
    put, to_store,
};
use crate::{
    backend::{Fake, Fault, Running, lines, told},
    office::Office,
    requests::op,
};

const LOOK_EVERY: Duration = Duration::from_millis(10);

/// A replica, and whether it leads.
struct Here(Arc<Fake>, bool);

impl Replica for Here {
    fn store_id(&self) -> u64 {
        Hosting::store_id(&*self.0)
    }

    fn backend(&self) -> Option<Arc<dyn ServedStore>> {
        Some(Arc::clone(&self.0) as _)
    }

    fn takes_commands(&self) -> bool {
        true
    }

    fn propose(&self, command: Bytes) -> BoxFuture<'_, Result<Bytes, EtcdError>> {
        Box::pin(async move {
            Backend::propose(&*self.0, command).await.map_err(|_| EtcdError::Stopped)
        })
    }

    fn catch_up(&self) -> BoxFuture<'_, ()> {
        Box::pin(async { self.0.catch_up() })
    }

    fn reader(&self) -> &Reader {
        Backend::reader(&*self.0)
    }

    fn leads(&self) -> bool {
        self.1
    }

    fn has_leader(&self) -> bool {
        true
    }
}

impl Cluster {
    fn here(&self, fake: &Arc<Fake>) -> Arc<dyn Replica> {
        Arc::new(Here(Arc::clone(fake), !self.follows.load(Ordering::Relaxed)))
    }
}

fn is_in_transaction(store: &Fake) -> bool {
    store.reader().is_in_transactions()
}

impl Replicas for Cluster {
    fn name(&self, store: u64) -> Option<String> {
        let running = self.running.lock().unwrap();
        running.iter().find(|(_, fake)| fake.store_id() == store).map(|(name, _)| name.clone())
    }

    fn replica(&self, store: u64) -> Option<Arc<dyn Replica>> {
        let running = self.running.lock().unwrap();
        let fake = running.values().find(|fake| fake.store_id() == store)?;
        Some(self.here(fake))
    }

    fn elsewhere(&self, _: u64) -> Vec<u64> {
        Vec::new()
    }

    fn is_deleted(&self, store: u64) -> BoxFuture<'_, bool> {
        self.is_removed(store)
    }

    fn is_removed(&self, store: u64) -> BoxFuture<'_, bool> {
        Box::pin(std::future::ready(self.replica(store).is_none()))
    }

    fn in_transactions(&self) -> Vec<Arc<dyn Replica>> {
        let running = self.running.lock().unwrap();
        let busy = running.values().filter(|fake| is_in_transaction(fake));
        busy.map(|fake| self.here(fake)).collect()
    }

    fn transactions_begin(&self) -> BoxFuture<'_, ()> {
        Box::pin(sleep(LOOK_EVERY))
    }
}

/// Starts the client-facing server. Its store `default` can take part in transactions, like the
/// other stores.
fn start() -> (Running, Arc<Cluster>) {
    let (running, cluster) = Cluster::start(|config| config.bcrypt_cost = 4);
    let default = Arc::clone(&running.fake);
    cluster.running.lock().unwrap().insert("default".to_owned(), default);
    (running, cluster)
}

/// One store's part of a transaction. The part puts the key `k`.
fn part(store: &str, token: &str) -> Part {
    Part {
        store: store.to_owned(),
        token: token.to_owned(),
        success: vec![op(request_op::Request::RequestPut(put("1")))],
        ..Part::default()
    }
}

fn txn(parts: impl IntoIterator<Item = Part>) -> TxnRequest {
    TxnRequest { parts: parts.into_iter().collect() }
}

/// Checks that no store has a prepared part, and that no store has the key `k`.
async fn assert_untouched(running: &Running, cluster: &Cluster) {
    let listed = ask(running, "transactions", "list {}").await;
    assert_eq!(listed, "list {}\n  200 {}");
    for fake in cluster.running.lock().unwrap().values() {
        assert_eq!(fake.reader().range(&get()).unwrap().count, 0);
    }
}

#[testbed::test]
async fn all_stores_run_the_same_branch() {
    let (running, _cluster) = start();
    let mut replies = Vec::new();
    let both = r#"txn {"parts": [
        {"store": "t1", "compare": [{"key": "aw==", "target": "VERSION", "version": "0"}],
         "success": [{"request_put": {"key": "aw==", "value": "MQ=="}}],
         "failure": [{"request_range": {"key": "aw=="}}]},
        {"store": "t2",
         "success": [{"request_put": {"key": "aw==", "value": "Mg=="}}],
         "failure": [{"request_delete_range": {"key": "aw=="}}]}]}"#;
    for call in [
        both,
        both,
        r#"txn {"parts": [{"store": "t2", "success": [{"request_range": {"key": "aw=="}}]}]}"#,
        r#"txn {"parts": [{"success": [{"request_range": {"key": "aw=="}}]}, {"store": "t1"}]}"#,
    ] {
        let answer = ask(&running, "transactions", call).await;
        replies.push(answer.rsplit_once("\n  ").unwrap().1.to_owned());
    }
    expect![[r#"
        200 {"responses":[{"header":{"cluster_id":"12","member_id":"10","revision":"2"},"responses":[{"response_put":{"header":{"revision":"2"}}}],"store":"t1"},{"header":{"cluster_id":"12","member_id":"10","revision":"2"},"responses":[{"response_put":{"header":{"revision":"2"}}}],"store":"t2"}],"succeeded":true}
        200 {"responses":[{"header":{"cluster_id":"12","member_id":"10","revision":"2"},"responses":[{"response_range":{"count":"1","header":{"revision":"2"},"kvs":[{"create_revision":"2","key":"aw==","mod_revision":"2","value":"MQ==","version":"1"}]}}],"store":"t1"},{"header":{"cluster_id":"12","member_id":"10","revision":"3"},"responses":[{"response_delete_range":{"deleted":"1","header":{"revision":"3"}}}],"store":"t2"}]}
        200 {"responses":[{"header":{"cluster_id":"12","member_id":"10","revision":"3"},"responses":[{"response_range":{"header":{"revision":"3"}}}],"store":"t2"}],"succeeded":true}
        200 {"responses":[{"header":{"cluster_id":"12","member_id":"10","revision":"1"},"responses":[{"response_range":{"header":{"revision":"1"}}}],"store":"default"},{"header":{"cluster_id":"12","member_id":"10","revision":"2"},"store":"t1"}],"succeeded":true}
    "#]].assert_eq(&lines(replies));
    running.server.shutdown().await;
}

/// Starts a node with the stores `t1` and `t2`. Returns the id of a new transaction that has no
/// coordinator. The store `t2` decides this transaction.
async fn start_with_lost_coordinator(follows: bool) -> (Running, [Arc<Fake>; 2], TxnId) {
    let (running, cluster) = Cluster::start(|config| config.election_timeout = 10 * LOOK_EVERY);
    cluster.follows.store(follows, Ordering::Relaxed);
    let [store, anchor] = ["t1", "t2"].map(|name| cluster.running.lock().unwrap()[name].clone());
    // The first transaction raises the feature levels of both stores.
    let first = r#"txn {"parts": [
        {"store": "t1", "success": [{"request_put": {"key": "YQ=="}}]},
        {"store": "t2", "success": [{"request_put": {"key": "YQ=="}}]}]}"#;
    let answer = ask(&running, "transactions", first).await;
    assert!(answer.contains("succeeded"), "{answer}");
    let opened = anchor.propose(across::open_epoch(17, b"lost")).await.unwrap();
    let Ok(across::Answer::Epoch(epoch)) = across::Answer::decode(&opened) else { panic!() };
    (running, [store, anchor], TxnId { epoch, sequence: 1 })
}

/// Starts a node that follows in all stores, and prepares a part of a lost transaction in `t1`.
async fn start_with_lost_part() -> (Running, [Arc<Fake>; 2], TxnId) {
    let (running, [store, anchor], txn) = start_with_lost_coordinator(true).await;
    let part = etcdserverpb::TxnRequest { success: part("", "").success, ..Default::default() };
    let vote = store.propose(across::prepare(txn, &part, Patience::None)).await.unwrap();
    assert!(matches!(across::Answer::decode(&vote), Ok(across::Answer::Prepared(_))));
    (running, [store, anchor], txn)
}

async fn unlocked(store: &Fake) {
    until("the key is unlocked", async || store.reader().prepared().is_empty()).await;
}

/// A leader that replays its log does not see the part yet, so it does nothing.
#[testbed::test]
async fn a_follower_finishes_a_lost_transaction_if_the_leader_does_nothing() {
    let (_running, [store, _], _) = start_with_lost_part().await;
    unlocked(&store).await;
    assert_eq!(store.reader().range(&get()).unwrap().count, 0);
}

#[testbed::test]
async fn a_replica_that_lags_sends_no_command_for_a_transaction_that_has_ended() {
    let (_running, [store, anchor], txn) = start_with_lost_part().await;
    store.miss(across::finish(txn, &Outcome::Abort));
    unlocked(&store).await;
    assert!(!anchor.proposed.lock().unwrap().contains(&across::resolve(txn)));
}

#[testbed::test]
async fn an_anchor_that_lags_does_not_deliver_a_commit_that_has_ended() {
    let (_running, [store, anchor], txn) = start_with_lost_coordinator(false).await;
    let is_settled = async || {
        while is_in_transaction(&anchor) {
            sleep(LOOK_EVERY).await;
        }
    };
    // Wait for the end of the first transaction, because its last command lets `anchor` catch up.
    timeout(Duration::from_secs(30), is_settled()).await.unwrap();
    let (outcome, listener) = (Outcome::Commit(Bytes::new()), ParticipantId(store.store_id()));
    let verdict = Verdict::Outcome(outcome.clone());
    let proposal = Proposal { txn, floor: txn, listeners: vec![listener.into()], verdict };
    anchor.propose(across::decide(&proposal, None)).await.unwrap();
    assert!(is_in_transaction(&anchor));
    anchor.miss(across::forget(&[txn], txn));
    timeout(Duration::from_secs(30), is_settled()).await.expect("the commit stays unfinished");
    assert!(!store.proposed.lock().unwrap().contains(&across::finish(txn, &outcome)));
}

#[testbed::test]
async fn a_replica_asks_for_outcomes_only_after_the_anchor_has_applied_a_probe() {
    let (_running, [store, anchor], txn) = start_with_lost_part().await;
    anchor.fail(Fault::Propose(ProposeError::Stopped));
    unlocked(&store).await;
    let proposed = anchor.proposed.lock().unwrap();
    let at = |command: Bytes| proposed.iter().position(|known| *known == command);
    let probe = at(across::forget(&[], TxnId { sequence: 0, ..txn })).expect("a second probe");
    assert!(Some(probe) < at(across::resolve(txn)));
}

#[testbed::test]
async fn bad_input_gets_a_clear_error_and_changes_nothing() {
    let (running, cluster) = start();
    let mut client = TransactionsClient::new(running.channel());
    let full = command::raise_alarm(&Alarm { member: 0xa, kind: 1, ..Alarm::default() });
    let full_store = cluster.running.lock().unwrap()["t2"].clone();
    full_store.require_base_level().await.unwrap();
    Backend::propose(&*full_store, full).await.unwrap();
    let mut past = part("t1", "");
    let range = etcdserverpb::RangeRequest { revision: 1, ..get() };
    past.success.push(op(request_op::Request::RequestRange(range)));
    let mut many = part("t1", "");
    many.success = (0..129).map(|_| op(request_op::Request::RequestRange(get()))).collect();
    let mut large = part("t1", "");
    let value = vec![0; 1 << 21].into();
    let put = etcdserverpb::PutRequest { value, ..put("") };
    large.success = vec![op(request_op::Request::RequestPut(put))];
    let mut replies = Vec::new();
    for request in [
        txn([]),
        txn((0..33).map(|at| part(&format!("s{at}"), ""))),
        txn([part("t1", ""), part("default", ""), part("t1", "")]),
        txn([part("t1", ""), part("t9", "")]),
        txn([part("t1", ""), part("T1", "")]),
        txn([part("t1", ""), part("t2", "")]),
        txn([past, part("default", "")]),
        txn([many, part("default", "")]),
        txn([large, part("default", "")]),
    ] {
        replies.push(told(client.txn(request).await));
        assert_untouched(&running, &cluster).await;
    }
    expect![[r#"
        InvalidArgument: a transaction needs at least one part
        InvalidArgument: the transaction has 33 parts, but at most 32 are allowed
        InvalidArgument: store t1: named twice: put all its compares and operations into one part
        NotFound: store t9: etcdserver: there is no store "t9"
        InvalidArgument: a part names no valid store: the name of a store has only lower-case letters, digits and hyphens, with a letter or digit at both ends
        ResourceExhausted: store t2: etcdserver: mvcc: database space exceeded
        Unimplemented: store t1: a transaction across stores reads only the newest revision: set the revision of the range to 0
        InvalidArgument: store t1: etcdserver: too many operations in txn request
        ResourceExhausted: grpc: received message larger than max (2097152 bytes)
    "#]].assert_eq(&lines(replies));
    running.server.shutdown().await;
}

#[testbed::test]
async fn each_store_checks_the_user_of_its_part() {
    let (running, cluster) = start();
    for store in ["t1", "t2"] {
        guard(&running, store).await;
    }
    let [t1, t2] = [token(&running, "t1").await, token(&running, "t2").await];
    let mut client = TransactionsClient::new(running.channel());
    let mut replies = Vec::new();
    for (first, second) in [("", ""), (&*t1, ""), (&t1, &*t1), (&t2, &t1), ("\n", &t1)] {
        let request = txn([part("t1", first), part("t2", second)]);
        replies.push(told(client.txn(request).await));
        assert_untouched(&running, &cluster).await;
    }
    // If a part of the transaction has no token of its own, the server uses the token from the
    // request's metadata.
    let mut request = Request::new(txn([part("t1", ""), part("t2", &t2)]));
    request.metadata_mut().insert("token", t1.parse().unwrap());
    replies.push(told(client.txn(request).await));
    expect![[r#"
        InvalidArgument: store t1: etcdserver: user name is empty
        InvalidArgument: store t2: etcdserver: user name is empty
        Unauthenticated: store t2: etcdserver: invalid auth token
        Unauthenticated: store t1: etcdserver: invalid auth token
        Unauthenticated: store t1: etcdserver: invalid auth token
        ok
    "#]]
    .assert_eq(&lines(replies));
    running.server.shutdown().await;
}

#[testbed::test]
async fn the_list_of_transactions_needs_a_user_of_default() {
    let (running, _cluster) = start();
    guard(&running, "default").await;
    let mut client = TransactionsClient::new(running.channel());
    let anonymous = client.list(ListTransactionsRequest {}).await;
    assert_eq!(told(anonymous), "InvalidArgument: etcdserver: user name is empty");
    let mut request = Request::new(ListTransactionsRequest {});
    let token = token(&running, "default").await;
    request.metadata_mut().insert("token", token.parse().unwrap());
    assert_eq!(told(client.list(request).await), "ok");
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_client_reaches_only_the_stores_that_list_its_certificate() {
    let office = Office::open();
    let (running, cluster) = super::clients::start(&office);
    cluster.list_clients("t1", &["tenant-1"]);
    let address = running.server.client_addr();
    let connect = |name| super::clients::connect(&office, address, name, "localhost");
    let mut replies = Vec::new();
    for (name, stores) in [
        ("tenant-1", &["t1"][..]),
        ("tenant-1", &["t1", "t2"]),
        ("operator", &["t1", "t2"]),
        ("operator", &["t2"]),
    ] {
        let request = txn(stores.iter().map(|store| part(store, "")));
        let answer = told(TransactionsClient::new(connect(name)).txn(request).await);
        replies.push(format!("{name} {stores:?}: {answer}"));
    }
    // A member with an outdated catalog must first get the current lists of allowed clients.
    cluster.is_starting.store(true, Ordering::Release);
    let mut plain = TransactionsClient::new(running.channel());
    let (asked, request) = (cluster.asked.load(Ordering::Relaxed), txn([part("t1", "")]));
    let (answer, ()) = futures::join!(plain.txn(request), async {
        testbed::eventually(async || cluster.asked.load(Ordering::Relaxed) > asked + 2).await;
        cluster.is_starting.store(false, Ordering::Release);
    });
    replies.push(format!("no certificate: {}", told(answer)));
    expect![[r#"
        tenant-1 ["t1"]: ok
        tenant-1 ["t1", "t2"]: PermissionDenied: store t2: etcdserver: permission denied: the certificate of this client is not for the store "t2"
        operator ["t1", "t2"]: PermissionDenied: store t1: etcdserver: permission denied: the certificate of this client is not for the store "t1"
        operator ["t2"]: ok
        no certificate: PermissionDenied: store t1: etcdserver: permission denied: the store "t1" needs a client certificate
    "#]].assert_eq(&lines(replies));
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_part_without_a_name_uses_the_store_of_the_request() {
    let (running, cluster) = start();
    let mut client = TransactionsClient::new(running.channel());
    let request = to_store("t2", txn([part("", ""), part("t1", "")]));
    let answer = client.txn(request).await.unwrap().into_inner();
    let stores: Vec<_> = answer.responses.iter().map(|response| &*response.store).collect();
    assert_eq!(stores, ["t2", "t1"]);
    let count = |store: &str| {
        let fake = cluster.running.lock().unwrap()[store].clone();
        fake.reader().range(&get()).unwrap().count
    };
    assert_eq!(["default", "t1", "t2"].map(count), [0, 1, 1]);
    running.server.shutdown().await;
}

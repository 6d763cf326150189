//! Tests transactions across stores with real nodes.

use conclave_api::{
    conclave::v1::{
        LeasesRequest, ListTransactionsRequest, Part, TxnRequest, TxnResponse,
        console_client::ConsoleClient, transactions_client::TransactionsClient,
    },
    etcdserverpb::{
        AuthenticateRequest, Compare, RequestOp, auth_client::AuthClient, compare,
        lease_client::LeaseClient, request_op::Request,
    },
};
use conclave_backend::Replica;
use conclave_catalog::{DEFAULT, Engine};
use conclave_commit::twopc::{Outcome, ParticipantId, Patience, Proposal, TxnId, Verdict, Vote};
use conclave_kv::across;
use conclave_tests::{
    access::{PASSWORD, ROOT, SERVER},
    secured::{Certificates, require_users},
};
use tonic::{Code, Status, transport::Channel};

use super::*;

const BOTH: [&str; 2] = ["a", "b"];

fn put_op(key: &str, value: &str) -> RequestOp {
    let (key, value) = (key.to_owned().into(), value.to_owned().into());
    let put = PutRequest { key, value, ..PutRequest::default() };
    RequestOp { request: Some(Request::RequestPut(put)) }
}

/// Returns a store's part of a transaction: if `key` has the value `old`, the part sets it to
/// `new`.
fn swap(store: &str, key: &str, old: &str, new: &str) -> Part {
    let compare = Compare {
        key: key.to_owned().into(),
        target: compare::CompareTarget::Value.into(),
        target_union: Some(compare::TargetUnion::Value(old.to_owned().into())),
        ..Compare::default()
    };
    let (store, success) = (store.to_owned(), vec![put_op(key, new)]);
    Part { store, compare: vec![compare], success, ..Part::default() }
}

fn write(store: &str, key: &str, value: &str) -> Part {
    Part { store: store.to_owned(), success: vec![put_op(key, value)], ..Part::default() }
}

async fn run(
    mut client: TransactionsClient<Channel>,
    parts: impl IntoIterator<Item = Part>,
) -> Result<TxnResponse, Status> {
    let request = TxnRequest { parts: parts.into_iter().collect() };
    Ok(client.txn(request).await?.into_inner())
}

impl Cluster {
    fn transactions(&self, at: usize) -> TransactionsClient<Channel> {
        TransactionsClient::new(self.channel(at))
    }

    async fn create_on(&self, name: &str, engine: Engine, replica_count: u32) {
        let name = name.to_owned();
        let engine = Some(engine);
        let mut request = NewStore::default();
        request.name = name;
        request.engine = engine;
        request.replica_count = replica_count;
        within("a store", self.stores(0).admin().create(request)).await.unwrap();
    }

    /// Creates the stores `a` and `b`. `b` has the higher id, so it is the *anchor*: its log
    /// decides the outcome of each transaction.
    async fn create_both(&self) {
        self.create_on("a", Engine::Raft, 0).await;
        self.create_on("b", Engine::Paxos, 0).await;
    }

    /// The ids of the members to which member `at` forwards requests when it has no replica of the
    /// store.
    fn elsewhere(&self, at: usize, name: &str) -> Vec<u64> {
        conclave_backend::Stores::elsewhere(&**self.stores(at), name)
    }

    async fn replica(&self, at: usize, name: &str) -> Arc<dyn Replica> {
        let store = self.open(at, name).await.store_id();
        self.stores(at).replicas().unwrap().replica(store).unwrap()
    }

    /// Waits until no running node has a prepared part or an unfinished commit.
    async fn settled(&self) {
        let running = || (0..self.nodes.len()).filter(|at| self.nodes[*at].is_some());
        until("all transactions end", async || {
            running().all(|at| self.stores(at).replicas().unwrap().in_transactions().is_empty())
        })
        .await;
    }

    /// Purges a deleted store. Tries again while the catalog has no leader.
    async fn try_purge(&self, at: usize, name: &str, force: bool) -> Result<(), StoreError> {
        let answered = async {
            let mut is_uncertain = false;
            loop {
                match self.stores(at).admin().purge(name, force).await {
                    Err(StoreError::Etcd(_)) => is_uncertain = true,
                    // An earlier attempt has purged the store.
                    Err(StoreError::NotFound(_)) if is_uncertain => return Ok(()),
                    outcome => return outcome.map(drop),
                }
                sleep(PAUSE).await;
            }
        };
        within("the catalog answers", answered).await
    }

    async fn value(&self, at: usize, store: &str, key: &str) -> Option<String> {
        get(&self.open(at, store).await, key).await
    }
}

async fn step(store: &Arc<dyn Replica>, command: bytes::Bytes) -> across::Answer {
    across::Answer::decode(&within("a step", store.propose(command)).await.unwrap()).unwrap()
}

/// A coordinator that begins a transaction over the stores `a` and `b`, and then does not continue.
struct Lost {
    a: Arc<dyn Replica>,
    b: Arc<dyn Replica>,
    txn: TxnId,
    vote: Vote,
}

/// Sets a long election timeout, so that a leader recovers an abandoned transaction only after 2 s.
fn patient(config: &mut Config) {
    config.election_timeout = Duration::from_secs(4);
}

impl Lost {
    /// Begins a transaction, and prepares only the part of the store `a`. This part writes the key
    /// `k`.
    async fn prepare(cluster: &Cluster, at: usize) -> Self {
        // Run a transaction first, because the first transaction raises the feature levels.
        let parts = BOTH.map(|store| write(store, "first", "1"));
        run(cluster.transactions(at), parts).await.unwrap();
        let (a, b) = (cluster.replica(at, "a").await, cluster.replica(at, "b").await);
        let txn = Self::begin(&b).await;
        let vote = Self::vote(&a, txn).await;
        Self { a, b, txn, vote }
    }

    /// Returns the id of a new transaction that `anchor` decides.
    async fn begin(anchor: &Arc<dyn Replica>) -> TxnId {
        let log = u32::try_from(anchor.store_id()).unwrap();
        match step(anchor, across::open_epoch(log, b"lost")).await {
            across::Answer::Epoch(epoch) => TxnId { epoch, sequence: 1 },
            answer => panic!("{answer:?}"),
        }
    }

    /// Prepares the part of the store `a`.
    async fn vote(a: &Arc<dyn Replica>, txn: TxnId) -> Vote {
        let part = part_of(write("a", "k", "committed"));
        match step(a, across::prepare(txn, &part, Patience::None)).await {
            across::Answer::Prepared(vote) => vote,
            answer => panic!("{answer:?}"),
        }
    }

    /// Aborts the transaction in the store `a`.
    async fn abort(&self) {
        let finished = step(&self.a, across::finish(self.txn, &Outcome::Abort)).await;
        assert_eq!(finished, across::Answer::Finished(None));
    }

    /// Prepares a part in the store `a`, and records the decision to commit in the log of `b`.
    /// `others` are the ids of further participants, which have prepared nothing.
    ///
    /// The transaction has no running coordinator. So on a busy machine, the leader of `a` can
    /// abort the transaction between these two steps. The function then begins a new transaction.
    async fn commit(cluster: &Cluster, at: usize, others: &[u64]) -> Self {
        let committed = async {
            loop {
                let lost = Self::prepare(cluster, at).await;
                if lost.decide(others).await != Outcome::Abort {
                    return lost;
                }
                lost.abort().await;
            }
        };
        within("the anchor records a commit", committed).await
    }

    /// Asks `b` to commit the transaction. Returns the outcome that the log of `b` has recorded.
    async fn decide(&self, others: &[u64]) -> Outcome {
        let stores = [&[self.a.store_id()], others].concat();
        let part = part_of(write("b", "k", "committed"));
        let proposal = Proposal {
            txn: self.txn,
            floor: self.txn,
            listeners: stores.iter().map(|store| ParticipantId(*store).into()).collect(),
            verdict: Verdict::LastAgent {
                part: bytes::Bytes::new(),
                terms: bytes::Bytes::new(),
                votes: vec![self.vote.value.clone()],
            },
        };
        match step(&self.b, across::decide(&proposal, Some(&part))).await {
            across::Answer::Decided(decision) => decision.outcome,
            answer => panic!("{answer:?}"),
        }
    }
}

fn part_of(part: Part) -> conclave_api::etcdserverpb::TxnRequest {
    let Part { compare, success, failure, .. } = part;
    conclave_api::etcdserverpb::TxnRequest { compare, success, failure }
}

/// Each store has only one replica. So some nodes coordinate transactions of stores that run on
/// other nodes.
#[testbed::test]
async fn every_node_runs_transactions_over_stores_on_other_nodes_and_engines() {
    let cluster = Cluster::start(3).await;
    cluster.create_on("a", Engine::Raft, 1).await;
    cluster.create_on("b", Engine::Paxos, 1).await;
    let places = |at: usize| BOTH.map(|name| cluster.stores(at).running(name).is_some());
    assert!((0..3).any(|at| places(at) == [false; 2]), "a node without replicas");
    let start = BOTH.map(|store| write(store, "k", "0"));
    within("the first transaction", run(cluster.transactions(0), start)).await.unwrap();
    for at in 0..3 {
        let (old, new) = (at.to_string(), (at + 1).to_string());
        let next = || BOTH.map(|store| swap(store, "k", &old, &new));
        let answer = within("a commit", run(cluster.transactions(at), next())).await.unwrap();
        assert!(answer.succeeded);
        // The comparisons fail this time. So all stores run their `failure` operations, which
        // change nothing.
        let answer = within("a commit", run(cluster.transactions(at), next())).await.unwrap();
        assert!(!answer.succeeded);
        let parts = [swap("a", "k", &new, "wrong"), swap("b", "k", &old, "wrong")];
        assert!(!run(cluster.transactions(at), parts).await.unwrap().succeeded);
        for store in BOTH {
            let client = cluster.client(at).in_store(store).unwrap();
            assert_eq!(client.get("k").await.unwrap().unwrap().value, new);
        }
    }
    cluster.settled().await;
}

#[testbed::test]
async fn the_stores_abort_a_transaction_whose_coordinator_is_lost_before_the_decision() {
    let cluster = Cluster::start(1).await;
    cluster.create_both().await;
    let lost = Lost::prepare(&cluster, 0).await;
    // Ordinary requests for the key wait until the store knows the outcome.
    let (client, store) = (cluster.client(0).in_store("a").unwrap(), cluster.open(0, "a").await);
    let is_prepared = || !lost.a.reader().prepared().is_empty();
    let reading = async { (client.get("k").await.unwrap(), is_prepared()) };
    let writing = async { (put(&store, "k", "later").await, is_prepared()) };
    let ((read, read_early), (_, wrote_early)) =
        within("the requests end", async { futures::join!(reading, writing) }).await;
    assert!(!read_early && !wrote_early, "a request does not wait");
    assert!(read.is_none_or(|found| found.value == "later"), "the transaction was committed");
    assert_eq!(cluster.value(0, "a", "k").await.as_deref(), Some("later"));
    assert_eq!(cluster.value(0, "b", "k").await, None, "the transaction was committed");
    cluster.settled().await;
}

#[testbed::test]
async fn a_store_learns_the_commit_of_a_lost_coordinator_even_after_its_leader_has_failed() {
    let mut cluster = Cluster::start(3).await;
    cluster.create_both().await;
    Lost::commit(&cluster, 0, &[]).await;
    let leader = cluster.open(0, "a").await.raft().leader.unwrap();
    let failed = cluster.index_of(leader);
    // Dropping a node has the same effect as a crash.
    drop(cluster.nodes[failed].take());
    let other = (failed + 1) % 3;
    cluster.settled().await;
    for store in BOTH {
        let value = cluster.value(other, store, "k").await;
        assert_eq!(value.as_deref(), Some("committed"), "{store}");
    }
}

/// The leader of `a` has no replica of the store that decides the transaction (the anchor). So it
/// must ask other members for the outcome. The first member that it asks accepts connections, but
/// never answers.
#[testbed::test]
async fn a_silent_member_does_not_keep_the_keys_of_a_lost_coordinator_locked() {
    let mut cluster = Cluster::start(4).await;
    let ids: Vec<u64> = (0..4).map(|at| cluster.stores(at).place.node).collect();
    let index = |node| ids.iter().position(|id| *id == node).unwrap();
    cluster.create_on("a", Engine::Raft, 1).await;
    let at = cluster.elsewhere(0, "a").first().copied().map_or(0, index);
    let mut names = (0..8).map(|number| format!("b{number}"));
    let (anchor, [silent, other]) = loop {
        let name = names.next().expect("each store has a replica on the node of `a`");
        cluster.create(at, &name).await;
        if let [silent, other, _] = *cluster.elsewhere(at, &name) {
            break (name, [silent, other].map(index));
        }
    };
    let parts = ["a", &anchor].map(|store| write(store, "first", "1"));
    within("the first transaction", run(cluster.transactions(other), parts)).await.unwrap();
    let (a, b) = (cluster.replica(at, "a").await, cluster.replica(other, &anchor).await);
    let txn = Lost::begin(&b).await;

    cluster.stop(silent).await;
    let address = cluster.configs[silent].listen_peer_urls[0].bind_address().unwrap();
    let _silent = testbed::listen(address.port());
    Lost::vote(&a, txn).await;
    until("another member tells the outcome", async || a.reader().prepared().is_empty()).await;
}

#[testbed::test]
async fn a_restart_of_all_nodes_loses_neither_parts_nor_decisions() {
    let mut cluster = Cluster::start(1).await;
    cluster.create_both().await;
    Lost::commit(&cluster, 0, &[]).await;
    cluster.stop(0).await;
    cluster.start_all().await;
    for store in BOTH {
        until(store, async || cluster.value(0, store, "k").await.as_deref() == Some("committed"))
            .await;
    }
    cluster.settled().await;
}

#[testbed::test]
async fn a_deleted_store_still_settles_its_transactions() {
    let cluster = Cluster::start(1).await;
    cluster.create_both().await;
    Lost::commit(&cluster, 0, &[]).await;
    // `b` has decided the outcome, and `a` does not know it yet.
    for store in BOTH {
        cluster.stores(0).admin().delete(store).await.unwrap();
    }
    let refused = run(cluster.transactions(0), BOTH.map(|store| write(store, "k", "new"))).await;
    assert_eq!(refused.unwrap_err().code(), Code::NotFound);
    cluster.settled().await;
    cluster.stores(0).admin().undelete("a", None).await.unwrap();
    assert_eq!(cluster.value(0, "a", "k").await.as_deref(), Some("committed"));
}

/// The deleted store `b` holds the commit decision of a transaction. Another node asks `b` whether
/// the decision is still needed, and gets no answer.
#[testbed::test]
async fn a_deleted_store_stays_until_it_confirms_that_no_store_needs_its_decisions() {
    let mut cluster = Cluster::start(3).await;
    cluster.create_on("a", Engine::Raft, 0).await;
    cluster.create_on("b", Engine::Paxos, 1).await;
    let replica =
        cluster.stores(0).catalog.group().await.reader.named("b").unwrap().replicas[0].node;
    let at = cluster.index_of(replica);
    Lost::commit(&cluster, at, &[]).await;
    within("the deletion", cluster.stores(at).admin().delete("b")).await.unwrap();
    let other = (at + 1) % 3;
    cluster.stop(at).await;
    let refused = cluster.try_purge(other, "b", true).await;
    assert_eq!(refused, Err(StoreError::Silent("b".to_owned())));
    cluster.start_all().await;
    let purged = async { while cluster.try_purge(other, "b", false).await.is_err() {} };
    within("`b` is purged", purged).await;
    assert_eq!(cluster.value(other, "a", "k").await.as_deref(), Some("committed"));
}

/// A cluster in which the store `a` has a prepared part. The only replica of the anchor `b` is on a
/// stopped member.
struct Stuck {
    cluster: Cluster,
    /// The index of a running member.
    at: usize,
    /// The id of the stopped member.
    stopped: u64,
}

impl Stuck {
    /// Starts a cluster of `size` members. Each member has a replica of `a`.
    async fn start(size: usize) -> Self {
        let mut cluster = Cluster::start_with(size, |config| config.bcrypt_cost = 4).await;
        cluster.create_on("a", Engine::Raft, size as u32).await;
        cluster.create_on("b", Engine::Paxos, 1).await;
        let b = cluster.stores(0).catalog.group().await.reader.named("b").unwrap();
        let stopped = b.replicas[0].node;
        let down = cluster.index_of(stopped);
        let (at, parts) = ((down + 1) % size, BOTH.map(|store| write(store, "first", "1")));
        within("the first transaction", run(cluster.transactions(at), parts)).await.unwrap();
        let txn = Lost::begin(&cluster.replica(down, "b").await).await;
        cluster.stop(down).await;
        Lost::vote(&cluster.replica(at, "a").await, txn).await;
        Self { cluster, at, stopped }
    }
}

/// Follows the steps of the manual.
#[testbed::test]
async fn a_part_is_aborted_when_its_lost_anchor_is_removed() {
    let Stuck { cluster, at, stopped } = Stuck::start(3).await;
    cluster.remove_stopped(stopped).await;
    cluster.wait_for_catalog(at).await;
    // The cluster deletes the anchor by itself, unless the removal has begun to move the anchor.
    let deleted = within("the deletion", cluster.stores(at).admin().delete("b")).await;
    assert!(
        matches!(deleted, Err(StoreError::Unconfirmed { .. } | StoreError::NotFound(_))),
        "{deleted:?}"
    );
    let refused = cluster.try_purge(at, "b", false).await;
    assert_eq!(refused, Err(StoreError::QuorumLost("b".to_owned())));
    assert_eq!(cluster.replica(at, "a").await.reader().prepared().len(), 1);
    cluster.try_purge(at, "b", true).await.unwrap();
    cluster.settled().await;
    assert_eq!(cluster.value(at, "a", "k").await, None);
}

#[testbed::test]
async fn a_store_with_a_prepared_part_is_not_purged() {
    let Stuck { cluster, at, .. } = Stuck::start(3).await;
    cluster.wait_for_catalog(at).await;
    cluster.stores(at).admin().delete("a").await.unwrap();
    let refused = cluster.try_purge(at, "a", true).await;
    assert_eq!(refused, Err(StoreError::InTransactions("a".to_owned())));
}

/// The only replica of the store `c` is on a stopped member, so `c` cannot learn of the commit.
#[testbed::test]
async fn an_anchor_is_not_purged_while_another_store_needs_its_decision() {
    let mut cluster = Cluster::start(3).await;
    cluster.create_on("c", Engine::Raft, 1).await;
    cluster.create_both().await;
    let c = cluster.stores(0).catalog.group().await.reader.named("c").unwrap();
    let down = cluster.index_of(c.replicas[0].node);
    let at = (down + 1) % 3;
    // The first transaction raises the feature levels, which needs all members.
    run(cluster.transactions(at), BOTH.map(|store| write(store, "first", "1"))).await.unwrap();
    cluster.stop(down).await;
    cluster.wait_for_catalog(at).await;
    for store in BOTH {
        put(&cluster.open(at, store).await, "has", "a leader").await;
    }
    Lost::commit(&cluster, at, &[c.group]).await;
    cluster.stores(at).admin().delete("b").await.unwrap();
    let refused = cluster.try_purge(at, "b", true).await;
    assert_eq!(refused, Err(StoreError::InTransactions("b".to_owned())));
}

#[testbed::test]
async fn the_list_shows_each_part_once_even_if_its_store_has_no_leader() {
    let Stuck { mut cluster, at, .. } = Stuck::start(5).await;
    cluster.wait_for_catalog(at).await;
    let remaining = [cluster.replica(at, "a").await, cluster.replica((at + 1) % 5, "a").await];
    for replica in &remaining {
        until("both remaining members have the part", async || {
            !replica.reader().prepared().is_empty()
        })
        .await;
    }
    let listed = async |cluster: &Cluster, without_leader| loop {
        let list = cluster.transactions(at).list(ListTransactionsRequest {}).await.unwrap();
        match &*list.into_inner().parts {
            [] => {}
            [part] if part.without_leader == without_leader => return part.first_key.clone(),
            [_] => {}
            parts => panic!("{parts:?}"),
        }
    };
    assert_eq!(within("the leader lists the part", listed(&cluster, false)).await, "k");
    cluster.stop((at + 2) % 5).await;
    cluster.stop((at + 3) % 5).await;
    until("both members notice that the leader is gone", async || {
        !remaining.iter().any(|replica| replica.has_leader())
    })
    .await;
    assert_eq!(within("the followers list the part", listed(&cluster, true)).await, "k");
    // The recovery must continue even if a replica cannot catch up.
    within("the replica gives up", remaining[0].catch_up()).await;
}

/// The user `ann` can read all keys of `default`, but the locked key belongs to another store.
#[testbed::test]
async fn only_root_sees_the_keys_of_prepared_parts() {
    let Stuck { cluster, at, .. } = Stuck::start(3).await;
    // `default` may have lost its leader.
    put(&cluster.open(at, "default").await, "k", "1").await;
    require_users(&cluster.channel(at), PASSWORD, &[["ann", "\0", "\0"]]).await.unwrap();
    let mut auth = AuthClient::new(cluster.channel(at));
    for (user, shown) in [("root", "k"), ("ann", "")] {
        let login = AuthenticateRequest { name: user.into(), password: PASSWORD.into() };
        let token = auth.authenticate(login).await.unwrap().into_inner().token;
        let listed = async {
            loop {
                let mut request = tonic::Request::new(ListTransactionsRequest {});
                request.metadata_mut().insert("token", token.parse().unwrap());
                let list = cluster.transactions(at).list(request).await.unwrap();
                if let Some(part) = list.into_inner().parts.pop() {
                    return part;
                }
            }
        };
        assert_eq!(within("the part is in the list", listed).await.first_key, shown, "{user}");
    }
}

/// The store `default` has lost its prepared part of the transaction, as if its data came from an
/// older back-up.
#[testbed::test]
async fn a_commit_ends_even_if_a_store_has_lost_its_part() {
    let cluster = Cluster::start(1).await;
    cluster.create_both().await;
    Lost::commit(&cluster, 0, &[DEFAULT.0]).await;
    cluster.settled().await;
    assert_eq!(cluster.value(0, "a", "k").await.as_deref(), Some("committed"));
}

/// The client's transaction needs a lock that another transaction holds.
#[testbed::test]
async fn nothing_stays_locked_for_a_client_that_has_gone() {
    let cluster = Cluster::start_with(1, patient).await;
    cluster.create_both().await;
    let lost = Lost::prepare(&cluster, 0).await;
    let default = write("default", "k", "gone");
    let waiting = run(cluster.transactions(0), [default, write("a", "k", "gone")]);
    assert!(timeout(10 * PAUSE, waiting).await.is_err(), "the transaction does not wait");
    let prepared = |store: &Arc<dyn Replica>| store.reader().prepared().len();
    let default = cluster.replica(0, "default").await;
    until("`default` is released", async || prepared(&default) == 0).await;
    assert_eq!(prepared(&lost.a), 1, "the other transaction has ended first");
    lost.abort().await;
    cluster.settled().await;
    for store in ["default", "a"] {
        assert_eq!(cluster.value(0, store, "k").await, None, "{store}");
    }
}

/// The client's transaction waits for a lock in the store `a`. Meanwhile, the test deletes the
/// store `b`, whose log decides the outcome.
#[testbed::test]
async fn a_client_learns_that_a_store_was_deleted_during_its_transaction() {
    let cluster = Cluster::start_with(1, patient).await;
    cluster.create_both().await;
    let lost = Lost::prepare(&cluster, 0).await;
    let mut running =
        std::pin::pin!(run(cluster.transactions(0), BOTH.map(|store| write(store, "k", "new"))));
    assert!(timeout(10 * PAUSE, &mut running).await.is_err(), "the transaction does not wait");
    within("the deletion", cluster.stores(0).admin().delete("b")).await.unwrap();
    lost.abort().await;
    let refused = within("an answer", running).await.unwrap_err();
    assert_eq!(refused.code(), Code::NotFound, "{refused}");
    assert_eq!(refused.message(), "store b: etcdserver: there is no store \"b\"");
    assert_eq!(cluster.value(0, "a", "k").await, None);
    cluster.settled().await;
}

#[testbed::test]
#[ignore = "long: heavy load"]
async fn concurrent_transfers_keep_the_sum() {
    const CLIENTS: usize = 8;
    const TRANSFERS: usize = 10;
    let cluster = Cluster::start(3).await;
    cluster.create_both().await;
    run(cluster.transactions(0), BOTH.map(|store| write(store, "k", "1000"))).await.unwrap();
    let transfer = |client: usize| {
        let cluster = &cluster;
        async move {
            let stores = BOTH.map(|store| cluster.client(client % 3).in_store(store).unwrap());
            let mut done = 0;
            while done < TRANSFERS {
                let [a, b] = join_all(stores.iter().map(|store| async {
                    let found = store.get("k").await.unwrap().unwrap();
                    String::from_utf8(found.value.to_vec()).unwrap().parse::<i64>().unwrap()
                }))
                .await[..] else {
                    unreachable!()
                };
                let change = |store, old: i64, new: i64| {
                    swap(store, "k", &old.to_string(), &new.to_string())
                };
                let parts = [change("a", a, a - 1), change("b", b, b + 1)];
                match run(cluster.transactions(client % 3), parts).await {
                    Ok(answer) => done += usize::from(answer.succeeded),
                    Err(status) => assert_eq!(status.code(), Code::Aborted, "{status}"),
                }
            }
        }
    };
    within("all transfers", join_all((0..CLIENTS).map(transfer))).await;
    let moved = (CLIENTS * TRANSFERS) as i64;
    let value = async |store| cluster.value(0, store, "k").await.unwrap().parse::<i64>().unwrap();
    assert_eq!([value("a").await, value("b").await], [1_000 - moved, 1_000 + moved]);
    cluster.settled().await;
}

/// The stores have no replica on the node that coordinates the transaction.
#[testbed::test]
async fn the_certificate_of_a_client_identifies_its_user_in_stores_on_other_nodes() {
    let authority = conclave_tls::Authority::new("office").unwrap();
    let certificates = Certificates::of(&authority).unwrap();
    let cluster = Cluster::start_with(3, |config| {
        config.listen_client_urls = vec![Url::new("127.0.0.1", 0).secured()];
        config.client_tls = certificates.port(SERVER);
    })
    .await;
    let client = |at, user: &str| {
        certificates.issue(user, &authority).unwrap();
        certificates.client(user, [format!("https://{}", cluster.node(at).client_addr())]).unwrap()
    };
    for (store, engine) in [("a", Engine::Raft), ("b", Engine::Paxos)] {
        cluster.create_on(store, engine, 1).await;
        let root = client(0, ROOT).in_store(store).unwrap();
        require_users(&root, "", &[["ann", "k", ""], ["bob", "unused", ""]]).await.unwrap();
    }
    let at = (0..3).find(|at| BOTH.iter().all(|name| cluster.stores(*at).running(name).is_none()));
    let at = at.expect("a node without replicas");
    let mut replies = Vec::new();
    for (user, key) in [("ann", "k"), ("ann", "other"), ("bob", "k")] {
        let request = TxnRequest { parts: BOTH.map(|store| write(store, key, user)).into() };
        let call = |way, request| async move { TransactionsClient::new(way).txn(request).await };
        let answer = client(at, user).ask_once(request, call).await;
        replies.push(answer.map(|answer| answer.succeeded).map_err(|error| error.to_string()));
    }
    assert_eq!(replies[0], Ok(true));
    for refused in &replies[1..] {
        let error = refused.as_ref().unwrap_err();
        assert!(error.contains("store a: etcdserver: permission denied"), "{error}");
    }
    cluster.settled().await;
}

/// A member drops the gRPC servers of an unused store. A call that waits for a lock still uses
/// them: it records its client there when it ends.
#[testbed::test]
async fn the_console_knows_the_client_of_a_lease_whose_grant_has_waited() {
    const UNLOAD_AFTER: Duration = Duration::from_millis(10);
    let cluster = Cluster::start_with(1, |config| {
        patient(config);
        config.unload_after = UNLOAD_AFTER;
    })
    .await;
    cluster.create_both().await;
    let lost = Lost::prepare(&cluster, 0).await;
    let put = PutRequest { key: "leased".into(), lease: 7, ..PutRequest::default() };
    let success = vec![RequestOp { request: Some(Request::RequestPut(put)) }];
    let txn = TxnId { sequence: 2, ..lost.txn };
    let locks_lease = part_of(Part { success, ..Part::default() });
    let began = Instant::now();
    step(&lost.a, across::prepare(txn, &locks_lease, Patience::None)).await;

    let client = cluster.client(0).in_store("a").unwrap().with_timeout(LIMIT);
    let grant = |way, request| async move { LeaseClient::new(way).lease_grant(request).await };
    let mut granted = Box::pin(client.ask_once(LeaseGrantRequest { id: 7, ttl: 3_600 }, grant));
    let early = timeout(20 * UNLOAD_AFTER, &mut granted).await;
    // On a very slow machine, the leader may have aborted the part already.
    assert!(early.is_err() || began.elapsed().as_secs() >= 2, "the grant has not waited");
    step(&lost.a, across::finish(txn, &Outcome::Abort)).await;
    match early {
        Ok(outcome) => outcome.unwrap(),
        Err(_) => granted.await.unwrap(),
    };

    let list = |way, request| async move { ConsoleClient::new(way).leases(request).await };
    let leases = client.ask(LeasesRequest::default(), list).await.unwrap().leases;
    assert!(leases[0].client.as_ref().is_some_and(|client| client.grant_seen), "{leases:?}");
}

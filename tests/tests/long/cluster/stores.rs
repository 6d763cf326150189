//! Tests many stores while nodes fail and lose their replicas. A store must not lose an
//! acknowledged write. A store must not contain data of another store, not even of a deleted store
//! with the same name.

use std::{
    collections::BTreeMap,
    fmt::Debug,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use conclave_api::{
    conclave::v1::{CreateRequest, ListRequest, stores_client::StoresClient},
    etcdserverpb::{PutRequest, RangeRequest, kv_client::KvClient},
};
use conclave_client::{Client, Error, KeyValue, Keys, Revision, Watch, WatchError};
use conclave_tests::{
    access::{DEFAULT, NAMELESS, PASSWORD, STORE, USER},
    trial::{Setup, Trial},
    watcher::Watcher,
};
use futures::future::try_join_all;
use parking_lot::Mutex;
use testbed::until;
use tokio::{
    task::JoinHandle,
    time::{Instant, timeout},
};
use tonic::{Code, transport::Channel};
use xtask::engine::Engine;

use super::{pause, small_steps};

/// Number of nodes. Each store has replicas on three of them.
const NODES: usize = 6;
/// Number of stores besides `default`.
const STORES: usize = 50;
/// The index of the node that loses all its replicas.
const DRAINED: usize = 1;
/// Number of writes that each store must acknowledge before the next failure.
const STEP: usize = 3;
/// Pause between two writes of a writer, in seconds. Without the pause, the writers would use all
/// CPU cores, and moving the replicas would take minutes.
const PACE: f64 = 0.2;
/// Maximum time until clients notice a change.
const PATIENCE: Duration = Duration::from_secs(20);
/// The key that is written last in each store.
const END: &str = "the end";
/// The name of the store that is deleted and created again.
const REBORN: &str = "reborn";

type Pair = (Bytes, Bytes);
/// While this holds a connection, a writer sends each write there. Like etcd's client for Go, the
/// writer then repeats no write.
type Strict = Arc<Mutex<Option<Channel>>>;

/// A store with its writer and a watcher.
struct Store {
    name: String,
    client: Client,
    /// The value of all keys in this store. The other stores have the same keys, but other values.
    value: Bytes,
    acknowledged: Arc<AtomicUsize>,
    stop: Arc<AtomicBool>,
    strict: Strict,
    writer: JoinHandle<Result<Vec<Pair>>>,
    watcher: JoinHandle<Result<Vec<KeyValue>>>,
}

impl Store {
    fn start(client: &Client, name: &str, value: &str) -> Result<Self> {
        let (client, value) =
            (client.in_store(name)?.as_user(USER, PASSWORD), Bytes::from(value.to_owned()));
        let (acknowledged, stop) = (Arc::<AtomicUsize>::default(), Arc::<AtomicBool>::default());
        let (count, ends) = (Arc::clone(&acknowledged), Arc::clone(&stop));
        let strict = Strict::default();
        let writer =
            tokio::spawn(write(client.clone(), value.clone(), count, ends, strict.clone()));
        let watcher = tokio::spawn(watch(client.clone()));
        Ok(Self {
            name: name.to_owned(),
            client,
            value,
            acknowledged,
            stop,
            strict,
            writer,
            watcher,
        })
    }

    /// Checks that the clients of a deleted store get an error and end.
    async fn wait_for_deletion(self) -> Result<()> {
        let end = timeout(PATIENCE, self.writer).await.context("the writer has not ended")??;
        let error = end.as_ref().err().and_then(|error| error.downcast_ref::<Error>());
        let is_refused = matches!(error, Some(Error::Answered { code: Code::NotFound, .. }));
        ensure!(is_refused, "the writer ended with {end:?}");
        let end = timeout(PATIENCE, self.watcher).await.context("the watcher has not ended")??;
        let Err(error) = end else { bail!("the watcher ended without an error") };
        ensure!(error.is::<WatchError>(), "{error}");
        Ok(())
    }

    /// Stops the writer. Then checks that each replica and the watcher have all acknowledged
    /// writes, and no other writes. Returns the number of writes.
    async fn check(self, replicas: &[Replica]) -> Result<usize> {
        let name = &self.name;
        self.stop.store(true, Ordering::Relaxed);
        let written = timeout(PATIENCE, self.writer).await;
        let mut written = written.with_context(|| format!("the writer of {name} hangs"))???;
        self.client.put(END, self.value.clone()).await?;
        written.push((END.into(), self.value));
        let told = timeout(PATIENCE, self.watcher).await;
        let mut told =
            told.with_context(|| format!("the watcher of {name} missed the end"))???;
        // The client repeats a write if its outcome is unknown. So the watcher may have received
        // two changes of the same key. Keep only the last change of each key.
        told.sort_by(|a, b| (&a.key, b.mod_revision).cmp(&(&b.key, a.mod_revision)));
        told.dedup_by(|later, earlier| later.key == earlier.key);
        ensure!(!replicas.is_empty(), "{name} has no replicas");
        for replica in replicas {
            let held = held(replica, name).await?;
            let pairs: Vec<Pair> =
                held.iter().map(|kv| (kv.key.clone(), kv.value.clone())).collect();
            same(&format!("the keys of {name} at {}", replica.endpoint), &pairs, &written)?;
            same(&format!("the changes of {name} for its watcher"), &told, &held)?;
        }
        Ok(written.len())
    }
}

fn same<T: Debug + PartialEq>(what: &str, found: &[T], expected: &[T]) -> Result<()> {
    for at in 0..found.len().max(expected.len()) {
        let (found, expected) = (found.get(at), expected.get(at));
        ensure!(found == expected, "{what}: {found:?} instead of {expected:?}");
    }
    Ok(())
}

/// Writes one key after the other until `stop` is true. Returns the acknowledged writes.
async fn write(
    client: Client,
    value: Bytes,
    acknowledged: Arc<AtomicUsize>,
    stop: Arc<AtomicBool>,
    strict: Strict,
) -> Result<Vec<Pair>> {
    let mut written = Vec::new();
    let mut is_unknown = false;
    while is_unknown || !stop.load(Ordering::Relaxed) {
        let key = Bytes::from(format!("{:06}", written.len()));
        let channel = strict.lock().clone();
        let result = if let Some(channel) = channel {
            let put = PutRequest { key: key.clone(), value: value.clone(), ..Default::default() };
            KvClient::new(channel).put(put).await.context("a write during planned work")?;
            Ok(())
        } else {
            client.put(key.clone(), value.clone()).await.map(drop)
        };
        match result {
            Ok(()) => {
                written.push((key, value.clone()));
                acknowledged.fetch_add(1, Ordering::Relaxed);
                is_unknown = false;
                pause(PACE).await;
            }
            // The next attempt writes the same key and value.
            Err(Error::OutcomeUnknown { .. } | Error::Unavailable { .. }) => is_unknown = true,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(written)
}

/// Watches all keys from the first revision until [`END`]. Each write changes one key, so each
/// revision must have exactly one event.
async fn watch(client: Client) -> Result<Vec<KeyValue>> {
    let mut last = Revision(1);
    let mut watcher = client.watch(Watch::new(Keys::all()).after(last));
    let mut told = Vec::new();
    loop {
        for event in watcher.next().await?.events {
            let revision = event.kv.mod_revision;
            ensure!(revision == last.next(), "{revision:?} arrived after {last:?}");
            last = revision;
            let is_end = event.kv.key == END;
            told.push(event.kv);
            if is_end {
                return Ok(told);
            }
        }
    }
}

/// A node that has a replica of a store.
#[derive(Clone)]
struct Replica {
    member: u64,
    endpoint: String,
    client: Client,
}

/// The replicas of each store.
async fn replicas(trial: &Trial) -> Result<BTreeMap<String, Vec<Replica>>> {
    let mut members = Vec::new();
    for (node, endpoint) in trial.endpoints().into_iter().enumerate() {
        let client = trial.client_of(vec![endpoint.clone()], USER)?;
        members.push(Replica { member: trial.member_id(node).await?, endpoint, client });
    }
    let list = |way, request| async move { StoresClient::new(way).list(request).await };
    let mut stores = trial.client()?.ask(ListRequest {}, list).await?.stores;
    stores.retain(|store| store.state == "active");
    let replicas = stores.into_iter().map(|store| {
        let has_replica =
            |known: &&Replica| store.replicas.iter().any(|replica| replica.node_id == known.member);
        (store.name, members.iter().filter(has_replica).cloned().collect())
    });
    Ok(replicas.collect())
}

/// Reads all keys of a store from one replica. Until this replica is ready, its node forwards the
/// request to another member. So this function retries until the replica itself answers.
async fn held(replica: &Replica, store: &str) -> Result<Vec<KeyValue>> {
    let client = replica.client.in_store(store)?;
    let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..RangeRequest::default() };
    let read = |channel, request| async move { KvClient::new(channel).range(request).await };
    let limit = Instant::now() + PATIENCE;
    loop {
        let answer = client.ask(all.clone(), read).await?;
        if answer.header.is_some_and(|header| header.member_id == replica.member) {
            return Ok(answer.kvs.into_iter().map(KeyValue::from).collect());
        }
        ensure!(
            Instant::now() < limit,
            "{} does not serve its replica of {store}",
            replica.endpoint
        );
        pause(0.05).await;
    }
}

/// Runs `conclave store`, and retries if the outcome is unknown. On a retry, an error that contains
/// the text in `done` counts as success, because it shows that an earlier attempt worked.
fn administer(trial: &Trial, arguments: &[&str], done: &str) -> Result<()> {
    let limit = Instant::now() + PATIENCE;
    let mut is_unknown = false;
    loop {
        let Err(errors) = trial.conclave(&[&["store"], arguments].concat()) else { return Ok(()) };
        let errors = errors.to_string();
        if is_unknown && errors.contains(done) {
            return Ok(());
        }
        println!("store {arguments:?}: {errors}");
        ensure!(!errors.contains(done) && Instant::now() < limit, "{arguments:?}: {errors}");
        is_unknown = true;
    }
}

async fn create(trial: &Trial, name: &str, engine: &str) -> Result<()> {
    administer(trial, &["create", name, "--engine", engine], "exists already")?;
    trial.require_users(name).await
}

/// Creates all stores except `default`, `STORE` and `REBORN`. Half of them use Raft, and the others
/// use Multi-Paxos.
async fn create_many(trial: &Trial) -> Result<Vec<String>> {
    let client = trial.client()?.with_timeout(PATIENCE);
    let create = |index: usize| {
        let (client, name) = (client.clone(), format!("store-{index}"));
        let engine = Engine::ALL[index % Engine::ALL.len()].name().to_owned();
        let request = CreateRequest { name: name.clone(), engine, ..CreateRequest::default() };
        let call = |way, request| async move { StoresClient::new(way).create(request).await };
        async move {
            client.ask_once(request, call).await?;
            trial.require_users(&name).await.map(|()| name)
        }
    };
    try_join_all((2..STORES).map(create)).await
}

/// Moves all replicas away from [`DRAINED`]. The node `down` returns meanwhile. Until the moves
/// have ended, no write may fail and no watch may end, at the drained node or at another one.
async fn drain(trial: &mut Trial, stores: &mut [Store], down: usize) -> Result<()> {
    let others = trial.nodes().filter(|node| ![DRAINED, down].contains(node)).cycle();
    let mut watchers = Vec::new();
    for (at, (store, other)) in stores.iter().zip(others).enumerate() {
        let mut targets = [DRAINED, other].map(|node| trial.target(node, &store.name));
        *store.strict.lock() = Some(targets[at / 2 % 2].channel_with(USER, PATIENCE)?);
        watchers.push((at, Watcher::start(&targets, 2)?));
        targets.reverse();
        watchers.push((at, Watcher::start(&targets, 2)?));
    }
    all_write(stores).await?;
    trial.conclave(&["node", "drain", trial.cluster.servers()[DRAINED].name()])?;
    all_write(stores).await?;
    trial.restart_ended()?;
    trial.wait_for_moves().await?;
    all_write(stores).await?;
    for (at, mut watcher) in watchers {
        let Store { name, acknowledged, .. } = &stores[at];
        watcher.check_undisturbed().await.with_context(|| name.clone())?;
        watcher.finish(acknowledged.load(Ordering::Relaxed).try_into()?, PATIENCE).await?;
    }
    Ok(())
}

/// Waits until every store has acknowledged [`STEP`] more writes.
async fn all_write(stores: &mut [Store]) -> Result<()> {
    let enough: Vec<usize> =
        stores.iter().map(|store| store.acknowledged.load(Ordering::Relaxed) + STEP).collect();
    for (store, enough) in stores.iter_mut().zip(enough) {
        let has_written =
            || store.acknowledged.load(Ordering::Relaxed) >= enough || store.writer.is_finished();
        until(&format!("{} acknowledges writes", store.name), async || has_written()).await;
        if store.writer.is_finished() {
            (&mut store.writer).await?.with_context(|| format!("the writer of {}", store.name))?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn stores_keep_their_own_data_while_nodes_fail() -> Result<()> {
    let began = Instant::now();
    let setup = Setup { flags: small_steps(), nodes: Some(NODES), ..Setup::default() };
    let mut trial = Trial::start(&setup).await?;
    for node in ["n4", "n5", "n6"] {
        trial.conclave(&["node", "undrain", node])?;
    }
    let client = trial.client_of(trial.endpoints(), NAMELESS)?;
    create(&trial, REBORN, "paxos").await?;
    let names = create_many(&trial).await?;
    let names = names.iter().map(|name| &**name).chain([DEFAULT, STORE, REBORN]);
    let mut stores: Vec<Store> =
        names.map(|name| Store::start(&client, name, name)).collect::<Result<_>>()?;
    println!("{STORES} stores exist after {:.1?}", began.elapsed());
    for node in [0, 4] {
        all_write(&mut stores).await?;
        trial.cluster.servers_mut()[node].kill()?;
        all_write(&mut stores).await?;
        if node == 0 {
            // Delete the store while this node is down. So the node still has the old store when it
            // restarts.
            administer(&trial, &["delete", REBORN, "--give-up", REBORN], "there is no store")?;
            stores.pop().context("a store")?.wait_for_deletion().await?;
            create(&trial, REBORN, "raft").await?;
            stores.push(Store::start(&client, REBORN, "the new store")?);
            all_write(&mut stores).await?;
            trial.restart_ended()?;
        } else {
            drain(&mut trial, &mut stores, node).await?;
        }
        println!("node {node} has returned after {:.1?}", began.elapsed());
    }
    let replicas = replicas(&trial).await?;
    let checks = stores.into_iter().map(|store| {
        let replicas = replicas.get(&store.name).map(Vec::as_slice).unwrap_or_default();
        store.check(replicas)
    });
    let written: usize = try_join_all(checks).await?.into_iter().sum();
    println!(
        "all replicas and watchers have the same {written} keys after {:.1?}",
        began.elapsed()
    );
    trial.cluster.check_alive()
}

/// A node without a replica of the store forwards its calls to another member. The test pauses that
/// member. Like a machine that has lost power, the member stops answering but does not close its
/// connections. The node must then forward the calls to a different member.
#[tokio::test(flavor = "multi_thread")]
async fn forwarded_calls_leave_a_member_that_is_silent() -> Result<()> {
    let mut trial = Trial::start(&Setup::default()).await?;
    let endpoints = trial.endpoints();
    let replicas = replicas(&trial).await?;
    let replicas = replicas.get(STORE).context("the store is not listed")?;
    let is_without =
        |endpoint: &&String| replicas.iter().all(|replica| replica.endpoint != **endpoint);
    let forwarding = endpoints.iter().find(is_without).context("each node has a replica")?;
    let client = trial.client_of(vec![forwarding.clone()], NAMELESS)?.with_timeout(PATIENCE);
    let mut store = Store::start(&client, STORE, "value")?;
    all_write(std::slice::from_mut(&mut store)).await?;

    let read = |channel, request| async move { KvClient::new(channel).range(request).await };
    let request = RangeRequest { key: END.into(), ..RangeRequest::default() };
    let header = store.client.ask(request, read).await?.header.context("no header")?;
    let serving = replicas.iter().find(|replica| replica.member == header.member_id);
    let serving = &serving.context("a node without a replica has answered")?.endpoint;
    let node = endpoints.iter().position(|endpoint| endpoint == serving).context("no node")?;
    trial.cluster.servers()[node].pause()?;
    all_write(std::slice::from_mut(&mut store)).await?;
    // The watch must also continue while the member is still paused.
    let others: Vec<Replica> =
        replicas.iter().filter(|replica| replica.endpoint != *serving).cloned().collect();
    store.check(&others).await?;
    trial.cluster.servers()[node].resume()?;
    trial.cluster.check_alive()
}

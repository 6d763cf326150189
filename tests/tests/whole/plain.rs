//! Checks what a plain client gets: one that never repeats a call or opens a stream again.

use std::{cell::Cell, future::pending};

use anyhow::{Context as _, Result, bail, ensure};
use conclave_api::etcdserverpb::{
    self as pb, kv_client::KvClient, watch_client::WatchClient, watch_request::RequestUnion,
};
use conclave_api::v3electionpb::{CampaignRequest, LeaderRequest, election_client::ElectionClient};
use conclave_api::v3lockpb::{LockRequest, UnlockRequest, lock_client::LockClient};
use conclave_tests::access::{DEFAULT, RETRY_PAUSE, ROOT};
use futures::{channel::mpsc, future::try_join_all};
use testbed::{Process, Speed, Work, set_speed};
use tokio::time::{sleep, timeout};
use tonic::Streaming;

use crate::{
    cluster::{Cluster, SECOND},
    go_client::{GoClient, KEY, is_temporary},
    service::{Promise, watch},
};

pub(crate) const STORE: &str = "plain";

/// The clients, and a plain client at `node` for the stores of the first two.
pub(crate) fn beside(clients: &[GoClient], node: usize) -> Vec<GoClient> {
    let plain = clients.iter().take(2).map(|client| client.plain_at(node));
    clients.iter().cloned().chain(plain).collect()
}

/// Watches the stores at each node. Returns only if a watch ends although its node keeps running.
pub(crate) async fn follow_everywhere(nodes: Vec<Process>, clients: &[GoClient]) -> Result<()> {
    let watches = nodes.iter().enumerate().flat_map(|(node, process)| {
        clients.iter().map(move |client| async move {
            let plain = client.plain_at(node);
            let outcome = async { watch(&plain, &Cell::new(plain.get().await?)).await }.await;
            if timeout(30 * SECOND, process.wait()).await.is_ok() {
                return pending().await;
            }
            outcome.with_context(|| format!("check service: {} at {process:?}", plain.store))
        })
    });
    try_join_all(watches).await.map(drop)
}

/// Reads with a deadline of a minute, and with the 100 attempts of the Go client. Returns the
/// number of attempts.
pub(crate) async fn read_like_go(client: &GoClient) -> Result<usize> {
    let deadline = testbed::elapsed() + 60 * SECOND;
    for attempt in 1..=100 {
        let mut request =
            client.request(pb::RangeRequest { key: KEY.into(), ..Default::default() });
        request.set_timeout(deadline.checked_sub(testbed::elapsed()).context("a read is late")?);
        match KvClient::new(client.channel()).range(request).await {
            Ok(_) => return Ok(attempt),
            Err(status) => ensure!(is_temporary(&status), "a read fails: {status}"),
        }
        sleep(RETRY_PAUSE).await;
    }
    bail!("a read has used up its attempts")
}

/// One stream of watches.
pub(crate) struct Watching {
    requests: mpsc::UnboundedSender<pb::WatchRequest>,
    answers: Streaming<pb::WatchResponse>,
}

impl Watching {
    /// Opens a stream, and creates its first watch.
    pub(crate) async fn open(client: &GoClient, first: pb::WatchCreateRequest) -> Result<Self> {
        let (requests, sent) = mpsc::unbounded();
        let first = Some(RequestUnion::CreateRequest(first));
        requests.unbounded_send(pb::WatchRequest { request_union: first })?;
        let answers = WatchClient::new(client.channel()).watch(client.request(sent)).await?;
        let mut stream = Self { requests, answers: answers.into_inner() };
        ensure!(stream.next().await?.created, "a watch begins with its creation");
        Ok(stream)
    }

    pub(crate) async fn ask(&mut self, request: RequestUnion) -> Result<pb::WatchResponse> {
        self.requests.unbounded_send(pb::WatchRequest { request_union: Some(request) })?;
        self.next().await
    }

    pub(crate) async fn next(&mut self) -> Result<pb::WatchResponse> {
        let answer = timeout(15 * SECOND, self.answers.message()).await;
        answer.context("the watch is silent")??.context("the watch ends")
    }
}

pub(crate) fn of_key(key: &'static str) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: key.into(), ..Default::default() }
}

/// Starts a cluster with the store [`STORE`], and returns a Go client for it and for `default`.
pub(crate) async fn start(
    nodes: usize,
    engine: &'static str,
    directory: &tempfile::TempDir,
) -> Result<(Cluster, [GoClient; 2])> {
    crate::choose_mutant()?;
    let cluster = Cluster::start('c', nodes, engine, 30 * SECOND, directory.path()).await?;
    cluster.must(&format!("store create {STORE}")).await?;
    let clients = [GoClient::new(&cluster, STORE, ROOT)?, GoClient::new(&cluster, DEFAULT, ROOT)?];
    // The preferred leader takes over meanwhile.
    sleep(8 * SECOND).await;
    Ok((cluster, clients))
}

async fn drain_each(cluster: &Cluster) -> Result<()> {
    for name in &cluster.names {
        cluster.must(&format!("node drain {name} --wait")).await?;
        sleep(2 * SECOND).await;
        cluster.must(&format!("node undrain {name}")).await?;
    }
    Ok(())
}

#[testbed::test]
async fn drains_end_no_watch_and_no_lease() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let (cluster, [client, _]) = start(4, "raft", &directory).await?;
    let plain = Vec::from_iter((0..4).map(|node| client.plain_at(node)));
    Promise::PLANNED.check(&plain, drain_each(&cluster)).await
}

#[testbed::test]
async fn a_waiter_keeps_its_place_and_an_observer_its_stream_through_drains() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let (cluster, [client, _]) = start(4, "paxos", &directory).await?;
    let plain = Vec::from_iter((0..4).map(|node| client.plain_at(node)));
    let grant = async |client: &GoClient| {
        let request = client.request(pb::LeaseGrantRequest { ttl: 3_600, id: 0 });
        let granted =
            pb::lease_client::LeaseClient::new(client.channel()).lease_grant(request).await;
        granted.map(|granted| granted.into_inner().id)
    };
    let lock = async |client: &GoClient| {
        let request = client.request(LockRequest { name: "l".into(), lease: grant(client).await? });
        LockClient::new(client.channel()).lock(request).await.map(tonic::Response::into_inner)
    };
    let unlock = async |client: &GoClient, key| {
        LockClient::new(client.channel()).unlock(client.request(UnlockRequest { key })).await
    };
    let campaign = async |lease, value: &'static str| {
        let request = CampaignRequest { name: "e".into(), lease, value: value.into() };
        ElectionClient::new(client.channel()).campaign(client.request(request)).await
    };
    let lease = grant(&client).await?;
    campaign(lease, "first").await?;
    let mut observers = Vec::new();
    for client in &plain {
        let request = client.request(LeaderRequest { name: "e".into() });
        observers.push(ElectionClient::new(client.channel()).observe(request).await?.into_inner());
    }

    let held = lock(&client).await?;
    let turn = Cell::new(0);
    let waiters = (0..).zip(&plain).map(async |(place, client)| {
        sleep(place * SECOND / 10).await;
        let owned = lock(client).await?;
        ensure!(turn.replace(place + 1) == place, "waiter {place} has lost its place");
        Ok(unlock(client, owned.key).await?)
    });
    let moves = async {
        sleep(SECOND).await;
        // The requests of the test's channels end after 30 s.
        cluster.must(&format!("node drain {} --wait", cluster.names[0])).await?;
        cluster.must(&format!("node undrain {}", cluster.names[0])).await?;
        cluster.must(&format!("node drain {} --wait", cluster.names[1])).await?;
        Ok(unlock(&client, held.key).await?)
    };
    tokio::try_join!(try_join_all(waiters), moves)?;

    campaign(lease, "second").await?;
    for observer in &mut observers {
        for value in ["first", "second"] {
            let leader = timeout(5 * SECOND, observer.message()).await??.and_then(|it| it.kv);
            ensure!(leader.as_ref().is_some_and(|kv| kv.value == value), "{leader:?} for {value}");
        }
    }
    Ok(())
}

#[testbed::test]
async fn a_quiet_watch_outlives_a_compaction_and_then_its_replica() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let (cluster, clients) = start(3, "raft", &directory).await?;
    let mut streams = Vec::new();
    for client in &clients {
        let mut stream = Watching::open(&client.plain_at(0), of_key("cancelled")).await?;
        stream.ask(RequestUnion::CreateRequest(of_key("quiet"))).await?;
        stream.ask(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 0 })).await?;
        streams.push(stream);
        client.put().await?;
        client.put().await?;
        let compaction = pb::CompactionRequest { revision: client.put().await?, physical: false };
        KvClient::new(client.channel()).compact(client.request(compaction)).await?;
    }
    sleep(SECOND).await;
    set_speed(cluster.nodes[0].machine(), Work::Log, Speed::HANGS);
    for (client, stream) in clients.iter().zip(&mut streams) {
        let other = client.only_at(1);
        testbed::retry("a write succeeds", async || other.put().await).await;
        sleep(5 * SECOND).await;
        let put = other.request(pb::PutRequest { key: "quiet".into(), ..Default::default() });
        KvClient::new(other.channel()).put(put).await?;
        let answer = stream.next().await?;
        ensure!(answer.watch_id == 1 && answer.events.len() == 1, "{answer:?}");
        let created = stream.ask(RequestUnion::CreateRequest(of_key("new"))).await?;
        ensure!(created.watch_id == 2, "the stream uses an id again: {created:?}");
    }
    Ok(())
}

/// As in etcd, the permission for a watch is checked only at its creation.
#[testbed::test]
async fn a_watch_moves_after_its_user_was_deleted_but_gets_no_new_watch() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let (mut cluster, [_, root]) = start(3, "paxos", &directory).await?;
    cluster.toggle_user("server").await?;
    let grant = pb::AuthUserGrantRoleRequest { user: "server".into(), role: ROOT.into() };
    pb::auth_client::AuthClient::new(root.channel()).user_grant_role(root.request(grant)).await?;
    let mut user = GoClient::new(&cluster, DEFAULT, ROOT)?.plain_at(0);
    user.log_in("server").await?;
    let mut stream = Watching::open(&user, of_key(KEY)).await?;
    cluster.toggle_user("server").await?;

    set_speed(cluster.nodes[0].machine(), Work::Apply, Speed::HANGS);
    let other = root.only_at(1);
    let written = testbed::retry("a write succeeds", async || other.put().await).await;
    ensure!(stream.next().await?.header.is_some_and(|header| header.revision <= written));
    let refused = stream.ask(RequestUnion::CreateRequest(of_key("secret"))).await?;
    ensure!(refused.canceled, "a deleted user gets a watch: {refused:?}");
    Ok(())
}

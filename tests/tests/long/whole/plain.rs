//! Checks what a plain client gets: one that never repeats a call or opens a stream again.

use std::{cell::Cell, future::pending, ops::Range};

use anyhow::{Context as _, Result, bail, ensure};
use conclave_api::etcdserverpb::{
    self as pb, kv_client::KvClient, lease_client::LeaseClient, watch_client::WatchClient,
    watch_request::RequestUnion,
};
use conclave_api::v3electionpb::{
    CampaignRequest, LeaderRequest, LeaderResponse, election_client::ElectionClient,
};
use conclave_api::v3lockpb::{LockRequest, LockResponse, UnlockRequest, lock_client::LockClient};
use conclave_tests::access::{DEFAULT, RETRY_PAUSE, ROOT};
use futures::{channel::mpsc, future::try_join_all};
use testbed::{Process, Speed, Work, set_speed};
use tokio::time::{sleep, timeout};
use tonic::Streaming;

use crate::whole::{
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
        Self::open_with(client, first, false).await
    }

    pub(crate) async fn open_with(
        client: &GoClient,
        first: pb::WatchCreateRequest,
        requires_leader: bool,
    ) -> Result<Self> {
        let (requests, sent) = mpsc::unbounded();
        let first = Some(RequestUnion::CreateRequest(first));
        requests.unbounded_send(pb::WatchRequest { request_union: first })?;
        let mut request = client.request(sent);
        request.metadata_mut().insert("hasleader", requires_leader.to_string().parse()?);
        let answers = WatchClient::new(client.channel()).watch(request).await?;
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
    crate::whole::choose_mutant()?;
    let cluster = Cluster::start('c', nodes, engine, 30 * SECOND, directory.path()).await?;
    cluster.must(&format!("store create {STORE}")).await?;
    let clients = [GoClient::new(&cluster, STORE, ROOT)?, GoClient::new(&cluster, DEFAULT, ROOT)?];
    // The preferred leader takes over meanwhile.
    sleep(8 * SECOND).await;
    Ok((cluster, clients))
}

async fn grant(client: &GoClient) -> Result<i64> {
    let request = client.request(pb::LeaseGrantRequest { ttl: 3_600, id: 0 });
    Ok(LeaseClient::new(client.channel()).lease_grant(request).await?.into_inner().id)
}

pub(crate) async fn lock(client: &GoClient) -> Result<LockResponse> {
    let request = client.request(LockRequest { name: "l".into(), lease: grant(client).await? });
    Ok(LockClient::new(client.channel()).lock(request).await?.into_inner())
}

pub(crate) async fn unlock(client: &GoClient, held: LockResponse) -> Result<()> {
    let request = client.request(UnlockRequest { key: held.key });
    Ok(LockClient::new(client.channel()).unlock(request).await.map(drop)?)
}

async fn campaign(client: &GoClient, lease: i64, value: &'static str) -> Result<()> {
    let request = client.request(CampaignRequest { name: "e".into(), lease, value: value.into() });
    Ok(ElectionClient::new(client.channel()).campaign(request).await.map(drop)?)
}

async fn observe(client: &GoClient) -> Result<Streaming<LeaderResponse>> {
    let request = client.request(LeaderRequest { name: "e".into() });
    Ok(ElectionClient::new(client.channel()).observe(request).await?.into_inner())
}

async fn hear(observer: &mut Streaming<LeaderResponse>, values: [&str; 2]) -> Result<()> {
    for value in values {
        let leader = timeout(5 * SECOND, observer.message()).await??.and_then(|it| it.kv);
        ensure!(leader.as_ref().is_some_and(|kv| kv.value == value), "{leader:?} for {value}");
    }
    Ok(())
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

async fn drain_on_slow_disks(engine: &'static str) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let (cluster, [client, _]) = start(4, engine, &directory).await?;
    let plain = Vec::from_iter((0..4).map(|node| client.plain_at(node)));
    let drains = async {
        cluster.delay_syncs(SECOND * 7 / 10);
        for name in &cluster.names[..2] {
            cluster.must(&format!("node drain {name} --wait")).await?;
            cluster.must(&format!("node undrain {name}")).await?;
        }
        Ok(())
    };
    Promise::SLOW.check(&plain, drains).await
}

#[testbed::test]
async fn a_drain_on_slow_disks_causes_no_error_with_raft() -> Result<()> {
    drain_on_slow_disks("raft").await
}

/// Each change of the membership needs an election here.
#[testbed::test]
async fn a_drain_on_slow_disks_causes_no_error_with_paxos() -> Result<()> {
    drain_on_slow_disks("paxos").await
}

#[testbed::test]
async fn a_waiter_keeps_its_place_and_an_observer_its_stream_through_drains() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let (cluster, [client, _]) = start(4, "paxos", &directory).await?;
    let plain = Vec::from_iter((0..4).map(|node| client.plain_at(node)));
    let lease = grant(&client).await?;
    campaign(&client, lease, "first").await?;
    let mut observers = try_join_all(plain.iter().map(observe)).await?;

    let held = lock(&client).await?;
    let turn = Cell::new(0);
    let waiters = (0..).zip(&plain).map(async |(place, client)| {
        sleep(place * SECOND / 10).await;
        let owned = lock(client).await?;
        ensure!(turn.replace(place + 1) == place, "waiter {place} has lost its place");
        unlock(client, owned).await
    });
    let moves = async {
        sleep(SECOND).await;
        // The requests of the test's channels end after 30 s.
        cluster.must(&format!("node drain {} --wait", cluster.names[0])).await?;
        cluster.must(&format!("node undrain {}", cluster.names[0])).await?;
        cluster.must(&format!("node drain {} --wait", cluster.names[1])).await?;
        unlock(&client, held).await
    };
    tokio::try_join!(try_join_all(waiters), moves)?;

    campaign(&client, lease, "second").await?;
    for observer in &mut observers {
        hear(observer, ["first", "second"]).await?;
    }
    Ok(())
}

async fn restart_with_short_tokens(cluster: &mut Cluster, nodes: Range<usize>) -> Result<()> {
    for node in nodes {
        cluster.nodes[node].terminate();
        cluster.nodes[node].wait().await;
        cluster.nodes[node] = cluster.start_node(node, "--auth-token-ttl=5");
        cluster.wait_ready().await?;
    }
    Ok(())
}

/// Makes node 0 forward the calls that `calls` starts in its first second. Then restarts the other
/// nodes in turn, so that each call loses its replica.
async fn restart_sources<T>(
    cluster: &mut Cluster,
    calls: impl Future<Output = Result<T>>,
    end: impl Future<Output = Result<()>>,
) -> Result<T> {
    set_speed(cluster.nodes[0].machine(), Work::Log, Speed::delay(SECOND / 10));
    sleep(10 * SECOND).await;
    let restarts = async {
        sleep(SECOND).await;
        testbed::heal();
        sleep(12 * SECOND).await;
        restart_with_short_tokens(cluster, 1..3).await?;
        end.await
    };
    Ok(tokio::try_join!(calls, restarts)?.0)
}

#[testbed::test]
async fn a_waiter_keeps_its_place_when_the_node_of_its_replica_restarts() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let (mut cluster, [client, _]) = start(3, "raft", &directory).await?;
    let plain = client.plain_at(0);
    let held = lock(&plain).await?;
    let wait = async {
        let queued = async {
            sleep(SECOND / 2).await;
            Ok(plain.get().await?)
        };
        let (owned, queued) = tokio::try_join!(lock(&plain), queued)?;
        let range = plain.request(pb::RangeRequest { key: owned.key, ..Default::default() });
        let found = KvClient::new(plain.channel()).range(range).await?.into_inner().kvs;
        ensure!(found[0].mod_revision > queued, "the wait has not moved");
        ensure!(found[0].create_revision == queued, "the waiter has lost its place");
        Ok(())
    };
    restart_sources(&mut cluster, wait, unlock(&plain, held)).await
}

#[testbed::test]
async fn a_waiter_an_observer_and_a_watch_move_after_their_token_has_expired() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let (mut cluster, [_, root]) = start(3, "paxos", &directory).await?;
    restart_with_short_tokens(&mut cluster, 0..3).await?;
    cluster.must("store close-default").await?;
    let root = root.plain_at(0);
    let (held, lease) = (lock(&root).await?, grant(&root).await?);
    campaign(&root, lease, "first").await?;
    let calls = async {
        let mut user = root.clone();
        user.log_in(ROOT).await?;
        let mut observer = observe(&user).await?;
        let mut watch = Watching::open(&user, of_key(KEY)).await?;
        lock(&user).await?;
        root.put().await?;
        ensure!(watch.next().await?.events.len() == 1);
        hear(&mut observer, ["first", "second"]).await
    };
    let end = async {
        campaign(&root, lease, "second").await?;
        unlock(&root, held).await
    };
    restart_sources(&mut cluster, calls, end).await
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

//! Tests invalid requests for watches, leases, locks and elections, and clients that disconnect or
//! never read. The answers must match etcd's, and the node must free all resources of these
//! clients.
//!
//! Set `CONCLAVE_BIN` to the path of etcd to check that etcd gives the expected answers too. Unlike
//! Conclave, etcd does not limit the memory that it uses for a client that never reads.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use conclave_api::{
    etcdserverpb::{
        CompactionRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest,
        LeaseRevokeRequest, LeaseTimeToLiveRequest, PutRequest, RangeRequest, WatchCancelRequest,
        WatchCreateRequest, WatchRequest, WatchResponse, lease_client::LeaseClient,
        watch_client::WatchClient, watch_request::RequestUnion,
    },
    v3electionpb::{
        CampaignRequest, LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest,
        election_client::ElectionClient,
    },
    v3lockpb::{LockRequest, UnlockRequest, lock_client::LockClient},
};
use conclave_tests::{load::Client, requests, solo::Solo};
use futures::stream::{self, StreamExt};
use testbed::until;
use tokio::sync::mpsc;
use tonic::{Streaming, transport::Channel};
use xtask::server::{Launch, http_get};

use super::requests::{Told, told};

const PATIENCE: Duration = Duration::from_secs(20);
const NO_LEASE: &str = "NotFound: etcdserver: requested lease not found";
/// The error that the lock and election services return for a missing lease. The lease service
/// returns a different code.
const NO_SESSION: &str = "Unknown: etcdserver: requested lease not found";
const TTL_TOO_LARGE: &str = "OutOfRange: etcdserver: too large lease TTL";

fn ask(request: RequestUnion) -> WatchRequest {
    WatchRequest { request_union: Some(request) }
}

/// A request to watch the key `k`.
fn create(start_revision: i64, watch_id: i64) -> WatchRequest {
    let key = "k".into();
    let create =
        WatchCreateRequest { key, start_revision, watch_id, ..WatchCreateRequest::default() };
    ask(RequestUnion::CreateRequest(create))
}

/// A stream with watches.
struct Watches {
    requests: mpsc::UnboundedSender<WatchRequest>,
    answers: Streaming<WatchResponse>,
}

impl Watches {
    /// Opens a stream with a first watch, because etcd sends nothing before the first request.
    async fn open(channel: &Channel, start_revision: i64, watch_id: i64) -> Result<Self> {
        let (requests, asked) = mpsc::unbounded_channel();
        requests.send(create(start_revision, watch_id))?;
        let asked =
            stream::unfold(asked, |mut asked| async move { Some((asked.recv().await?, asked)) });
        let mut client = WatchClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
        let answers = client.watch(asked.boxed()).await?.into_inner();
        Ok(Self { requests, answers })
    }

    async fn next(&mut self) -> Result<WatchResponse> {
        let answer = tokio::time::timeout(PATIENCE, self.answers.message()).await??;
        answer.context("the stream ended")
    }

    async fn told(&mut self) -> Result<String> {
        let answer = self.next().await?;
        let mut told = format!("{}:", answer.watch_id);
        let compacted = format!("compacted {}", answer.compact_revision);
        for (is_so, word) in [
            (answer.created, "created"),
            (answer.canceled, "canceled"),
            (answer.compact_revision > 0, compacted.as_str()),
            (!answer.cancel_reason.is_empty(), answer.cancel_reason.as_str()),
        ] {
            if is_so {
                told = format!("{told} {word}");
            }
        }
        Ok(answer.events.iter().filter_map(|event| event.kv.as_ref()).fold(told, |told, kv| {
            format!("{told} {}@{}", String::from_utf8_lossy(&kv.key), kv.mod_revision)
        }))
    }
}

fn grant(id: i64, ttl: i64) -> LeaseGrantRequest {
    LeaseGrantRequest { ttl, id }
}

fn lock(name: &[u8], lease: i64) -> LockRequest {
    LockRequest { name: name.to_vec().into(), lease }
}

async fn leases(channel: &Channel) -> Result<Told> {
    let mut lease = LeaseClient::new(channel.clone());
    let once = stream::iter([LeaseKeepAliveRequest { id: 8 }]);
    let renewed =
        lease.lease_keep_alive(once).await?.into_inner().message().await?.context("an answer")?;
    let left =
        lease.lease_time_to_live(LeaseTimeToLiveRequest { id: 8, keys: true }).await?.into_inner();
    let raised = lease.lease_grant(grant(9, -5)).await?.into_inner().ttl;
    Ok(vec![
        (told(lease.lease_grant(grant(7, 60)).await), "accepted"),
        (
            told(lease.lease_grant(grant(7, 60)).await),
            "FailedPrecondition: etcdserver: lease already exists",
        ),
        (told(lease.lease_grant(grant(8, 9_000_000_001)).await), TTL_TOO_LARGE),
        (told(lease.lease_grant(grant(8, i64::MAX)).await), TTL_TOO_LARGE),
        (told(lease.lease_revoke(LeaseRevokeRequest { id: 8 }).await), NO_LEASE),
        (format!("{} {} {raised}", renewed.ttl, left.ttl), "0 -1 2"),
    ])
}

async fn locks(channel: &Channel) -> Result<Told> {
    let mut locks = LockClient::new(channel.clone());
    let mut all = vec![
        (told(locks.lock(lock(b"name", 77)).await), NO_SESSION),
        (
            told(locks.unlock(UnlockRequest::default()).await),
            "Unknown: etcdserver: key is not provided",
        ),
        (told(locks.unlock(UnlockRequest { key: "nobody's".into() }).await), "accepted"),
    ];
    // Any client that knows a lock's key can release the lock, even if another client owns it.
    for name in [&b"\0\xff\n"[..], b"", b"/", "\u{1f512}".as_bytes()] {
        let key = locks.lock(lock(name, 7)).await?.into_inner().key;
        ensure!(key == [name, b"/7"].concat(), "the key of {name:?} is {key:?}");
        all.push((told(locks.unlock(UnlockRequest { key }).await), "accepted"));
    }
    Ok(all)
}

async fn elections(channel: &Channel) -> Result<Told> {
    let mut elections = ElectionClient::new(channel.clone());
    let unknown_leader =
        || Some(LeaderKey { name: "e".into(), key: "e/7".into(), rev: 1, lease: 7 });
    let campaign = CampaignRequest { name: "e".into(), lease: 77, value: "v".into() };
    let no_field = "Unknown: \"leader\" field must be provided";
    Ok(vec![
        (told(elections.campaign(campaign).await), NO_SESSION),
        (
            told(elections.leader(LeaderRequest { name: "e".into() }).await),
            "Unknown: election: no leader",
        ),
        (told(elections.proclaim(ProclaimRequest::default()).await), no_field),
        (
            told(
                elections
                    .proclaim(ProclaimRequest { leader: unknown_leader(), value: "v".into() })
                    .await,
            ),
            "Unknown: election: not leader",
        ),
        (told(elections.resign(ResignRequest::default()).await), no_field),
        (told(elections.resign(ResignRequest { leader: unknown_leader() }).await), "accepted"),
    ])
}

/// Tests watches of a store whose last revision is `revision`. The store is compacted at the
/// revision `revision - 1`.
async fn watches(solo: &Solo, channel: &Channel, revision: i64) -> Result<()> {
    let mut watches = Watches::open(channel, revision - 2, 5).await?;
    let mut all = Vec::new();
    all.push((watches.told().await?, "5: created".to_owned()));
    all.push((watches.told().await?, format!("5: canceled compacted {}", revision - 1)));
    // Cancel a watch that does not exist. The server sends no answer.
    watches.requests.send(ask(RequestUnion::CancelRequest(WatchCancelRequest { watch_id: 77 })))?;
    watches.requests.send(create(revision + 2, 6))?;
    watches.requests.send(create(0, 6))?;
    all.push((watches.told().await?, "6: created".to_owned()));
    let twice = "-1: created canceled mvcc: duplicate watch ID provided on the WatchStream";
    all.push((watches.told().await?, twice.to_owned()));
    for _ in 0..2 {
        solo.client()?.put(PutRequest { key: "k".into(), ..PutRequest::default() }).await?;
    }
    all.push((watches.told().await?, format!("6: k@{}", revision + 2)));
    for (told, expected) in &all {
        ensure!(told == expected, "a watch was told {told}, not {expected}");
    }
    Ok(())
}

/// Waits until the node has freed all resources of the clients: leases, keys of locks and
/// elections, watches and streams.
async fn nothing_is_left(solo: &Solo, channel: &Channel) -> Result<()> {
    let began = Instant::now();
    loop {
        let leases = LeaseClient::new(channel.clone())
            .lease_leases(LeaseLeasesRequest {})
            .await?
            .into_inner();
        let all = requests::everything();
        let keys = solo.client()?.range(all).await?.into_inner().kvs;
        let metrics = http_get(solo.ports().client, "/metrics")?;
        let left: Vec<&str> = metrics
            .lines()
            .filter(|line| line.starts_with("etcd_debugging_mvcc_watch"))
            .filter(|line| !line.ends_with(" 0"))
            .collect();
        if leases.leases.is_empty() && keys.iter().all(|kv| kv.key == "k") && left.is_empty() {
            return Ok(());
        }
        ensure!(
            began.elapsed() < PATIENCE,
            "left: {:?}, {} keys, {left:?}",
            leases.leases,
            keys.len()
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_requests_get_the_same_errors_as_in_etcd_and_leave_nothing() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut solo = Solo::start(directory.path())?;
    let channel = solo.channel(PATIENCE)?;
    let mut all = leases(&channel).await?;
    all.extend(locks(&channel).await?);
    all.extend(elections(&channel).await?);
    for (number, (told, expected)) in all.iter().enumerate() {
        ensure!(told == expected, "request {number}: {told}, not {expected}");
    }
    let mut revision = 0;
    for _ in 0..4 {
        let put = PutRequest { key: "k".into(), ..PutRequest::default() };
        revision =
            solo.client()?.put(put).await?.into_inner().header.map_or(0, |header| header.revision);
    }
    solo.client()?.compact(CompactionRequest { revision: revision - 1, physical: true }).await?;
    watches(&solo, &channel, revision).await?;
    for id in [7, 9] {
        // Ignore errors, because the lease with the short time to live may already have expired.
        let _ = LeaseClient::new(channel.clone()).lease_revoke(LeaseRevokeRequest { id }).await;
    }
    nothing_is_left(&solo, &channel).await?;
    solo.check_alive()
}

/// Overwrites one key `megabytes` times, each time with a value of 1 MiB.
async fn overwrite(solo: &Solo, megabytes: usize) -> Result<()> {
    // The timeout is long, because the nodes of many tests write to the disk at the same time.
    let mut kv = Client::new(solo.channel(Duration::from_secs(60))?);
    for _ in 0..megabytes {
        let value = vec![b'x'; 1 << 20].into();
        kv.put(PutRequest { key: "k".into(), value, ..PutRequest::default() }).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_that_disconnect_or_never_read_use_bounded_memory() -> Result<()> {
    const MEGABYTES: usize = 64;
    let directory = tempfile::tempdir()?;
    // With this setting, glibc returns the memory of a freed value at once.
    let launch = Launch::nodes(1).dir(directory.path()).env("MALLOC_MMAP_THRESHOLD_", 128 << 10);
    let mut solo = Solo(launch.spawn()?).ready()?;
    let channel = solo.channel(Duration::from_secs(600))?;
    let before = solo.allocated_bytes()?;
    let mut silent = Watches::open(&channel, 0, 0).await?;
    ensure!(silent.told().await? == "0: created", "it watches");
    overwrite(&solo, MEGABYTES).await?;
    // Checkpoints and merges also need memory, but they free it. Unsent events would stay.
    let is_small = async || Ok(solo.allocated_bytes()? < before + ((MEGABYTES as u64) << 19));
    let waited = until("the node holds less than half of the unread events", is_small).await;
    println!("{before} bytes at the start, and {} now", solo.allocated_bytes()?);
    waited?;
    // The client receives all events when it starts to read.
    let mut events = 0;
    while events < MEGABYTES {
        events += silent.next().await?.events.len();
    }

    let mut held = LeaseClient::new(channel.clone());
    held.lease_grant(grant(1, 600)).await?;
    LockClient::new(channel.clone()).lock(lock(b"l", 1)).await?;
    let (mut streams, mut waiting) = (vec![silent], Vec::new());
    for number in 2..=50 {
        streams.push(Watches::open(&channel, 0, 0).await?);
        held.lease_grant(grant(number, 600)).await?;
        let mut locks = LockClient::new(channel.clone());
        waiting.push(tokio::spawn(async move { locks.lock(lock(b"l", number)).await }));
    }
    let in_line = RangeRequest { count_only: true, ..requests::range("l/", "l0") };
    let began = Instant::now();
    while solo.client()?.range(in_line.clone()).await?.into_inner().count < 50 {
        ensure!(began.elapsed() < PATIENCE, "the clients do not enter the queue");
    }
    drop(streams);
    waiting.iter().for_each(tokio::task::JoinHandle::abort);
    // Wait until the disconnected clients have left the queue of the lock. Then revoke their
    // leases, instead of waiting for them to expire.
    while solo.client()?.range(in_line.clone()).await?.into_inner().count > 1 {
        ensure!(began.elapsed() < PATIENCE, "a cancelled call still waits");
    }
    for id in 1..=50 {
        held.lease_revoke(LeaseRevokeRequest { id }).await?;
    }
    nothing_is_left(&solo, &channel).await?;
    solo.check_alive()
}

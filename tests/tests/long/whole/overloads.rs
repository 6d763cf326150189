//! Drills in which one tenant writes more than the nodes can take.

use std::{cell::Cell, time::Duration};

use anyhow::{Context as _, Result, ensure};
use conclave_api::etcdserverpb::{self as pb, kv_client::KvClient, lease_client::LeaseClient};
use conclave_tests::access::{DEFAULT, ROOT};
use futures::{future::join_all, stream};
use testbed::{Speed, Work, elapsed, set_speed, until};
use tokio::time::{sleep, timeout};

use crate::whole::{
    cluster::{Cluster, SECOND, items},
    drills::{Drill, run_alone},
    go_client::{GoClient, KEY},
    operator::Operator,
    plain::{self, Watching},
    service::Promise,
};

const LOAD_LASTS: Duration = Duration::from_secs(20);
/// The overloaded store keeps its lease, and serves as usual five seconds after the load.
const AFTER_LOAD: Promise = Promise { recovery: Duration::from_secs(25), ..Promise::DURING_FAULT };
/// A neighbour's write can wait for a turn of the bulk load at two logs.
const BESIDE_LOAD: Promise = Promise { latency: Duration::from_secs(2), ..Promise::DURING_FAULT };

const FLOOD_VALUE_BYTES: u32 = 4_000;
const APPLIED_PER_SECOND: u32 = 8;
const BULK_VALUE_BYTES: u32 = 48 << 10;
const LOGGED_PER_SECOND: u32 = 10;
const BULK_WRITERS: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Overload {
    /// A store gets six times the writes that it can apply, from callers who give up.
    Flood,
    /// The same writes all arrive at one node, which alone is fast enough for them.
    FloodAtFastNode,
    /// A bulk load fills the bandwidth of all disks.
    BulkLoad,
}

impl Operator {
    /// The first two clients use the store of the drill and `default`. One of them is overloaded.
    pub(crate) async fn overload(
        &mut self,
        at: usize,
        overload: Overload,
        clients: &[GoClient],
    ) -> Result<()> {
        let index = usize::from(self.one_in(3));
        let patience = *self.random.pick(&[1, 2, 10]) * SECOND;
        let cluster = &self.clusters[at];
        let node = self.random.index(cluster.nodes.len());
        let loader = GoClient::new(cluster, &clients[index].store, ROOT)?;
        let load = async {
            match overload {
                Overload::Flood => flood(cluster, &loader, None, patience).await?,
                Overload::FloodAtFastNode => {
                    flood(cluster, &loader.only_at(node), Some(node), patience).await?;
                }
                Overload::BulkLoad => load_in_bulk(cluster, &loader).await?,
            }
            Ok(())
        };
        let observe = async || {
            sleep(AFTER_LOAD.recovery + 3 * SECOND).await;
            Ok(())
        };
        let work = async { tokio::try_join!(load, observe()).map(drop) };
        tokio::try_join!(
            AFTER_LOAD.check(&clients[index..=index], work),
            BESIDE_LOAD.check(&clients[..index], observe()),
            BESIDE_LOAD.check(&clients[index + 1..], observe()),
        )
        .map(drop)
    }
}

/// Returns whether the write has succeeded.
async fn put(client: &GoClient, bytes: u32) -> bool {
    let value = vec![0; bytes as usize].into();
    let put = pb::PutRequest { key: "load".into(), value, ..Default::default() };
    KvClient::new(client.channel()).put(client.request(put)).await.is_ok()
}

async fn flood(
    cluster: &Cluster,
    loader: &GoClient,
    fast_node: Option<usize>,
    patience: Duration,
) -> Result<()> {
    let speed = Speed::bandwidth(APPLIED_PER_SECOND * FLOOD_VALUE_BYTES);
    for (index, node) in cluster.nodes.iter().enumerate() {
        if Some(index) != fast_node {
            set_speed(node.machine(), Work::Apply, speed);
        }
    }
    let first = loader.get().await?;
    let rate = 6 * APPLIED_PER_SECOND;
    let writes = (0..rate * LOAD_LASTS.as_secs() as u32).map(async |number| {
        sleep(number * SECOND / rate).await;
        let _ = timeout(patience, put(loader, FLOOD_VALUE_BYTES)).await;
    });
    let status = async {
        sleep(LOAD_LASTS * 3 / 4).await;
        cluster.run("status").await
    };
    let recovery = async {
        sleep(LOAD_LASTS).await;
        let ended = elapsed();
        until("check service: the overload ends", async || {
            matches!(timeout(SECOND, loader.put()).await, Ok(Ok(_)))
        })
        .await;
        tracing::info!("overload: a write succeeds {:?} after the flood", elapsed() - ended);
    };
    let (_, status, ()) = tokio::join!(join_all(writes), status, recovery);
    let is_named =
        items(&status.json["problems"]).iter().any(|problem| problem["kind"] == "refusals");
    ensure!(is_named, "check health: the status hides an overload: {}", status.text);
    let sick = items(&status.json["problems"]).iter().filter(|it| it["kind"] == "sick-member");
    ensure!(
        fast_node.is_none() || sick.count() == 0,
        "check health: a replica that sets the pace is sick: {}",
        status.text
    );
    check_throughput((loader.get().await? - first) as u32, APPLIED_PER_SECOND)
}

async fn load_in_bulk(cluster: &Cluster, loader: &GoClient) -> Result<()> {
    let speed = Speed::bandwidth(LOGGED_PER_SECOND * BULK_VALUE_BYTES);
    cluster.nodes.iter().for_each(|node| set_speed(node.machine(), Work::Log, speed));
    let written = Cell::new(0);
    let writers = (0..BULK_WRITERS).map(async |_| {
        loop {
            if put(loader, BULK_VALUE_BYTES).await {
                written.set(written.get() + 1);
            } else {
                sleep(SECOND).await;
            }
        }
    });
    let _ = timeout(LOAD_LASTS, join_all(writers)).await;
    check_throughput(written.get(), LOGGED_PER_SECOND)
}

/// A store must not avoid an overload by refusing the writes that it could take.
fn check_throughput(written: u32, possible_per_second: u32) -> Result<()> {
    let possible = possible_per_second * LOAD_LASTS.as_secs() as u32;
    tracing::info!("overload: {written} writes, with a capacity of {possible}");
    ensure!(written >= possible * 2 / 3, "check service: only {written} of {possible} writes");
    Ok(())
}

#[testbed::test]
async fn an_overload_ends_with_its_cause() -> Result<()> {
    run_alone(Drill::Overload(Overload::Flood)).await
}

#[testbed::test]
async fn a_fast_node_does_not_outrun_the_quorum() -> Result<()> {
    run_alone(Drill::Overload(Overload::FloodAtFastNode)).await
}

#[testbed::test]
async fn neighbours_are_served_beside_a_bulk_load() -> Result<()> {
    run_alone(Drill::Overload(Overload::BulkLoad)).await
}

#[testbed::test]
async fn a_pause_of_all_disks_is_no_overload() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start('c', 3, "raft", 30 * SECOND, directory.path()).await?;
    let client = GoClient::new(&cluster, DEFAULT, ROOT)?.only_at(0);
    client.put().await?;
    cluster.nodes.iter().for_each(|node| set_speed(node.machine(), Work::Log, Speed::HANGS));
    let pause = async {
        sleep(SECOND * 5 / 2).await;
        testbed::heal();
    };
    let (written, ()) =
        tokio::join!(join_all((0..8).map(|_| put(&client, BULK_VALUE_BYTES))), pause);
    ensure!(written == [true; 8], "{written:?}");
    Ok(())
}

/// The pump of one member reads 10 to 45 of these writes a second, and another member gets 60.
#[testbed::test]
async fn writers_at_all_members_give_way_to_slow_watches() -> Result<()> {
    const OFFERED: u32 = 600;
    let directory = tempfile::tempdir()?;
    let (cluster, [client, _]) = plain::start(3, "raft", &directory).await?;
    let mut watch = Watching::open(&client.plain_at(0), plain::of_key(KEY)).await?;
    set_speed(cluster.nodes[0].machine(), Work::Watch, Speed::delay(SECOND / 5));
    let writer = client.only_at(1);
    // The pump reads only the keys. With fewer, the apply thread would do its work.
    let puts = (0..6).map(|key| {
        let put = pb::PutRequest { key: vec![b'0' + key; 5_000].into(), ..Default::default() };
        pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
    });
    let txn = pb::TxnRequest { success: puts.collect(), ..Default::default() };
    let writes = (0..OFFERED).map(async |number| {
        sleep(number * SECOND / 60).await;
        KvClient::new(writer.channel()).txn(writer.request(txn.clone())).await.is_ok()
    });
    let lags = async {
        let mut longest = Duration::ZERO;
        sleep(4 * SECOND).await;
        for _ in 0..4 {
            sleep(SECOND / 2).await;
            writer.put().await?;
            let answered = elapsed();
            watch.next().await?;
            longest = longest.max(elapsed() - answered);
        }
        anyhow::Ok(longest)
    };
    let (written, lag) = tokio::join!(join_all(writes), lags);
    let (written, lag) = (written.into_iter().filter(|it| *it).count(), lag?);
    ensure!(lag < 2 * SECOND && written > 120, "{written} writes, and a lag of {lag:?}");
    Ok(())
}

async fn grant(client: &GoClient) -> Result<i64> {
    let grant = client.request(pb::LeaseGrantRequest { ttl: 60, id: 0 });
    Ok(LeaseClient::new(client.channel()).lease_grant(grant).await?.into_inner().id)
}

/// Returns whether the lease exists, or `None` if there is no answer within a second.
async fn renew(client: &GoClient, id: i64) -> Option<bool> {
    let renewal = async {
        let request = client.request(stream::iter([pb::LeaseKeepAliveRequest { id }]));
        let answers = LeaseClient::new(client.channel()).lease_keep_alive(request).await.ok()?;
        Some(answers.into_inner().message().await.ok()??.ttl > 0)
    };
    timeout(SECOND, renewal).await.ok()?
}

/// Each node in turn applies nothing, so one of them is the leader.
#[testbed::test]
async fn a_leader_that_cannot_apply_renews_only_the_leases_that_certainly_exist() -> Result<()> {
    let operator = Operator::with_clusters(&[1]).await?;
    let cluster = &operator.clusters[1];
    for engine in ["raft", "paxos"] {
        cluster.repeat(&format!("store create {engine} --engine={engine}")).await;
        let all = GoClient::new(cluster, engine, ROOT)?;
        for (index, node) in cluster.nodes.iter().enumerate() {
            let client = &all.only_at((index + 1) % all.endpoints());
            let kept = grant(client).await?;
            let revoked = grant(client).await?;
            sleep(SECOND).await;
            set_speed(node.machine(), Work::Apply, Speed::HANGS);
            let new = grant(client).await?;
            let revoke = client.request(pb::LeaseRevokeRequest { id: revoked });
            LeaseClient::new(client.channel()).lease_revoke(revoke).await?;
            let renew_all = || join_all([revoked, new, kept].map(|id| renew(client, id)));
            let exists = renew_all().await;
            ensure!(exists[0] != Some(true), "a revoked lease is renewed");
            ensure!(exists[1] != Some(false), "a new lease is reported as gone");
            ensure!(exists[2].context("a renewal waits for apply")?, "a lease is lost");
            testbed::heal();
            sleep(SECOND).await;
            ensure!(renew_all().await == [false, true, true].map(Some));
        }
    }
    Ok(())
}

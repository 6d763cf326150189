//! Brings one store to its limits, on a member with a replica and on a member that forwards.

use std::time::Duration;

use anyhow::{Context as _, Result};
use conclave_api::etcdserverpb::{
    PutRequest, RangeRequest, SnapshotRequest, kv_client::KvClient,
    maintenance_client::MaintenanceClient,
};
use conclave_tests::trial::{Setup, Trial};
use futures::{FutureExt as _, TryStreamExt as _, future::join_all};
use testbed::eventually;
use tokio::time::timeout;
use tonic::{Code, Status, transport::Channel};

const PATIENCE: Duration = Duration::from_secs(50);
const KEYS: usize = 12;

async fn list(channel: Channel, keys_only: bool) -> Result<usize, Status> {
    let (key, range_end) = ("k".into(), "l".into());
    let request = RangeRequest { key, range_end, keys_only, ..RangeRequest::default() };
    let mut kv = KvClient::new(channel).max_decoding_message_size(usize::MAX);
    Ok(kv.range(request).await?.into_inner().kvs.len())
}

/// Checks that an error is a refusal, and returns the name of its limit.
fn limit(status: &Status) -> &str {
    let name = status.metadata().get("conclave-limit").and_then(|name| name.to_str().ok());
    let expected = match name {
        Some("waiting-reads") => (Code::Unavailable, "etcdserver: request timed out"),
        _ => (Code::ResourceExhausted, "etcdserver: too many requests"),
    };
    assert_eq!((status.code(), status.message()), expected);
    name.unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_at_its_limits_is_told_so_and_its_neighbour_is_served() -> Result<()> {
    let flags = vec!["--memory-limit=320MiB".to_owned()];
    let trial = Trial::start(&Setup { flags, ..Setup::default() }).await?;
    let heavy = trial.stores()[0];
    let replicas = trial.replicas(heavy).await?;
    let forwarding = trial.nodes().find(|node| !replicas.contains(node)).context("no such node")?;
    let connect = |node, store| trial.target(node, store).channel(PATIENCE);
    let (own, neighbour) = (connect(replicas[0], heavy)?, connect(replicas[0], "default")?);
    for at in 0..KEYS {
        let (key, value) = (format!("k{at}").into(), vec![7; 1 << 20].into());
        KvClient::new(own.clone()).put(PutRequest { key, value, ..PutRequest::default() }).await?;
    }
    assert_eq!(list(connect(forwarding, heavy)?, false).await?, KEYS);

    // One poll sends a request. Without further polls, the client does not read the answer.
    let stalled = connect(replicas[0], heavy)?;
    let mut lists: Vec<_> = (0..30).map(|_| Box::pin(list(stalled.clone(), false))).collect();
    assert!(lists.iter_mut().all(|list| list.now_or_never().is_none()));
    let is_refusal = |line: &str| line.contains("raise --memory-limit") && line.contains(heavy);
    eventually(async || trial.log_text(replicas[0]).lines().any(is_refusal)).await;
    assert_eq!((list(own.clone(), true).await?, list(neighbour.clone(), false).await?), (KEYS, 0));
    let outcomes = join_all(lists).await;
    assert!(outcomes.iter().any(Result::is_ok) && outcomes.iter().any(Result::is_err));
    for outcome in outcomes {
        match outcome {
            Ok(keys) => assert_eq!(keys, KEYS),
            // On a slow machine, the last reads get no thread in time.
            Err(status) => assert!(["memory", "waiting-reads"].contains(&limit(&status))),
        }
    }

    // Beside named stores, an empty `default` gives no snapshot.
    let put = PutRequest { key: "k".into(), ..PutRequest::default() };
    KvClient::new(neighbour.clone()).put(put).await?;
    let snapshot =
        async |channel| MaintenanceClient::new(channel).snapshot(SnapshotRequest {}).await;
    let mut slow = Vec::new();
    for channel in [own, stalled] {
        let mut parts = snapshot(channel).await?.into_inner();
        slow.push((parts.message().await?.context("no part")?.remaining_bytes, parts));
    }
    timeout(PATIENCE, snapshot(neighbour).await?.into_inner().try_collect::<Vec<_>>()).await??;
    for (remaining_bytes, parts) in slow {
        let lengths: Vec<_> = parts.map_ok(|part| part.blob.len() as u64).try_collect().await?;
        assert_eq!((lengths.iter().sum(), lengths.last()), (remaining_bytes + 32, Some(&32)));
    }

    trial.conclave(&["store", "set", heavy, "--max-connections", "1"])?;
    let (first, target) = (connect(forwarding, heavy)?, trial.target(forwarding, heavy));
    eventually(async || list(first.clone(), true).await.is_ok()).await;
    let second = async || list(target.channel(PATIENCE).expect("it worked before"), true).await;
    eventually(async || second().await.is_err_and(|status| limit(&status) == "connections")).await;
    list(connect(forwarding, "default")?, true).await?;
    list(first, true).await?;
    eventually(async || second().await.is_ok()).await;
    Ok(())
}

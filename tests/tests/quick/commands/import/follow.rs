//! Tests `import --follow` while clients keep writing to the source.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use conclave_client::{Client, Delete, Get, Keys, LeaseId, Put, Txn};
use conclave_node::config::url::Url;
use serde_json::Value;
use testbed::LIMIT;
use tokio::time::{Instant, timeout};

use super::HOUR;
use super::running::{Running, assert_equal, client, keys};
use crate::commands::cluster::Cluster;

/// The key in which an import records its position.
const RECORD: &str = "conclave-import/position";

/// Repeatedly puts two keys in one transaction, and changes leases and other keys, until `is_done`
/// is true.
async fn work(client: Client, is_done: Arc<AtomicBool>) {
    let mut at = 0_i64;
    while !is_done.load(Relaxed) {
        at += 1;
        let pair = Txn::new()
            .then(Put::new("pair/1", at.to_string()))
            .then(Put::new("pair/2", at.to_string()));
        client.txn(pair).await.unwrap();
        let lease = LeaseId(1000 + at);
        client.grant(lease, HOUR).await.unwrap();
        let key = format!("worker/{at}");
        client.write(Put::new(key.clone(), "1").with_lease(lease)).await.unwrap();
        match at % 4 {
            0 => client.revoke(lease).await.unwrap(),
            1 => drop(client.delete(key).await.unwrap()),
            2 => drop(client.put(key, "without a lease").await.unwrap()),
            _ => {}
        }
    }
}

/// Creates many keys, and then deletes keys in two large batches: one with a single request, and
/// one by revoking a lease. Each batch has more keys than one transaction can change. Some of the
/// new keys stay.
pub(super) async fn end_many(client: &Client, lease: LeaseId) {
    client.grant(lease, HOUR).await.unwrap();
    for at in 0..150 {
        client.put(format!("many/{at}"), "1").await.unwrap();
        client.write(Put::new(format!("more/{at}"), "1").with_lease(lease)).await.unwrap();
        client.put(format!("more/{at}/stays"), "1").await.unwrap();
    }
    client.remove(Delete::new(Keys::prefix("many/"))).await.unwrap();
    client.revoke(lease).await.unwrap();
}

#[testbed::test]
#[ignore = "long: heavy load"]
async fn a_target_follows_whole_transactions_until_the_clients_move() {
    let (from, to) = (Cluster::advertised(1, |_| {}).await, Cluster::advertised(3, |_| {}).await);
    let (source, target) = (client(&from), client(&to));
    // A client renews this lease at the source. The import must renew the copy at the target.
    let short = source.lease(Duration::from_secs(4)).await.unwrap();
    source.write(Put::new("short", "1").with_lease(short.id())).await.unwrap();
    let is_done = Arc::new(AtomicBool::new(false));
    let working = tokio::spawn(work(source.clone(), is_done.clone()));
    let mut running = Running::start(&from, &to, "--follow");
    running.until(|line| line["state"] == "following").await;
    let mut changes = 0;
    let mut last = None;
    while changes < 50 {
        let pair = target.read(Get::new(Keys::prefix("pair/"))).await.unwrap().kvs;
        assert_eq!(pair[0].value, pair[1].value, "a half transaction");
        changes += u32::from(last.replace(pair[0].value.clone()) != Some(pair[0].value.clone()));
    }
    end_many(&source, LeaseId(5)).await;
    is_done.store(true, Relaxed);
    working.await.unwrap();
    running.until_at(&source).await;
    let interrupted = Instant::now();
    running.interrupt();
    assert_eq!(running.end().await, (0, String::new()));

    // The import renews all leases once more before it ends, so that the clients have time to move
    // to the target. The server reports a lease's remaining time only in whole seconds.
    let status = target.lease_status(short.id(), true).await.unwrap().unwrap();
    let after_renewal = status.remaining + interrupted.elapsed();
    assert!(after_renewal >= Duration::from_secs(3), "{status:?}");
    assert!(status.keys.contains(&b"short"[..]), "{status:?}");
    assert_equal(&source, &target).await;
    from.shutdown().await;
    to.shutdown().await;
}

#[testbed::test]
async fn a_killed_import_continues() {
    let (from, to) = (Cluster::advertised(1, |_| {}).await, Cluster::advertised(1, |_| {}).await);
    let (source, target) = (client(&from), client(&to));
    for at in 0..200 {
        source.put(format!("key/{at}"), "1").await.unwrap();
    }
    source.grant(LeaseId(9), HOUR).await.unwrap();
    let mut running = Running::start(&from, &to, "--follow");
    running.until_at(&source).await;
    running.kill();
    source.revoke(LeaseId(9)).await.unwrap();
    source.put("key/7", "2").await.unwrap();
    source.delete("key/8").await.unwrap();
    let mut running = Running::start(&from, &to, "--follow");
    let line = running.until_at(&source).await;
    assert_eq!(line["changed_keys"], 2, "only the new changes: {line}");
    assert_eq!(target.get("key/8").await.unwrap(), None);

    // After the `kill` below, no import renews this lease at the target, so the lease expires
    // there. The source still has the lease, so the next import must create it again.
    let lease = source.lease(Duration::from_secs(2)).await.unwrap();
    source.write(Put::new("leased", "1").with_lease(lease.id())).await.unwrap();
    running.until_at(&source).await;
    running.kill();
    let expired = async { while target.get("leased").await.unwrap().is_some() {} };
    timeout(LIMIT, expired).await.unwrap();
    let mut running = Running::start(&from, &to, "--follow");
    running.until_at(&source).await;
    assert!(target.get("leased").await.unwrap().is_some_and(|kv| kv.lease == Some(lease.id())));

    // A client writes to the target before the import is complete. Without `--overwrite`, the
    // import fails and keeps the client's key.
    running.kill();
    target.put("early", "1").await.unwrap();
    let (code, errors) = Running::start(&from, &to, "--follow").end().await;
    assert_eq!((code, errors.lines().count()), (1, 1), "{errors}");
    assert!(errors.contains("\"early\"") && errors.contains("--overwrite"), "{errors}");
    let (code, errors) = Running::start(&from, &to, "--overwrite").end().await;
    assert_eq!((code, &*errors), (0, ""));
    assert_equal(&source, &target).await;
    from.shutdown().await;
    to.shutdown().await;
}

#[testbed::test]
async fn a_lease_that_expires_during_a_large_transaction_loses_no_keys() {
    let (from, to) = (Cluster::advertised(1, |_| {}).await, Cluster::advertised(1, |_| {}).await);
    let (source, target) = (client(&from), client(&to));
    source.put("leased", "1").await.unwrap();
    let mut running = Running::start(&from, &to, "--follow");
    running.until_at(&source).await;
    running.kill();
    // Simulate an import that announced its next transaction in the key `RECORD`, but was killed
    // before it sent the transaction. The deletion below simulates the end of a lease at the
    // target.
    let record = target.get(RECORD).await.unwrap().unwrap();
    let mut json: Value = serde_json::from_slice(&record.value).unwrap();
    json["announces"] = true.into();
    json["creates"] = record.mod_revision.next().0.into();
    assert_eq!(target.put(RECORD, json.to_string()).await.unwrap(), record.mod_revision.next());
    target.delete("leased").await.unwrap();
    let (code, errors) = Running::start(&from, &to, "--follow --until-idle 1s").end().await;
    assert_eq!((code, &*errors), (0, ""));
    assert_equal(&source, &target).await;
    from.shutdown().await;
    to.shutdown().await;
}

#[testbed::test]
async fn of_two_imports_only_one_continues() {
    let (from, to) = (Cluster::advertised(1, |_| {}).await, Cluster::advertised(1, |_| {}).await);
    let source = client(&from);
    let is_done = Arc::new(AtomicBool::new(false));
    let working = tokio::spawn(work(source.clone(), is_done.clone()));
    let mut first = Running::start(&from, &to, "--follow");
    first.until(|line| line["state"] == "following").await;
    let second = Running::start(&from, &to, "--follow");
    let (code, errors) = tokio::select! {
        ended = first.end() => ended,
        ended = second.end() => ended,
    };
    assert!(code == 1 && errors.contains("another `conclave import`"), "{errors}");
    is_done.store(true, Relaxed);
    working.await.unwrap();
    from.shutdown().await;
    to.shutdown().await;
}

#[testbed::test]
async fn another_source_with_the_same_id_does_not_continue_an_import() {
    // The id of a cluster depends only on its founders. So all clusters with default addresses have
    // the same id.
    let start = || {
        Cluster::advertised(1, |config| {
            let address = vec![Url::new("127.0.0.1", 1)];
            config.initial_cluster = [(config.name.clone(), address.clone())].into_iter().collect();
            config.initial_advertise_peer_urls = address;
        })
    };
    let (from, other) = (start().await, start().await);
    let to = Cluster::advertised(1, |_| {}).await;
    let (source, target) = (client(&other), client(&to));
    client(&from).put("key", "1").await.unwrap();
    let mut running = Running::start(&from, &to, "--follow");
    running.until_at(&client(&from)).await;
    running.kill();
    for value in ["2", "3"] {
        source.put("key", value).await.unwrap();
    }
    source.put("last", "1").await.unwrap();
    let (code, errors) = Running::start(&other, &to, "--follow --until-idle 1s").end().await;
    assert_eq!((code, errors.lines().count()), (1, 1), "{errors}");
    assert!(errors.contains("check --from"), "{errors}");
    let (code, errors) = Running::start(&other, &to, "--overwrite").end().await;
    assert_eq!((code, &*errors), (0, ""));
    assert_equal(&source, &target).await;
    for cluster in [from, other, to] {
        cluster.shutdown().await;
    }
}

#[testbed::test]
#[ignore = "long: heavy load"]
async fn compactions_of_the_source_lose_nothing() {
    let (from, to) = (Cluster::advertised(1, |_| {}).await, Cluster::advertised(1, |_| {}).await);
    let (source, target) = (client(&from), client(&to));
    for at in 0..1000 {
        source.put(format!("key/{at}"), vec![b'v'; 20_000]).await.unwrap();
    }
    // The source repeatedly compacts its whole history during the copy.
    let is_done = Arc::new(AtomicBool::new(false));
    let compacting = tokio::spawn({
        let (source, is_done) = (source.clone(), is_done.clone());
        async move {
            let mut at = 0;
            while !is_done.load(Relaxed) {
                at += 1;
                source.delete(format!("key/{}", at * 7 % 1000)).await.unwrap();
                let revision = source.put(format!("key/{}", at * 3 % 1000), "new").await.unwrap();
                source.compact(revision).await.unwrap();
            }
        }
    });
    let mut running = Running::start(&from, &to, "--follow");
    running.until(|line| line["state"] == "following").await;
    is_done.store(true, Relaxed);
    compacting.await.unwrap();
    running.until_at(&source).await;
    let count = keys(&source).await.len();
    assert_eq!(keys(&target).await.len(), count + 1, "there is also the position");

    // After this compaction, the source no longer has the history that the next import needs.
    running.kill();
    // The key may no longer exist, and deleting a missing key changes nothing. So put the key
    // first.
    source.put("key/1", "newer").await.unwrap();
    source.delete("key/1").await.unwrap();
    let revision = source.put("key/2", "newer").await.unwrap();
    source.put("key/3", "newer").await.unwrap();
    source.compact(revision).await.unwrap();
    let (code, errors) = Running::start(&from, &to, "--follow --until-idle 1s").end().await;
    assert!(code == 0 && errors.contains("compacted"), "{errors}");
    assert_equal(&source, &target).await;
    from.shutdown().await;
    to.shutdown().await;
}

#[testbed::test]
async fn without_the_source_an_import_is_not_complete() {
    let (mut from, to) =
        (Cluster::advertised(1, |_| {}).await, Cluster::advertised(1, |_| {}).await);
    let (source, target) = (client(&from), client(&to));
    let lease = source.lease(Duration::from_secs(3)).await.unwrap();
    source.write(Put::new("leased", "1").with_lease(lease.id())).await.unwrap();
    // An unreachable source must not count as idle. So the import must keep running after the three
    // seconds of `--until-idle`.
    let mut running = Running::start(&from, &to, "--follow --until-idle 3s");
    running.until(|line| line["state"] == "following").await;
    from.stop(0).await;
    running.until(|line| line["source_revision"].is_null()).await;
    running.interrupt();
    let (code, errors) = running.end().await;
    assert_eq!((code, errors.lines().count()), (1, 1), "{errors}");
    assert!(errors.contains("run the same command again"), "{errors}");
    assert_eq!(keys(&target).await.len(), 2, "the leased key, and the position");
    to.shutdown().await;
}

#[testbed::test]
async fn a_source_that_loses_its_data_ends_the_import_and_the_target_keeps_its_keys() {
    let mut from = Cluster::advertised(1, |_| {}).await;
    let to = Cluster::advertised(1, |_| {}).await;
    client(&from).put("key", "1").await.unwrap();
    let mut running = Running::start(&from, &to, "--follow --overwrite");
    running.until_at(&client(&from)).await;
    from.stop(0).await;
    std::fs::remove_dir_all(&from.configs[0].data_dir).unwrap();
    from.start_member(0).await;

    let (code, errors) = running.end().await;
    assert!(code == 1 && errors.contains("the source was restored or replaced"), "{errors}");
    assert_eq!(client(&to).get("key").await.unwrap().unwrap().value, "1");
    from.shutdown().await;
    to.shutdown().await;
}

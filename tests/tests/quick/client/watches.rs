//! Tests watches with the Rust client.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use conclave_client::{
    Client, Config, Event, EventKind, Keys, Put, Revision, Txn, Watch, WatchError, Watcher,
};
use tokio::time::timeout;

use crate::client::servers::{PATIENCE, Servers};

#[path = "../../../../crates/client/examples/watch.rs"]
#[allow(dead_code, reason = "the tests do not run the example's `main`")]
mod example;

/// The next `count` events, each with its revision, kind and key.
async fn events(watcher: &mut Watcher, count: usize) -> Result<Vec<(i64, EventKind, String)>> {
    let mut seen = Vec::new();
    while seen.len() < count {
        let batch = timeout(PATIENCE, watcher.next()).await??;
        seen.extend(batch.events.iter().map(|event| {
            (event.kv.mod_revision.0, event.kind, String::from_utf8_lossy(event.key()).into_owned())
        }));
    }
    Ok(seen)
}

#[testbed::test]
async fn a_watch_starts_now_or_at_an_earlier_revision() -> Result<()> {
    let servers = Servers::one()?;
    let client = servers.client()?;
    let before = client.put("a/1", "x").await?;
    let mut from_now_on = client.watch(Watch::new(Keys::prefix("a/")).previous());
    let since = timeout(PATIENCE, from_now_on.established()).await??;
    ensure!(since >= before, "established at {since}");
    client.put("a/2", "x").await?;
    client.put("b", "x").await?;
    client.delete("a/1").await?;
    let at = |number| before.0 + number;
    let expected =
        [(at(1), EventKind::Put, "a/2".to_owned()), (at(3), EventKind::Delete, "a/1".to_owned())];
    assert_eq!(events(&mut from_now_on, 2).await?, expected);
    let mut from_then = client.watch(Watch::new(Keys::prefix("a/")).after(Revision(before.0 - 1)));
    assert_eq!(events(&mut from_then, 3).await?[1..], expected);
    let mut deletions = client.watch(Watch::new(Keys::prefix("a/")).after(before).deletes_only());
    assert_eq!(events(&mut deletions, 1).await?, expected[1..]);

    let both = Txn::new().then(Put::new("a/3", "x")).then(Put::new("a/4", "x"));
    client.txn(both).await?;
    let batch = timeout(PATIENCE, from_now_on.next()).await??;
    assert_eq!(
        (batch.events.len(), batch.revision.0),
        (2, at(4)),
        "all events of a revision arrive together"
    );
    Ok(())
}

async fn put_numbers(client: Client, count: u32) -> Result<()> {
    for number in 0..count {
        // A repeated put can be applied twice. This does not matter here, because the watch sees
        // every applied put.
        while client.put(format!("n/{}", number % 7), number.to_string()).await.is_err() {}
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Ok(())
}

fn revision_and_value(event: &Event) -> (i64, String) {
    (event.kv.mod_revision.0, String::from_utf8_lossy(&event.kv.value).into_owned())
}

/// A watch that is interrupted repeatedly must see the same history as a watch without
/// interruptions.
#[testbed::test]
#[ignore = "long: heavy load"]
async fn an_interrupted_watch_continues_without_gaps() -> Result<()> {
    let mut servers = Servers::three()?;
    let client = servers.client()?;
    let mut watcher = client.watch(Watch::new(Keys::prefix("n/")));
    let start = timeout(PATIENCE, watcher.established()).await??;
    let watching = tokio::spawn(async move {
        let mut seen: Vec<(i64, String)> = Vec::new();
        loop {
            let batch = timeout(PATIENCE, watcher.next()).await??;
            for event in batch.events {
                if event.kv.key == "n/end" {
                    return Ok::<_, anyhow::Error>(seen);
                }
                seen.push(revision_and_value(&event));
            }
        }
    });
    let putting = tokio::spawn(put_numbers(client.clone(), 600));
    for round in 0..3 {
        tokio::time::sleep(Duration::from_millis(1_500)).await;
        servers.bounce(round)?;
    }
    putting.await??;
    client.put("n/end", "").await?;
    let seen = watching.await??;
    let mut again = client.watch(Watch::new(Keys::prefix("n/")).after(start));
    let mut all = Vec::new();
    while all.len() < seen.len() {
        let batch = timeout(PATIENCE, again.next()).await??;
        all.extend(batch.events.iter().map(revision_and_value));
    }
    ensure!(all.iter().take(seen.len()).eq(&seen), "a gap or a repetition");
    ensure!(seen.len() >= 600, "only {} events", seen.len());
    Ok(())
}

#[testbed::test]
async fn a_watch_from_a_compacted_revision_returns_an_error_each_time() -> Result<()> {
    let servers = Servers::one()?;
    let client = servers.client()?;
    let first = client.put("a", "1").await?;
    let last = client.put("a", "2").await?;
    client.put("a", "3").await?;
    client.compact(last).await?;
    let mut watcher = client.watch(Watch::new("a").after(Revision(first.0 - 1)));
    for _ in 0..2 {
        let error = timeout(PATIENCE, watcher.next()).await?.expect_err("the history is compacted");
        ensure!(matches!(error, WatchError::Compacted { revision } if revision == last), "{error}");
    }
    let mut rest = client.watch(Watch::new("a").after(first));
    assert_eq!(events(&mut rest, 2).await?.len(), 2);
    Ok(())
}

#[testbed::test]
async fn the_example_reads_the_state_again_after_a_compaction_of_missed_events() -> Result<()> {
    let servers = Servers::one()?;
    let client = servers.client()?;
    client.put("services/a", "1").await?;
    let mut services = example::Services::read(&client).await.expect("the server runs");
    // The watch has not started yet, so it misses these changes.
    client.delete("services/a").await?;
    client.put("services/b", "2").await?;
    client.compact(client.put("services/c", "3").await?).await?;
    timeout(PATIENCE, services.follow(&client)).await?.expect("the example continues");
    ensure!(services.addresses.keys().eq(["services/b", "services/c"]));
    client.delete("services/b").await?;
    timeout(PATIENCE, services.follow(&client)).await?.expect("the example continues");
    ensure!(services.addresses.keys().eq(["services/c"]));
    Ok(())
}

/// The history is compacted while the watch is disconnected. The watch must report this instead of
/// continuing without the missed events.
#[testbed::test]
async fn a_disconnected_watch_reports_a_compaction_of_missed_events() -> Result<()> {
    let mut servers = Servers::one()?;
    let client = servers.client()?;
    let mut watcher = client.watch(Watch::new("a"));
    timeout(PATIENCE, watcher.established()).await??;
    // The test does not read from the watcher here. So the watcher does not notice that its stream
    // has ended.
    servers.bounce(0)?;
    let patient = Client::new(Config { request_timeout: PATIENCE, ..servers.config() })?;
    let mut last = patient.put("a", "1").await?;
    for _ in 0..3 {
        last = patient.put("a", "1").await?;
    }
    patient.compact(last).await?;
    let outcome = timeout(PATIENCE, watcher.next()).await?;
    ensure!(matches!(outcome, Err(WatchError::Compacted { .. })), "{outcome:?}");
    Ok(())
}

#[testbed::test]
async fn events_larger_than_one_response_arrive_completely() -> Result<()> {
    let servers = Servers::one()?;
    let client = servers.client()?;
    let start = client.put("big/", "").await?;
    let value = vec![b'x'; 1 << 20];
    for number in 0..12 {
        client.put(format!("big/{number}"), value.clone()).await?;
    }
    // The client accepts responses of up to 4 MiB. Each event has 1 MiB, and all events together
    // have 12 MiB.
    let config = Config { answer_bytes_max: 4 << 20, ..servers.config() };
    let mut watcher = Client::new(config)?.watch(Watch::new(Keys::prefix("big/")).after(start));
    assert_eq!(events(&mut watcher, 12).await?.len(), 12);
    Ok(())
}

#[testbed::test]
async fn dropping_a_watcher_ends_its_watch_on_the_server() -> Result<()> {
    let servers = Servers::one()?;
    let (client, port) = (servers.client()?, servers.cluster.ports()[0].client);
    let has_watches = |count: u32| -> Result<bool> {
        let metrics = xtask::server::http_get(port, "/metrics")?;
        Ok(metrics.contains(&format!("\netcd_debugging_mvcc_watcher_total {count}\n")))
    };
    let mut watcher = client.watch(Watch::new("quiet"));
    watcher.established().await?;
    testbed::until("the watch counts", async || has_watches(1)).await?;
    drop(watcher);
    testbed::until("the watch ends", async || has_watches(0)).await
}

#[testbed::test]
async fn a_watch_from_now_on_sees_a_put_before_its_first_use() -> Result<()> {
    let servers = Servers::one()?;
    let client = servers.client()?;
    let mut watcher = client.watch(Watch::new("a"));
    tokio::time::sleep(Duration::from_millis(500)).await;
    let written = client.put("a", "1").await?;
    assert_eq!(timeout(PATIENCE, watcher.next()).await??.revision, written);
    Ok(())
}

#[testbed::test]
async fn watches_end_if_a_new_cluster_has_the_address() -> Result<()> {
    let mut servers = Servers::one()?;
    let client = servers.client()?.with_timeout(PATIENCE);
    client.put("services/old", "1").await?;
    let last = client.put("services/old", "2").await?;
    let mut running = client.watch(Watch::new("a"));
    running.established().await?;
    let unused = client.watch(Watch::new("a").after(last));
    let mut services = example::Services::read(&client).await.expect("the server runs");

    servers.wipe()?;
    client.put("services/new", "1").await?;
    for mut watcher in [running, unused] {
        let ended = timeout(PATIENCE, watcher.next()).await?;
        let Err(WatchError::HistoryLost { revision }) = ended else { bail!("{ended:?}") };
        assert_eq!(revision, last);
    }
    timeout(PATIENCE, services.follow(&client)).await?.expect("the example continues");
    ensure!(services.addresses.keys().eq(["services/new"]));
    Ok(())
}

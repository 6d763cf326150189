//! Tests keys, transactions and software transactions with the Rust client.

use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering::Relaxed},
};

use anyhow::Result;
use conclave_client::{
    By, Compare, Delete, Error, EtcdError, Get, Is, Isolation, Keys, OpAnswer, Put, Revision, Stm,
    StmError, Txn,
};
use futures::future::try_join_all;
use tokio::sync::Barrier;

use crate::client::servers::Servers;

#[testbed::test]
async fn keys_are_put_read_and_deleted() -> Result<()> {
    let servers = Servers::one()?;
    let client = servers.client()?;
    assert_eq!(client.get("a").await?, None);
    let first = client.put("a", "1").await?;
    let second = client.write(Put::new("a", "2").previous()).await?;
    assert_eq!(second.revision, first.next());
    assert_eq!(second.previous.map(|kv| kv.value), Some("1".into()));
    let kv = client.get("a").await?.expect("the key exists");
    assert_eq!(
        (kv.create_revision, kv.mod_revision, kv.version, kv.lease),
        (first, first.next(), 2, None)
    );
    let then = client.read(Get::new("a").at(first)).await?;
    assert_eq!(then.kvs[0].value, "1");

    client.put("b", "3").await?;
    let found =
        client.read(Get::new(Keys::all()).sorted(By::Modified).backwards().limit(1)).await?;
    assert_eq!((found.kvs[0].key.as_ref(), found.more, found.count), (&b"b"[..], true, 2));
    assert_eq!(client.read(Get::new(Keys::between("a", "b")).count_only()).await?.count, 1);
    let removed = client.remove(Delete::new(Keys::starting_at("a")).previous()).await?;
    assert_eq!((removed.count, removed.previous.len()), (2, 2));
    assert!(!client.delete("a").await?);

    client.compact(removed.revision).await?;
    let gone = client.read(Get::new("a").at(first)).await.expect_err("the revision is compacted");
    assert!(gone.is(EtcdError::Compacted), "{gone}");
    let future =
        client.read(Get::new("a").at(Revision(1 << 40))).await.expect_err("it is in the future");
    assert!(future.is(EtcdError::FutureRev), "{future}");
    assert!(client.put("", "x").await.expect_err("no key").is(EtcdError::EmptyKey));
    Ok(())
}

#[testbed::test]
async fn a_transaction_runs_one_of_its_branches() -> Result<()> {
    let servers = Servers::one()?;
    let client = servers.client()?;
    let txn = Txn::new()
        .when(Compare::absent("a"))
        .then(Put::new("a", "1"))
        .then(
            Txn::new().when(Compare::exists("a")).then(Put::new("b", "x")).otherwise(Get::new("a")),
        )
        .otherwise(Delete::new("a"));
    let answer = client.txn(txn.clone()).await?;
    assert!(answer.succeeded);
    // The condition of the inner transaction sees the state from before the outer transaction. But
    // the inner operation sees the result of the outer transaction's first operation.
    let OpAnswer::Txn(within) = &answer.answers[1] else { panic!("{answer:?}") };
    assert!(!within.succeeded);
    assert_eq!(within.found(0)?.kvs[0].value, "1");
    let answer = client.txn(txn).await?;
    assert!(!answer.succeeded);
    assert!(matches!(&answer.answers[..], [OpAnswer::Delete(deleted)] if deleted.count == 1));

    let twice = Txn::new().then(Put::new("a", "1")).then(Delete::new("a"));
    assert!(client.txn(twice).await.expect_err("a key twice").is(EtcdError::DuplicateKey));
    client.put("a", "5").await?;
    let value = |is, value: &'static str| Txn::new().when(Compare::value("a", is, value));
    assert!(client.txn(value(Is::Less, "6")).await?.succeeded);
    assert!(client.txn(value(Is::Greater, "4")).await?.succeeded);
    assert!(!client.txn(value(Is::NotEqual, "5")).await?.succeeded);
    assert!(client.txn(Txn::new().when(Compare::version("a", Is::Equal, 1))).await?.succeeded);
    assert!(
        client
            .txn(Txn::new().when(Compare::lease(Keys::prefix("a"), Is::Equal, None)))
            .await?
            .succeeded
    );
    Ok(())
}

/// Parses the value of a counter.
fn number(value: Option<bytes::Bytes>) -> u32 {
    value.and_then(|text| std::str::from_utf8(&text).ok()?.parse().ok()).unwrap_or(0)
}

#[testbed::test]
async fn every_software_transaction_takes_effect_once() -> Result<()> {
    let servers = Servers::one()?;
    let client = servers.client()?;
    let counting = (0..8).map(|_| {
        let client = client.clone();
        // `spawn` requires `Send`. So this call checks at compile time that the future of a
        // software transaction is `Send`.
        tokio::spawn(async move {
            for _ in 0..10 {
                let count = async |tx: &mut Stm| {
                    let next = number(tx.get("count").await?) + 1;
                    tx.put("count", next.to_string());
                    Ok(())
                };
                client.stm().run(count).await?;
            }
            Ok::<(), StmError>(())
        })
    });
    for done in try_join_all(counting).await? {
        done?;
    }
    assert_eq!(number(client.get("count").await?.map(|kv| kv.value)), 80);
    Ok(())
}

#[testbed::test]
async fn a_task_can_run_transactions_whose_body_borrows() -> Result<()> {
    let servers = Servers::one()?;
    let client = servers.client()?;
    let tasks = ["ann", "bob"].map(|who| {
        let (client, who) = (client.clone(), who.to_owned());
        tokio::spawn(async move {
            let runs = AtomicU32::new(0);
            let (who, counted) = (who.as_str(), &runs);
            for _ in 0..10 {
                let count = client.stm().run_boxed(|mut tx| {
                    Box::pin(async move {
                        counted.fetch_add(1, Relaxed);
                        let next = number(tx.get("count").await?) + 1;
                        tx.put("count", next.to_string());
                        tx.put("last", who.to_owned());
                        Ok(())
                    })
                });
                count.await?;
            }
            Ok::<u32, StmError>(runs.into_inner())
        })
    });
    for task in tasks {
        assert!(task.await?? >= 10);
    }
    assert_eq!(number(client.get("count").await?.map(|kv| kv.value)), 20);
    Ok(())
}

/// Ann and Bob are both on duty. Two concurrent transactions see that both are on duty. Each
/// transaction then takes one person off duty. If both transactions succeed, nobody stays on duty
/// (*write skew*). Returns the number of people on duty at the end.
async fn both_go_off_duty(isolation: Isolation) -> Result<u32> {
    let servers = Servers::one()?;
    let client = servers.client()?;
    client.put("on-duty/ann", "1").await?;
    client.put("on-duty/bob", "1").await?;
    let both_have_read = Arc::new(Barrier::new(2));
    let leaving = ["on-duty/ann", "on-duty/bob"].map(|who| {
        let (client, both_have_read) = (client.clone(), Arc::clone(&both_have_read));
        async move {
            let mut is_first_run = true;
            let leave = async |tx: &mut Stm| {
                let on_duty =
                    number(tx.get("on-duty/ann").await?) + number(tx.get("on-duty/bob").await?);
                if std::mem::take(&mut is_first_run) {
                    both_have_read.wait().await;
                }
                if on_duty == 2 {
                    tx.put(who, "0");
                }
                Ok(())
            };
            client.stm().isolation(isolation).run(leave).await
        }
    });
    try_join_all(leaving).await?;
    let left = [client.get("on-duty/ann").await?, client.get("on-duty/bob").await?];
    Ok(left.into_iter().map(|kv| number(kv.map(|kv| kv.value))).sum())
}

#[testbed::test]
async fn anomaly_write_skew_under_snapshot_isolation() -> Result<()> {
    assert_eq!(
        both_go_off_duty(Isolation::Snapshot).await?,
        0,
        "this is what snapshot isolation allows"
    );
    Ok(())
}

#[testbed::test]
async fn no_write_skew_if_serializable() -> Result<()> {
    assert_eq!(both_go_off_duty(Isolation::Serializable).await?, 1);
    Ok(())
}

#[testbed::test]
async fn a_software_transaction_reads_one_snapshot_and_can_abort() -> Result<()> {
    let servers = Servers::one()?;
    let client = servers.client()?;
    client.put("a", "1").await?;
    client.put("b", "1").await?;
    let mut runs = 0;
    let sum = async |tx: &mut Stm| {
        runs += 1;
        let a = number(tx.get("a").await?);
        // Both keys change after the transaction has read the first key. The transaction must still
        // read the old value of the second key.
        client.put("a", "2").await?;
        client.put("b", "2").await?;
        Ok((a, number(tx.get("b").await?)))
    };
    assert_eq!(client.stm().run(sum).await?, (1, 1));
    assert_eq!(runs, 1, "a read-only transaction runs once");
    let given_up = async |tx: &mut Stm| {
        tx.put("a", "9");
        Err::<(), _>(StmError::GivenUp("enough".to_owned()))
    };
    let error = client.stm().run(given_up).await.expect_err("the transaction was aborted");
    assert_eq!(error.to_string(), "given up: enough");
    assert_eq!(number(client.get("a").await?.map(|kv| kv.value)), 2);
    Ok(())
}

#[testbed::test]
async fn a_request_without_a_server_ends_in_time() -> Result<()> {
    let unused_port = xtask::server::Ports::free(1)[0].client;
    let client = conclave_client::Client::connect([format!("127.0.0.1:{unused_port}")])?;
    let client = client.with_timeout(std::time::Duration::from_millis(300));
    let began = tokio::time::Instant::now();
    for outcome in [client.get("a").await.map(drop), client.put("a", "1").await.map(drop)] {
        let error = outcome.expect_err("no server is running");
        assert!(
            matches!(error, Error::Unavailable { .. }),
            "the error must say that the request had no effect: {error:?}"
        );
    }
    assert!(began.elapsed() < std::time::Duration::from_secs(3));
    Ok(())
}

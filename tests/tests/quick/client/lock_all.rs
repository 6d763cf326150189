//! Tests calls that acquire several locks at once, in one store and in several stores.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use conclave_client::{
    Client, LockError, Loss, MultiTxn, Mutex, Put, Token, Txn, lock_all, lock_all_within,
    try_lock_all,
};
use futures::future::try_join_all;
use testbed::eventually;
use tokio::time::timeout;

use crate::client::{
    servers::{PATIENCE, Servers, until_keys},
    stores::stores_of,
};

const TTL: Duration = Duration::from_secs(5);
const SOON: Duration = Duration::from_millis(300);

fn mutex(store: &Client, name: &'static str) -> Mutex {
    Mutex::new(store, name).ttl(TTL)
}

/// Waits until the stores have no lock and no lease.
async fn until_clean(stores: &[Client]) -> Result<()> {
    for store in stores {
        until_keys(store, "m/", 0).await?;
        eventually(async || Ok(store.leases().await?.is_empty())).await?;
    }
    Ok(())
}

/// Clients acquire subsets of four locks from three stores, in different orders. No lock may have
/// two holders at the same time, and every call must get its locks.
#[testbed::test]
async fn calls_that_share_locks_exclude_each_other_without_a_deadlock() -> Result<()> {
    let servers = Servers::one()?;
    let stores = stores_of(&servers).await?;
    let place = |number: usize| (stores[number % stores.len()].clone(), ["m/1", "m/2"][number / 3]);
    let locks: Vec<Mutex> = (0..4).map(place).map(|(store, name)| mutex(&store, name)).collect();
    let held: Arc<Vec<AtomicBool>> = Arc::new((0..4).map(|_| AtomicBool::new(false)).collect());
    let turns = [vec![0, 1], vec![1, 0], vec![2, 3, 0], vec![0, 3, 1], vec![3, 2, 1, 0], vec![2]];
    let working = turns.into_iter().map(|turn| {
        let (locks, held) = (locks.clone(), Arc::clone(&held));
        tokio::spawn(async move {
            let wanted: Vec<Mutex> = turn.iter().map(|number| locks[*number].clone()).collect();
            let mut last = vec![Token(0); turn.len()];
            for _ in 0..8 {
                // Also acquire single locks, which use the same queues.
                if let [alone] = &wanted[..] {
                    let guard = alone.lock().await?;
                    ensure!(!held[turn[0]].swap(true, SeqCst), "two holders");
                    held[turn[0]].store(false, SeqCst);
                    guard.unlock().await?;
                    continue;
                }
                let guard = lock_all(&wanted).await?;
                ensure!(guard.tokens().iter().zip(&last).all(|(now, last)| now > last));
                last = guard.tokens().to_vec();
                let are_free = turn.iter().all(|number| !held[*number].swap(true, SeqCst));
                ensure!(are_free, "two holders");
                tokio::task::yield_now().await;
                turn.iter().for_each(|number| held[*number].store(false, SeqCst));
                guard.unlock().await?;
            }
            Ok(())
        })
    });
    for done in timeout(2 * PATIENCE, try_join_all(working)).await.context("a deadlock")?? {
        done?;
    }
    until_clean(&stores).await
}

#[testbed::test]
async fn a_waiting_call_keeps_its_places_in_all_queues() -> Result<()> {
    let servers = Servers::one()?;
    let stores = stores_of(&servers).await?;
    let (a, b) = (mutex(&stores[0], "m/a"), mutex(&stores[stores.len() - 1], "m/b"));
    let first = a.lock().await?;
    let both = [b.clone(), a.clone(), b.clone()];
    let second = tokio::spawn(async move { lock_all(&both).await });
    until_keys(&stores[0], "m/a/", 2).await?;
    // No client holds `b`, but `try_lock` fails, because the waiting call is first in the queue of
    // `b`.
    ensure!(b.try_lock().await?.is_none());
    let third = tokio::spawn(async move { b.lock().await });
    until_keys(&stores[stores.len() - 1], "m/b/", 2).await?;
    first.unlock().await?;
    let second = timeout(PATIENCE, second).await???;
    let tokens = second.tokens();
    ensure!(tokens.len() == 3 && tokens[0] == tokens[2], "{tokens:?}");
    ensure!(!third.is_finished(), "the second client holds both locks");
    let token = tokens[0];
    second.unlock().await?;
    let third = timeout(PATIENCE, third).await???;
    ensure!(third.token() > token);
    Ok(third.unlock().await?)
}

#[testbed::test]
async fn all_locks_of_a_store_have_the_same_token() -> Result<()> {
    let servers = Servers::one()?;
    let stores = stores_of(&servers).await?;
    let all = |store| [mutex(store, "m/a"), mutex(store, "m/b")];
    let guard = lock_all(&stores.iter().flat_map(all).collect::<Vec<_>>()).await?;
    let tokens = guard.tokens();
    ensure!(tokens.len() == 2 * stores.len(), "{tokens:?}");
    ensure!(tokens.chunks(2).all(|of_store| of_store[0] == of_store[1]), "{tokens:?}");
    Ok(guard.unlock().await?)
}

#[testbed::test]
async fn a_call_that_gives_up_leaves_no_key_in_any_store() -> Result<()> {
    let servers = Servers::one()?;
    let stores = stores_of(&servers).await?;
    let all: Vec<Mutex> = stores.iter().map(|store| mutex(store, "m/a")).collect();
    let holder = all[all.len() - 1].lock().await?;
    ensure!(try_lock_all(&all).await?.is_none(), "one lock is not free");
    let timed_out = lock_all_within(&all, SOON).await;
    ensure!(matches!(timed_out, Err(LockError::TimedOut(_))), "{timed_out:?}");
    // Drop the future after different delays, so that the operation stops at different points.
    for microseconds in [1, 200, 500, 1_000, 2_000, 3_000, 5_000, 10_000, 20_000] {
        let _ = timeout(Duration::from_micros(microseconds), lock_all(&all)).await;
    }
    until_keys(&stores[stores.len() - 1], "m/", 1).await?;
    holder.unlock().await?;
    until_clean(&stores).await?;
    try_lock_all(&all).await?.context("all locks are free")?.unlock().await?;
    until_clean(&stores).await
}

#[testbed::test]
async fn all_locks_are_lost_with_the_first_lease() -> Result<()> {
    let servers = Servers::one()?;
    let stores = stores_of(&servers).await?;
    let all: Vec<Mutex> = stores.iter().map(|store| mutex(store, "m/a")).collect();
    let guard = lock_all(&all).await?;
    let write = |value: &'static str| {
        MultiTxn::new().part(&stores[0], Txn::new().then(Put::new("k", value))).while_held(&guard)
    };
    ensure!(guard.loss().is_none() && write("1").run().await?.succeeded);
    let last = &stores[stores.len() - 1];
    for lease in last.leases().await? {
        last.revoke(lease).await?;
    }
    ensure!(!write("2").run().await?.succeeded, "one of the locks is lost");
    let loss = timeout(PATIENCE, guard.lost()).await?;
    ensure!(matches!(loss, Loss::Gone | Loss::KeyDeleted), "{loss:?}");
    ensure!(guard.loss() == Some(loss));
    drop(guard);
    until_clean(&stores).await
}

#[testbed::test]
async fn a_call_with_too_many_locks_is_refused_and_leaves_nothing() -> Result<()> {
    let servers = Servers::one()?;
    let stores = stores_of(&servers).await?;
    let each = |count: usize| -> Vec<Mutex> {
        let of = |store| (0..count).map(move |number| Mutex::new(store, format!("m/{number}")));
        stores.iter().flat_map(of).collect()
    };
    lock_all(&each(64)).await?.unlock().await?;
    let refused = lock_all(&each(65)).await.err().context("65 locks in one store")?;
    ensure!(refused.to_string().contains("too many operations"), "{refused}");
    until_clean(&stores).await
}

/// Each server is killed once, so every store loses its leader.
#[testbed::test]
async fn the_holder_and_a_waiting_call_keep_their_places_while_servers_fail() -> Result<()> {
    let mut servers = Servers::three()?;
    let stores = stores_of(&servers).await?;
    let all: Vec<Mutex> =
        stores.iter().map(|store| Mutex::new(store, "m/a").ttl(2 * PATIENCE)).collect();
    let first = lock_all(&all).await?;
    let second = tokio::spawn(async move { lock_all(&all).await });
    until_keys(&stores[0], "m/a/", 2).await?;
    for server in 0..3 {
        servers.bounce(server)?;
        for store in &stores {
            eventually(async || Ok(store.put("k", "0").await.is_ok())).await?;
        }
        ensure!(!second.is_finished(), "the first call holds the locks");
    }
    let still_held = || MultiTxn::new().while_held(&first).run();
    eventually(async || Ok(still_held().await.is_ok_and(|answer| answer.succeeded))).await?;
    let tokens = first.tokens().to_vec();
    first.unlock().await?;
    let second = timeout(PATIENCE, second).await???;
    ensure!(second.tokens().iter().zip(&tokens).all(|(now, before)| now > before));
    second.unlock().await?;
    until_clean(&stores).await
}

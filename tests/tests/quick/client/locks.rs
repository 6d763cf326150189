//! Tests locks with the Rust client: exclusion, order, fencing tokens and cleanup.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use conclave_api::v3lockpb::{LockRequest, UnlockRequest, lock_client::LockClient};
use conclave_client::{
    Client, GuardError, LockError, Loss, Mutex, Put, REENTRIES_MAX, RwLock, Semaphore, Stm,
    StmError, Token, Txn,
};
use futures::future::try_join_all;
use tokio::time::{sleep, timeout};

use crate::client::servers::{PATIENCE, Servers, keys_below, until_keys};

const TTL: Duration = Duration::from_secs(5);
const SOON: Duration = Duration::from_millis(300);

#[testbed::test]
async fn clients_get_the_lock_in_order_with_increasing_tokens() -> Result<()> {
    let servers = Servers::one()?;
    let client = servers.client()?;
    let mutex = Mutex::new(&client, "m").ttl(TTL);
    let holders = Arc::new(AtomicU32::new(0));
    let order = Arc::new(std::sync::Mutex::new(Vec::<(usize, Token)>::new()));
    let first = mutex.lock().await?;
    let mut waiting = Vec::new();
    for number in 0..8 {
        let (mutex, holders, order) = (mutex.clone(), Arc::clone(&holders), Arc::clone(&order));
        waiting.push(tokio::spawn(async move {
            let guard = mutex.lock().await?;
            ensure!(holders.fetch_add(1, Ordering::SeqCst) == 0, "two clients hold the lock");
            order.lock().expect("no task panicked").push((number, guard.token()));
            sleep(Duration::from_millis(10)).await;
            holders.fetch_sub(1, Ordering::SeqCst);
            Ok(guard.unlock().await?)
        }));
        // Start the next client only after this client is in the queue.
        until_keys(&client, "m/", number + 2).await?;
    }
    first.unlock().await?;
    for done in timeout(PATIENCE, try_join_all(waiting)).await?? {
        done?;
    }
    let order = order.lock().expect("no task panicked").clone();
    assert_eq!(
        order.iter().map(|(number, _)| *number).collect::<Vec<_>>(),
        [0, 1, 2, 3, 4, 5, 6, 7]
    );
    ensure!(order.windows(2).all(|pair| pair[0].1 < pair[1].1), "tokens grow: {order:?}");
    ensure!(keys_below(&client, "m/").await?.is_empty(), "no key is left");
    Ok(())
}

#[testbed::test]
async fn a_cancelled_wait_leaves_no_key() -> Result<()> {
    let servers = Servers::one()?;
    let client = servers.client()?;
    let mutex = Mutex::new(&client, "m").ttl(TTL);
    let guard = mutex.lock().await?;
    let timed_out = mutex.lock_within(SOON).await;
    ensure!(matches!(timed_out, Err(LockError::TimedOut(_))), "{timed_out:?}");
    ensure!(mutex.try_lock().await?.is_none(), "the lock is held");
    let waiter = tokio::spawn({
        let mutex = mutex.clone();
        async move { mutex.lock().await.map(drop) }
    });
    until_keys(&client, "m/", 2).await?;
    waiter.abort();
    until_keys(&client, "m/", 1).await?;
    // The timeout drops the future of `lock` at different points of the operation.
    for microseconds in [1, 200, 500, 1_000, 1_500, 2_000, 3_000, 5_000, 10_000] {
        let _ = timeout(Duration::from_micros(microseconds), mutex.lock()).await;
    }
    until_keys(&client, "m/", 1).await?;
    drop(guard);
    until_keys(&client, "m/", 0).await?;
    testbed::eventually(async || Ok(client.leases().await?.is_empty())).await
}

#[testbed::test]
async fn a_holder_that_lost_the_lock_cannot_write() -> Result<()> {
    let servers = Servers::one()?;
    let (client, other) = (servers.client()?, servers.client()?);
    let guard = Mutex::new(&client, "m").ttl(TTL).lock().await?;
    let answer = guard.txn(Txn::new().then(Put::new("a", "1"))).await?;
    ensure!(answer.succeeded && answer.answers.len() == 1, "{answer:?}");
    let count = async |tx: &mut Stm| {
        tx.put("a", "2");
        Ok(())
    };
    client.stm().while_held(&guard).run(count).await?;
    // Another client revokes the lease without the holder's knowledge.
    other.revoke(guard.lease()).await?;
    let next = timeout(PATIENCE, Mutex::new(&other, "m").ttl(TTL).lock()).await??;
    ensure!(next.token() > guard.token(), "{} after {}", next.token(), guard.token());
    let late = client.stm().while_held(&guard).run(count).await;
    ensure!(matches!(late, Err(StmError::NotHeld)), "{late:?}");
    let late = guard.txn(Txn::new().then(Put::new("a", "3"))).await;
    ensure!(matches!(late, Err(GuardError::Lost(_))), "{late:?}");
    assert_eq!(client.get("a").await?.context("the key exists")?.value, "2");
    // The holder learns that it has lost the lock, even if it sends no request.
    ensure!(
        timeout(PATIENCE, guard.lost()).await? != Loss::NotRenewed,
        "the server reports the loss"
    );
    next.unlock().await?;
    Ok(())
}

#[testbed::test]
async fn deleting_the_key_of_a_lock_ends_the_lock() -> Result<()> {
    let servers = Servers::one()?;
    let client = servers.client()?;
    let guard = Mutex::new(&client, "m").ttl(Duration::from_secs(600)).lock().await?;
    client.delete(guard.key().clone()).await?;
    assert_eq!(timeout(PATIENCE, guard.lost()).await?, Loss::KeyDeleted);
    Ok(())
}

/// As in etcd, any client can unlock any key through the lock service. The next client in the queue
/// then gets the lock. The previous holder learns about the loss and can no longer write.
#[testbed::test]
async fn a_holder_learns_that_another_client_unlocked_its_key() -> Result<()> {
    let servers = Servers::one()?;
    let (client, other) = (servers.client()?, servers.client()?);
    let guard = Mutex::new(&client, "m").ttl(Duration::from_secs(600)).lock().await?;
    let third = tokio::spawn(async move { Mutex::new(&other, "m").ttl(TTL).lock().await });
    until_keys(&client, "m/", 2).await?;
    LockClient::new(servers.way(0)?).unlock(UnlockRequest { key: guard.key().clone() }).await?;
    let third = timeout(PATIENCE, third).await???;
    ensure!(third.token() > guard.token(), "{} after {}", third.token(), guard.token());
    assert_eq!(timeout(PATIENCE, guard.lost()).await?, Loss::KeyDeleted);
    let late = guard.txn(Txn::new().then(Put::new("a", "late"))).await;
    ensure!(matches!(late, Err(GuardError::Lost(Loss::KeyDeleted))), "{late:?}");
    // The previous holder unlocks. This call must not release the lock of the next holder.
    guard.unlock().await?;
    assert_eq!(keys_below(&client, "m/").await?.len(), 1);
    third.txn(Txn::new().then(Put::new("a", "1"))).await?;
    third.unlock().await?;
    Ok(())
}

#[testbed::test]
async fn a_waiter_without_its_lease_gets_an_error_and_not_the_lock() -> Result<()> {
    let servers = Servers::one()?;
    let client = servers.client()?;
    let mutex = Mutex::new(&client, "m").ttl(TTL);
    let guard = mutex.lock().await?;
    let waiter = tokio::spawn({
        let mutex = mutex.clone();
        async move { mutex.lock().await }
    });
    until_keys(&client, "m/", 2).await?;
    let waiting = client.leases().await?.into_iter().find(|lease| *lease != guard.lease());
    client.revoke(waiting.context("the waiter has a lease")?).await?;
    guard.unlock().await?;
    let outcome = timeout(PATIENCE, waiter).await??;
    ensure!(matches!(outcome, Err(LockError::Lost(_))), "{outcome:?}");
    Ok(())
}

#[testbed::test]
async fn a_holder_can_reenter_its_lock_a_limited_number_of_times() -> Result<()> {
    let servers = Servers::one()?;
    let client = servers.client()?;
    let mutex = Mutex::new(&client, "m").ttl(TTL);
    let guard = mutex.lock().await?;
    let mut again = (0..REENTRIES_MAX).map(|_| guard.reenter()).collect::<Result<Vec<_>, _>>()?;
    ensure!(guard.reenter().is_err(), "the number of re-entries is limited");
    again.pop().context("there are re-entered guards")?.unlock().await?;
    again.push(guard.reenter()?);
    guard.unlock().await?;
    for guard in again {
        assert_eq!(keys_below(&client, "m/").await?.len(), 1, "the lock is still held");
        guard.unlock().await?;
    }
    ensure!(keys_below(&client, "m/").await?.is_empty(), "no key is left");
    Ok(())
}

#[testbed::test]
async fn readers_share_the_lock_and_do_not_overtake_a_waiting_writer() -> Result<()> {
    let servers = Servers::one()?;
    let client = servers.client()?;
    let lock = RwLock::new(&client, "rw").ttl(TTL);
    let (one, two) =
        (lock.read().await?, lock.try_read().await?.context("two readers can hold the lock")?);
    ensure!(lock.try_write().await?.is_none(), "two readers hold the lock");
    let writer = tokio::spawn({
        let lock = lock.clone();
        async move { lock.write().await }
    });
    until_keys(&client, "rw/", 3).await?;
    ensure!(lock.try_read().await?.is_none(), "a writer waits");
    let reader = tokio::spawn({
        let lock = lock.clone();
        async move { lock.read().await }
    });
    until_keys(&client, "rw/", 4).await?;
    // The second reader unlocks first. The writer must notice that the other reader still holds the
    // lock.
    two.unlock().await?;
    sleep(SOON).await;
    ensure!(!writer.is_finished(), "a reader still holds the lock");
    one.unlock().await?;
    let writer = timeout(PATIENCE, writer).await???;
    sleep(SOON).await;
    ensure!(!reader.is_finished(), "a writer holds the lock");
    writer.unlock().await?;
    timeout(PATIENCE, reader).await???.unlock().await?;
    Ok(())
}

#[testbed::test]
async fn a_semaphore_never_gives_out_more_than_its_permits() -> Result<()> {
    let servers = Servers::one()?;
    let client = servers.client()?;
    let semaphore = Semaphore::new(&client, "s", 3).ttl(TTL);
    let mut held = Vec::new();
    for _ in 0..3 {
        held.push(semaphore.try_acquire().await?.context("there is room")?);
    }
    ensure!(semaphore.try_acquire().await?.is_none(), "there is no room");
    let waiter = tokio::spawn({
        let semaphore = semaphore.clone();
        async move { semaphore.acquire().await }
    });
    until_keys(&client, "s/", 4).await?;
    // The second of the three holders releases its permit.
    held.remove(1).unlock().await?;
    held.push(timeout(PATIENCE, waiter).await???);
    ensure!(semaphore.try_acquire().await?.is_none(), "there is no room");
    let other = Semaphore::new(&client, "s", 4).acquire().await;
    ensure!(matches!(other, Err(LockError::Capacity { .. })), "{other:?}");
    for guard in held {
        guard.unlock().await?;
    }
    Ok(())
}

#[testbed::test]
async fn a_cancelled_wait_for_a_reader_writer_lock_or_permit_leaves_no_key() -> Result<()> {
    let servers = Servers::one()?;
    let client = servers.client()?;
    let (lock, semaphore) =
        (RwLock::new(&client, "rw").ttl(TTL), Semaphore::new(&client, "s", 1).ttl(TTL));
    let (writer, permit) = (lock.write().await?, semaphore.acquire().await?);
    let given_up = [
        lock.read_within(SOON).await.map(drop),
        lock.write_within(SOON).await.map(drop),
        semaphore.acquire_within(SOON).await.map(drop),
    ];
    ensure!(
        given_up.iter().all(|wait| matches!(wait, Err(LockError::TimedOut(_)))),
        "{given_up:?}"
    );
    ensure!(timeout(SOON, lock.read()).await.is_err(), "a writer holds the lock");
    ensure!(timeout(SOON, semaphore.acquire()).await.is_err(), "there is one permit");
    until_keys(&client, "rw/", 1).await?;
    until_keys(&client, "s/", 1).await?;
    writer.unlock().await?;
    permit.unlock().await?;
    // Check that no client still holds these locks.
    lock.try_write().await?.context("the lock is free")?.unlock().await?;
    semaphore.try_acquire().await?.context("the lock is free")?.unlock().await?;
    Ok(())
}

/// Each client locks, reads a counter, writes the counter plus one, and unlocks. The clients are
/// split evenly between two connections.
#[testbed::test]
async fn no_update_is_lost_if_many_clients_use_the_lock() -> Result<()> {
    let servers = Servers::one()?;
    let clients = [servers.client()?, servers.client()?];
    let counting = (0..10).map(|number| {
        let client = clients[number % 2].clone();
        tokio::spawn(async move {
            for _ in 0..5 {
                let guard = Mutex::new(&client, "m").ttl(TTL).lock().await?;
                let count = client.get("count").await?.map_or(0, |kv| kv.value.len());
                // The key `count` stores the counter as the length of its value.
                guard.txn(Txn::new().then(Put::new("count", vec![b'x'; count + 1]))).await?;
                guard.unlock().await?;
            }
            Ok::<(), anyhow::Error>(())
        })
    });
    for done in timeout(PATIENCE, try_join_all(counting)).await?? {
        done?;
    }
    assert_eq!(clients[0].get("count").await?.context("counted")?.value.len(), 50);
    Ok(())
}

/// The lock service and the client use the same keys, so their locks exclude each other.
#[testbed::test]
async fn the_lock_service_and_the_client_exclude_each_other() -> Result<()> {
    let servers = Servers::one()?;
    let client = servers.client()?;
    let mut service = LockClient::new(servers.way(0)?);
    let mutex = Mutex::new(&client, "m").ttl(TTL);
    let theirs = service.lock(LockRequest { name: "m".into(), lease: 0 }).await?.into_inner();
    ensure!(mutex.try_lock().await?.is_none(), "the service's client holds it");
    let waiter = tokio::spawn({
        let mutex = mutex.clone();
        async move { mutex.lock().await }
    });
    until_keys(&client, "m/", 2).await?;
    service.unlock(UnlockRequest { key: theirs.key }).await?;
    let ours = timeout(PATIENCE, waiter).await???;
    let theirs = service.lock(LockRequest { name: "m".into(), lease: 0 });
    let (theirs, ours) = tokio::join!(theirs, async {
        until_keys(&client, "m/", 2).await?;
        sleep(SOON).await;
        let token = ours.token();
        ours.unlock().await?;
        Ok::<_, anyhow::Error>(token)
    });
    ensure!(!theirs?.into_inner().key.is_empty(), "the other client gets the lock");
    ensure!(ours? > Token(0), "a token");
    Ok(())
}

/// The test suspends the server to which the lock's holder is connected. Before another client gets
/// the lock, the holder must notice that it has lost the lock.
#[testbed::test]
async fn a_holder_knows_of_the_loss_before_another_client_gets_the_lock() -> Result<()> {
    let servers = Servers::three()?;
    let cut_off = servers.impatient_client_of(0)?;
    let rest = Client::connect(servers.cluster.endpoints().split_off(1))?;
    let guard = Mutex::new(&cut_off, "m").ttl(TTL).lock().await?;
    let (is_lost, lost) = (Arc::new(AtomicU32::new(0)), guard.lost());
    let watching = tokio::spawn({
        let is_lost = Arc::clone(&is_lost);
        async move {
            let loss = lost.await;
            is_lost.store(1, Ordering::SeqCst);
            loss
        }
    });
    let next = tokio::spawn(async move { Mutex::new(&rest, "m").ttl(TTL).lock().await });
    until_keys(&servers.client_of(1)?, "m/", 2).await?;
    servers.cluster.servers()[0].pause()?;
    let next = timeout(PATIENCE * 2, next).await;
    let was_lost = is_lost.load(Ordering::SeqCst);
    servers.cluster.servers()[0].resume()?;
    let next = next???;
    ensure!(was_lost == 1, "another client got the lock before its holder knew of the loss");
    assert_eq!(watching.await?, Loss::NotRenewed);
    ensure!(next.token() > guard.token(), "{} after {}", next.token(), guard.token());
    let late = guard.txn(Txn::new().then(Put::new("a", "late"))).await;
    ensure!(matches!(late, Err(GuardError::Lost(Loss::NotRenewed))), "{late:?}");
    Ok(())
}

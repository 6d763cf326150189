//! Tests locks and elections whose names are also the prefix of data, such as `m/17`.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use conclave_client::{
    Client, Election, Loss, Mutex, Put, RwLock, Semaphore, lock_all, try_lock_all,
};
use tokio::time::{sleep, timeout};

use crate::client::servers::{PATIENCE, Servers, until_keys};

const SOON: Duration = Duration::from_millis(300);

/// Puts three keys whose names look like those of a lock.
async fn put_data(client: &Client) -> Result<()> {
    for key in ["m/17", "m/db", "m/w-1"] {
        client.put(key, "data").await?;
    }
    Ok(())
}

#[testbed::test]
async fn data_blocks_no_kind_of_lock() -> Result<()> {
    let servers = Servers::one()?;
    let client = servers.client()?;
    put_data(&client).await?;
    let mutexes = [Mutex::new(&client, "m"), Mutex::new(&client, "other")];
    let shared = RwLock::new(&client, "m");
    let semaphore = Semaphore::new(&client, "m", 1);
    mutexes[0].lock_within(PATIENCE).await?.unlock().await?;
    mutexes[0].try_lock().await?.context("the mutex")?.unlock().await?;
    shared.read_within(PATIENCE).await?.unlock().await?;
    shared.try_read().await?.context("a reader")?.unlock().await?;
    shared.write_within(PATIENCE).await?.unlock().await?;
    semaphore.acquire_within(PATIENCE).await?.unlock().await?;
    semaphore.try_acquire().await?.context("a permit")?.unlock().await?;
    timeout(PATIENCE, lock_all(&mutexes)).await??.unlock().await?;
    try_lock_all(&mutexes).await?.context("both mutexes")?.unlock().await?;
    until_keys(&client, "m/", 3).await
}

#[testbed::test]
async fn a_waiter_behind_data_waits_for_the_holder_before_the_data() -> Result<()> {
    let servers = Servers::one()?;
    let client = servers.client()?;
    let mutex = Mutex::new(&client, "m");
    let holder = mutex.lock().await?;
    for number in 0..200 {
        client.put(format!("m/{number}"), "data").await?;
    }
    ensure!(mutex.try_lock().await?.is_none(), "two clients hold the lock");
    let mut waiter = Box::pin(mutex.lock());
    ensure!(timeout(SOON, &mut waiter).await.is_err(), "two clients hold the lock");
    holder.unlock().await?;
    timeout(PATIENCE, waiter).await??;
    Ok(())
}

#[testbed::test]
async fn a_free_lock_is_taken_at_once_while_new_data_arrives() -> Result<()> {
    let servers = Servers::one()?;
    let client = servers.client()?;
    let mutexes = [Mutex::new(&client, "m")];
    let writing = async {
        for number in 0_u32.. {
            client.put(format!("m/line-{number}"), "data").await?;
        }
        anyhow::Ok(())
    };
    let trying = async {
        mutexes[0].try_lock().await?.context("the mutex")?.unlock().await?;
        Ok(try_lock_all(&mutexes).await?.context("all mutexes")?.unlock().await?)
    };
    tokio::select! {
        failed = writing => failed,
        tried = trying => tried,
    }
}

#[testbed::test]
async fn a_key_that_loses_its_lease_leaves_the_queue() -> Result<()> {
    let servers = Servers::one()?;
    let client = servers.client()?;
    let mutex = Mutex::new(&client, "m");
    let holder = mutex.lock().await?;
    let mut waiter = Box::pin(mutex.lock());
    client.write(Put::new(holder.key().clone(), "note").keep_lease()).await?;
    ensure!(timeout(SOON, &mut waiter).await.is_err() && holder.loss().is_none());
    client.put(holder.key().clone(), "data").await?;
    assert_eq!(timeout(PATIENCE, holder.lost()).await?, Loss::KeyDeleted);
    timeout(PATIENCE, waiter).await??;
    Ok(())
}

#[testbed::test]
async fn data_never_leads() -> Result<()> {
    let servers = Servers::one()?;
    let client = servers.client()?;
    let election = Election::new(&client, "m");
    let mut observer = election.observe();
    ensure!(timeout(SOON, observer.next()).await.is_err());
    put_data(&client).await?;
    assert_eq!(election.leader().await?, None);
    ensure!(timeout(SOON, observer.next()).await.is_err(), "the observer reports data");

    let first = timeout(PATIENCE, election.campaign("first")).await??;
    assert_eq!(election.leader().await?.context("no leader")?.proclamation, "first");
    assert_eq!(timeout(PATIENCE, observer.next()).await??.proclamation, "first");
    client.put(first.key().clone(), "data").await?;
    sleep(SOON).await;
    ensure!(timeout(SOON, observer.next()).await.is_err(), "the observer reports data");
    let _second = timeout(PATIENCE, election.campaign("second")).await??;
    assert_eq!(timeout(PATIENCE, observer.next()).await??.proclamation, "second");
    Ok(())
}

//! The client's futures can run in a spawned task, even if they borrow from values that the task
//! owns. The compiler checks this, so the functions here never run.

use std::time::Duration;

use conclave_client::{
    Client, Election, Get, MultiTxn, Mutex, Put, RwLock, Semaphore, Txn, Watch, lock_all,
    try_lock_all,
};

type Outcome = Result<(), Box<dyn std::error::Error + Send + Sync>>;

fn spawnable(_: impl Future<Output = Outcome> + Send + 'static) {}

async fn software_transaction(client: &Client, name: &str) -> Outcome {
    let count = client.stm().run_boxed(|mut tx| {
        Box::pin(async move {
            let count = tx.get(name.to_owned()).await?.map_or(0, |marks| marks.len());
            tx.put(name.to_owned(), "|".repeat(count + 1));
            Ok(count)
        })
    });
    count.await?;
    Ok(())
}

async fn keys(client: &Client, name: &str) -> Outcome {
    client.put(name.to_owned(), "1").await?;
    client.get(name.to_owned()).await?;
    client.read(Get::new(name.to_owned())).await?;
    client.write(Put::new(name.to_owned(), "2")).await?;
    client.txn(Txn::new().then(Put::new(name.to_owned(), "3"))).await?;
    client.delete(name.to_owned()).await?;
    Ok(())
}

async fn locks(client: &Client, name: &str) -> Outcome {
    let guard = Mutex::new(client, name.to_owned()).lock().await?;
    guard.txn(Txn::new().then(Put::new(name.to_owned(), "1"))).await?;
    guard.unlock().await?;
    let mutexes = [Mutex::new(client, name.to_owned()), Mutex::new(&client.session(), "other")];
    let guard = lock_all(&mutexes).await?;
    MultiTxn::new().part(client, Txn::new()).while_held(&guard).run().await?;
    try_lock_all(&mutexes).await?;
    RwLock::new(client, name.to_owned()).read().await?.unlock().await?;
    Semaphore::new(client, name.to_owned(), 2)
        .acquire_within(Duration::from_secs(1))
        .await?
        .unlock()
        .await?;
    let election = Election::new(client, name.to_owned());
    election.campaign(name.to_owned()).await?.resign().await?;
    election.observe().next().await?;
    Ok(())
}

async fn streams(client: &Client, name: &str) -> Outcome {
    let lease = client.lease(Duration::from_secs(10)).await?;
    lease.revoke().await?;
    client.watch(Watch::new(name.to_owned())).next().await?;
    Ok(())
}

#[test]
fn all_calls_can_run_in_a_task() {
    let _compiles = |client: Client, name: String| {
        spawnable(async move {
            software_transaction(&client, &name).await?;
            keys(&client, &name).await?;
            locks(&client, &name).await?;
            streams(&client, &name).await
        });
    };
}

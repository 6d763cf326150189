//! Moves money between two accounts that each have their own lock. The program acquires both locks
//! together. So it cannot cause a deadlock with a program that moves money in the other direction.
//!
//! `cargo run -p conclave-client --example lock_all [ENDPOINT …]`. The default endpoint is
//! 127.0.0.1:2379.

use std::{error::Error, time::Duration};

use conclave_client::{
    Client, Config, LockError, MultiTxn, Mutex, Put, Txn, lock_all, lock_all_within, try_lock_all,
};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let client = connect()?;
    let lock_of = |owner: &str| Mutex::new(&client, format!("locks/{owner}"));
    let guard = lock_all(&[lock_of("ann"), lock_of("bob")]).await?;
    println!("held with the tokens {:?}", guard.tokens());

    // Other clients cannot get either of the two locks. A waiting client has a key in the queue of
    // each lock. If the client stops waiting, these keys are removed.
    assert!(try_lock_all(&[lock_of("bob"), lock_of("ann")]).await?.is_none());
    let limit = Duration::from_millis(300);
    let refused = lock_all_within(&[lock_of("bob"), lock_of("eve")], limit).await;
    assert!(matches!(refused, Err(LockError::TimedOut(_))));

    // This transaction changes the accounts only while both locks are held.
    let transfer =
        Txn::new().then(Put::new("balances/ann", "70")).then(Put::new("balances/bob", "50"));
    let answer = MultiTxn::new().part(&client, transfer).while_held(&guard).run().await?;
    assert!(answer.succeeded);
    guard.unlock().await?;
    Ok(())
}

fn connect() -> Result<Client, Box<dyn Error>> {
    let endpoints: Vec<String> = std::env::args().skip(1).collect();
    let config =
        if endpoints.is_empty() { Config::of(["127.0.0.1:2379"]) } else { Config::of(endpoints) };
    Ok(Client::new(config)?)
}

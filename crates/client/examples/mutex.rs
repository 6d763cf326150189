//! A mutex: it has one holder at a time, and each holder gets a higher fencing token than the
//! holder before it. A waiting client has a key in the mutex's queue. If the client stops waiting,
//! this key is removed.
//!
//! `cargo run -p conclave-client --example mutex [ENDPOINT …]`. The default endpoint is
//! 127.0.0.1:2379.

use std::{error::Error, time::Duration};

use conclave_client::{Client, Config, LockError, Mutex, Put, Txn};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let client = connect()?;
    let mutex = Mutex::new(&client, "printer").ttl(Duration::from_secs(5));
    let first = mutex.lock().await?;
    println!("held with token {}", first.token());

    // The holder can lock the mutex again. This sends no request to the server.
    let again = first.reenter()?;
    again.unlock().await?;

    // Other clients cannot get the lock. If a client stops waiting, its key is removed from the
    // mutex's queue.
    assert!(mutex.try_lock().await?.is_none());
    let refused = mutex.lock_within(Duration::from_millis(300)).await;
    assert!(matches!(refused, Err(LockError::TimedOut(_))));

    // This transaction runs only while the lock is held.
    first.txn(Txn::new().then(Put::new("pages/1", "1"))).await?;
    let token = first.token();
    first.unlock().await?;

    let second = mutex.lock().await?;
    println!("then with token {}", second.token());
    assert!(second.token() > token);
    second.unlock().await?;
    Ok(())
}

fn connect() -> Result<Client, Box<dyn Error>> {
    let endpoints: Vec<String> = std::env::args().skip(1).collect();
    let config =
        if endpoints.is_empty() { Config::of(["127.0.0.1:2379"]) } else { Config::of(endpoints) };
    Ok(Client::new(config)?)
}

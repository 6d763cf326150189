//! An election: a candidate becomes the leader and publishes a value. An observer sees each new
//! leader and each new value.
//!
//! `cargo run -p conclave-client --example election [ENDPOINT …]`. The default endpoint is
//! 127.0.0.1:2379.

use std::{error::Error, time::Duration};

use conclave_client::{Client, Config, Election};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let client = connect()?;
    let election = Election::new(&client, "scheduler").ttl(Duration::from_secs(5));
    let mut observer = election.observe();

    let leadership = election.campaign("10.0.0.1").await?;
    println!("{:?} leads", observer.next().await?.proclamation);
    leadership.proclaim("10.0.0.1, ready").await?;
    println!("and says {:?}", observer.next().await?.proclamation);

    // Another candidate waits and becomes the next leader.
    let candidate = tokio::spawn({
        let election = election.clone();
        async move { election.campaign("10.0.0.2").await }
    });
    let first = leadership.token();
    leadership.resign().await?;
    let successor = candidate.await??;
    let leader = observer.next().await?;
    println!("then {:?} leads", leader.proclamation);
    assert_eq!(leader.token, successor.token());
    assert!(successor.token() > first);
    successor.resign().await?;
    Ok(())
}

fn connect() -> Result<Client, Box<dyn Error>> {
    let endpoints: Vec<String> = std::env::args().skip(1).collect();
    let config =
        if endpoints.is_empty() { Config::of(["127.0.0.1:2379"]) } else { Config::of(endpoints) };
    Ok(Client::new(config)?)
}

//! Tests the Rust client while endpoints fail.

use std::time::Duration;

use anyhow::{Result, ensure};
use conclave_client::{Client, Config, Error, RequestIds};
use futures::future::try_join_all;
use tokio::time::Instant;

use crate::client::servers::Servers;

/// Repeatedly puts one key for this duration. Returns the number of acknowledged puts.
async fn put_for(client: Client, key: &'static str, span: Duration) -> Result<i64> {
    let (began, mut count) = (Instant::now(), 0);
    while began.elapsed() < span {
        client.put(key, "x").await?;
        count += 1;
    }
    Ok(count)
}

/// Each applied put increases the key's version. Request ids prevent the server from applying a
/// repeated put twice. So the version must equal the number of acknowledged puts, even if answers
/// were lost.
#[testbed::test]
async fn every_put_is_applied_once_while_servers_are_killed() -> Result<()> {
    let mut servers = Servers::three()?;
    if !servers.is_conclave {
        println!("skipped: this server does not support request ids");
        return Ok(());
    }
    let config = Config { request_timeout: Duration::from_secs(30), ..servers.config() };
    let client = Client::new(config)?;
    let keys = ["a", "b", "c", "d", "e", "f", "g", "h"];
    let putting =
        keys.map(|key| tokio::spawn(put_for(client.clone(), key, Duration::from_secs(8))));
    for round in 0..3 {
        tokio::time::sleep(Duration::from_millis(1_500)).await;
        servers.bounce(round)?;
    }
    for (key, count) in keys.into_iter().zip(try_join_all(putting).await?) {
        let (count, kv) = (count?, client.get(key).await?);
        ensure!(
            kv.as_ref().is_some_and(|kv| kv.version == count),
            "{count} puts of {key}, found {kv:?}"
        );
        ensure!(count > 50, "only {count} puts: the test shows nothing");
    }
    Ok(())
}

#[testbed::test]
async fn reads_continue_while_a_server_is_suspended() -> Result<()> {
    let servers = Servers::three()?;
    let config = Config { attempt_timeout: Duration::from_millis(500), ..servers.config() };
    let clients = try_join_all((0..6).map(|_| async { Client::new(config.clone()) })).await?;
    clients[0].put("a", "1").await?;
    for client in &clients {
        client.get("a").await?;
    }
    servers.cluster.servers()[0].pause()?;
    let began = Instant::now();
    for client in &clients {
        ensure!(client.get("a").await?.is_some(), "the acknowledged put is visible");
    }
    let took = began.elapsed();
    servers.cluster.servers()[0].resume()?;
    ensure!(took < Duration::from_secs(15), "took {took:?}");
    Ok(())
}

/// A server without request ids could apply a repeated request twice. So if the result of a request
/// is unknown, the client returns an error instead of repeating the request.
#[testbed::test]
async fn without_request_ids_an_unknown_outcome_is_an_error() -> Result<()> {
    let servers = Servers::one()?;
    let config = Config { request_ids: RequestIds::Ignored, ..servers.config() };
    let client = Client::new(config)?.with_timeout(Duration::from_secs(2));
    client.put("a", "1").await?;
    servers.cluster.servers()[0].pause()?;
    let outcome = client.put("a", "2").await;
    servers.cluster.servers()[0].resume()?;
    ensure!(matches!(outcome, Err(Error::OutcomeUnknown { .. })), "{outcome:?}");
    Ok(())
}

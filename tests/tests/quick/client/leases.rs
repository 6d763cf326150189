//! Tests leases with the Rust client.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use conclave_client::{Client, EtcdError, LeaseId, Loss, Moment, Put};
use testbed::eventually;
use tokio::time::timeout;

use crate::client::servers::{PATIENCE, Servers};

#[testbed::test]
async fn a_lease_renews_itself_and_its_end_deletes_its_keys() -> Result<()> {
    let servers = Servers::one()?;
    let client = servers.client()?;
    let lease = client.lease(Duration::from_secs(2)).await?;
    client.write(Put::new("a", "1").with_lease(lease.id())).await?;
    let early = timeout(lease.ttl() * 2, lease.lost()).await;
    ensure!(early.is_err(), "lost although it was renewed: {early:?}");
    let status = client.lease_status(lease.id(), true).await?.context("the lease exists")?;
    ensure!(status.granted == lease.ttl() && status.keys.contains(&b"a"[..]), "{status:?}");
    ensure!(client.leases().await?.contains(&lease.id()), "the list contains the lease");
    let (id, lost) = (lease.id(), lease.lost());
    lease.revoke().await?;
    assert_eq!(lost.await, Loss::Released);
    assert_eq!(client.get("a").await?, None);
    assert_eq!(client.lease_status(id, false).await?, None);
    client.revoke(id).await?;
    let put =
        client.write(Put::new("a", "1").with_lease(id)).await.expect_err("the lease has ended");
    ensure!(put.is(EtcdError::LeaseNotFound), "{put}");
    Ok(())
}

#[testbed::test]
async fn the_holder_of_a_revoked_lease_is_notified() -> Result<()> {
    let servers = Servers::one()?;
    let client = servers.client()?;
    let lease = client.lease(Duration::from_secs(2)).await?;
    client.revoke(lease.id()).await?;
    assert_eq!(timeout(PATIENCE, lease.lost()).await?, Loss::Gone);
    assert_eq!(lease.loss(), Some(Loss::Gone));
    Ok(())
}

#[testbed::test]
async fn a_dropped_lease_is_revoked_and_an_abandoned_one_expires() -> Result<()> {
    let servers = Servers::one()?;
    let client = servers.client()?;
    let lease = client.lease(Duration::from_secs(600)).await?;
    let dropped = lease.id();
    drop(lease);
    eventually(async || Ok(client.lease_status(dropped, false).await?.is_none())).await?;

    let left = client.lease(Duration::from_secs(2)).await?.leave();
    ensure!(client.lease_status(left, false).await?.is_some(), "the abandoned lease still exists");
    eventually(async || Ok(client.lease_status(left, false).await?.is_none())).await?;

    // The timeout cancels the call `client.lease` while the request is in progress. The server may
    // grant the lease anyway. The lease then has no owner, so the client must revoke it.
    for microseconds in [1, 300, 600, 1_000, 2_000, 4_000] {
        let _ =
            timeout(Duration::from_micros(microseconds), client.lease(Duration::from_secs(600)))
                .await;
    }
    eventually(async || Ok(client.leases().await?.is_empty())).await
}

#[testbed::test]
async fn a_program_can_grant_and_renew_the_leases_of_others() -> Result<()> {
    let servers = Servers::one()?;
    let client = servers.client()?;
    let (short, long, missing) = (LeaseId(7), LeaseId(8), LeaseId(9));
    let ttl = client.grant(short, Duration::from_secs(2)).await?;
    ensure!(client.grant(long, Duration::from_secs(600)).await? == Duration::from_secs(600));
    let again = client.grant(short, ttl).await.expect_err("the id is in use");
    ensure!(again.is(EtcdError::LeaseExist), "{again}");
    let renewed = client.renew(&[long, missing, short]).await?;
    assert_eq!(renewed, [Some(Duration::from_secs(600)), None, Some(ttl)]);
    // No client renews the short lease any more.
    eventually(async || Ok(client.leases().await? == [long])).await?;
    assert_eq!(client.renew(&[short]).await?, [None]);
    Ok(())
}

/// The lease's holder loses its connection. The holder must report the loss of the lease before the
/// servers end the lease.
#[testbed::test]
async fn a_disconnected_holder_knows_of_the_loss_before_the_servers() -> Result<()> {
    let servers = Servers::three()?;
    let leader_side = servers.client()?;
    // The lease's holder knows only one server. The test suspends this server, so the holder is
    // disconnected. The other servers continue.
    let lease = servers.impatient_client_of(0)?.lease(Duration::from_secs(4)).await?;
    leader_side.write(Put::new("a", "1").with_lease(lease.id())).await?;
    // Connect to the other servers in advance. The servers delete the key soon after the holder
    // reports the loss, and the test must read the key between these two events.
    let rest = Client::connect(servers.cluster.endpoints().split_off(1))?;
    ensure!(rest.get("a").await?.is_some(), "the key is missing");
    tokio::time::sleep(Duration::from_secs(3)).await;
    servers.cluster.servers()[0].pause()?;
    let loss = timeout(PATIENCE, lease.lost()).await;
    let known = Moment::now();
    let there = rest.with_timeout(PATIENCE).get("a").await;
    servers.cluster.servers()[0].resume()?;
    assert_eq!(loss?, Loss::NotRenewed);
    ensure!(known >= lease.deadline(), "lost at {known}, before {}", lease.deadline());
    ensure!(there?.is_some(), "the server ended the lease before its holder knew");
    Ok(())
}

//! Tests the consistency level that a client chooses for its reads.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use conclave_client::Consistency;
use testbed::eventually;

use crate::client::servers::Servers;

/// A session reads its own writes at every member, even if a write went to another member.
#[testbed::test]
async fn a_session_reads_its_own_writes_at_every_member() -> Result<()> {
    let servers = Servers::three()?;
    let members = [servers.client_of(0)?, servers.client_of(1)?, servers.client_of(2)?];
    for number in 0..60 {
        let writer = &members[number % 3];
        writer.put("k", number.to_string()).await?;
        let session =
            members[(number + 1) % 3].with_consistency(Consistency::Session(writer.seen()));
        let found = session.get("k").await?.context("the key exists")?;
        ensure!(found.value == number.to_string(), "{found:?} after write {number}");
    }
    Ok(())
}

/// A member without a majority still answers stale reads. It also answers session reads, unless the
/// session has seen a newer revision than the member has.
#[testbed::test]
async fn weaker_reads_need_no_leader() -> Result<()> {
    let servers = Servers::three()?;
    let alone = servers.impatient_client_of(0)?;
    alone.put("k", "1").await?;
    let session = alone.session();
    ensure!(session.get("k").await?.is_some());
    for other in &servers.cluster.servers()[1..] {
        other.pause()?;
    }
    // A leader without a majority still answers linearizable reads for a moment. So wait until such
    // a read fails.
    eventually(async || Ok(alone.get("k").await.is_err())).await?;
    let read = async |level| alone.with_consistency(level).get("k").await;
    let (of_session, stale) = (session.get("k").await, read(Consistency::Stale).await);
    let bounded = read(Consistency::Bounded(Duration::from_millis(1))).await;
    for other in &servers.cluster.servers()[1..] {
        other.resume()?;
    }
    ensure!(stale?.is_some() && bounded.is_err());
    ensure!(of_session.is_ok() || !servers.is_conclave, "{of_session:?}");
    Ok(())
}

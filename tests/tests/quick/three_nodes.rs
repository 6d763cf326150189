//! Shows that the whole product works: three processes with TLS, users and a named store lose their
//! leader under load. `cargo xtask cluster` runs the scenarios with all other faults.

use std::time::Duration;

use anyhow::Result;
use conclave_tests::load::Load;
use conclave_tests::trial::{Setup, Trial};
use xtask::engine::Engine;

const CLIENTS: u32 = 6;
/// Maximum time for one write, even on a busy machine.
const LIMIT: Duration = Duration::from_secs(60);

/// Waits until each store has acknowledged some more writes.
async fn write(load: &Load) -> Result<()> {
    for _ in 0..20 {
        load.next_write(LIMIT).await?;
    }
    Ok(())
}

async fn kill_the_leader(engine: Engine) -> Result<()> {
    let setup = Setup { nodes: Some(3), engine: Some(engine), ..Setup::default() };
    let mut trial = Trial::start(&setup).await?;
    let load = trial.load(CLIENTS, 1)?;
    write(&load).await?;
    let leader = trial.leader().await?;
    trial.cluster.servers_mut()[leader].kill()?;
    write(&load).await?;
    trial.restart_ended()?;
    write(&load).await?;
    // The history must be linearizable, and all three members must have the same data.
    trial.check(load).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_leader_loses_no_write_on_raft() -> Result<()> {
    kill_the_leader(Engine::Raft).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_leader_loses_no_write_on_multi_paxos() -> Result<()> {
    kill_the_leader(Engine::Paxos).await
}

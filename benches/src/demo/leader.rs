//! Kills the leader of a cluster with three nodes, while clients write.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use conclave_api::etcdserverpb::{StatusRequest, StatusResponse};
use indicatif::{ProgressBar, ProgressStyle};
use xtask::engine::Engine;

use super::ledger::{Ledger, write};
use crate::connection::{Call, Connection};
use crate::subject::Subject;

const WRITERS: usize = 16;
const BEFORE_KILL: Duration = Duration::from_secs(5);
const AFTER_KILL: Duration = Duration::from_secs(8);
/// Maximum time for a restarted node to catch up.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(15);
const TICK: Duration = Duration::from_millis(100);

/// Runs the demonstration with the program `conclave`.
///
/// # Errors
/// Fails if a server stops unexpectedly, or if an acknowledged write is missing. The error message
/// contains the first missing write.
pub async fn run(program: PathBuf, engine: Engine) -> Result<()> {
    println!("Three nodes start in a temporary folder, on {}.", engine.name());
    let mut running = Subject::conclave(program, engine).start()?;
    let endpoints = running.cluster.endpoints();
    println!("They serve: {}", endpoints.join(", "));

    let ledger = Ledger::new("default");
    let writers: Vec<_> = (0..WRITERS)
        .map(|index| tokio::spawn(write(index, endpoints.clone(), Arc::clone(&ledger))))
        .collect();

    let bar = ProgressBar::new((BEFORE_KILL + AFTER_KILL).as_millis() as u64);
    bar.set_style(ProgressStyle::with_template("{bar:40} {msg}")?);
    let started = Instant::now();
    watch(&bar, &ledger, started, BEFORE_KILL, "all three nodes").await;

    let leader = leader(&endpoints).await?;
    let victim = &mut running.cluster.servers_mut()[leader];
    let name = victim.name().to_owned();
    let acknowledged_before = ledger.count();
    let killed_at = Instant::now();
    victim.kill()?;
    ledger.note_kill();
    bar.println(format!(
        "kill -9 of the leader, {name}, after {acknowledged_before} acknowledged writes"
    ));
    watch(&bar, &ledger, started, BEFORE_KILL + AFTER_KILL, "two of three nodes").await;
    ledger.stop();
    for writer in writers {
        writer.await?;
    }
    bar.finish_and_clear();

    let resumed =
        ledger.first_after_kill().context("no write was acknowledged after the leader's death")?;
    println!(
        "The first new write was acknowledged {:.2} s after the kill.",
        (resumed - killed_at).as_secs_f64()
    );
    let count = ledger.count();
    println!(
        "{count} writes were acknowledged, {} of them by two nodes.",
        count - acknowledged_before
    );

    running.cluster.servers_mut()[leader].restart()?;
    running.cluster.wait_ready(CATCH_UP_LIMIT).with_context(|| format!("{name} restarts"))?;
    println!("{name} serves again. Now every node must return every acknowledged write.");
    for server in running.cluster.servers() {
        ledger.check(&server.endpoint()).await?;
        println!("  {}: all {count} found", server.name());
    }
    running.stop().await?;
    println!("No acknowledged write is lost.");
    Ok(())
}

/// Shows the progress until the time `started + until`.
async fn watch(bar: &ProgressBar, ledger: &Ledger, started: Instant, until: Duration, label: &str) {
    let mut last = (started.elapsed(), ledger.count());
    while started.elapsed() < until {
        tokio::time::sleep(TICK).await;
        let now = (started.elapsed(), ledger.count());
        let rate = (now.1 - last.1) as f64 / (now.0 - last.0).as_secs_f64();
        bar.set_position(now.0.as_millis() as u64);
        bar.set_message(format!("{label}: {} writes acknowledged, {rate:.0}/s", now.1));
        last = now;
    }
}

/// The index of the leader's node.
async fn leader(endpoints: &[String]) -> Result<usize> {
    let mut members = Vec::new();
    let mut leader = 0;
    for endpoint in endpoints {
        let status: StatusResponse =
            Connection::open(endpoint).await?.ask(Call::Status, &StatusRequest {}).await?;
        members.push(status.header.context("a status without a header")?.member_id);
        leader = status.leader;
    }
    members.iter().position(|member| *member == leader).context("no node leads")
}

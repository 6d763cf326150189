//! Measures the memory usage and the restart time of a large store. The memory usage is measured
//! after all keys are written, and again after the restart.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::process;
use crate::subject::{Running, Subject};

/// Pause before the second measurement of the memory. The pause lets background work finish, such
/// as checkpoints and garbage collection.
const PAUSE: Duration = Duration::from_secs(10);

/// Writes the given number of keys to each [`Subject`] in turn, and prints the subject's memory
/// usage.
///
/// # Errors
/// A server fails.
pub async fn run(subjects: &[Subject], keys: u64) -> Result<()> {
    println!("{:<10}{:>10}{:>10}  resident MiB of each node", "subject", "keys", "seconds");
    for subject in subjects {
        let mut running = subject.start()?;
        let started = Instant::now();
        running.fill(keys, &Arc::default()).await?;
        show(subject.name, keys, started.elapsed(), &running, "filled")?;
        tokio::time::sleep(PAUSE).await;
        show(subject.name, keys, PAUSE, &running, "settled")?;
        let took = running.restart()?;
        show(subject.name, keys, took, &running, "killed, restarted, serving")?;
        running.stop().await?;
    }
    Ok(())
}

fn show(name: &str, keys: u64, took: Duration, running: &Running, what: &str) -> Result<()> {
    let resident = process::resident_bytes(&running.pids())?;
    let each: Vec<String> =
        resident.iter().map(|bytes| format!("{:.0}", *bytes as f64 / f64::from(1 << 20))).collect();
    let sum = resident.iter().sum::<u64>() as f64 / f64::from(1 << 20);
    println!(
        "{name:<10}{keys:>10}{:>10.1}  {} = {sum:.0}  {what}",
        took.as_secs_f64(),
        each.join(" + ")
    );
    Ok(())
}

//! Fills, compacts, restarts, moves, saves and rewinds a large store beside small tenants.

mod clients;
mod gauge;
mod steps;

use std::cell::RefCell;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tokio::time::{sleep, timeout};

use self::gauge::{Gauge, POLL};
use self::steps::{Operator, Step};
use super::objects::POD_BYTES;
use super::positive;
use super::tally::Counts;
use crate::subject::Subject;

/// A store has three replicas, and a move needs one more node.
const NODES: usize = 4;
const MEMORY_BYTES: u64 = 2 << 30;
/// The disk space for each GB of values. During the rewind, the disk has three old and three new
/// replicas, the archive, and the temporary files of the command.
const DISK_FACTOR: f64 = 9.0;
/// The disk space for the logs and the small tenants.
const DISK_BASE_GB: f64 = 2.0;
/// A step fails after this time, plus as much for each GB.
const STEP_LIMIT: Duration = Duration::from_secs(300);

/// The parameters of the benchmark, from the command line.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "With `--only upkeep`")]
pub struct Upkeep {
    /// Sizes of the large store's values in GB. Each size is one run.
    #[arg(long, value_delimiter = ',', default_values_t = [1.5, 15.0], value_parser = positive)]
    store_gb: Vec<f64>,
    /// Number of small tenants beside the large store.
    #[arg(long, default_value_t = 20)]
    small_tenants: u16,
}

impl Upkeep {
    /// Runs all steps with each size, and prints a row for each step.
    ///
    /// # Errors
    /// The disk is too small, a step fails, a node exceeds its memory limit, or a client has an
    /// error other than at the switch of its store's rewind.
    pub async fn run(&self, subjects: &[Subject]) -> Result<()> {
        let subjects: Vec<_> = subjects.iter().filter(|it| !it.is_etcd()).collect();
        ensure!(!subjects.is_empty(), "--only upkeep measures only Conclave: remove --subject");
        ensure!(subjects.iter().all(|it| !it.tls), "--only upkeep has no TLS: remove --tls");
        let parent = xtask::workspace::target().join("bench");
        std::fs::create_dir_all(&parent)?;
        check_disk(&parent, self.store_gb.iter().copied().fold(0.0, f64::max))?;
        let mut faults = 0;
        for subject in subjects {
            println!(
                "\n| {}, GB | step | seconds | peak of a node MB | peak of the command MB \
                 | disk GB | neighbours' errors | their longest wait ms \
                 | large store's errors (at the switch) | its longest wait ms | progress |\n{}|",
                subject.name,
                "|---".repeat(11)
            );
            for &gb in &self.store_gb {
                let dir = tempfile::Builder::new().prefix("upkeep").tempdir_in(&parent)?;
                let pods = (gb * 1e9) as u64 / POD_BYTES as u64;
                let mut operator =
                    Operator::start(subject, dir, pods, self.small_tenants.into()).await?;
                for step in Step::ALL {
                    faults += usize::from(!measure(&mut operator, step, gb).await?);
                }
            }
        }
        ensure!(faults == 0, "{faults} of the steps had a fault: see the lines above");
        Ok(())
    }
}

fn check_disk(dir: &Path, gb: f64) -> Result<()> {
    let disk = rustix::fs::statvfs(dir)?;
    let free = (disk.f_bavail * disk.f_frsize) as f64 / 1e9;
    let needed = DISK_BASE_GB + gb * DISK_FACTOR;
    let fits = ((free - DISK_BASE_GB).max(0.0) / DISK_FACTOR * 10.0).floor() / 10.0;
    let dir = dir.display();
    let text = format!("a store of {gb} GB needs {needed:.0} GB in {dir}, and {free:.0} are free");
    ensure!(needed <= free, "{text}: free some space, or give at most --store-gb {fits}");
    eprintln!("{text}");
    Ok(())
}

/// Returns false after a fault that does not prevent the next steps.
async fn measure(operator: &mut Operator, step: Step, gb: f64) -> Result<bool> {
    let name = format!("{step:?}").to_lowercase();
    let dirs = vec![operator.running.dir().to_owned(), operator.dir.path().to_owned()];
    let (gauge, began) = (RefCell::new(Gauge::new(operator.running.pids(), dirs)), Instant::now());
    let sampling = async {
        loop {
            sleep(POLL).await;
            gauge.borrow_mut().sample();
        }
    };
    let done = tokio::select! {
        done = timeout(STEP_LIMIT.mul_f64(1.0 + gb), operator.run(step, &gauge)) => done,
        never = sampling => never,
    };
    let (took, gauge) = (began.elapsed(), gauge.into_inner());
    let progress = gauge.progress(took);
    let [large, small] = operator.clients.take().await;
    println!(
        "| {gb} | {name} | {:.1} | {} | {} | {:.1} | {} | {:.0} | {} ({}) | {:.0} | {progress} |",
        took.as_secs_f64(),
        gauge.node_bytes / 1_000_000,
        gauge.command_bytes / 1_000_000,
        gauge.disk_bytes as f64 / 1e9,
        small.errors,
        small.updates.summary_ms()[2],
        large.errors,
        large.switch_errors,
        large.updates.summary_ms()[2],
    );
    let verdict = judge(&large, &small, gauge.node_bytes);
    let is_good = verdict.inspect_err(|fault| eprintln!("fault in {name}: {fault}")).is_ok();
    operator.running.cluster.check_alive()?;
    done.context("the step does not end").and_then(|done| done).context(name)?;
    Ok(is_good)
}

fn judge(large: &Counts, small: &Counts, node_bytes: u64) -> Result<()> {
    for (counts, allowed) in [(small, 0), (large, large.switch_errors)] {
        let Counts { errors, first_error, lost_leases, .. } = counts;
        ensure!(*errors <= allowed, "{}", first_error.as_deref().unwrap_or_default());
        ensure!(lost_leases.is_empty(), "these stores have lost their leases: {lost_leases:?}");
    }
    ensure!(node_bytes <= MEMORY_BYTES, "a node has exceeded its memory limit");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_large_store_may_have_errors_and_only_at_the_switch() {
        let counts = |errors, switch_errors| Counts { errors, switch_errors, ..Counts::default() };
        let (none, lost) = (counts(0, 0), Counts { lost_leases: [1].into(), ..counts(0, 0) });
        assert!(judge(&counts(2, 2), &none, MEMORY_BYTES).is_ok());
        assert!(judge(&counts(3, 2), &none, 0).is_err());
        assert!(judge(&none, &counts(1, 1), 0).is_err());
        assert!(judge(&none, &lost, 0).is_err());
        assert!(judge(&none, &none, MEMORY_BYTES + 1).is_err());
    }

    #[test]
    fn a_store_that_does_not_fit_is_refused_with_the_size_that_fits() {
        let error = check_disk(Path::new("."), 1e12).unwrap_err().to_string();
        assert!(error.contains("give at most --store-gb "), "{error}");
    }
}

//! Measures writes while the data grows: the rate over time, the longest pause, and the bytes
//! written to disk.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use conclave_consensus::Random;
use xtask::workspace;

use crate::chart::{self, Line};
use crate::connection::{Call, Connection, Framed};
use crate::process::{self, Sample};
use crate::subject::{Running, Subject};
use crate::workload::{put, random_of};

/// Approximate number of clients per connection.
const CLIENTS_A_CONNECTION: usize = 32;
/// Number of parts into which the report divides the run. The report compares the first part with
/// the last part.
const TENTHS: u64 = 10;
/// Length of the intervals for which the chart shows the rate of writes.
const SPAN: Duration = Duration::from_millis(500);
/// Maximum number of consecutive errors before a client gives up.
const ERRORS_IN_A_ROW_MAX: u32 = 100;
/// Pause of a client after an error.
const PATIENCE: Duration = Duration::from_millis(10);
/// Maximum pause after the last write. The benchmark counts the bytes written to disk before and
/// after this pause. The pause lets the servers finish background work, such as merging their data
/// files.
const MERGE_PAUSE: Duration = Duration::from_secs(10);
/// Distance between the key indices of two consecutive writes, modulo the number of keys. The
/// stride is a prime and is larger than the number of keys, so these two numbers have no common
/// factor. The writers therefore visit every key exactly once, in a scattered order.
const STRIDE: u64 = 999_999_999_989;

/// The load of a growth run.
#[derive(Clone, Copy, Debug)]
pub struct Growth {
    /// Number of new keys. Each key is written once.
    pub keys: u64,
    /// Number of clients. Each client has one put in progress.
    pub clients: usize,
    /// Number of nodes of each [`Subject`].
    pub nodes: usize,
}

/// Runs each [`Subject`] in turn and prints the results. If `plot` is given, writes a chart of the
/// rates to that file.
///
/// # Errors
/// A server fails.
pub async fn run(subjects: &[Subject], growth: Growth, plot: Option<&Path>) -> Result<()> {
    println!(
        "{:<10}{:>10}{:>9}{:>14}{:>14}{:>7}{:>10}{:>11}{:>11}{:>9}{:>8}{:>9}{:>11}",
        "subject",
        "keys",
        "seconds",
        "first 10th/s",
        "last 10th/s",
        "ratio",
        "pause ms",
        "bytes/put",
        "settled",
        "CPU us",
        "MiB",
        "B/key",
        "restart s"
    );
    let (mut lines, target) = (Vec::new(), workspace::target());
    for subject in subjects {
        let mut running = subject.start_nodes(growth.nodes)?;
        let progress = Arc::new(Progress::new(growth.keys));
        let (written, before) = (process::written_bytes(&target), Sample::of(&running.pids())?);
        let empty: u64 = process::resident_bytes(&running.pids())?.iter().sum();
        fill(&running, growth, &progress).await?;
        let seconds = progress.began.elapsed().as_secs_f64();
        // The bytes written to disk per put, or NaN if the system does not count these bytes.
        let written_per_put = || {
            let both = process::written_bytes(&target).zip(written);
            both.map_or(f64::NAN, |(now, before)| (now - before) as f64 / growth.keys as f64)
        };
        let at_once = written_per_put();
        let cpu_us = Sample::of(&running.pids())?.since(&before).total.cpu_us / growth.keys as f64;
        let resident: u64 = process::resident_bytes(&running.pids())?.iter().sum();
        tokio::time::sleep(MERGE_PAUSE.min(progress.began.elapsed())).await;
        let settled = written_per_put();
        let restart = running.restart()?;
        running.stop().await?;
        let answers = progress.answers();
        let (first, last) = answers.first_and_last(growth.keys);
        println!(
            "{:<10}{:>10}{:>9.1}{:>14.0}{:>14.0}{:>7.2}{:>10.0}{:>11.0}{:>11.0}{:>9.1}{:>8}{:>9.0}{:>11.1}",
            subject.name,
            growth.keys,
            seconds,
            first,
            last,
            last / first,
            answers.longest_pause.as_secs_f64() * 1e3,
            at_once,
            settled,
            cpu_us,
            resident >> 20,
            resident.saturating_sub(empty) as f64 / (growth.keys * growth.nodes as u64) as f64,
            restart.as_secs_f64()
        );
        lines.push(Line { name: subject.name, points: answers.rates() });
    }
    let Some(plot) = plot else { return Ok(()) };
    let title = format!(
        "{} new keys of 256 bytes, {} clients, {} nodes: puts per second, by time in seconds",
        growth.keys, growth.clients, growth.nodes
    );
    std::fs::write(plot, chart::lines(&title, &lines)?)
        .with_context(|| format!("writing {}", plot.display()))
}

/// Distributes the keys among the writers, and records the times of the answers.
#[derive(Debug)]
struct Progress {
    began: Instant,
    keys: u64,
    next: AtomicU64,
    answers: Mutex<Answers>,
}

#[derive(Debug, Default)]
struct Answers {
    count: u64,
    /// Time from the start to the last answer.
    last: Duration,
    longest_pause: Duration,
    /// Number of answers in each interval. An interval lasts [`SPAN`].
    spans: Vec<u64>,
    /// The times at which 10%, 20%, and so on of the keys were written, measured from the start.
    tenths: Vec<Duration>,
}

impl Answers {
    fn add(&mut self, at: Duration, keys: u64) {
        self.count += 1;
        self.longest_pause = self.longest_pause.max(at.saturating_sub(self.last));
        self.last = self.last.max(at);
        let span = (at.as_nanos() / SPAN.as_nanos()) as usize;
        if self.spans.len() <= span {
            self.spans.resize(span + 1, 0);
        }
        self.spans[span] += 1;
        if self.count * TENTHS >= keys * (self.tenths.len() as u64 + 1) {
            self.tenths.push(at);
        }
    }

    /// The rates for the first and for the last tenth of the keys, in puts per second.
    fn first_and_last(&self, keys: u64) -> (f64, f64) {
        let tenth = keys as f64 / TENTHS as f64;
        let times: Vec<f64> = self.tenths.iter().map(Duration::as_secs_f64).collect();
        match times[..] {
            [first, .., before, last] => (tenth / first, tenth / (last - before)),
            _ => (0.0, 0.0),
        }
    }

    /// The rate in each interval, except the last interval, which is incomplete.
    fn rates(&self) -> Vec<(f64, f64)> {
        let seconds = SPAN.as_secs_f64();
        let whole = self.spans.len().saturating_sub(1);
        let rate =
            |(span, count): (usize, &u64)| ((span as f64 + 0.5) * seconds, *count as f64 / seconds);
        self.spans[..whole].iter().enumerate().map(rate).collect()
    }
}

impl Progress {
    fn new(keys: u64) -> Self {
        Self { began: Instant::now(), keys, next: AtomicU64::new(0), answers: Mutex::default() }
    }

    fn answers(&self) -> MutexGuard<'_, Answers> {
        self.answers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The next key to write, or `None` if the writers have taken all keys.
    fn key(&self) -> Option<u64> {
        let turn = self.next.fetch_add(1, Ordering::Relaxed);
        let scattered = u128::from(turn) * u128::from(STRIDE) % u128::from(self.keys);
        (turn < self.keys).then_some(scattered as u64)
    }
}

async fn fill(running: &Running, growth: Growth, progress: &Arc<Progress>) -> Result<()> {
    let connections =
        running.connect(growth.clients.div_ceil(growth.nodes * CLIENTS_A_CONNECTION)).await?;
    let clients: Vec<_> = (0..growth.clients)
        .map(|index| {
            let connection = connections[index % connections.len()].clone();
            tokio::spawn(write(connection, random_of(index as u64), Arc::clone(progress)))
        })
        .collect();
    for client in clients {
        client.await??;
    }
    Ok(())
}

async fn write(
    mut connection: Connection,
    mut random: Random,
    progress: Arc<Progress>,
) -> Result<()> {
    while let Some(key) = progress.key() {
        let request = Framed::new(&put(key, &mut random));
        let mut errors_in_a_row = 0;
        while let Err(error) = connection.call(Call::Put, &request).await {
            errors_in_a_row += 1;
            if errors_in_a_row == ERRORS_IN_A_ROW_MAX {
                bail!("filling: {error}");
            }
            tokio::time::sleep(PATIENCE).await;
        }
        progress.answers().add(progress.began.elapsed(), progress.keys);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_is_written_once() {
        let progress = Progress::new(1_000);
        let mut keys: Vec<u64> = std::iter::from_fn(|| progress.key()).collect();
        keys.sort_unstable();
        assert_eq!(keys, (0..1_000).collect::<Vec<_>>());
    }

    #[test]
    fn pauses_and_rates_are_those_of_the_answers() {
        let mut answers = Answers::default();
        // At first, 100 answers arrive per second. After a pause of one second, 50 answers arrive
        // per second.
        for at in (0..500).map(|at| at * 10).chain((0..500).map(|at| 6_000 + at * 20)) {
            answers.add(Duration::from_millis(at), 1_000);
        }
        assert_eq!(answers.longest_pause, Duration::from_millis(1_010));
        let (first, last) = answers.first_and_last(1_000);
        assert!((first - 101.0).abs() < 0.1 && (last - 50.0).abs() < 0.1, "{first} {last}");
        assert_eq!(answers.rates()[..2], [(0.25, 100.0), (0.75, 100.0)]);
        assert_eq!(answers.rates()[11], (5.75, 0.0));
    }
}

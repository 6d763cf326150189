//! Measures the largest Kubernetes cluster as one tenant.

mod intervals;
mod lag;
mod load;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;
use tokio::time::{Instant, sleep, sleep_until};
use xtask::server::Server;

use self::intervals::Servers;
use self::load::{API_SERVERS, Load};
use super::results::Outcome;
use super::{Options, SECONDS, positive};
use crate::memory::Memory;
use crate::process::{self, Sample};
use crate::stores;
use crate::subject::Subject;

/// The duration of one attempt of a search.
const SEARCH_SECONDS: f64 = 60.0;
/// A system that needs longer for the writes that wait at the end has not kept up.
const BACKLOG_MAX: Duration = Duration::from_secs(1);
/// The merges have ended if the servers write less than [`QUIET_BYTES`] in this time.
const QUIET: Duration = Duration::from_secs(5);
const QUIET_BYTES: u64 = 1_000_000;
const MERGES_LIMIT: Duration = Duration::from_secs(1800);

/// The parameters of the benchmark, from the command line.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "With `--only giant`")]
pub struct Giant {
    /// Number of pods. There is one node lease for each 30 pods.
    #[arg(long, default_value_t = 150_000, value_parser = clap::value_parser!(u64).range(1..))]
    pods: u64,
    /// Write only the leases of this number of nodes. Each node renews its lease every 10 s.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    node_leases: Option<u64>,
    /// A factor for the rate of writes, which is 1,100 a second by default.
    #[arg(long, default_value_t = 1.0, value_parser = positive)]
    load: f64,
    /// Time between two lists of all pods. Pages and `RangeStream` alternate.
    #[arg(long, default_value_t = 30.0, value_parser = positive)]
    list_seconds: f64,
    /// Search the highest rate that each system holds without errors, beginning at `--load`.
    #[arg(long)]
    search: bool,
    /// Time after which an event expires.
    #[arg(long, default_value_t = 3_600, value_parser = clap::value_parser!(u32).range(1..))]
    event_seconds: u32,
    /// Time between two lines with the memory, the disk space and the times of writes.
    #[arg(long, default_value_t = 300.0, value_parser = positive)]
    interval_seconds: f64,
    /// Give Conclave an archive in a directory. `--node-flag=--archive-keep=10m` limits its size.
    #[arg(long)]
    archive: bool,
}

impl Giant {
    /// Measures each subject, and prints a row for each run.
    ///
    /// # Errors
    /// A server ends, or a request fails before the measurement.
    pub async fn run(
        &self,
        subjects: &[Subject],
        fleet: &Options,
        seconds: Option<f64>,
    ) -> Result<()> {
        let usual = if self.search { SEARCH_SECONDS } else { SECONDS };
        let duration = Duration::try_from_secs_f64(seconds.unwrap_or(usual))?;
        println!(
            "| system | writes/s | p50 ms | p99 ms | watch p99 ms | list in pages s \
             | RangeStream s | both without load s | cores | RSS of a node · peak MB \
             | anonymous · with page cache MB \
             | device MB/s | processes MB/s | compactions | errors | holds \
             | accepted writes/s | longest lag of a watch s |\n{}|",
            "|---".repeat(18)
        );
        let mut findings = Vec::new();
        for subject in subjects {
            let (mut search, mut next) = (Search::default(), Some(self.load));
            let mut held = "none of these rates".to_owned();
            while let Some(factor) = next {
                let measured = self.measure(subject, fleet, factor, duration).await;
                let rate = measured.context(subject.name)?;
                held = rate.map_or(held, |rate| format!("{rate:.0} writes a second"));
                next = search.after(factor, rate.is_some()).filter(|_| self.search);
            }
            findings.push(format!("{} holds {held}", subject.name));
        }
        if self.search {
            println!("\n{}", findings.join("\n"));
        }
        Ok(())
    }

    /// Runs the load on a new cluster. Returns the rate, if the subject holds it.
    async fn measure(
        &self,
        subject: &Subject,
        fleet: &Options,
        factor: f64,
        duration: Duration,
    ) -> Result<Option<f64>> {
        let (name, mut subject) = (subject.name, subject.clone());
        let store = (!subject.is_etcd()).then(|| stores::name(0));
        if store.is_some() {
            subject.flags.insert(0, "--memory-limit=2GiB".to_owned());
        }
        let archive = (self.archive && store.is_some()).then(archive_directory).transpose()?;
        if let Some(archive) = &archive {
            subject.flags.push(format!("--archive-url=file://{}", archive.path().display()));
        }
        let mut running = subject.start()?;
        if store.is_some() {
            stores::create(&running.connect(1).await?, 0..1).await?;
        }
        eprintln!("{name}: filling");
        let (pids, began) = (running.pids(), Instant::now());
        let objects = (self.pods, self.node_leases);
        let load = Load::fill(running.dialer(), store, objects, self.event_seconds).await?;
        eprintln!("{name}: filled in {:.1?}; waiting for the merges", began.elapsed());
        await_merges(&pids, QUIET.min(duration)).await?;
        load.list(0).await;
        load.list(1).await;
        let idle = load.tally.take();
        let _watches = load.watch()?;

        eprintln!("{name}: measuring for {duration:?}, processes {pids:?}");
        let written = || [process::written_bytes(running.dir()), process::dirtied_bytes(&pids)];
        let sample = || anyhow::Ok((Sample::of(&pids)?, process::own_cpu_us()?, written()));
        let (before, own_before, written_before) = sample()?;
        let servers = Servers {
            name,
            pids: pids.clone(),
            data: running.dir().to_owned(),
            archive: archive.as_ref().map(|archive| archive.path().to_owned()),
        };
        let end = Instant::now() + duration;
        let results = tokio::try_join!(
            async { load.writes(factor, end).await.map(|()| end.elapsed()) },
            load.lists(Duration::from_secs_f64(self.list_seconds), end),
            load.compactions(Duration::from_secs_f64(fleet.compact_seconds), end),
            servers.report(&load, Duration::from_secs_f64(self.interval_seconds), end),
            async {
                sleep_until(end).await;
                sample()
            },
        );
        running.cluster.check_alive()?;
        let (backlog, (), (), (), (after, own_after, written_after)) = results?;
        load.tally.await_events(API_SERVERS as u64).await;

        let (counts, used) = (load.tally.take(), after.since(&before));
        let seconds = duration.as_secs_f64();
        let cores = |cpu_us: f64| cpu_us / 1e6 / seconds;
        let outcome = Outcome {
            seconds,
            updates: counts.updates.count(),
            compactions: counts.compactions,
            update_ms: counts.updates.summary_ms(),
            event_ms: counts.events.summary_ms(),
            list_ms: counts.lists.summary_ms(),
            errors: idle.errors + counts.errors,
            first_error: idle.first_error.or(counts.first_error),
            cores: cores(used.total.cpu_us),
            loader_cores: cores(own_after - own_before),
            waits: used.threads.values().map(|thread| thread.waits).sum(),
            threads: used.threads.into_iter().map(|(name, it)| (name, cores(it.cpu_us))).collect(),
            ..Outcome::default()
        };
        eprintln!("{name}: {}", outcome.details());
        let Outcome { update_ms: [p50, p99, _], event_ms, cores, compactions, errors, .. } =
            outcome;
        let [pages, stream, idle_pages, idle_stream] =
            [counts.lists, counts.streams, idle.lists, idle.streams].map(|it| match it.count() {
                0 => "none".to_owned(),
                _ => format!("{:.3}", it.summary_ms()[0] / 1e3),
            });
        let [device, processes] =
            [0, 1].map(|at| match written_after[at].zip(written_before[at]) {
                Some((now, then)) => format!("{:.1}", (now - then) as f64 / 1e6 / seconds),
                None => "unknown".to_owned(),
            });
        let memory = largest_memory(running.cluster.servers())?;
        let holds = errors == 0 && backlog < BACKLOG_MAX;
        let rate = factor * load.writes_per_second();
        println!(
            "| {name} | {rate:.0} | {p50:.1} | {p99:.1} | {:.1} | {pages} | {stream} \
             | {idle_pages} · {idle_stream} | {cores:.2} | {} · {} | {memory} | {device} \
             | {processes} | {compactions} | {errors} | {} | {:.0} | {:.2} |",
            event_ms[1],
            process::resident_bytes(&pids)?.into_iter().max().unwrap_or(0) / 1_000_000,
            process::peak_bytes(&pids)? / 1_000_000,
            if holds { "yes" } else { "no" },
            counts.accepted as f64 / seconds,
            load.longest_lag().as_secs_f64(),
        );
        Ok(holds.then_some(rate))
    }
}

/// The cell with the most anonymous memory of a node, and the most memory with the page cache.
fn largest_memory(servers: &[Server]) -> Result<String> {
    // `f64::max` ignores NaN, so a figure stays NaN only if it is unknown for all nodes.
    let mut anonymous = f64::NAN;
    let mut with_cache = f64::NAN;
    for server in servers {
        let memory = Memory::of([server])?;
        anonymous = anonymous.max(memory.anonymous());
        with_cache = with_cache.max(memory.with_cache());
    }
    Ok(format!("{:.0} · {:.0}", anonymous / 1e6, with_cache / 1e6))
}

fn archive_directory() -> Result<TempDir> {
    let parent = xtask::workspace::target().join("bench");
    std::fs::create_dir_all(&parent)?;
    Ok(tempfile::Builder::new().prefix("archive").tempdir_in(parent)?)
}

async fn await_merges(pids: &[u32], quiet: Duration) -> Result<()> {
    let began = Instant::now();
    loop {
        let before = process::dirtied_bytes(pids);
        sleep(quiet).await;
        let Some((now, then)) = process::dirtied_bytes(pids).zip(before) else {
            eprintln!("warning: the kernel does not count writes, so merges may still run");
            return Ok(());
        };
        if now - then < QUIET_BYTES {
            return Ok(());
        }
        ensure!(began.elapsed() < MERGES_LIMIT, "the merges do not end within {MERGES_LIMIT:?}");
    }
}

/// The highest factor of the load that a system has held, and the lowest one at which it failed.
#[derive(Default)]
struct Search {
    held: Option<f64>,
    failed: Option<f64>,
}

impl Search {
    /// Notes the result of an attempt, and returns the factor of the next attempt.
    fn after(&mut self, factor: f64, holds: bool) -> Option<f64> {
        *(if holds { &mut self.held } else { &mut self.failed }) = Some(factor);
        match self.held.zip(self.failed) {
            Some((held, failed)) => (failed > held * 1.2).then(|| (held * failed).sqrt()),
            None if holds => Some(factor * 2.0),
            None => (factor > 0.1).then_some(factor / 2.0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_search_ends_within_a_fifth_of_the_limit_or_gives_up() {
        let found = |limit: f64| {
            let (mut search, mut next) = (Search::default(), Some(1.0));
            while let Some(factor) = next {
                next = search.after(factor, factor <= limit);
            }
            search.held
        };
        for limit in [0.1, 0.9, 1.0, 7.0] {
            assert!((limit / 1.2..=limit).contains(&found(limit).unwrap()), "{limit}");
        }
        assert_eq!(found(0.0), None);
    }
}

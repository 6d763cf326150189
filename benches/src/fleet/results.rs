//! Keeps the results of runs in a file, and shows them as tables and as a plot.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use super::objects::Kind;
use crate::chart::{self, Line};
use crate::memory::Memory;
use crate::subject::NODES;

/// The thread on which the consensus engines of all stores run.
const ENGINES: &str = "conclave-net";
/// The sizing table has this multiple of the measured use.
const RESERVE: f64 = 2.0;
/// The end of a subject's name if the cluster does not have [`NODES`] nodes.
pub(super) const OTHER_SIZE: &str = "-nodes";

/// The result of one run. Resources are totals of all servers. Each array of times has the median,
/// the 99th percentile and the maximum.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Outcome {
    pub(super) subject: String,
    pub(super) kind: Kind,
    pub(super) tenants: usize,
    pub(super) rate: f64,
    /// The size of one tenant's values.
    pub(super) data_bytes: u64,
    pub(super) seconds: f64,
    pub(super) updates: u64,
    pub(super) compactions: u64,
    pub(super) update_ms: [f64; 3],
    pub(super) event_ms: [f64; 3],
    pub(super) list_ms: [f64; 3],
    pub(super) errors: u64,
    pub(super) first_error: Option<String>,
    pub(super) lost_leases: usize,
    pub(super) cores: f64,
    pub(super) loader_cores: f64,
    /// Number of times that a thread of a server went to sleep.
    pub(super) waits: u64,
    /// Number of messages between the nodes, including those for leases and heartbeats.
    pub(super) messages: Option<u64>,
    /// Cores by thread name.
    pub(super) threads: BTreeMap<String, f64>,
    /// Resident memory at the end.
    pub(super) memory_bytes: u64,
    /// Anonymous memory and page cache at the end. Older files of results lack this field.
    pub(super) memory: Option<Memory>,
    /// The most memory of a single process, including the time of filling.
    pub(super) peak_bytes: u64,
    /// By the counter of the device.
    pub(super) written_bytes_per_second: Option<f64>,
    /// By the counters of the processes.
    pub(super) dirtied_bytes_per_second: Option<f64>,
    pub(super) disk_bytes: u64,
}

impl Outcome {
    /// The figures that help to tune a server.
    pub(super) fn details(&self) -> String {
        let each = |total: f64| total / self.updates.max(1) as f64;
        let mut threads: Vec<_> = self.threads.iter().filter(|it| *it.1 >= 0.001).collect();
        threads.sort_by(|a, b| b.1.total_cmp(a.1));
        let threads: Vec<_> = threads.iter().map(|(name, it)| format!("{name} {it:.3}")).collect();
        let mut lines = vec![
            format!("{} updates, {} compactions", self.updates, self.compactions),
            format!(
                "p50, p99, longest in ms: updates {:.1?}, events {:.1?}, lists {:.1?}",
                self.update_ms, self.event_ms, self.list_ms
            ),
            format!(
                "each update: {:.0} us of CPU time, {:.1} waits of threads",
                each(self.cores * self.seconds * 1e6),
                each(self.waits as f64)
            ),
            format!("cores: {}; load generator {:.3}", threads.join(", "), self.loader_cores),
        ];
        if let Some(messages) = self.messages {
            lines.push(format!("each update: {:.1} messages between nodes", each(messages as f64)));
        }
        if let Some(cores) = self.threads.get(ENGINES).filter(|cores| **cores > 0.0) {
            let rate = self.updates as f64 / self.seconds / (cores / NODES as f64);
            lines.push(format!("the engines' thread fills a core at {rate:.0} updates/s per node"));
        }
        lines.extend(self.first_error.iter().map(|error| format!("first error: {error}")));
        lines.join("\n  ")
    }

    /// Runs with equal loads can be compared.
    fn load(&self) -> (Kind, u64, u64, usize) {
        (self.kind, self.data_bytes, self.rate.to_bits(), self.tenants)
    }

    fn written(&self) -> f64 {
        self.written_bytes_per_second.unwrap_or(f64::NAN)
    }
}

/// Creates a missing file, so that a wrong path fails before the first run.
pub(super) fn read(path: &Path) -> Result<Vec<Outcome>> {
    let text = io::read_to_string(open(path)?)?;
    let outcomes = serde_json::Deserializer::from_str(&text).into_iter();
    let outcomes: Result<_, _> = outcomes.collect();
    outcomes.with_context(|| format!("{} is not a file of results", path.display()))
}

pub(super) fn append(path: &Path, outcome: &Outcome) -> Result<()> {
    Ok(writeln!(open(path)?, "{}", serde_json::to_string(outcome)?)?)
}

fn open(path: &Path) -> Result<File> {
    let file = File::options().read(true).append(true).create(true).open(path);
    file.with_context(|| format!("opening {}", path.display()))
}

/// Keeps the last run of each subject with each load, in the order of the loads.
pub(super) fn newest(outcomes: Vec<Outcome>) -> Vec<Outcome> {
    let mut newest = BTreeMap::new();
    newest.extend(outcomes.into_iter().map(|it| ((it.load(), it.subject.clone()), it)));
    newest.into_values().collect()
}

pub(super) fn tables(outcomes: &[Outcome]) -> Result<String, fmt::Error> {
    let mut text = "| tenants | updates/s each | seconds | system | p50 ms | p99 ms \
        | watch p99 ms | cores | RSS MB | anonymous MB | with page cache MB \
        | peak RSS of a node MB | device MB/s | processes MB/s | errors | lost leases |\n"
        .to_owned();
    writeln!(text, "{}|", "|---".repeat(16))?;
    for it in outcomes {
        let Outcome { tenants, rate, seconds, subject, errors, lost_leases, .. } = it;
        let peer = subject.replace("-paxos", "").replace("conclave", "etcd");
        let is_peer = |other: &&Outcome| other.subject == peer && other.load() == it.load();
        let etcd = outcomes.iter().find(is_peer).filter(|_| peer != *subject);
        let cell = |digits: usize, of: fn(&Outcome) -> f64| match etcd {
            _ if of(it).is_nan() => "unknown".to_owned(),
            Some(etcd) if !of(etcd).is_nan() => {
                format!("{:.digits$} ({:.2})", of(it), of(it) / of(etcd))
            }
            _ => format!("{:.digits$}", of(it)),
        };
        writeln!(
            text,
            "| {tenants} {} | {rate} | {seconds} | {subject} | {:.1} | {:.1} | {:.1} | {} | {} \
             | {} | {} | {} | {} | {} | {errors} | {lost_leases} |",
            it.kind.name(),
            it.update_ms[0],
            it.update_ms[1],
            it.event_ms[1],
            cell(2, |it| it.cores),
            cell(0, |it| it.memory_bytes as f64 / 1e6),
            cell(0, |it| it.memory.map_or(f64::NAN, Memory::anonymous) / 1e6),
            cell(0, |it| it.memory.map_or(f64::NAN, Memory::with_cache) / 1e6),
            it.peak_bytes / 1_000_000,
            cell(1, |it| it.written() / 1e6),
            cell(1, |it| it.dirtied_bytes_per_second.unwrap_or(f64::NAN) / 1e6),
        )?;
    }
    let real =
        outcomes.iter().filter(|it| it.kind == Kind::Real && it.subject.starts_with("conclave"));
    let real = real.filter(|it| !it.subject.ends_with(OTHER_SIZE));
    if let Some(real) = real.max_by_key(|it| it.tenants) {
        sizing(&mut text, real)?;
    }
    Ok(text)
}

/// Scales the use of one node in proportion to its replicas.
fn sizing(text: &mut String, real: &Outcome) -> fmt::Result {
    let Outcome { subject, tenants, .. } = real;
    writeln!(
        text,
        "\nA node with {RESERVE} times what {subject} used for {tenants} real tenants:\n"
    )?;
    writeln!(text, "| stores on a node | cores | memory GiB | disk writes MB/s |")?;
    writeln!(text, "{}|", "|---".repeat(4))?;
    for stores in [20.0, 50.0, 100.0, 200.0] {
        let need = |node: f64| (node * RESERVE * stores / real.tenants as f64).ceil();
        let share = |total: f64| need(total / NODES as f64);
        writeln!(
            text,
            "| {stores} | {} | {} | {} |",
            share(real.cores),
            need(real.peak_bytes as f64 / f64::from(1 << 30)),
            share(real.written() / 1e6),
        )?;
    }
    Ok(())
}

/// Draws the runs with this kind and rate.
pub(super) fn plot(outcomes: &[Outcome], kind: Kind, rate: f64) -> Result<String, fmt::Error> {
    let mut points = BTreeMap::<&str, Vec<_>>::new();
    for it in outcomes.iter().filter(|it| it.kind == kind && it.rate.to_bits() == rate.to_bits()) {
        points.entry(&it.subject).or_default().push((it.tenants as f64, it.update_ms[1]));
    }
    let lines: Vec<_> = points.into_iter().map(|(name, points)| Line { name, points }).collect();
    let title = format!(
        "p99 of an update in ms, over the number of {} tenants with {rate} updates a second",
        kind.name()
    );
    chart::logarithmic(&title, &lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_run_is_compared_with_etcd_under_the_same_load_and_gives_the_sizes() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("results.jsonl");
        let runs =
            [("conclave", 20, 9.0), ("etcd", 10, 1.0), ("etcd", 20, 3.0), ("conclave", 20, 0.75)];
        for (subject, tenants, cores) in runs {
            let (subject, kind, peak_bytes) = (subject.to_owned(), Kind::Real, 1 << 29);
            let run = Outcome { subject, kind, tenants, cores, peak_bytes, ..Outcome::default() };
            append(&file, &run).unwrap();
        }
        let outcomes = newest(read(&file).unwrap());
        let text = tables(&outcomes).unwrap();
        assert!(text.contains("| 0.75 (0.25) |") && !text.contains("9.00"), "{text}");
        assert!(text.contains("\n| 200 | 5 | 10 | "), "{text}");
        assert_eq!(plot(&outcomes, Kind::Real, 0.0).unwrap().matches("<circle").count(), 3);
    }
}

//! Prints a line for each interval of a run. The lines show whether a long run levels off.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until};

use super::load::Load;
use crate::process;

/// Number of samples of the memory and the disk space in each interval.
const SAMPLES: u32 = 60;

/// The servers of a run.
#[derive(Clone)]
pub(super) struct Servers {
    pub(super) name: &'static str,
    pub(super) pids: Vec<u32>,
    pub(super) data: PathBuf,
    pub(super) archive: Option<PathBuf>,
}

/// The highest samples of an interval. Merges and bases make a single sample a matter of chance.
#[derive(Default)]
struct Peaks {
    node_bytes: u64,
    data_bytes: u64,
    archive_bytes: u64,
}

impl Servers {
    /// Prints the line of each whole interval before `end`, as soon as the interval is over.
    pub(super) async fn report(&self, load: &Load, interval: Duration, end: Instant) -> Result<()> {
        let began = Instant::now();
        // `end` was set a moment ago, so a whole number of intervals seems a little too long.
        let count = (end.duration_since(began).div_duration_f64(interval) + 0.1) as u32;
        let mut errors_before = 0;
        for turn in 0..count {
            let written_before = process::written_bytes(&self.data);
            let peaks = self.peaks(began + interval * turn, interval).await?;
            let [p50, p99, longest] = load.take_recent_writes().summary_ms();
            let errors = load.tally.counts().errors;
            let written = process::written_bytes(&self.data).zip(written_before);
            let rate = written.map_or("unknown".to_owned(), |(now, then)| {
                format!("{:.1}", (now - then) as f64 / 1e6 / interval.as_secs_f64())
            });
            let keys = load.count_keys().await;
            eprintln!(
                "{}: {:>5.0} s: node {} MB, data {} MB, archive {} MB, keys {}, writes p50 {p50:.1} \
                 p99 {p99:.1} longest {longest:.0} ms, errors {}, device {rate} MB/s, \
                 load generator {} MB",
                self.name,
                (interval * (turn + 1)).as_secs_f64(),
                peaks.node_bytes / 1_000_000,
                peaks.data_bytes / 1_000_000,
                peaks.archive_bytes / 1_000_000,
                keys.map_or_else(|error| format!("unknown ({error})"), |keys| keys.to_string()),
                errors - errors_before,
                process::resident_bytes(&[std::process::id()])?[0] / 1_000_000,
            );
            errors_before = errors;
        }
        Ok(())
    }

    async fn peaks(&self, start: Instant, interval: Duration) -> Result<Peaks> {
        let mut peaks = Peaks::default();
        for sample in 1..=SAMPLES {
            sleep_until(start + interval * sample / SAMPLES).await;
            let servers = self.clone();
            // A walk through the files on this thread would delay the writes.
            peaks = spawn_blocking(move || servers.raise(&peaks)).await??;
        }
        Ok(peaks)
    }

    fn raise(&self, peaks: &Peaks) -> Result<Peaks> {
        let archive = self.archive.as_deref();
        let nodes = process::resident_bytes(&self.pids)?;
        Ok(Peaks {
            node_bytes: nodes.into_iter().fold(peaks.node_bytes, u64::max),
            data_bytes: peaks.data_bytes.max(process::disk_bytes(&self.data)),
            archive_bytes: peaks.archive_bytes.max(archive.map_or(0, process::disk_bytes)),
        })
    }
}

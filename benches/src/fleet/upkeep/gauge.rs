//! Samples the memory, the disk space and the output of a command during one step.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use crate::process;

pub(super) const POLL: Duration = Duration::from_millis(50);
/// A walk through all files costs more than the other samples.
const DISK_POLL: Duration = Duration::from_millis(500);
/// A command that is silent for so long shows no progress.
const SILENCE_MAX: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Gauge {
    pub(super) nodes: Vec<u32>,
    pub(super) command: Option<u32>,
    pub(super) dirs: Vec<PathBuf>,
    /// The most memory of a single node.
    pub(super) node_bytes: u64,
    pub(super) command_bytes: u64,
    pub(super) disk_bytes: u64,
    walked: Option<Instant>,
    /// The time at which the step's command has started, or last printed something.
    printed: Option<Instant>,
    silence: Duration,
}

impl Gauge {
    pub(super) fn new(nodes: Vec<u32>, dirs: Vec<PathBuf>) -> Self {
        let mut gauge = Self { nodes, dirs, ..Self::default() };
        gauge.sample();
        gauge
    }

    pub(super) fn sample(&mut self) {
        // A process that has ended has no memory.
        let resident = |&pid: &u32| process::status_number(pid, "VmRSS:").unwrap_or(0) << 10;
        self.node_bytes = self.nodes.iter().map(resident).fold(self.node_bytes, u64::max);
        self.command_bytes = self.command.iter().map(resident).fold(self.command_bytes, u64::max);
        if self.walked.is_none_or(|at| at.elapsed() > DISK_POLL) {
            let named = self.dirs.iter().map(|dir| process::disk_bytes(dir));
            let unnamed = self.nodes.iter().chain(&self.command).copied().map(unnamed_bytes);
            self.disk_bytes = self.disk_bytes.max(named.chain(unnamed).sum());
            self.walked = Some(Instant::now());
        }
    }

    pub(super) fn note_output(&mut self) {
        let last = self.printed.replace(Instant::now());
        self.silence = self.silence.max(last.map_or(Duration::ZERO, |at| at.elapsed()));
    }

    /// Says whether a step that ends now has shown its progress.
    pub(super) fn progress(&self, took: Duration) -> String {
        match self.printed.map(|at| at.elapsed().max(self.silence)) {
            None => "no command".to_owned(),
            Some(_) if took < SILENCE_MAX => "too short to tell".to_owned(),
            Some(silence) if silence < SILENCE_MAX => format!("yes, silent for {silence:.0?}"),
            Some(silence) => format!("no, silent for {silence:.0?}"),
        }
    }
}

/// The disk space of a process's open files that are in no directory.
fn unnamed_bytes(pid: u32) -> u64 {
    let open = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    let files = open.filter_map(|link| fs::metadata(link.path()).ok());
    files.filter(|file| file.nlink() == 0).map(|file| file.blocks() * 512).sum()
}

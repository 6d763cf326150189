//! Keeps a watch of a *plain client* open at each pod. Such a client never opens its stream again.
//! A rollout restarts one pod at a time, and must end only the watch at this pod.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context, Result, ensure};

use crate::real::disturbances::Counts;
use crate::real::sandbox::Process;
use crate::real::{eventually, output};

/// The arguments with which curl watches the keys below `/watched/` through the JSON gateway.
pub(crate) const WATCH: [&str; 5] = [
    "--no-buffer",
    "--header",
    "Grpc-Metadata-hasleader: true",
    "--data",
    r#"{"create_request":{"key":"L3dhdGNoZWQv","range_end":"L3dhdGNoZWQw"}}"#,
];
const PAUSE: Duration = Duration::from_millis(500);

/// The commands for one pod.
pub(crate) struct Pod {
    /// Runs curl with [`WATCH`].
    pub(crate) watch: Command,
    /// Prints one word that identifies this life of the pod. From the moment at which the pod is
    /// told to stop, the command fails or prints something else.
    pub(crate) life: Command,
}

impl Pod {
    fn life(&mut self) -> Option<String> {
        output(&mut self.life).ok().filter(|text| text.split_whitespace().count() == 1)
    }

    /// Watches each life of the pod, until the sender of `stop` is dropped.
    fn follow(&mut self, log: &Path, stop: &Receiver<()>, ends: &Sender<String>) -> Result<()> {
        let goes_on = || stop.recv_timeout(PAUSE) == Err(RecvTimeoutError::Timeout);
        while goes_on() {
            let Some(life) = self.life() else { continue };
            fs::write(log, "")?;
            let mut curl = Process::start(&mut self.watch, log.to_owned())?;
            while curl.child.try_wait()?.is_none() {
                if !goes_on() {
                    return Ok(());
                }
            }
            let said = curl.log();
            if !said.contains(r#""created":true"#) {
                continue;
            }
            ends.send(match self.life() == Some(life) {
                true => format!("lost plain watches: {}", said.lines().last().unwrap_or_default()),
                false => "plain watches that ended with their pod".to_owned(),
            })?;
        }
        Ok(())
    }
}

pub(crate) struct PlainWatches {
    /// For each pod, the output of its current watch, and the sender that keeps its thread alive.
    pods: Vec<(PathBuf, Sender<()>)>,
    threads: Vec<thread::JoinHandle<Result<()>>>,
    ends: Receiver<String>,
}

impl PlainWatches {
    pub(crate) fn start(dir: &Path, all: Vec<Pod>) -> Self {
        let (ended, ends) = mpsc::channel();
        let mut this = Self { pods: Vec::new(), threads: Vec::new(), ends };
        for (number, mut pod) in all.into_iter().enumerate() {
            let (keeper, stop) = mpsc::channel();
            let log = dir.join(format!("plain-watch-{number}.log"));
            this.pods.push((log.clone(), keeper));
            let ended = ended.clone();
            this.threads.push(thread::spawn(move || pod.follow(&log, &stop, &ended)));
        }
        this
    }

    /// Waits until the watch at each pod gets a new event, and returns the counts since the last
    /// report. `write` causes an event.
    pub(crate) fn report(&self, write: impl Fn() -> Result<()>) -> Result<Counts> {
        for (number, (log, _)) in self.pods.iter().enumerate() {
            let before = fs::read_to_string(log).unwrap_or_default();
            eventually(&format!("the plain watch at pod {number} gets an event"), || {
                write()?;
                let said = fs::read_to_string(log)?;
                let news = said.strip_prefix(&before).unwrap_or(&said);
                ensure!(
                    news.contains(r#""events""#),
                    "{}",
                    said.lines().last().context("silence")?
                );
                Ok(())
            })?;
        }
        let mut counts = Counts::new();
        for end in self.ends.try_iter() {
            *counts.entry(end).or_default() += 1;
        }
        Ok(counts)
    }
}

impl Drop for PlainWatches {
    fn drop(&mut self) {
        self.pods.clear();
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

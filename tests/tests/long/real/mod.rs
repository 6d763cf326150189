//! Runs programs of other projects against clusters with TLS, users and named stores. Start these
//! tests with `cargo xtask prove real`. The module [`clients`] has a proof of its own.
//!
//! The programs need host names and paths that this machine lacks. So they run in namespaces of
//! Linux, with their own `/etc/hosts`. The tests change no setting of the machine.

mod chart;
mod clients;
mod disturbances;
mod full_store;
mod go_client;
mod kube_apiserver;
mod kubernetes;
mod moving_in;
mod pages;
mod patroni;
mod plain_watches;
mod platforms;
mod pods;
mod programs;
mod rewinding;
mod sandbox;

use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;

/// Maximum time to wait for a condition. On a busy machine, kube-apiserver needs a minute to start.
const PATIENCE: Duration = Duration::from_secs(180);

/// Repeats an attempt until it succeeds. After [`PATIENCE`], returns the last error.
fn eventually<T>(what: &str, attempt: impl FnMut() -> Result<T>) -> Result<T> {
    eventually_within(PATIENCE, what, attempt)
}

fn eventually_within<T>(
    patience: Duration,
    what: &str,
    mut attempt: impl FnMut() -> Result<T>,
) -> Result<T> {
    let began = Instant::now();
    loop {
        match attempt() {
            Err(_) if began.elapsed() < patience => thread::sleep(Duration::from_millis(250)),
            result => return result.with_context(|| format!("waiting until {what}")),
        }
    }
}

/// Runs a command, and returns its standard output. An error has all that the command has printed.
fn output(command: &mut Command) -> Result<String> {
    let ended = command.output().with_context(|| format!("starting {command:?}"))?;
    let [text, errors] = [&ended.stdout, &ended.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    ensure!(ended.status.success(), "{}: {errors}{text}", ended.status);
    Ok(text.into_owned())
}

/// A directory for the files and logs of a program. With `CONCLAVE_KEEP`, it stays after the test.
fn directory() -> Result<TempDir> {
    let mut dir = tempfile::tempdir()?;
    if std::env::var_os("CONCLAVE_KEEP").is_some() {
        dir.disable_cleanup(true);
        println!("the program's files stay under {}", dir.path().display());
    }
    Ok(dir)
}

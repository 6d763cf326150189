//! Gives each seed a process of its own, because only the first run of a process repeats exactly.
//!
//! The *parent* is the test that the user has started. It starts its own program again, for this
//! test alone. Such a *child* runs one seed, and leaves a report in a directory of the parent.

use std::{
    cell::Cell,
    env,
    fs::{self, File},
    io,
    num::NonZeroUsize,
    ops::Range,
    panic::{self, AssertUnwindSafe},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use crate::story;

const SEED: &str = "CONCLAVE_SEED";
const LOG: &str = "CONCLAVE_LOG";
/// Tells a child which simulation of the test it runs, counted from 0.
const SIMULATION: &str = "CONCLAVE_CHILD_SIMULATION";
const DIRECTORY: &str = "CONCLAVE_CHILD_DIRECTORY";
/// The files in a child's directory. The first two are its verdict.
const PASSED: &str = "passed";
const FAILED: &str = "failed";
const OUTPUT: &str = "output";
const OWN_THREAD: &str = "call `run` on the test's own thread";

thread_local!(static SIMULATIONS_BEGUN: Cell<u32> = const { Cell::new(0) });

/// In the parent, runs all seeds, and returns the report of the lowest that fails. In a child,
/// calls `run_seed` with the seed and an empty directory.
///
/// A child is ended after `real_time_max`, because an endless loop stops the virtual time.
pub(crate) fn run(
    seeds: Range<u64>,
    real_time_max: Duration,
    run_seed: impl FnOnce(u64, PathBuf),
) -> Result<(), String> {
    let simulation = SIMULATIONS_BEGUN.replace(SIMULATIONS_BEGUN.get() + 1).to_string();
    let seeds = env::var(SEED).map_or(Ok(seeds), |text| parse(&text))?;
    if seeds.is_empty() {
        return Err(format!("the range {seeds:?} has no seed; the end does not belong to it"));
    }
    match (env::var(SIMULATION), env::var_os(DIRECTORY)) {
        (Ok(wanted), Some(directory)) if wanted == simulation => {
            be_child(Path::new(&directory), |data| run_seed(seeds.start, data))
        }
        (Ok(_), Some(_)) => Ok(()),
        _ => {
            // The test harness names the thread after the test.
            let test = match thread::current().name() {
                None => return Err(OWN_THREAD.to_owned()),
                Some("main") => None,
                Some(test) => Some(test.to_owned()),
            };
            Parent { test, simulation, real_time_max }.run(seeds)
        }
    }
}

fn parse(text: &str) -> Result<Range<u64>, String> {
    let range = || match text.split_once("..") {
        Some((first, end)) => Some(first.parse().ok()?..end.parse().ok()?),
        None => text.parse().ok().and_then(|seed: u64| Some(seed..seed.checked_add(1)?)),
    };
    range().ok_or_else(|| format!("{SEED} is {text:?}; give a number, or a range such as 1..1000"))
}

fn be_child(directory: &Path, run_seed: impl FnOnce(PathBuf)) -> ! {
    let failed = directory.join(FAILED);
    let previous = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        if let Some(report) = story::report_of_first(panic) {
            let _ = fs::write(&failed, report);
            if env::var_os(LOG).is_some() {
                previous(panic);
            }
        }
    }));
    if panic::catch_unwind(AssertUnwindSafe(|| run_seed(directory.join("nodes")))).is_ok() {
        let _ = fs::write(directory.join(PASSED), "");
    }
    // The rest of the test belongs to the parent.
    std::process::exit(0)
}

struct Parent {
    /// `None` if the caller is the main function of a program.
    test: Option<String>,
    simulation: String,
    real_time_max: Duration,
}

impl Parent {
    fn run(&self, seeds: Range<u64>) -> Result<(), String> {
        let waiting = Mutex::new(seeds);
        let failures = Mutex::new(Vec::new());
        let work = || {
            while failures.lock().is_empty() {
                let Some(seed) = waiting.lock().next() else { break };
                let why = match self.run_child(seed) {
                    Ok(None) => continue,
                    Ok(Some(report)) => format!("seed {seed} fails: {report}{}", self.advice(seed)),
                    Err(why) => format!("seed {seed} cannot run in a new process: {why}"),
                };
                failures.lock().push((seed, why));
            }
        };
        // The log lines of two seeds must not mix.
        let cores = thread::available_parallelism().map_or(1, NonZeroUsize::get);
        let workers = if env::var_os(LOG).is_some() { 1 } else { cores };
        thread::scope(|scope| (0..workers).for_each(|_| drop(scope.spawn(work))));
        failures.into_inner().into_iter().min().map_or(Ok(()), |(_, why)| Err(why))
    }

    /// Returns the report of a seed that fails.
    fn run_child(&self, seed: u64) -> io::Result<Option<String>> {
        let directory = tempfile::tempdir()?;
        let file = |name| directory.path().join(name);
        let mut command = Command::new(env::current_exe()?);
        match &self.test {
            Some(test) => command.args(["--include-ignored", "--nocapture", "--exact", test]),
            None => command.args(env::args_os().skip(1)),
        };
        command.env(SEED, seed.to_string()).env(SIMULATION, &self.simulation);
        command.env(DIRECTORY, directory.path()).stdin(Stdio::null());
        // Without this, each node would fill 32 MiB of its log with zeros.
        command.env("CONCLAVE_TEST_NO_ZEROS", "1");
        let output = File::create(file(OUTPUT))?;
        if env::var_os(LOG).is_none() {
            command.stdout(output.try_clone()?).stderr(output);
        }
        let mut child = command.spawn()?;
        let began = Instant::now();
        while child.try_wait()?.is_none() && began.elapsed() < self.real_time_max {
            thread::sleep(Duration::from_millis(5));
        }
        let ended = child.try_wait()?;
        child.kill()?;
        child.wait()?;
        if let Ok(report) = fs::read_to_string(file(FAILED)) {
            return Ok(Some(report));
        }
        let output = String::from_utf8_lossy(&fs::read(file(OUTPUT))?).into_owned();
        match ended {
            _ if file(PASSED).exists() => Ok(None),
            None => Ok(Some(format!(
                "it has not ended within {:?} of real time; look for a loop that never waits, and \
                 for a lock that is held across `await`\n",
                self.real_time_max
            ))),
            Some(status) if status.success() => Err(io::Error::other(format!(
                "that process did not reach the simulation; {OWN_THREAD}"
            ))),
            Some(status) => Ok(Some(format!("its process has ended with {status}\n{output}"))),
        }
    }

    fn advice(&self, seed: u64) -> String {
        let command = match &self.test {
            Some(test) => format!("cargo test -- --include-ignored --exact {test}"),
            None => "cargo run".to_owned(),
        };
        let mut advice = format!(
            "\nto repeat it: {SEED}={seed} {command}\n\
             add {LOG}=info to see all calls, the logs of the nodes, and what your code prints"
        );
        let has_processor = cfg!(any(target_arch = "x86_64", target_arch = "aarch64"));
        if !(cfg!(all(target_os = "linux", target_env = "gnu")) && has_processor) {
            advice += "\nseeds repeat exactly only on Linux with glibc, on x86-64 or AArch64";
        }
        advice
    }
}

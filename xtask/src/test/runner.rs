//! Runs each test in a process of its own, while cargo still builds further test programs.
//!
//! Tests with servers wait for most of their time, so several of them share a CPU core. Tests that
//! only compute, and the build, have a lower priority. They use the CPU time that the servers
//! leave, and do not make the servers miss their timeouts.

use std::collections::{BTreeMap, BTreeSet};
use std::env;
use std::ffi::OsString;
use std::fmt::{self, Write as _};
use std::io::{self, IsTerminal};
use std::panic::resume_unwind;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use xtask::{command, engine::Engine, skipped};

use super::parts::checksum;
use super::programs::Program;
use super::tiers::Tier;
use crate::stages::{self, Ended, Stage};

/// The tests whose full names start with these texts only compute, and must not measure time.
const COMPUTING: [&str; 11] = [
    "conclave-across/",
    "conclave-bolt/",
    "conclave-catalog/",
    "conclave-consensus/",
    "conclave-hashring/",
    "conclave-kv/",
    "conclave-paxos/",
    "conclave-raft/",
    "conclave-sim/",
    "conclave-tests/long whole::",
    "conclave-twopc/",
];
/// The start of the full names of the fault scenarios. Each runs on one engine, which depends on
/// its name.
pub(crate) const SCENARIOS: &str = "conclave-tests/long cluster::";
/// The variable with the seed of the property tests.
pub(crate) const PROPTEST_SEED: &str = "PROPTEST_RNG_SEED";
/// The niceness of the build and of the tests that only compute. With a higher number, they would
/// hardly advance beside the other programs of a busy machine.
const NICENESS: i32 = 5;
/// Maximum number of tests that wait at the same time. Their nodes all sync to one disk.
const WAITING_MAX: usize = 16;
/// A test that waits for this long hangs, and is ended.
const WAITING_LIMIT: Duration = Duration::from_secs(10 * 60);
/// Interval at which the runner names the tests that have run for at least as long.
const SLOW: Duration = Duration::from_secs(60);

/// Environment variables that change what a test does.
pub(crate) type Variables = BTreeMap<&'static str, OsString>;

/// One process that the runner starts.
struct Job {
    /// The name of the test program.
    program: String,
    stage: Stage,
}

/// Accepts tests. The runner starts them in the order of their arrival.
pub(crate) struct Queue<'a> {
    waiting: Sender<Job>,
    computing: Sender<Job>,
    variables: &'a Variables,
    progress: &'a Mutex<Progress>,
}

impl Queue<'_> {
    /// Adds these tests of a program, also if they are ignored.
    pub(crate) fn add(&self, program: &Program, tier: &Tier, tests: &[String]) {
        lock(self.progress).expect(&program.name(), tests.len());
        for test in tests {
            let name = format!("{} {test}", program.name());
            let seed = env::var_os(PROPTEST_SEED).map(|seed| (PROPTEST_SEED, seed));
            let mut variables = Variables::from_iter(seed);
            variables.extend(self.variables.clone());
            if name.starts_with(SCENARIOS) {
                let engine = Engine::ALL[usize::from(checksum(test) % 2 == 1)];
                let engine = env::var_os(Engine::VARIABLE).unwrap_or_else(|| engine.name().into());
                variables.entry(Engine::VARIABLE).or_insert(engine);
            }
            let mut repeat = command::cargo(["xtask", "test", "--tier", &tier.to_string(), &name]);
            let repeat = command::for_shell(repeat.envs(&variables));

            let mut command = program.command();
            command.args(["--include-ignored", "--nocapture", "--quiet", "--exact", test]);
            command.envs(variables).env("CONCLAVE_TEST_EMPTY_DISK", "1");
            // The zeros in new segments only make the log faster. The long tests keep them.
            let tests_storage = ["conclave-storage", "conclave-wal"].contains(&&*program.package);
            if *tier == Tier::Quick && !tests_storage {
                command.env("CONCLAVE_TEST_NO_ZEROS", "1");
            }
            let (queue, limit) = match COMPUTING.iter().any(|start| name.starts_with(start)) {
                true => (&self.computing, stages::LIMIT),
                false => (&self.waiting, WAITING_LIMIT),
            };
            let stage = Stage::new(&name, command).within(limit).repeated_by(repeat);
            let _ = queue.send(Job { program: program.name(), stage });
        }
    }

    /// Adds a cargo command that runs several tests.
    pub(crate) fn add_cargo(&self, name: &str, args: &str) {
        lock(self.progress).expect(name, 1);
        let stage = Stage::cargo(name, args);
        let _ = self.computing.send(Job { program: name.to_owned(), stage });
    }

    /// Whether no test has been added.
    pub(crate) fn is_unused(&self) -> bool {
        let progress = lock(self.progress);
        progress.programs.values().all(|program| *program == (0, Totals::default()))
    }
}

/// The numbers of tests by their result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    pub(crate) passed: usize,
    pub(crate) failed: usize,
    /// Tests that left out their work or a part of it, because the machine lacks a program.
    pub(crate) skipped: usize,
}

impl Totals {
    /// Reads the results from the output of a job. A job that reports no test has failed: the test
    /// may have ended its process, or its name may be wrong.
    fn of(ended: &Ended) -> Totals {
        let sum = |what: &str| -> usize {
            let results =
                ended.output.lines().filter_map(|line| line.strip_prefix("test result: "));
            let counts = results.filter_map(|line| line.split_once(what)?.0.rsplit(' ').next());
            counts.filter_map(|count| count.parse::<usize>().ok()).sum()
        };
        let passed = sum(" passed;");
        if !ended.is_successful() || passed == 0 {
            Totals { passed, failed: sum(" failed;").max(1), skipped: 0 }
        } else if ended.output.lines().any(|line| line.starts_with(skipped::MARK)) {
            Totals { skipped: 1, ..Totals::default() }
        } else {
            Totals { passed, ..Totals::default() }
        }
    }

    fn add(&mut self, other: Totals) {
        self.passed += other.passed;
        self.failed += other.failed;
        self.skipped += other.skipped;
    }
}

impl fmt::Display for Totals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} passed, {} failed, {} skipped", self.passed, self.failed, self.skipped)
    }
}

/// The results of a run.
#[derive(Default)]
pub(crate) struct Report {
    pub(crate) totals: Totals,
    /// For each failure, its messages and the command that repeats it.
    pub(crate) failures: Vec<String>,
    /// The reasons that skipped tests have printed.
    pub(crate) skips: Vec<String>,
    /// One line for each test: its seconds, a tab and its name.
    pub(crate) times: String,
}

struct Progress {
    started: Instant,
    /// For each program, the number of jobs that have not ended, and the results of the others.
    programs: BTreeMap<String, (usize, Totals)>,
    running: BTreeSet<(Instant, String)>,
    report: Report,
}

impl Progress {
    fn expect(&mut self, program: &str, jobs: usize) {
        self.programs.entry(program.to_owned()).or_default().0 += jobs;
    }

    fn record(&mut self, program: &str, ended: &Ended) {
        let totals = Totals::of(ended);
        let _ = writeln!(self.report.times, "{:.2}\t{}", ended.took.as_secs_f64(), ended.name);
        if totals.failed > 0 {
            self.say(&format!("FAILED {}\n{}", ended.name, ended.output.trim()));
            let Ended { name, repeat, .. } = ended;
            let no_result = format!("{name}: it reported no result\nrepeat with: {repeat}");
            let failure = ended.failure().unwrap_or(format!("{}{no_result}", stages::FAILURE));
            self.report.failures.push(failure);
        }
        let skips = ended.output.lines().filter_map(|line| line.strip_prefix(skipped::MARK));
        self.report.skips.extend(skips.map(str::to_owned));
        self.report.totals.add(totals);
        let (left, of_program) = self.programs.entry(program.to_owned()).or_default();
        of_program.add(totals);
        *left -= 1;
        if *left == 0 {
            let line = format!("{program}: {of_program}");
            self.say(&line);
        }
    }

    fn name_slow_tests(&self) {
        for (since, name) in self.running.iter().filter(|(since, _)| since.elapsed() >= SLOW) {
            self.say(&format!("running for {} s: {name}", since.elapsed().as_secs()));
        }
    }

    /// Prints a line with the time since the start and the number of tests that have ended.
    fn say(&self, text: &str) {
        // Erase the progress bar of cargo, which would mix with this line.
        let erase = if io::stdout().is_terminal() { "\r\x1b[K" } else { "" };
        let seconds = self.started.elapsed().as_secs();
        let Totals { passed, failed, skipped } = self.report.totals;
        let ended = passed + failed + skipped;
        println!("{erase}[{:>2}:{:02} {ended:>4} tests] {text}", seconds / 60, seconds % 60);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs the tests that `fill` adds, with `waiting_per_core` tests that wait on each CPU core. An
/// error of `fill`, such as a failed build, counts as one failure.
pub(crate) fn run(
    waiting_per_core: usize,
    variables: &Variables,
    fill: impl FnOnce(&Queue<'_>) -> Result<()> + Send,
) -> Result<Report> {
    let (programs, running, report) = Default::default();
    let progress = Mutex::new(Progress { started: Instant::now(), programs, running, report });
    let cores = thread::available_parallelism().map_or(1, |count| count.get());
    let waiting = (waiting_per_core * cores).min(WAITING_MAX);
    let filled = thread::scope(|scope| {
        let progress = &progress;
        // This channel closes when the last worker has ended.
        let (alive, workers) = mpsc::channel::<()>();
        let pool = |size: usize, niceness: i32| {
            let (sender, jobs) = mpsc::channel();
            let jobs = Arc::new(Mutex::new(jobs));
            for (jobs, alive) in vec![(jobs, alive.clone()); size] {
                scope.spawn(move || {
                    stages::lower_priority(niceness);
                    work(&jobs, progress);
                    drop(alive);
                });
            }
            sender
        };
        let (waiting, computing) = (pool(waiting, 0), pool(cores, NICENESS));
        drop(alive);
        let filling = scope.spawn(move || {
            stages::lower_priority(NICENESS);
            fill(&Queue { waiting, computing, variables, progress })
        });
        while workers.recv_timeout(SLOW) == Err(RecvTimeoutError::Timeout) {
            lock(progress).name_slow_tests();
        }
        filling.join().unwrap_or_else(|panic| resume_unwind(panic))
    });
    ensure!(!command::interrupted(), "interrupted");
    let mut report = progress.into_inner().unwrap_or_else(PoisonError::into_inner).report;
    if let Err(error) = filled {
        report.totals.failed += 1;
        report.failures.push(format!("{}{error:#}", stages::FAILURE));
    }
    Ok(report)
}

fn work(jobs: &Mutex<Receiver<Job>>, progress: &Mutex<Progress>) {
    loop {
        let Ok(Job { program, stage }) = lock(jobs).recv() else { return };
        let running = (Instant::now(), stage.name.clone());
        lock(progress).running.insert(running.clone());
        let ended = stage.inner().run();
        if command::interrupted() {
            return;
        }
        let mut progress = lock(progress);
        progress.running.remove(&running);
        progress.record(&program, &ended);
    }
}

#[cfg(test)]
mod tests {
    use anyhow::bail;

    use super::super::programs::tests::this_program;
    use super::*;

    #[test]
    #[ignore = "no check: another test runs it"]
    fn passes() {}

    /// Whether the runner has started this test, and not `cargo test -- --ignored`.
    fn is_alone() -> bool {
        env::args().any(|arg| arg == "--exact")
    }

    #[test]
    #[ignore = "no check: another test runs it"]
    fn fails() {
        assert!(!is_alone(), "a wrong result");
    }

    #[test]
    #[ignore = "no check: another test runs it"]
    fn ends_its_process() {
        if is_alone() {
            std::process::exit(0);
        }
    }

    #[test]
    #[ignore = "no check: another test runs it"]
    fn skips() {
        println!("{}a program is missing", skipped::MARK);
    }

    #[test]
    fn only_a_test_that_reports_its_success_has_passed() {
        let tests = ["passes", "fails", "ends_its_process", "skips", "does_not_exist"];
        let report = run(1, &[(PROPTEST_SEED, "7".into())].into(), |queue| {
            queue.add(
                &this_program(),
                &Tier::Long,
                &tests.map(|name| format!("test::runner::tests::{name}")),
            );
            bail!("the build failed")
        });
        let Report { totals, failures, skips, times } = report.unwrap();
        assert_eq!(skips, ["a program is missing"]);
        assert_eq!(totals, Totals { passed: 1, failed: 4, skipped: 1 });
        assert_eq!((failures.len(), times.lines().count()), (4, 5));
        let failure = failures.iter().find(|failure| failure.contains("a wrong result")).unwrap();
        let repeat = "repeat with: PROPTEST_RNG_SEED=7 cargo xtask test --tier long \
                      'xtask/bin test::runner::tests::fails'";
        assert!(failure.ends_with(repeat), "{failure}");
        assert!(failures[3].ends_with("the build failed"), "{failures:?}");
    }
}

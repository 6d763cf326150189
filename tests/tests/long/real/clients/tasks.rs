//! Gives a client its task, and judges what the client has seen.
//!
//! A program in `tests/real-clients` gets the name of a task and one argument. It connects with the
//! variables `ENDPOINTS`, `CACERT`, `CERT` and `KEY`. If the store has users, it also gets `LOGIN`
//! and `PASSWORD`. A line on its input says that the fault has begun. It prints these lines:
//!
//! | line | meaning |
//! |---|---|
//! | `ready` | the fault may begin |
//! | `event REVISION` | the watch has delivered an event |
//! | `renewed` | the lease is still alive |
//! | `answered` | a call has succeeded |
//! | `error: TEXT` | the library has reported an error |
//!
//! The programs add no retries to those of their library. An error alone makes no watch or lease
//! bad, because some libraries report it and go on.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::Stdio;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use conclave_tests::access::{PASSWORD, USER};
use parking_lot::Mutex;
use serde_json::json;
use xtask::server::Process;

use super::NOTICED;
use super::installed::Client;
use super::site::{Site, WATCHED, Write};
use crate::real::patroni::Database;
use crate::real::{eventually_within, patroni};

/// Conclave promises to serve a client as usual after this time.
const PROMISE: Duration = Duration::from_secs(5);
/// The deadline of each call of [`Task::Calls`].
const CALL_LIMIT: Duration = Duration::from_secs(2);
/// Maximum time until a client is ready.
const START_LIMIT: Duration = Duration::from_secs(60);
/// Maximum time to wait for a client's last line.
const END_LIMIT: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Task {
    /// Gets each event once, and in order.
    Watch,
    /// Keeps a lease with this number of seconds alive.
    Lease(u32),
    /// Waits in the call `Lock`, and gets the lock when its owner releases it after the fault.
    Lock,
    /// Begins a linearizable read during the fault, and gets the answer after it.
    Read,
    /// Gets the answer to a transaction of serializable reads during the fault.
    WeakTxn,
    /// Opens a watch from the first revision during the fault, and gets events.
    History,
    /// Begins single renewals during the fault, each with at most eight attempts in five seconds.
    /// They succeed. A client with one endpoint may also get "no leader" or a timeout, as in etcd.
    KeepAliveOnce,
    /// Reads, writes, lists the members and logs in. No call fails after the first five seconds.
    Calls,
    /// Patroni keeps its database primary.
    Primary,
}

impl fmt::Display for Task {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Watch => "a watch",
            Self::Lease(seconds) => return write!(f, "a lease of {seconds} s"),
            Self::Lock => "a wait for a lock",
            Self::Read => "a read with a deadline of 60 s",
            Self::WeakTxn => "a transaction of serializable reads",
            Self::History => "a watch of the history",
            Self::KeepAliveOnce => "KeepAliveOnce",
            Self::Calls => "Get, Put, MemberList, Authenticate",
            Self::Primary => "a primary",
        })
    }
}

/// What the test has done in a scenario.
pub(super) struct Story {
    pub(super) began: Instant,
    pub(super) ended: Instant,
    pub(super) writes: Vec<Write>,
    pub(super) is_promised: bool,
}

/// What one client has got from one system.
pub(super) struct Cell {
    pub(super) is_good: bool,
    text: String,
}

impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", if self.is_good { "ok" } else { "FAILS" }, self.text)
    }
}

pub(super) enum Running {
    Program(Program),
    Patroni(Database),
}

impl Running {
    /// Returns when the client is ready. `number` tells the clients of a scenario apart.
    pub(super) fn start(
        site: &mut Site,
        number: usize,
        client: Client,
        task: Task,
    ) -> Result<Self> {
        let lock = format!("lock{number}");
        let (name, argument) = match task {
            Task::Watch => ("watch", WATCHED.to_owned()),
            Task::Lease(seconds) => ("lease", seconds.to_string()),
            Task::Lock => ("lock", lock.clone()),
            Task::Read => ("read", WATCHED.to_owned()),
            Task::WeakTxn => ("weak-txn", WATCHED.to_owned()),
            Task::History => ("history", WATCHED.to_owned()),
            Task::KeepAliveOnce => ("keep-alive-once", String::new()),
            Task::Calls => ("calls", "other".to_owned()),
            Task::Primary => return start_patroni(site, client).map(Self::Patroni),
        };
        if task == Task::Lock {
            site.etcdctl(&format!("put {lock}/owner test"))?;
        }
        let endpoints = site.endpoints();
        let known = if client == Client::GoAtAll { &endpoints[..] } else { &endpoints[..1] };
        let mut command = client.command();
        command.args([name, &argument]).env("ENDPOINTS", known.join(","));
        command.envs(["CACERT", "CERT", "KEY"].into_iter().zip(site.client_files()));
        command.env_remove("LOGIN").env_remove("PASSWORD");
        if site.has_users {
            command.env("LOGIN", USER).env("PASSWORD", PASSWORD);
        }
        let log = site.dir.path().join(format!("client{number}.log"));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(File::create(&log)?);
        let program = Program::read(Process::spawn(&mut command)?, task, lock)?;
        eventually_within(START_LIMIT, "it is ready", || {
            ensure!(!program.lines("ready").is_empty(), "{:?}", program.lines(""));
            ensure!(task != Task::Lock || program.keys_of_lock(site)? == 2, "it does not wait");
            Ok(())
        })
        .with_context(|| std::fs::read_to_string(&log).unwrap_or_default())?;
        Ok(Self::Program(program))
    }

    pub(super) fn announce_fault(&mut self) {
        if let Self::Program(program) = self
            && let Some(input) = &mut program.process.0.stdin
        {
            // The program may have ended already.
            let _ = writeln!(input);
        }
    }

    pub(super) fn judge(&mut self, site: &Site, story: &Story) -> Result<Cell> {
        let (outcome, errors) = match self {
            Self::Program(program) => {
                if program.task == Task::Lock {
                    ensure!(program.lines("answered").is_empty(), "the lock has two owners");
                    site.etcdctl(&format!("del {}/owner", program.lock))?;
                }
                (program.judge(site, story), program.lines("error: "))
            }
            Self::Patroni(database) => (judge_patroni(database), Vec::new()),
        };
        let is_good = outcome.is_ok();
        let mut text = outcome.unwrap_or_else(|error| error.root_cause().to_string());
        if let Some((first, _)) = errors.first() {
            text += &format!("; errors: {}, the first is `{first:.200}`", errors.len());
        }
        Ok(Cell { is_good, text })
    }
}

pub(super) struct Program {
    process: Process,
    task: Task,
    /// The name of the lock in [`Task::Lock`].
    lock: String,
    printed: Arc<Mutex<Vec<(String, Instant)>>>,
}

impl Program {
    fn read(mut process: Process, task: Task, lock: String) -> Result<Self> {
        let output = BufReader::new(process.0.stdout.take().context("no output")?);
        let printed = Arc::new(Mutex::new(Vec::new()));
        let shared = Arc::clone(&printed);
        thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                shared.lock().push((line, Instant::now()));
            }
        });
        Ok(Self { process, task, lock, printed })
    }

    /// The rest of each line that has this prefix, and the time of the line.
    fn lines(&self, prefix: &str) -> Vec<(String, Instant)> {
        let rest = |(line, at): &(String, Instant)| Some((line.strip_prefix(prefix)?.into(), *at));
        self.printed.lock().iter().filter_map(rest).collect()
    }

    /// Waits for a line that is printed after a moment, and returns its time.
    fn wait_for(&self, line: &str, after: Instant) -> Option<Instant> {
        let find = || {
            let mut times = self.lines(line).into_iter().map(|(_, at)| at);
            times.find(|at| *at > after).context("no line")
        };
        eventually_within(END_LIMIT, line, find).ok()
    }

    fn keys_of_lock(&self, site: &Site) -> Result<usize> {
        let keys = site.etcdctl(&format!("get --prefix --keys-only {}/", self.lock))?;
        Ok(keys.split_whitespace().count())
    }

    /// Returns the text of a good cell. An error is the text of a bad one.
    fn judge(&self, site: &Site, story: &Story) -> Result<String> {
        match self.task {
            Task::Watch => self.judge_watch(story),
            Task::Lease(_) => {
                let (_, last_write) = story.writes.last().context("no write")?;
                self.wait_for("renewed", *last_write).context("the lease is lost")?;
                Ok("kept".to_owned())
            }
            Task::Lock => {
                let is_answered = self.wait_for("answered", story.ended).is_some();
                ensure!(is_answered, "no lock; keys that stay: {}", self.keys_of_lock(site)?);
                Ok("gets the lock".to_owned())
            }
            Task::Calls => {
                let usual = story.began + PROMISE + CALL_LIMIT;
                let is_late = |(_, at): &&(String, Instant)| (usual..story.ended).contains(at);
                let failed = self.lines("error: ").iter().filter(is_late).count();
                let answered = self.lines("answered").iter().filter(is_late).count();
                let text = format!("{failed} of {} calls fail after 5 s", failed + answered);
                ensure!(failed == 0 && answered > 0, text);
                Ok(text)
            }
            _ => {
                let at = self.wait_for("answered", story.began).context("no good answer")?;
                let took = at.duration_since(story.began + NOTICED);
                let text = format!("answered after {:.1} s", took.as_secs_f64());
                ensure!(!story.is_promised || took <= PROMISE, text);
                Ok(text)
            }
        }
    }

    fn judge_watch(&self, story: &Story) -> Result<String> {
        let (last, _) = story.writes.last().context("no write")?;
        self.wait_for(&format!("event {last}"), story.began);
        let mut events = BTreeMap::new();
        for (revision, at) in self.lines("event ") {
            let revision: i64 = revision.parse()?;
            ensure!(events.range(revision..).next().is_none(), "event {revision} is out of order");
            events.insert(revision, at);
        }
        let delay = |(revision, at): &Write| Some(events.get(revision)?.duration_since(*at));
        let delays: Vec<Duration> = story.writes.iter().filter_map(delay).collect();
        let written = story.writes.len();
        ensure!(delays.len() == written, "gets {} of {written} events", delays.len());
        let longest = delays.into_iter().max().unwrap_or_default();
        let text = format!("all events, up to {:.1} s late", longest.as_secs_f64());
        ensure!(!story.is_promised || longest <= PROMISE, text);
        Ok(text)
    }
}

/// Patroni learns all members, and uses a random one until it has a problem. This one becomes the
/// member of the clients, so Patroni must be the first client of its scenario.
fn start_patroni(site: &mut Site, client: Client) -> Result<Database> {
    let [cacert, cert, key] = site.client_files();
    let [own, ..] = site.endpoints();
    let hosts = own.trim_start_matches("https://");
    let mut etcd =
        json!({ "protocol": "https", "hosts": hosts, "cacert": cacert, "cert": cert, "key": key });
    if site.has_users {
        patroni::add_login(&mut etcd);
    }
    let command = client.command();
    // With this default, Patroni's next call comes when the member has noticed the fault.
    let loop_wait = 10;
    let mut database =
        Database::with(command.get_program(), &etcd, loop_wait, site.dir.path(), "a")?;
    database.wait_for("primary")?;
    let log = database.process.log();
    let mut chosen = log.lines().filter_map(|line| line.split_once("Selected new etcd server "));
    site.choose_own(chosen.next_back().map_or(&own, |(_, endpoint)| endpoint))?;
    Ok(database)
}

fn judge_patroni(database: &mut Database) -> Result<String> {
    let log = database.process.log();
    let mut errors = log.lines().filter_map(|line| line.split_once(" ERROR: "));
    let first = errors.next().map_or("", |(_, error)| error);
    ensure!(!log.to_lowercase().contains("demot"), "demotes it; the first error is `{first:.200}`");
    ensure!(database.wait_for("primary")?["timeline"] == 1, "loses its role in between");
    Ok("stays primary".to_owned())
}

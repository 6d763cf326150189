//! Runs Conclave or etcd servers as processes on this machine. Both programs take the same flags.
//!
//! Tests, benchmarks and the commands of `xtask` all start their servers with a [`Launch`]. A
//! [`Server`] is one process with its log file. A [`Cluster`] is a group of servers. Both types
//! kill their processes when they are dropped.

mod launch;
mod ports;
pub mod system;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rustix::process::Signal;
use tempfile::TempDir;

pub use self::{launch::Launch, ports::Ports};
use crate::command;

/// Maximum time until new servers are ready, even on a busy machine.
const READY_LIMIT: Duration = Duration::from_secs(60);
/// Maximum time to wait until servers end after SIGTERM. After this time, the servers get SIGKILL.
const GRACE: Duration = Duration::from_secs(10);
/// Maximum number of log lines in the error message about a server that has ended.
const LOG_LINES: usize = 20;
const POLL: Duration = Duration::from_millis(20);

/// A child process that is killed when this value is dropped.
#[derive(Debug)]
pub struct Process(pub Child);

impl Process {
    /// Starts a process.
    ///
    /// # Errors
    /// If the program cannot be started.
    pub fn spawn(command: &mut Command) -> Result<Self> {
        let child = command.spawn();
        Ok(Self(child.with_context(|| format!("starting {}", command.get_program().display()))?))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Ignore errors, because the process may have ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// One running server.
#[derive(Debug)]
pub struct Server {
    name: String,
    ports: Ports,
    endpoint: String,
    data_dir: PathBuf,
    command: Command,
    child: Box<dyn system::Child>,
    ended: Option<ExitStatus>,
}

impl Server {
    /// The member's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The process id.
    pub fn pid(&self) -> u32 {
        self.child.pid()
    }

    /// The ports.
    pub fn ports(&self) -> Ports {
        self.ports
    }

    /// The URL that clients use.
    pub fn endpoint(&self) -> String {
        self.endpoint.clone()
    }

    /// The data directory, unless a flag overrides it.
    pub fn data_dir(&self) -> PathBuf {
        self.data_dir.clone()
    }

    /// The complete text of the log file.
    pub fn log_text(&self) -> String {
        let bytes = fs::read(self.data_dir.with_extension("log")).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Whether the server is ready, according to `/readyz`. The crate `xtask` has no TLS client. So
    /// for a server with TLS, this method searches the server's log instead.
    pub fn is_ready(&self) -> bool {
        if self.endpoint.starts_with("https") {
            let log = self.log_text();
            let last_start = log.rsplit("starting conclave").next().unwrap_or_default();
            return last_start.contains("ready to serve client requests");
        }
        http_get(self.ports.client, "/readyz").is_ok()
    }

    /// The exit status of the process, or `None` if the process still runs.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        if self.ended.is_none() {
            self.ended = self.child.ended();
        }
        self.ended
    }

    /// The last lines of the log, which usually say why the process ended.
    pub fn last_log_lines(&self) -> String {
        let text = self.log_text();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(LOG_LINES)..].join("\n")
    }

    /// Ends the process with SIGKILL, as a crash would.
    ///
    /// # Errors
    /// If the system does not accept the signal.
    pub fn kill(&mut self) -> Result<()> {
        if self.ended().is_none() {
            self.ended = Some(self.child.kill()?);
        }
        Ok(())
    }

    /// Asks the process to end (SIGTERM), without waiting for it.
    pub fn terminate(&self) {
        if self.ended.is_none() {
            let _ = self.child.signal(Signal::TERM);
        }
    }

    /// Pauses the process (SIGSTOP).
    ///
    /// # Errors
    /// If the system does not accept the signal.
    pub fn pause(&self) -> Result<()> {
        self.child.signal(Signal::STOP)
    }

    /// Resumes a paused process.
    ///
    /// # Errors
    /// If the system does not accept the signal.
    pub fn resume(&self) -> Result<()> {
        self.child.signal(Signal::CONT)
    }

    /// Changes the soft limit of open files while the process runs, and returns the previous limit.
    ///
    /// # Errors
    /// If the system does not accept the new limit.
    #[cfg(target_os = "linux")]
    pub fn limit_open_files(&self, soft: u64) -> Result<u64> {
        use rustix::process::{Resource, Rlimit, getrlimit, prlimit};
        let pid =
            rustix::process::Pid::from_raw(self.pid().try_into()?).context("no process id")?;
        let maximum = getrlimit(Resource::Nofile).maximum;
        let before = prlimit(Some(pid), Resource::Nofile, Rlimit { current: Some(soft), maximum })?;
        before.current.context("there was no limit")
    }

    /// Adds a flag for the next start.
    pub fn add_flag(&mut self, flag: &str) {
        self.command.arg(flag);
    }

    /// Restarts an ended process with the same flags and data.
    ///
    /// # Errors
    /// If the process still runs or cannot be started.
    pub fn restart(&mut self) -> Result<()> {
        if self.ended().is_none() {
            bail!("{} still runs", self.name);
        }
        self.child = spawn(&self.name, &mut self.command, &self.data_dir)?;
        self.ended = None;
        Ok(())
    }
}

fn spawn(name: &str, command: &mut Command, data_dir: &Path) -> Result<Box<dyn system::Child>> {
    let log = fs::File::options().create(true).append(true).open(data_dir.with_extension("log"))?;
    system::current().spawn(name, command, log)
}

/// Servers that form one cluster.
#[derive(Debug)]
pub struct Cluster {
    servers: Vec<Server>,
    launch: Launch,
    dir: PathBuf,
    _temporary: Option<TempDir>,
}

impl Cluster {
    /// Starts one more server with the same options, and waits until it is ready. The cluster's
    /// member list must already contain the [URL](Self::url) of the server's peer port.
    ///
    /// # Errors
    /// If the server does not become ready.
    pub fn join(&mut self, ports: Ports) -> Result<()> {
        self.start_joining(ports)?;
        self.wait_ready(READY_LIMIT)
    }

    /// Like [`join`](Self::join), but does not wait. A learner never becomes ready.
    ///
    /// # Errors
    /// If the program does not start.
    pub fn start_joining(&mut self, ports: Ports) -> Result<()> {
        self.launch.ports.push(ports);
        self.servers.push(self.launch.server(&self.dir, self.servers.len(), "existing")?);
        Ok(())
    }

    /// The directory with the data and the logs of all servers.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The ports of the servers.
    pub fn ports(&self) -> &[Ports] {
        &self.launch.ports
    }

    /// The URL of a port, with the scheme that this cluster uses.
    pub fn url(&self, port: u16) -> String {
        self.launch.url(port)
    }

    /// The members, in the format of the flag `--initial-cluster`.
    pub fn members(&self) -> String {
        self.launch.members()
    }

    /// Waits until every server is ready.
    ///
    /// # Errors
    /// If a server ends, if the servers are not ready within `limit`, or if this process is
    /// interrupted. In the first two cases, the message contains the last lines of a server's log.
    pub fn wait_ready(&mut self, limit: Duration) -> Result<()> {
        let started = system::current().now();
        loop {
            self.check_alive()?;
            let waiting: Vec<&Server> = self.servers.iter().filter(|s| !s.is_ready()).collect();
            let Some(first) = waiting.first() else { return Ok(()) };
            if system::current().now() - started > limit {
                let names: Vec<&str> = waiting.iter().map(|server| server.name()).collect();
                bail!(
                    "not ready after {} s: {}; the last lines of the log of {}:\n{}",
                    limit.as_secs(),
                    names.join(", "),
                    first.name,
                    first.last_log_lines()
                );
            }
            if command::interrupted() {
                bail!("interrupted");
            }
            system::current().sleep(POLL);
        }
    }

    /// Checks that all servers still run.
    ///
    /// # Errors
    /// If a server has ended. The message contains the server's exit status and the last lines of
    /// its log.
    pub fn check_alive(&mut self) -> Result<()> {
        for server in &mut self.servers {
            if let Some(status) = server.ended() {
                bail!(
                    "{} ended ({status}); the last lines of its log:\n{}",
                    server.name,
                    server.last_log_lines()
                );
            }
        }
        Ok(())
    }

    /// The servers, in the order of their ports.
    pub fn servers(&self) -> &[Server] {
        &self.servers
    }

    /// The servers, for tests that kill and restart them.
    pub fn servers_mut(&mut self) -> &mut [Server] {
        &mut self.servers
    }

    /// The client URLs of all servers.
    pub fn endpoints(&self) -> Vec<String> {
        self.servers.iter().map(Server::endpoint).collect()
    }

    /// Sends SIGTERM to all servers, and kills those that have not ended after ten seconds.
    ///
    /// # Errors
    /// If a server had to be killed. The message names the server.
    pub fn stop(mut self) -> Result<()> {
        self.servers.iter().for_each(Server::terminate);
        let started = system::current().now();
        while system::current().now() - started < GRACE {
            if self.servers.iter_mut().all(|s| s.ended().is_some()) {
                return Ok(());
            }
            system::current().sleep(POLL);
        }
        let late: Vec<String> =
            self.servers.iter_mut().filter(|s| s.ended.is_none()).map(|s| s.name.clone()).collect();
        bail!("did not end within {} s and were killed: {}", GRACE.as_secs(), late.join(", "));
    }
}

/// Sends an HTTP GET to a port on the loopback interface. Returns the body of the response.
///
/// # Errors
/// If the server does not answer within a second, or if the status code is not 200.
pub fn http_get(port: u16, path: &str) -> Result<String> {
    // The request uses HTTP/1.0, so that the server does not split the body into chunks.
    let request = format!("GET {path} HTTP/1.0\r\nHost: 127.0.0.1:{port}\r\n\r\n");
    let answer = system::current().exchange(port, &request, Duration::from_secs(1))?;
    ensure!(answer.split(' ').nth(1) == Some("200"), "{path} was answered with {answer}");
    Ok(answer.split_once("\r\n\r\n").context("no end of the head")?.1.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_early_end_is_reported_with_the_log() {
        // This program prints its arguments and ends.
        let launch = Launch::nodes(1).program(Path::new("echo")).flags(["the disk is on fire"]);
        let error = launch.start().unwrap_err().to_string();
        assert!(error.contains("n1 ended") && error.contains("the disk is on fire"), "{error}");
    }
}

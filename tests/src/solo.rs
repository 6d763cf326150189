//! Runs a single node, or checks that the node refuses to start.

use std::{
    fs,
    ops::{Deref, DerefMut},
    path::Path,
    process::{Command, ExitStatus},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use conclave_api::etcdserverpb::{PutRequest, RangeRequest};
use conclave_client::plain_channel;
use conclave_consensus::Random;
use conclave_platform::thread;
use futures::{StreamExt, TryStreamExt, stream};
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};
use xtask::engine::Engine;
use xtask::server::system;
use xtask::server::{Cluster, Launch, Ports, Server};

use crate::{load::Client, trial::program};

/// Maximum time until a node is ready or has ended, even on a busy machine.
const PATIENCE: Duration = Duration::from_secs(20);
const POLL: Duration = Duration::from_millis(10);
/// Number of concurrent requests while [`Written`] writes or reads many keys.
const IN_PROGRESS: usize = 16;
/// The name of the node.
const NAME: &str = "n1";

/// A single node. It also has the methods of a [`Server`].
#[derive(Debug)]
pub struct Solo(pub Cluster);

impl Deref for Solo {
    type Target = Server;

    fn deref(&self) -> &Server {
        &self.0.servers()[0]
    }
}

impl DerefMut for Solo {
    fn deref_mut(&mut self) -> &mut Server {
        &mut self.0.servers_mut()[0]
    }
}

impl Solo {
    /// Starts a node and waits until it is ready. The node keeps its data and its log file under
    /// `dir`.
    ///
    /// # Errors
    /// Fails if the node does not become ready.
    pub fn start(dir: &Path) -> Result<Self> {
        let solo = Self::launch(dir, &[])?;
        solo.ready()
    }

    /// Starts a node with additional flags, without waiting for it.
    ///
    /// # Errors
    /// Fails if the node cannot be started.
    pub fn launch(dir: &Path, flags: &[String]) -> Result<Self> {
        Self::launch_at(dir, Ports::free(1)[0], flags)
    }

    /// Starts a node on these ports with additional flags, without waiting for it.
    ///
    /// # Errors
    /// Fails if the node cannot be started.
    pub fn launch_at(dir: &Path, ports: Ports, flags: &[String]) -> Result<Self> {
        crate::processes::prepare();
        Ok(Self(Launch::at(&[ports]).dir(dir).flags(flags).spawn()?))
    }

    /// Starts a node that creates a new cluster together with the other `members`. Does not wait
    /// until the node is ready.
    ///
    /// # Errors
    /// Fails if the node cannot be started.
    pub fn found(
        dir: &Path,
        name: &str,
        ports: Ports,
        members: &str,
        engine: Engine,
    ) -> Result<Self> {
        let flags =
            [format!("--name={name}"), format!("--initial-cluster={members}"), engine.flag()];
        Self::launch_at(dir, ports, &flags)
    }

    /// Waits until the node is ready.
    ///
    /// # Errors
    /// Fails if the node does not become ready.
    pub fn ready(mut self) -> Result<Self> {
        self.wait_ready()?;
        Ok(self)
    }

    /// Waits until the node is ready.
    ///
    /// # Errors
    /// Fails if the node does not become ready.
    pub fn wait_ready(&mut self) -> Result<()> {
        self.0.wait_ready(PATIENCE)
    }

    /// A client of the node. It waits long for each answer, because parallel tests
    /// can keep the disk busy for seconds.
    ///
    /// # Errors
    /// Fails if the node's address is not a valid URL.
    pub fn client(&self) -> Result<Client> {
        Ok(Client::new(self.channel(PATIENCE)?))
    }

    /// Connects to the node. `limit` is the maximum duration of each request.
    ///
    /// # Errors
    /// Fails if the node's address is not a valid URL.
    pub fn channel(&self, limit: Duration) -> Result<Channel> {
        let endpoint = Endpoint::from_shared(self.endpoint())?;
        Ok(plain_channel(endpoint.timeout(limit)))
    }

    /// Flags for a second process that uses this node's name and data directory, but listens on
    /// other ports.
    #[must_use]
    pub fn same_member(&self) -> Vec<String> {
        let peer = format!("http://127.0.0.1:{}", self.ports().peer);
        let data_dir = self.data_dir().display().to_string();
        let flags = [
            ("name", NAME.to_owned()),
            ("data-dir", data_dir),
            ("initial-advertise-peer-urls", peer.clone()),
            ("initial-cluster", format!("{NAME}={peer}")),
        ];
        let flags = flags.map(|(flag, value)| format!("--{flag}={value}"));
        flags.into_iter().chain(anywhere()).collect()
    }

    /// The maximum resident memory of the process so far, in bytes.
    ///
    /// # Errors
    /// Fails if the process has ended.
    pub fn peak_resident_bytes(&self) -> Result<u64> {
        self.status_bytes("VmHWM:")
    }

    /// The resident memory of the process now, in bytes. The program's code does not count.
    ///
    /// # Errors
    /// Fails if the process has ended.
    pub fn allocated_bytes(&self) -> Result<u64> {
        self.status_bytes("RssAnon:")
    }

    fn status_bytes(&self, label: &str) -> Result<u64> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid()))?;
        let kib = status.lines().find_map(|line| line.strip_prefix(label)?.strip_suffix("kB"));
        Ok(kib.with_context(|| format!("no {label}"))?.trim().parse::<u64>()? * 1024)
    }

    /// Restarts the node with the same flags and data, and waits until it is ready.
    ///
    /// # Errors
    /// Fails if the node does not become ready.
    pub fn restart(&mut self) -> Result<()> {
        Server::restart(self)?;
        self.wait_ready()
    }

    /// Restarts the node and expects it to fail.
    ///
    /// # Errors
    /// Returns an error if the node keeps running.
    pub fn restart_refused(&mut self) -> Result<Refusal> {
        let before = self.log_text().len();
        Server::restart(self)?;
        self.ended(before)
    }

    /// Waits until the node ends by itself, and returns the reason from its log. Ignores the first
    /// `from` bytes of the log.
    ///
    /// # Errors
    /// Fails if the node does not end.
    pub fn ended(&mut self, from: usize) -> Result<Refusal> {
        let status = within_patience(|| Ok(Server::ended(self)))?;
        let text = self.log_text();
        Refusal::new(status, text.get(from..).unwrap_or_default())
    }

    /// Checks that the node is running.
    ///
    /// # Errors
    /// Fails if the node has ended. The error contains the last lines of the node's log.
    pub fn check_alive(&mut self) -> Result<()> {
        self.0.check_alive()
    }
}

/// Flags that make a node listen on any free ports.
pub fn anywhere() -> impl Iterator<Item = String> {
    ["--listen-client-urls", "--advertise-client-urls", "--listen-peer-urls"]
        .into_iter()
        .map(|flag| format!("{flag}=http://127.0.0.1:0"))
}

/// The result of a failed start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The exit code.
    pub code: i32,
    /// The error line that the program printed, without the program's name.
    pub line: String,
}

impl Refusal {
    /// Parses the output of a program that has ended. The output must consist of JSON log lines
    /// and warnings, followed by exactly one other line.
    fn new(status: ExitStatus, text: &str) -> Result<Self> {
        let code =
            status.code().with_context(|| format!("ended by a signal ({status}):\n{text}"))?;
        let (lines, last) = text.trim_end().rsplit_once('\n').unwrap_or(("", text.trim_end()));
        ensure!(
            lines
                .lines()
                .all(|line| line.starts_with('{') || line.starts_with("conclave: warning: ")),
            "more than one line gives a reason:\n{text}"
        );
        let line = last
            .strip_prefix("conclave: ")
            .with_context(|| format!("no line gives the reason:\n{text}"))?;
        ensure!(!text.contains("panicked"), "a panic:\n{text}");
        Ok(Self { code, line: line.to_owned() })
    }
}

/// Runs the program in a working directory, with flags and environment variables that the program
/// must refuse.
///
/// # Errors
/// Fails if the program does not end by itself, or does not give the reason in one line.
pub fn refused(
    directory: &Path,
    flags: &[String],
    environment: &[(&str, &str)],
) -> Result<Refusal> {
    let (mut command, log) = (Command::new(program()?), tempfile::NamedTempFile::new()?);
    command.args(flags).env_clear().envs(environment.iter().copied()).current_dir(directory);
    let mut child = system::current().spawn("refused", &mut command, log.reopen()?)?;
    let ended = within_patience(|| Ok(child.ended()));
    let text = String::from_utf8_lossy(&fs::read(log)?).into_owned();
    let status = ended.with_context(|| format!("it started:\n{text}"))?;
    Refusal::new(status, &text)
}

fn within_patience<T>(mut poll: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    let began = Instant::now();
    loop {
        if let Some(done) = poll()? {
            return Ok(done);
        }
        if began.elapsed() > PATIENCE {
            bail!("the process did not end within {} s", PATIENCE.as_secs());
        }
        thread::sleep(POLL);
    }
}

/// Acknowledged writes that must survive every failure. The values are random, so that they cannot
/// be compressed.
#[derive(Clone, Copy, Debug)]
pub struct Written {
    count: u64,
    value_bytes: usize,
    revision: i64,
}

impl Written {
    /// Writes `count` keys.
    ///
    /// # Errors
    /// Fails if a write is not acknowledged.
    pub async fn keys(kv: &mut Client, count: u64) -> Result<Self> {
        let value_bytes = 100;
        let write = |number| {
            let mut kv = kv.clone();
            async move { kv.put(put(number, value_bytes)).await }
        };
        let writes = stream::iter(0..count).map(write).buffer_unordered(IN_PROGRESS);
        let revisions = writes
            .map_ok(|response| response.into_inner().header.map_or(0, |header| header.revision));
        let revisions: Vec<i64> = revisions.try_collect().await?;
        Ok(Self { count, value_bytes, revision: revisions.into_iter().max().unwrap_or(0) })
    }

    /// Writes up to `count_max` keys with values of `value_bytes` bytes. Stops at the first write
    /// that is not acknowledged, and returns its error.
    pub async fn until_refused(
        kv: &mut Client,
        count_max: u64,
        value_bytes: usize,
    ) -> (Self, Option<tonic::Status>) {
        let mut written = Self { count: 0, value_bytes, revision: 0 };
        while written.count < count_max {
            match kv.put(put(written.count, value_bytes)).await {
                Ok(response) => {
                    written.revision =
                        response.into_inner().header.map_or(0, |header| header.revision);
                    written.count += 1;
                }
                Err(status) => return (written, Some(status)),
            }
        }
        (written, None)
    }

    /// Number of acknowledged writes.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Checks that all acknowledged writes exist.
    ///
    /// # Errors
    /// Fails at the first missing or wrong value.
    pub async fn check(&self, kv: &mut Client) -> Result<()> {
        let read = |number| {
            let (mut kv, key) = (kv.clone(), key(number).into());
            async move { (number, kv.range(RangeRequest { key, ..RangeRequest::default() }).await) }
        };
        let mut reads = stream::iter(0..self.count).map(read).buffered(IN_PROGRESS);
        while let Some((number, response)) = reads.next().await {
            let response = response?.into_inner();
            let found = response.kvs.first().with_context(|| format!("{} is lost", key(number)))?;
            ensure!(
                found.value == Random::new(number).bytes(self.value_bytes),
                "{} has another value",
                key(number)
            );
            let revision = response.header.map_or(0, |header| header.revision);
            ensure!(
                revision >= self.revision,
                "the revision went back from {} to {revision}",
                self.revision
            );
        }
        Ok(())
    }
}

fn key(number: u64) -> String {
    format!("key-{number:06}")
}

fn put(number: u64, value_bytes: usize) -> PutRequest {
    let (key, value) = (key(number).into(), Random::new(number).bytes(value_bytes).into());
    PutRequest { key, value, ..PutRequest::default() }
}

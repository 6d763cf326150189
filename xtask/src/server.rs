//! Runs Conclave or etcd servers as processes on this machine. Both programs take the same flags.
//!
//! A [`Server`] is one process with its log file. A [`Cluster`] is a group of servers. Both types
//! kill their processes when they are dropped.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{self, Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::io::{Errno, FdFlags, fcntl_setfd};
use rustix::net;

use crate::command;

/// Maximum time to wait until servers end after SIGTERM. After this time, the servers get SIGKILL.
const GRACE: Duration = Duration::from_secs(10);
/// Maximum number of log lines in the error message about a server that has ended.
const LOG_LINES: usize = 20;
/// Maximum time to wait until ports that are in use become free.
const PORTS_LIMIT: Duration = Duration::from_millis(500);
const POLL: Duration = Duration::from_millis(20);

/// Pairs of a TLS flag and a file name. The files are in the certificate directory.
const CERTIFICATES: [(&str, &str); 6] = [
    ("cert-file", "server.pem"),
    ("key-file", "server.key"),
    ("trusted-ca-file", "ca.pem"),
    ("peer-cert-file", "server.pem"),
    ("peer-key-file", "server.key"),
    ("peer-trusted-ca-file", "ca.pem"),
];

fn scheme(is_secure: bool) -> &'static str {
    if is_secure { "https" } else { "http" }
}

/// The two ports of a node on the loopback interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ports {
    /// The port for clients.
    pub client: u16,
    /// The port for other nodes.
    pub peer: u16,
}

/// The range in which [`Ports::free`] searches for free ports. This range lies below the ephemeral
/// ports, so an outgoing connection cannot take a port before the server binds it.
const FREE: Range<u16> = 10_000..32_000;

impl Ports {
    /// The ports that etcd's examples use to run several nodes on one machine: 2379/2380,
    /// 22379/22380, 32379/32380, 42379/42380. Further nodes get the ports from 42381 on.
    pub fn customary(nodes: usize) -> Result<Vec<Ports>> {
        (0..nodes)
            .map(|i| match i {
                0..=3 => port(if i == 0 { 2379 } else { 12379 + 10_000 * i }),
                _ => port(42379 + 2 * (i - 3)),
            })
            .collect()
    }

    /// Node i gets client port `base + 2i` and peer port `base + 2i + 1`.
    pub fn from_base(base: u16, nodes: usize) -> Result<Vec<Ports>> {
        (0..nodes).map(|i| port(usize::from(base) + 2 * i)).collect()
    }

    /// Returns ports that are free now. Each call in this process returns different ports.
    ///
    /// # Errors
    /// If too few ports are free.
    pub fn free(nodes: usize) -> Result<Vec<Ports>> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        // Start at a port that depends on the process id, so that concurrent processes find
        // different ports.
        let first = process::id().wrapping_mul(61);
        let candidates = FREE.filter_map(|_| {
            let place = first.wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed))
                % u32::from(FREE.end - FREE.start);
            Some(FREE.start + u16::try_from(place).ok()?)
        });
        let ports: Vec<u16> =
            candidates.filter(|port| probe(*port).is_ok()).take(2 * nodes).collect();
        ensure!(ports.len() == 2 * nodes, "too few ports of {FREE:?} are free");
        Ok(ports.chunks_exact(2).map(|p| Ports { client: p[0], peer: p[1] }).collect())
    }

    /// Returns the ports that are in use.
    pub fn in_use(all: &[Ports]) -> Vec<u16> {
        all.iter()
            .flat_map(|p| [p.client, p.peer])
            .filter(|port| probe(*port) == Err(Errno::ADDRINUSE))
            .collect()
    }
}

fn port(client: usize) -> Result<Ports> {
    match u16::try_from(client) {
        Ok(client) if client < u16::MAX => Ok(Ports { client, peer: client + 1 }),
        _ => bail!("port {client} is beyond the last port, 65535"),
    }
}

/// Fails if a server cannot listen on this port. The probe itself does not listen. A child process
/// that another thread starts can hold a copy of the probe, and a listening copy would block the
/// port.
fn probe(port: u16) -> Result<(), Errno> {
    let socket = net::socket(net::AddressFamily::INET, net::SocketType::STREAM, None)?;
    fcntl_setfd(&socket, FdFlags::CLOEXEC)?;
    net::sockopt::set_socket_reuseaddr(&socket, true)?;
    net::bind(&socket, &loopback(port))
}

fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, port))
}

/// One running server.
#[derive(Debug)]
pub struct Server {
    name: String,
    ports: Ports,
    log: PathBuf,
    command: Command,
    child: Child,
    ended: Option<ExitStatus>,
    /// Whether both ports of the server use TLS.
    is_secure: bool,
}

impl Server {
    fn spawn(name: String, ports: Ports, log: PathBuf, mut command: Command) -> Result<Server> {
        let out = File::options().create(true).append(true).open(&log)?;
        command.stdin(Stdio::null()).stdout(out.try_clone()?).stderr(out);
        let child = command
            .spawn()
            .with_context(|| format!("starting {}", command.get_program().display()))?;
        Ok(Server { name, ports, log, command, child, ended: None, is_secure: false })
    }

    /// The member's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// The ports.
    pub fn ports(&self) -> Ports {
        self.ports
    }

    /// The URL that clients use.
    pub fn endpoint(&self) -> String {
        format!("{}://127.0.0.1:{}", scheme(self.is_secure), self.ports.client)
    }

    /// Whether the server is ready, according to `/readyz`. The crate `xtask` has no TLS client. So
    /// for a server with TLS, this method searches the server's log instead.
    pub fn is_ready(&self) -> bool {
        if self.is_secure {
            let log = fs::read_to_string(&self.log).unwrap_or_default();
            let last_start = log.rsplit("starting conclave").next().unwrap_or_default();
            return last_start.contains("ready to serve client requests");
        }
        matches!(http_status(self.ports.client, "/readyz"), Ok(200))
    }

    /// The exit status of the process, or `None` if the process still runs.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        if self.ended.is_none() {
            self.ended = self.child.try_wait().ok().flatten();
        }
        self.ended
    }

    /// The last lines of the log, which usually say why the process ended.
    pub fn last_log_lines(&self) -> String {
        let text = fs::read(&self.log)
            .map(|b| String::from_utf8_lossy(&b).into_owned())
            .unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(LOG_LINES)..].join("\n")
    }

    /// Ends the process with SIGKILL, as a crash would.
    ///
    /// # Errors
    /// If the system does not accept the signal.
    pub fn kill(&mut self) -> Result<()> {
        if self.ended().is_none() {
            self.child.kill()?;
            self.ended = Some(self.child.wait()?);
        }
        Ok(())
    }

    /// Asks the process to end (SIGTERM), without waiting for it.
    pub fn terminate(&self) {
        if self.ended.is_none() {
            command::terminate(&self.child);
        }
    }

    /// Pauses the process (SIGSTOP).
    ///
    /// # Errors
    /// If the system does not accept the signal.
    pub fn pause(&self) -> Result<()> {
        command::pause(&self.child)
    }

    /// Resumes a paused process.
    ///
    /// # Errors
    /// If the system does not accept the signal.
    pub fn resume(&self) -> Result<()> {
        command::signal(&self.child, rustix::process::Signal::CONT)
    }

    /// Changes the soft limit of open files while the process runs, and returns the previous limit.
    ///
    /// # Errors
    /// If the system does not accept the new limit.
    #[cfg(target_os = "linux")]
    pub fn limit_open_files(&self, soft: u64) -> Result<u64> {
        use rustix::process::{Resource, Rlimit, getrlimit, prlimit};
        let pid = rustix::process::Pid::from_child(&self.child);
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
        self.child = self.command.spawn()?;
        self.ended = None;
        Ok(())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.kill();
    }
}

/// Servers that form one cluster.
#[derive(Debug)]
pub struct Cluster {
    servers: Vec<Server>,
}

/// Options for the start of a cluster.
#[derive(Clone, Debug)]
pub struct Launch<'a> {
    /// The server's program.
    pub program: &'a Path,
    /// The directory for data and logs.
    pub dir: &'a Path,
    /// The ports of each node.
    pub ports: &'a [Ports],
    /// The ports of the proxies in front of the nodes, if there are any. Each node advertises its
    /// proxy's port instead of its own peer port.
    pub advertised_peers: Option<&'a [u16]>,
    /// Further flags, for every node.
    pub flags: &'a [String],
    /// Additional environment variables for every node.
    pub environment: &'a [(String, String)],
    /// A directory with certificates from `cargo xtask certs`. If this directory is given, both
    /// ports use TLS.
    pub certificates: Option<&'a Path>,
    /// The soft and the hard limit of open files for every node. With `None`, the nodes inherit the
    /// limits of this process.
    pub open_files: Option<(u64, u64)>,
}

impl<'a> Launch<'a> {
    /// Default options.
    pub fn new(program: &'a Path, dir: &'a Path, ports: &'a [Ports]) -> Launch<'a> {
        Launch {
            program,
            dir,
            ports,
            advertised_peers: None,
            flags: &[],
            environment: &[],
            certificates: None,
            open_files: None,
        }
    }

    fn command(&self) -> Command {
        let Some((soft, hard)) = self.open_files else { return Command::new(self.program) };
        let mut command = Command::new("sh");
        command
            .arg("-c")
            .arg(format!("ulimit -Sn {soft} && ulimit -Hn {hard} && exec \"$0\" \"$@\""));
        command.arg(self.program);
        command
    }

    /// Starts the nodes.
    ///
    /// # Errors
    /// If a process cannot be started, or if a port is in use. In the second case, the message
    /// names the port.
    pub fn start(&self) -> Result<Cluster> {
        let mut busy = Ports::in_use(self.ports);
        // Wait a moment, because a free port can seem busy for a few milliseconds. This happens
        // when another thread starts a child process: between `fork` and `exec`, the child holds
        // copies of our sockets.
        let started = Instant::now();
        while !busy.is_empty() && started.elapsed() < PORTS_LIMIT {
            thread::sleep(POLL);
            busy = Ports::in_use(self.ports);
        }
        if !busy.is_empty() {
            let busy: Vec<String> = busy.iter().map(u16::to_string).collect();
            bail!("in use already: port {}", busy.join(", "));
        }
        fs::create_dir_all(self.dir).with_context(|| format!("creating {}", self.dir.display()))?;
        let servers =
            (0..self.ports.len()).map(|node| self.spawn(node, "new")).collect::<Result<_>>()?;
        Ok(Cluster { servers })
    }

    /// Starts only the last node in `ports`. This node joins `cluster`, in which the other nodes
    /// already run. The cluster's member list must already contain the [peer URL](Self::peer_url)
    /// of this node.
    ///
    /// # Errors
    /// If the process cannot be started.
    pub fn join(&self, cluster: &mut Cluster) -> Result<()> {
        cluster.servers.push(self.spawn(self.ports.len() - 1, "existing")?);
        Ok(())
    }

    /// The URL at which the other nodes reach a node.
    pub fn peer_url(&self, node: usize) -> String {
        let port = self.advertised_peers.map_or(self.ports[node].peer, |ports| ports[node]);
        format!("{}://127.0.0.1:{port}", scheme(self.certificates.is_some()))
    }

    fn spawn(&self, node: usize, cluster_state: &str) -> Result<Server> {
        let (name, ports) = (|node: usize| format!("n{}", node + 1), self.ports[node]);
        let members: Vec<String> =
            (0..self.ports.len()).map(|i| format!("{}={}", name(i), self.peer_url(i))).collect();
        let name = name(node);
        let scheme = scheme(self.certificates.is_some());
        let client = format!("{scheme}://127.0.0.1:{}", ports.client);
        let peer = format!("{scheme}://127.0.0.1:{}", ports.peer);
        let mut command = self.command();
        command.arg("--name").arg(&name).arg("--data-dir").arg(self.dir.join(&name));
        command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        command.args(["--listen-peer-urls", &peer]);
        command.args(["--initial-advertise-peer-urls", &self.peer_url(node)]);
        command.args(["--initial-cluster", &members.join(",")]);
        command.args(["--initial-cluster-state", cluster_state]);
        for (flag, file) in CERTIFICATES {
            command.args(
                self.certificates.map(|dir| format!("--{flag}={}", dir.join(file).display())),
            );
        }
        command.args(self.flags);
        command.envs(self.environment.iter().map(|(name, value)| (name, value)));
        let log = self.dir.join(format!("{name}.log"));
        let mut server = Server::spawn(name, ports, log, command)?;
        server.is_secure = self.certificates.is_some();
        Ok(server)
    }
}

impl Cluster {
    /// Starts a cluster with default options. The cluster has one node for each element of `ports`.
    /// Each node runs `program`, with its data and its log in `dir`.
    ///
    /// # Errors
    /// See [`Launch::start`].
    pub fn start(program: &Path, dir: &Path, ports: &[Ports]) -> Result<Cluster> {
        Launch::new(program, dir, ports).start()
    }

    /// Waits until every server is ready.
    ///
    /// # Errors
    /// If a server ends, if the servers are not ready within `limit`, or if this process is
    /// interrupted. In the first case, the message contains the last lines of the server's log.
    pub fn wait_ready(&mut self, limit: Duration) -> Result<()> {
        let started = Instant::now();
        loop {
            self.check_alive()?;
            let waiting: Vec<&str> =
                self.servers.iter().filter(|s| !s.is_ready()).map(Server::name).collect();
            if waiting.is_empty() {
                return Ok(());
            }
            if started.elapsed() > limit {
                bail!("not ready after {} s: {}", limit.as_secs(), waiting.join(", "));
            }
            if command::interrupted() {
                bail!("interrupted");
            }
            thread::sleep(POLL);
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

    /// The servers, in the same order as in `Launch::ports`.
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
        let started = Instant::now();
        while started.elapsed() < GRACE {
            if self.servers.iter_mut().all(|s| s.ended().is_some()) {
                return Ok(());
            }
            thread::sleep(POLL);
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
    let answer = http(port, path)?;
    ensure!(status_of(&answer)? == 200, "{path} was answered with another status than 200");
    Ok(answer.split_once("\r\n\r\n").context("no end of the head")?.1.to_owned())
}

/// Sends an HTTP GET to a port on the loopback interface. Returns the status code of the response.
fn http_status(port: u16, path: &str) -> Result<u16> {
    status_of(&http(port, path)?)
}

fn status_of(answer: &str) -> Result<u16> {
    answer.split(' ').nth(1).context("no status line")?.parse().context("no status code")
}

fn http(port: u16, path: &str) -> Result<String> {
    let limit = Duration::from_secs(1);
    let mut stream = TcpStream::connect_timeout(&loopback(port), limit)?;
    stream.set_read_timeout(Some(limit))?;
    stream.set_write_timeout(Some(limit))?;
    // The request uses HTTP/1.0, so that the server does not split the body into chunks.
    write!(stream, "GET {path} HTTP/1.0\r\nHost: 127.0.0.1:{port}\r\n\r\n")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn customary_ports_are_those_of_etcd_examples() {
        let ports: Vec<(u16, u16)> =
            Ports::customary(6).unwrap().into_iter().map(|p| (p.client, p.peer)).collect();
        assert_eq!(
            ports,
            [
                (2379, 2380),
                (22379, 22380),
                (32379, 32380),
                (42379, 42380),
                (42381, 42382),
                (42383, 42384)
            ]
        );
    }

    #[test]
    fn ports_from_a_base_alternate_and_end_at_65535() {
        let ports = Ports::from_base(9000, 2).unwrap();
        assert_eq!(ports[1], Ports { client: 9002, peer: 9003 });
        assert!(Ports::from_base(65534, 2).is_err());
    }

    #[test]
    fn a_port_in_use_is_reported() {
        let listener = TcpListener::bind(loopback(0)).unwrap();
        let client = listener.local_addr().unwrap().port();
        let peer = Ports::free(1).unwrap()[0].peer;
        assert_eq!(Ports::in_use(&[Ports { client, peer }]), [client]);
    }

    #[test]
    fn an_early_end_is_reported_with_the_log() {
        let dir = tempfile::tempdir().unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", "echo the disk is on fire; exit 3"]);
        let ports = Ports::free(1).unwrap()[0];
        let server = Server::spawn("n1".into(), ports, dir.path().join("n1.log"), command).unwrap();
        let mut cluster = Cluster { servers: vec![server] };
        let error = cluster.wait_ready(Duration::from_secs(5)).unwrap_err().to_string();
        assert!(error.contains("n1 ended") && error.contains("the disk is on fire"), "{error}");
    }
}

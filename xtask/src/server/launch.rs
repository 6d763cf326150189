//! Describes the servers of a cluster, and starts them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::{Cluster, POLL, Ports, READY_LIMIT, Server};
use crate::workspace;

/// Maximum time to wait until ports that are in use become free.
const PORTS_LIMIT: Duration = Duration::from_millis(500);

/// Pairs of a TLS flag and a file name. The files are in the certificate directory.
const CERTIFICATES: [(&str, &str); 6] = [
    ("cert-file", "server.pem"),
    ("key-file", "server.key"),
    ("trusted-ca-file", "ca.pem"),
    ("peer-cert-file", "server.pem"),
    ("peer-key-file", "server.key"),
    ("peer-trusted-ca-file", "ca.pem"),
];

/// Options for the start of a cluster. The nodes have the names `n1`, `n2` and so on.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Launch {
    pub(super) ports: Vec<Ports>,
    program: Option<PathBuf>,
    dir: Option<PathBuf>,
    working_dir: Option<PathBuf>,
    proxies: Vec<u16>,
    flags: Vec<String>,
    environment: Vec<(String, String)>,
    certificates: Option<PathBuf>,
    folder: Option<PathBuf>,
    open_files: Option<(u64, u64)>,
}

impl Launch {
    /// This number of nodes, on free ports.
    pub fn nodes(count: usize) -> Self {
        Self::at(&Ports::free(count))
    }

    /// One node for each element of `ports`.
    pub fn at(ports: &[Ports]) -> Self {
        Self { ports: ports.to_vec(), ..Self::default() }
    }

    /// Sets the program. The default is [`workspace::tested_node`].
    pub fn program(self, program: &Path) -> Self {
        Self { program: Some(program.to_owned()), ..self }
    }

    /// Sets the directory for data and logs. The default is a temporary directory, which stays only
    /// if the variable `CONCLAVE_KEEP` is set.
    pub fn dir(self, dir: &Path) -> Self {
        Self { dir: Some(dir.to_owned()), ..self }
    }

    /// Sets the working directory of the processes.
    pub fn working_dir(self, dir: &Path) -> Self {
        Self { working_dir: Some(dir.to_owned()), ..self }
    }

    /// Makes each node advertise the port of its proxy instead of its own peer port.
    pub fn proxies(self, ports: &[u16]) -> Self {
        Self { proxies: ports.to_vec(), ..self }
    }

    /// Adds flags for every node. They override earlier flags.
    pub fn flags(mut self, flags: impl IntoIterator<Item: Into<String>>) -> Self {
        self.flags.extend(flags.into_iter().map(Into::into));
        self
    }

    /// Makes the only node join a running cluster, whose `members` already include this node.
    pub fn joining(self, name: &str, members: &str) -> Self {
        self.flags(["--name", name, "--initial-cluster", members])
            .flags(["--initial-cluster-state=existing"])
    }

    /// Adds an environment variable for every node.
    pub fn env(mut self, name: &str, value: impl std::fmt::Display) -> Self {
        self.environment.push((name.to_owned(), value.to_string()));
        self
    }

    /// Uses TLS on both ports, if there is a directory with the files of `cargo xtask certs`.
    pub fn certificates(self, dir: Option<&Path>) -> Self {
        Self { certificates: dir.map(Path::to_owned), ..self }
    }

    /// Takes the names, addresses and certificates of the nodes from a folder that `conclave init`
    /// has written for the same names and ports.
    pub fn folder(self, folder: Option<&Path>) -> Self {
        Self { folder: folder.map(Path::to_owned), ..self }
    }

    /// Sets the limits of open files. By default, the nodes inherit the limits of this process.
    pub fn open_files(self, soft: u64, hard: u64) -> Self {
        Self { open_files: Some((soft, hard)), ..self }
    }

    /// Starts the nodes, and waits until they are ready.
    ///
    /// # Errors
    /// See [`spawn`](Self::spawn) and [`Cluster::wait_ready`].
    pub fn start(self) -> Result<Cluster> {
        let mut cluster = self.spawn()?;
        cluster.wait_ready(READY_LIMIT)?;
        Ok(cluster)
    }

    /// Starts the nodes, without waiting for them.
    ///
    /// # Errors
    /// If a process cannot be started, or if a port is in use. The message names such a port.
    pub fn spawn(self) -> Result<Cluster> {
        // Wait a moment, because a free port can seem busy for a few milliseconds. This happens
        // when another thread starts a child process: between `fork` and `exec`, the child holds
        // copies of our sockets.
        let started = Instant::now();
        while let busy @ [_, ..] = &Ports::in_use(&self.ports)[..] {
            let busy: Vec<String> = busy.iter().map(u16::to_string).collect();
            ensure!(started.elapsed() < PORTS_LIMIT, "in use already: port {}", busy.join(", "));
            thread::sleep(POLL);
        }
        let mut temporary = None;
        let dir = match &self.dir {
            Some(dir) => dir.clone(),
            None if std::env::var_os("CONCLAVE_KEEP").is_some() => {
                let dir = tempfile::tempdir()?.keep();
                println!("data and logs stay under {}", dir.display());
                dir
            }
            None => temporary.insert(tempfile::tempdir()?).path().to_owned(),
        };
        fs::create_dir_all(&dir).with_context(|| format!("creating {}", dir.display()))?;
        let servers = (0..self.ports.len()).map(|node| self.server(&dir, node, "new"));
        let servers = servers.collect::<Result<_>>()?;
        Ok(Cluster { servers, launch: self, dir, _temporary: temporary })
    }

    pub(super) fn url(&self, port: u16) -> String {
        let has_tls = self.certificates.is_some() || self.folder.is_some();
        let scheme = if has_tls { "https" } else { "http" };
        format!("{scheme}://127.0.0.1:{port}")
    }

    fn peer_url(&self, node: usize) -> String {
        self.url(*self.proxies.get(node).unwrap_or(&self.ports[node].peer))
    }

    pub(super) fn members(&self) -> String {
        let member = |node: usize| format!("n{}={}", node + 1, self.peer_url(node));
        (0..self.ports.len()).map(member).collect::<Vec<_>>().join(",")
    }

    fn command(&self) -> Result<Command> {
        let program = self.program.clone().map_or_else(workspace::tested_node, Ok)?;
        let Some((soft, hard)) = self.open_files else { return Ok(Command::new(program)) };
        let script = format!("ulimit -Sn {soft} && ulimit -Hn {hard} && exec \"$0\" \"$@\"");
        let mut command = Command::new("sh");
        command.args(["-c", &script]).arg(program);
        Ok(command)
    }

    pub(super) fn server(&self, dir: &Path, node: usize, cluster_state: &str) -> Result<Server> {
        let (name, ports) = (format!("n{}", node + 1), self.ports[node]);
        let (endpoint, data_dir) = (self.url(ports.client), dir.join(&name));
        let mut command = self.command()?;
        if let Some(dir) = &self.working_dir {
            command.current_dir(dir);
        }
        command.arg("--data-dir").arg(&data_dir);
        if let Some(folder) = &self.folder {
            // The script `start` of the folder does the same, but takes the program from the PATH.
            let own = folder.join("nodes").join(&name);
            let settings = fs::read_to_string(own.join("conclave.env"))?;
            let lines = settings.lines().filter(|line| !line.starts_with('#'));
            command.current_dir(own).envs(lines.filter_map(|line| line.split_once('=')));
        } else {
            command.args(["--name", &name]);
            command.args(["--listen-client-urls", &endpoint, "--advertise-client-urls", &endpoint]);
            command.args(["--listen-peer-urls", &self.url(ports.peer)]);
            command.args(["--initial-advertise-peer-urls", &self.peer_url(node)]);
            command.args(["--initial-cluster", &self.members()]);
            command.args(["--initial-cluster-state", cluster_state]);
            if let Some(dir) = &self.certificates {
                let flag = |(flag, file)| format!("--{flag}={}", dir.join(file).display());
                command.args(CERTIFICATES.map(flag));
                // Both ports trust one authority, so a client could otherwise pose as a member.
                command.arg("--peer-cert-allowed-cn=server");
            }
        }
        command.args(&self.flags).envs(self.environment.iter().cloned());
        let child = super::spawn(&name, &mut command, &data_dir)?;
        Ok(Server { name, ports, endpoint, data_dir, command, child, ended: None })
    }
}

//! Starts PostgreSQL servers as processes on this machine, for tests. Each server has a new data
//! directory, which PostgreSQL calls a database cluster. Clients connect over loopback without a
//! password.
//!
//! PostgreSQL refuses to run as root. So if a test runs as root, the test starts PostgreSQL as the
//! user `postgres`. If this user does not exist, the test uses `nobody`.

use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal};
use tempfile::TempDir;

use crate::{command, server::Ports, workspace};

/// Maximum time until a server has recovered and accepts clients. The limit is high enough for a
/// busy machine.
const READY: Duration = Duration::from_secs(30);
/// Maximum time to wait until a server stops. After this time, the server is killed.
const GRACE: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(10);
/// The folder in which Debian installs PostgreSQL, with one subfolder for each version.
const VERSIONS: &str = "/usr/lib/postgresql";

/// The folder with PostgreSQL's programs. Prefers a folder on the PATH. Otherwise, returns the
/// folder of the newest version that Debian's packages have installed.
pub fn programs() -> Option<PathBuf> {
    let is_whole =
        |dir: &PathBuf| ["initdb", "postgres"].iter().all(|name| dir.join(name).is_file());
    let on_path =
        workspace::on_path("initdb").and_then(|initdb| Some(initdb.parent()?.to_path_buf()));
    let version = |dir: &PathBuf| dir.parent()?.file_name()?.to_str()?.parse::<f32>().ok();
    let installed = fs::read_dir(VERSIONS)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path().join("bin"));
    let newest = installed
        .filter(is_whole)
        .max_by(|a, b| version(a).partial_cmp(&version(b)).unwrap_or(std::cmp::Ordering::Equal));
    on_path.filter(is_whole).or(newest)
}

/// A PostgreSQL server with its data.
#[derive(Debug)]
pub struct Postgres {
    programs: PathBuf,
    dir: TempDir,
    port: u16,
    user: Option<(u32, u32)>,
    server: Option<Child>,
}

impl Postgres {
    /// Creates a database cluster and starts a server for it. The superuser and the first database
    /// are named `postgres`.
    ///
    /// # Errors
    /// If PostgreSQL is not installed, if there is no user that can run it, or if the server does
    /// not become ready.
    pub fn start() -> Result<Self> {
        let programs = programs().context("PostgreSQL is not installed")?;
        let user = if rustix::process::geteuid().is_root() { Some(unprivileged()?) } else { None };
        let dir = tempfile::Builder::new().prefix("conclave-postgres").tempdir()?;
        if let Some((uid, gid)) = user {
            std::os::unix::fs::chown(dir.path(), Some(uid), Some(gid))?;
        }
        let port = Ports::free(1)[0].client;
        let mut postgres = Self { programs, dir, port, user, server: None };
        let mut initdb = postgres.program("initdb")?;
        initdb.args(["--username=postgres", "--auth=trust", "--no-sync", "--no-instructions"]);
        command::run(
            initdb.args(["--encoding=UTF8", "--locale=C", "--pgdata"]).arg(postgres.data()),
        )?;
        postgres.restart()?;
        Ok(postgres)
    }

    /// The port on the loopback interface.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The URL for clients.
    pub fn url(&self) -> String {
        format!("postgres://postgres@127.0.0.1:{}/postgres", self.port)
    }

    /// Kills the server and its child processes with SIGKILL. For the server, this is like a crash
    /// of the machine.
    ///
    /// # Errors
    /// If the system does not accept the signal.
    pub fn kill(&mut self) -> Result<()> {
        let Some(mut server) = self.server.take() else { return Ok(()) };
        // Pause the server first, so that it starts no new child processes.
        command::pause(&server)?;
        let children = children(server.id())?;
        server.kill()?;
        server.wait()?;
        for child in children {
            // Ignore an error, because it means that the child has already ended by itself.
            let _ = rustix::process::kill_process(child, Signal::KILL);
        }
        Ok(())
    }

    /// Restarts a killed server on its data, and waits until it has recovered and accepts clients.
    ///
    /// # Errors
    /// If the server still runs, or does not become ready in time. In the second case, the message
    /// contains the server's log.
    pub fn restart(&mut self) -> Result<()> {
        ensure!(self.server.is_none(), "PostgreSQL on port {} still runs", self.port);
        let began = Instant::now();
        let mut server = self.spawn()?;
        while !self.is_ready(server.id()) {
            if began.elapsed() > READY {
                server.kill()?;
                server.wait()?;
                bail!("PostgreSQL does not serve; its log:\n{}", self.log_text());
            }
            if server.try_wait()?.is_some() {
                // The new server ends immediately if child processes of the killed server still use
                // the old shared memory. In this case, start the server again.
                server = self.spawn()?;
            }
            thread::sleep(POLL);
        }
        self.server = Some(server);
        Ok(())
    }

    /// The server's log.
    pub fn log_text(&self) -> String {
        fs::read(self.log())
            .map(|text| String::from_utf8_lossy(&text).into_owned())
            .unwrap_or_default()
    }

    fn spawn(&self) -> Result<Child> {
        let log = File::options().create(true).append(true).open(self.log())?;
        let mut server = self.program("postgres")?;
        server.arg("-D").arg(self.data()).arg("-p").arg(self.port.to_string());
        // The tests kill processes, but they never cut the power. The operating system keeps the
        // writes of a killed process, so PostgreSQL needs no syncs here.
        for setting in [
            "listen_addresses=127.0.0.1",
            "unix_socket_directories=",
            "max_prepared_transactions=200",
            "max_connections=200",
            "shared_buffers=16MB",
            "fsync=off",
            "log_min_messages=fatal",
            "log_min_error_statement=panic",
        ] {
            server.args(["-c", setting]);
        }
        server
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .context("starting PostgreSQL")
    }

    /// Whether the server is ready, according to its pid file. The first line of the file contains
    /// the process id, and the last line contains the state.
    fn is_ready(&self, pid: u32) -> bool {
        let text = fs::read_to_string(self.data().join("postmaster.pid")).unwrap_or_default();
        let mut lines = text.lines();
        lines.next() == Some(&pid.to_string())
            && lines.next_back().is_some_and(|status| status.trim() == "ready")
    }

    fn program(&self, name: &str) -> Result<Command> {
        let mut program = Command::new(self.programs.join(name));
        if let Some((uid, gid)) = self.user {
            program.uid(uid).gid(gid);
        }
        program.current_dir(self.dir.path()).env_clear().stdout(Stdio::null());
        Ok(program)
    }

    fn data(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    fn log(&self) -> PathBuf {
        self.dir.path().join("log")
    }
}

impl Drop for Postgres {
    /// Stops the server cleanly, so that it leaves no shared memory behind.
    fn drop(&mut self) {
        let Some(server) = &mut self.server else { return };
        let _ = command::signal(server, Signal::INT);
        let began = Instant::now();
        while began.elapsed() < GRACE {
            if !matches!(server.try_wait(), Ok(None)) {
                return;
            }
            thread::sleep(POLL);
        }
        let _ = self.kill();
    }
}

/// The user id and the group id for PostgreSQL, if this process runs as root.
fn unprivileged() -> Result<(u32, u32)> {
    let users = fs::read_to_string("/etc/passwd").context("reading the users")?;
    let found = ["postgres", "nobody"].into_iter().find_map(|name| ids_of(&users, name));
    found.context(
        "PostgreSQL does not run as root, and there is neither a user `postgres` nor `nobody`",
    )
}

fn ids_of(users: &str, name: &str) -> Option<(u32, u32)> {
    let fields = users
        .lines()
        .map(|line| line.split(':').collect::<Vec<_>>())
        .find(|line| line[0] == name)?;
    Some((fields.get(2)?.parse().ok()?, fields.get(3)?.parse().ok()?))
}

/// The child processes of a process.
fn children(parent: u32) -> Result<Vec<Pid>> {
    let mut children = Vec::new();
    for entry in fs::read_dir("/proc")?.flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else {
            continue;
        };
        if parent_of(&entry.path()) == Some(parent) {
            children.extend(Pid::from_raw(pid));
        }
    }
    Ok(children)
}

/// Reads the parent's id from `/proc/PID/stat`: `pid (name) state parent …`. The name can contain
/// any characters, so the fields are read after the last parenthesis.
fn parent_of(process: &Path) -> Option<u32> {
    let stat = fs::read_to_string(process.join("stat")).ok()?;
    stat.rsplit_once(')')?.1.split_whitespace().nth(1)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_are_found_by_name() {
        let users = "root:x:0:0:root:/:/bin/sh\nnobody:x:65534:65533::/:/bin/false\nbroken\n";
        assert_eq!(ids_of(users, "nobody"), Some((65534, 65533)));
        assert_eq!(ids_of(users, "postgres"), None);
    }

    #[test]
    fn the_children_of_a_process_are_found() {
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let found = children(std::process::id()).unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(
            found.iter().any(|pid| pid.as_raw_nonzero().get() as u32 == child.id()),
            "{found:?}"
        );
    }
}

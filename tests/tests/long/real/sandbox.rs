//! Runs a program with its own host names, as an ordinary user, with the help of bubblewrap, or
//! in a private network.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use conclave_tests::access::DOMAIN;

use crate::real::{eventually, output, programs};

/// Returns a command of bubblewrap, to which the caller adds the program. `root` has the options
/// that fill the root directory. The program knows only the names in `hosts`, and asks no name
/// server. All its processes end with the calling thread.
pub(crate) fn sandbox(dir: &Path, root: &[&str], hosts: &str) -> Result<Command> {
    let bwrap = programs::from_conda("bwrap", "bubblewrap")?;
    output(Command::new(&bwrap).args(["--unshare-user", "--ro-bind", "/", "/", "true"]))
        .context("this test needs user namespaces: allow them, or run it as root")?;
    let mut command = Command::new(bwrap);
    command.args(["--unshare-user", "--uid", "1001", "--gid", "1001", "--unshare-ipc"]);
    command.args(["--unshare-pid", "--die-with-parent", "--clearenv"]);
    command.args(["--setenv", "PATH", "/usr/bin:/bin"]);
    command.args(root).args(["--proc", "/proc", "--dev", "/dev"]);
    for (name, text) in [
        ("hosts", format!("127.0.0.1 localhost\n{hosts}\n").as_str()),
        ("nsswitch.conf", "hosts: files\npasswd: files\n"),
        ("passwd", "tenant:x:1001:1001::/nonexistent:/bin/sh\n"),
    ] {
        // A running program may be reading the file.
        if !dir.join(name).exists() {
            fs::write(dir.join(name), text)?;
        }
        command.arg("--ro-bind").arg(dir.join(name)).arg(format!("/etc/{name}"));
    }
    Ok(command)
}

/// A sandbox in which the host name of a store leads to this machine. Only `dir` is writable.
pub(crate) fn for_store(dir: &Path, store: &str) -> Result<Command> {
    let mut command =
        sandbox(dir, &["--ro-bind", "/", "/"], &format!("127.0.0.1 {store}.{DOMAIN}"))?;
    command.arg("--bind").args([dir, dir]).arg("--chdir").arg(dir);
    Ok(command)
}

/// Completes a command of `unshare`, and starts an idle process that keeps a private network.
pub(crate) fn network(unshare: &mut Command, log: PathBuf) -> Result<Process> {
    unshare.args(["--net", "sh", "-c", "echo ready; exec cat"]);
    let mut idle = Process::start(unshare, log)?;
    idle.wait_until("the network exists", |idle| idle.log().find("ready").context("not yet"))?;
    Ok(idle)
}

/// A command that runs its arguments in the network of a process.
pub(crate) fn enter(network: &Process) -> Command {
    let mut command = Command::new("nsenter");
    command.args(["--user", "--net", "--preserve-credentials", "--target"]);
    command.arg(network.child.id().to_string());
    command
}

/// A process that is killed when this value is dropped.
pub(crate) struct Process {
    pub(crate) child: Child,
    log: PathBuf,
}

impl Process {
    /// Starts a process whose output goes to the file `log`. Its input stays open.
    pub(crate) fn start(command: &mut Command, log: PathBuf) -> Result<Self> {
        let file = File::options().create(true).append(true).open(&log)?;
        command.stdin(Stdio::piped()).stdout(file.try_clone()?).stderr(file);
        Ok(Self { child: command.spawn().with_context(|| format!("starting {command:?}"))?, log })
    }

    pub(crate) fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// Repeats an attempt until it succeeds or the process ends. An error has the end of the log.
    pub(crate) fn wait_until<T>(
        &mut self,
        what: &str,
        mut attempt: impl FnMut(&Self) -> Result<T>,
    ) -> Result<T> {
        let result = eventually(what, || match self.child.try_wait()? {
            Some(_) => Ok(None),
            None => attempt(self).map(Some),
        });
        result.and_then(|found| found.context("the process has ended")).with_context(|| {
            let log = self.log();
            let lines: Vec<_> = log.lines().collect();
            format!(
                "{}:\n{}",
                self.log.display(),
                lines[lines.len().saturating_sub(20)..].join("\n")
            )
        })
    }

    /// Sends SIGTERM to the first process in a sandbox, and waits for its clean end.
    pub(crate) fn stop(mut self) -> Result<()> {
        let first = fs::read_to_string(format!("/proc/{0}/task/{0}/children", self.child.id()))?;
        output(Command::new("sh").args(["-c", "kill \"$0\"", first.trim()]))?;
        let status = eventually("it ends", || self.child.try_wait()?.context("it runs"))?;
        ensure!(status.success(), "{status}: {}", self.log());
        Ok(())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

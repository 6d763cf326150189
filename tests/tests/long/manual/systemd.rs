//! Stands in for systemd. Runs the command of the installed unit with the unit's environment, and
//! refuses settings with paths that the unit's sandbox would block.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::chown;
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};

use crate::manual::blocks::{manual, read};
use crate::manual::machine::{Machine, Process, wait};

/// The settings with which systemd creates a writable directory, and the parent of this directory.
const CREATED: [(&str, &str); 3] =
    [("StateDirectory", "/var/lib"), ("LogsDirectory", "/var/log"), ("RuntimeDirectory", "/run")];
/// The directories that `ProtectHome` and `PrivateTmp` hide.
const HIDDEN: [&str; 5] = ["/home", "/root", "/run/user", "/tmp", "/var/tmp"];

struct Unit(String);

impl Unit {
    /// The words in all lines of a setting.
    fn words(&self, setting: &str) -> Vec<&str> {
        let values =
            self.0.lines().filter_map(|line| line.strip_prefix(setting)?.strip_prefix('='));
        values.flat_map(str::split_whitespace).collect()
    }

    fn created(&self) -> Vec<String> {
        let paths = |(setting, parent): (&str, &'static str)| {
            self.words(setting).into_iter().map(move |name| format!("{parent}/{name}"))
        };
        CREATED.into_iter().flat_map(paths).collect()
    }

    /// The directories that stay writable with `ProtectSystem=strict`, if they exist at the start.
    fn writable(&self) -> Vec<String> {
        let listed = self.words("ReadWritePaths").into_iter();
        listed.map(|path| path.trim_start_matches('-').to_owned()).chain(self.created()).collect()
    }

    /// Creates the unit's directories, and returns the variables of the service.
    fn prepare(&self, machine: &Machine) -> Result<BTreeMap<String, String>> {
        let users = fs::read_to_string(machine.path("/etc/passwd"))?;
        ensure!(users.lines().eq(self.words("User")), "the user of the unit does not exist");
        for directory in self.created() {
            fs::create_dir_all(machine.path(&directory))?;
            chown(machine.path(&directory), Some(machine.account.0), Some(machine.account.1))?;
        }
        for path in self.words("ReadWritePaths") {
            ensure!(path.starts_with('-') || machine.path(path).exists(), "{path} is missing");
        }
        let mut text = machine.adapt(&self.words("Environment").join("\n"))?;
        for file in self.words("EnvironmentFile") {
            let path = machine.path(file.trim_start_matches('-'));
            if path.exists() || !file.starts_with('-') {
                text = format!("{text}\n{}", fs::read_to_string(path)?);
            }
        }
        let mut writable: Vec<_> = self.writable().iter().map(|path| machine.path(path)).collect();
        writable.retain(|directory| directory.exists());
        let mut variables = BTreeMap::new();
        let lines = text.lines().filter(|line| !line.starts_with('#'));
        for (name, value) in lines.filter_map(|line| line.split_once('=')) {
            let value = value.trim_matches('"');
            let path = Path::new(value);
            let is_hidden = HIDDEN.iter().any(|hidden| path.starts_with(machine.path(hidden)));
            let is_written = name.ends_with("_DIR") || name.ends_with("_LOG_OUTPUTS");
            let is_read_only = is_written && !writable.iter().any(|open| path.starts_with(open));
            ensure!(!is_hidden && !is_read_only, "the sandbox of the unit blocks {name}={value}");
            variables.insert(name.to_owned(), value.to_owned());
        }
        Ok(variables)
    }
}

/// The service `conclave` of one machine. Dropping it is like a power cut.
#[derive(Default)]
pub(crate) struct Service {
    pub(crate) process: Option<Process>,
    notifications: Option<UnixDatagram>,
}

impl Service {
    pub(crate) fn systemctl(&mut self, machine: &Machine, arguments: &str) -> Result<()> {
        let words = arguments.split_whitespace().filter(|word| *word != "--no-block");
        match words.collect::<Vec<_>>()[..] {
            ["stop", "conclave"] => return self.stop(),
            ["restart", "conclave"] => self.stop()?,
            ["start", "conclave"] | ["enable", "--now", "conclave"] => {}
            _ => bail!("the test does not know `systemctl {arguments}`"),
        }
        self.start(machine, !arguments.contains("--no-block"))
    }

    fn stop(&mut self) -> Result<()> {
        self.process.take().map_or(Ok(()), |process| process.end("TERM"))
    }

    fn start(&mut self, machine: &Machine, waits: bool) -> Result<()> {
        ensure!(self.process.is_none(), "the service runs already");
        let unit = Unit(fs::read_to_string(machine.path("/etc/systemd/system/conclave.service"))?);
        let (variables, (uid, gid)) = (unit.prepare(machine)?, machine.account);
        let path = machine.path("/run/notify");
        let _ = fs::remove_file(&path);
        let socket = self.notifications.insert(UnixDatagram::bind(&path)?);
        socket.set_nonblocking(true)?;
        chown(&path, Some(uid), Some(gid))?;
        let line = machine.adapt(&unit.words("ExecStart").join(" "))?;
        let mut words = line.split(' ');
        let mut command = Command::new(words.next().context("no ExecStart")?);
        command.args(words).env_clear().envs(variables).env("NOTIFY_SOCKET", path);
        command.current_dir(&machine.root).uid(uid).gid(gid);
        let process = self.process.insert(Process::start(&mut command, &machine.path("journal"))?);
        wait("the notification READY=1", || {
            ensure!(process.is_running(), "the service has ended");
            let mut message = [0; 64];
            let is_ready = socket.recv(&mut message).is_ok() && message.starts_with(b"READY=1");
            Ok((is_ready || !waits).then_some(()))
        })
    }
}

/// This test also covers the paths outside of code blocks.
#[test]
fn the_paths_of_the_manual_are_those_of_the_unit() -> Result<()> {
    let (unit, manual) = (Unit(read("deploy/systemd/conclave.service")?), manual()?);
    for before in ["-dir=", "-dir ", "_DIR=", "--log-outputs=", "unix://", "unixs://", "\n| `"] {
        for (at, _) in manual.match_indices(&format!("{before}/")) {
            let mut words = manual[at + before.len()..].split([' ', '`', '\n']);
            let path = words.next().context("no path")?;
            if path.starts_with("/var/lib/etcd") {
                continue;
            }
            let is_writable = unit.writable().iter().any(|open| Path::new(path).starts_with(open));
            ensure!(is_writable, "the service cannot write to {path}");
            let is_used = unit.words("Environment").contains(&&*format!("ETCD_DATA_DIR={path}"));
            ensure!(is_used || !manual[..at].ends_with("--data"), "the service ignores {path}");
        }
    }
    Ok(())
}

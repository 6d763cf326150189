//! The machines of the manual, and the shell of the operator who works on them.

use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;
use std::{env, fs};

use anyhow::{Context, Result, ensure};
use conclave_tls::{Authority, Subject};
use tempfile::TempDir;
use xtask::server::Ports;
use xtask::{skipped, workspace};

use crate::manual::machine::{Machine, Process, wait};
use crate::manual::systemd::Service;
use crate::manual::{blocks, names};

/// The manual has the addresses up to 10.0.0.9.
const MACHINES: usize = 10;
const ETCD_PROGRAMS: [&str; 3] = ["etcd", "etcdctl", "etcdutl"];
/// If root runs the tests, the service gets this uid and gid. A file with a wrong owner then fails.
const NOBODY: u32 = 65534;

pub(crate) struct Site {
    pub(crate) services: Vec<Service>,
    pub(crate) machines: Vec<Machine>,
    /// The operator's working directory. All machines share it, so no test copies files around.
    work: PathBuf,
    proxy: String,
    /// The blocks of the test's list that have not run yet.
    due: Vec<&'static str>,
    shells: usize,
    _directory: TempDir,
}

impl Site {
    /// Runs a test, and checks that it has run each block of `list`.
    pub(crate) fn test(list: &[&'static str], test: fn(&mut Self) -> Result<()>) -> Result<()> {
        let has_etcd = ETCD_PROGRAMS.iter().all(|name| workspace::peer(name).is_ok());
        let has_tools = ["bash", "curl"].iter().all(|name| workspace::on_path(name).is_some());
        if !(cfg!(target_os = "linux") && has_etcd && has_tools) {
            skipped::record("the manual needs Linux, bash, curl and etcd (`cargo xtask peers`)");
            return Ok(());
        }
        let mut site = Self::new(list)?;
        test(&mut site).inspect_err(|_| {
            for machine in &site.machines {
                if let Ok(journal) = fs::read_to_string(machine.path("journal")) {
                    println!("the journal of n{}:\n{journal}", machine.number);
                }
            }
        })?;
        ensure!(site.due.is_empty(), "the test has not run the blocks with {:?}", site.due);
        Ok(())
    }

    fn new(list: &[&'static str]) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        fs::set_permissions(&directory, fs::Permissions::from_mode(0o755))?;
        let owner = fs::metadata(&directory)?;
        let account = if owner.uid() == 0 { (NOBODY, NOBODY) } else { (owner.uid(), owner.gid()) };
        let work = directory.path().join("work");
        fs::create_dir_all(work.join(".cargo/bin"))?;
        symlink(workspace::root().join("deploy"), work.join("deploy"))?;
        for name in ETCD_PROGRAMS {
            symlink(workspace::peer(name)?, work.join(".cargo/bin").join(name))?;
        }
        write_secrets(&work)?;
        let (ports, mut machines) = (Ports::free(MACHINES), Vec::new());
        for (number, spare) in Ports::free(MACHINES).into_iter().enumerate() {
            let root = directory.path().join(number.to_string());
            for path in ["etc/systemd/system", "usr/local/bin", "var/lib", "run"] {
                fs::create_dir_all(root.join(path))?;
            }
            let (ports, loopback) = (ports.clone(), spare.client);
            machines.push(Machine { number, root, ports, loopback, account });
        }
        let services = machines.iter().map(|_| Service::default()).collect();
        let (proxy, due) = (names::start()?, list.to_vec());
        Ok(Self { services, machines, work, proxy, due, shells: 0, _directory: directory })
    }

    /// The text of the manual's block that contains `words`. The caller must run it.
    pub(crate) fn block(&mut self, words: &str) -> Result<String> {
        self.due.retain(|due| *due != words);
        blocks::with(words)
    }

    /// Runs the manual's block that contains `words` on a machine. Returns the output.
    pub(crate) fn follow(&mut self, on: usize, words: &str) -> Result<String> {
        let block = self.block(words)?;
        self.run(on, &block)
    }

    /// Copies a folder from `conclave init` to its machine. Its script `install` gets the paths and
    /// the programs of this machine.
    pub(crate) fn deliver(&mut self, on: usize) -> Result<()> {
        self.run(on, "cp -r cluster/nodes/n1 .")?;
        let file = self.work.join(format!("n{on}/install"));
        let script = self.machines[on].adapt(&fs::read_to_string(&file)?)?;
        let programs = include_str!("commands.sh");
        Ok(fs::write(file, format!("#!/usr/bin/env bash\n{programs}trap - EXIT\n{script}"))?)
    }

    /// Starts a script that has the addresses and paths of the manual.
    pub(crate) fn start(&mut self, on: usize, script: &str) -> Result<Process> {
        let machine = &self.machines[on];
        let script = format!("{}{}", include_str!("commands.sh"), machine.adapt(script)?);
        let mut bash = Command::new("bash");
        bash.args(["-c", &script]).current_dir(&self.work).env_clear();
        bash.env("PATH", format!("{}/.cargo/bin:{}", self.work.display(), env::var("PATH")?));
        bash.env("HOME", &self.work).env("ROOT", &machine.root).env("CHECKOUT", workspace::root());
        bash.env("PROGRAM", workspace::tested_node()?.canonicalize()?);
        bash.env("ACCOUNT", format!("{}:{}", machine.account.0, machine.account.1));
        bash.env("HTTPS_PROXY", &self.proxy).env("NO_PROXY", "127.0.0.1");
        // Without this variable, a command would use the real port 2379.
        bash.env("ETCDCTL_ENDPOINTS", machine.adapt("127.0.0.1:2379")?);
        // By default, etcdctl gives a login two seconds. These tests must not measure time.
        bash.env("ETCDCTL_DIAL_TIMEOUT", "30s").env("ETCDCTL_COMMAND_TIMEOUT", "30s");
        self.shells += 1;
        Process::start(&mut bash, &machine.path(&format!("shell-{}", self.shells)))
    }

    /// Runs a script that must succeed. Returns the output.
    pub(crate) fn run(&mut self, on: usize, script: &str) -> Result<String> {
        let (mut shell, begun) = (self.start(on, script)?, Instant::now());
        let (machine, service) = (&self.machines[on], &mut self.services[on]);
        let ended = wait("the end of the script", || {
            if let Ok(arguments) = fs::read_to_string(machine.path("request")) {
                service.systemctl(machine, &arguments)?;
                fs::remove_file(machine.path("request"))?;
            }
            let runs = service.process.as_mut().is_none_or(Process::is_running);
            ensure!(runs, "the service has ended");
            Ok(shell.child.try_wait()?)
        });
        let output = shell.output();
        println!("n{on}, {:.1?}: {script}\n{output}", begun.elapsed());
        let status = ended.with_context(|| format!("on n{on}: {script}"))?;
        ensure!(status.success(), "{status} on n{on}: {script}\n{output}");
        Ok(output)
    }

    /// Runs a script that must succeed and print `text`.
    pub(crate) fn expect(&mut self, on: usize, script: &str, text: &str) -> Result<()> {
        let output = self.run(on, script)?;
        ensure!(output.contains(text), "{text:?} is missing on n{on}: {script}\n{output}");
        Ok(())
    }

    /// Repeats a command until it succeeds.
    pub(crate) fn until(&mut self, on: usize, command: &str) -> Result<()> {
        self.run(on, &format!("until {command}; do sleep 0.2; done")).map(drop)
    }
}

/// Writes the certificates and passwords that the manual expects the operator to have.
fn write_secrets(work: &Path) -> Result<()> {
    let (clients, peers) = (Authority::new("clients")?, Authority::new("peers")?);
    fs::write(work.join("ca.pem"), clients.certificate())?;
    fs::write(work.join("peer-ca.pem"), peers.certificate())?;
    for (authority, name, hosts) in [
        (&clients, "server", &["127.0.0.1", "*.stores.example"][..]),
        (&peers, "peer", &["127.0.0.1"]),
        (&clients, "admin", &[]),
        (&clients, "tenant-7", &[]),
    ] {
        let common_name = if name == "admin" { "root" } else { name };
        let made = authority.issue(&Subject::new(common_name, hosts.iter().copied()))?;
        fs::write(work.join(format!("{name}.pem")), &made.certificate)?;
        fs::write(work.join(format!("{name}.key")), &made.key)?;
    }
    // The cluster of etcd gets its users from the same block as Conclave.
    for (name, password) in [("root", "r"), ("etcd", "r"), ("app", "a b"), ("tenant-7", "t")] {
        fs::write(work.join(format!("{name}.password")), format!("{password}\n"))?;
    }
    Ok(())
}

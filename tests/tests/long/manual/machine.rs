//! Maps a machine of the manual to a directory and to ports, and runs processes on it.

use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use xtask::server::Ports;

/// Maximum time for each wait.
const PATIENCE: Duration = Duration::from_secs(90);
/// Words of the manual that begin with a slash, but are keys.
const KEYS: [&str; 1] = ["/app/"];

/// Calls `find` until it returns a value.
pub(crate) fn wait<T>(what: &str, mut find: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    let begun = Instant::now();
    loop {
        if let Some(found) = find()? {
            return Ok(found);
        }
        ensure!(begun.elapsed() < PATIENCE, "waited in vain for {what}");
        sleep(Duration::from_millis(10));
    }
}

/// The machine with the address `10.0.0.NUMBER`.
pub(crate) struct Machine {
    pub(crate) number: usize,
    pub(crate) root: PathBuf,
    /// The ports of all machines, by their numbers.
    pub(crate) ports: Vec<Ports>,
    /// Stands for the port 2379 of this machine's own loopback interface.
    pub(crate) loopback: u16,
    /// The uid and the gid of the user `conclave`.
    pub(crate) account: (u32, u32),
}

impl Machine {
    pub(crate) fn path(&self, path: &str) -> PathBuf {
        self.root.join(path.trim_start_matches('/'))
    }

    /// Changes a text for `n1` into the text for this machine, with its ports and its root.
    pub(crate) fn adapt(&self, text: &str) -> Result<String> {
        let (name, host) = (format!("n{}", self.number), format!("10.0.0.{}:", self.number));
        // A line that lists all members is the same on all machines.
        let own = |line: &str| match line.contains("10.0.0.2:") {
            true => line.to_owned(),
            false => line.replace("n1", &name).replace("10.0.0.1:", &host),
        };
        let text = text.split_inclusive('\n').map(own).collect::<String>();
        // The mark keeps a port such as 23790 from being replaced again.
        let mut text = text
            .replace("127.0.0.1:2379", &format!("127.0.0.1\0{}", self.loopback))
            .replace(".example:2379", &format!(".example\0{}", self.ports[self.number].client));
        for (number, ports) in self.ports.iter().enumerate() {
            for (usual, port) in [(2379, ports.client), (2380, ports.peer)] {
                let address = format!("10.0.0.{number}:{usual}");
                text = text.replace(&address, &format!("127.0.0.1\0{port}"));
            }
            // An operand of `conclave init`.
            let both = format!("=127.0.0.1\0{}\0{}", ports.client, ports.peer);
            text = text.replace(&format!("=10.0.0.{number}"), &both);
        }
        let is_left = ["10.0.0.", ":2379", ":2380"].iter().any(|part| text.contains(part));
        ensure!(!is_left, "this text has an address that the test does not know:\n{text}");
        let mut adapted = String::new();
        for word in text.replace('\0', ":").split_inclusive([' ', '\n', '=', '"', '\'', '<', '>']) {
            let is_path = word.starts_with('/') && !word.starts_with("/^");
            if is_path && !KEYS.iter().any(|key| word.starts_with(key)) {
                adapted.push_str(&self.root.to_string_lossy());
            }
            adapted.push_str(word);
        }
        Ok(adapted)
    }
}

/// A process with its children. They are killed when this value is dropped.
pub(crate) struct Process {
    pub(crate) child: Child,
    log: PathBuf,
}

impl Process {
    pub(crate) fn start(command: &mut Command, log: &Path) -> Result<Self> {
        let file = File::create(log)?;
        command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file).process_group(0);
        Ok(Self { child: command.spawn()?, log: log.to_owned() })
    }

    pub(crate) fn output(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    pub(crate) fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    pub(crate) fn signal(&mut self, name: &str) {
        if self.is_running() {
            let kill = format!("kill -{name} -- -{}", self.child.id());
            let _ = Command::new("bash").args(["-c", &kill]).status();
        }
    }

    /// Waits until the process has printed `text`.
    pub(crate) fn prints(&mut self, text: &str) -> Result<()> {
        let printed =
            wait(text, || Ok((!self.is_running() || self.output().contains(text)).then_some(())));
        ensure!(self.output().contains(text), "{text:?} is missing:\n{}", self.output());
        printed
    }

    /// Sends a signal, and checks that the process ends without an error.
    pub(crate) fn end(mut self, signal: &str) -> Result<()> {
        self.signal(signal);
        let status = wait("the end of a process", || Ok(self.child.try_wait()?))?;
        ensure!(status.success(), "{status}:\n{}", self.output());
        Ok(())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.signal("KILL");
        let _ = self.child.wait();
    }
}

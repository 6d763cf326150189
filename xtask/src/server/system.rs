//! The seam between a cluster and its processes, so that a test can run them in virtual time.

use std::cell::Cell;
use std::fmt::Debug;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::Result;
pub use rustix::process::Signal;

use super::Process;
use crate::command;

/// Where servers run.
pub trait System {
    /// Starts a process that prints to `log`.
    fn spawn(&self, name: &str, command: &mut Command, log: File) -> Result<Box<dyn Child>>;

    /// Reads the clock.
    fn now(&self) -> Instant;

    /// Blocks the caller.
    fn sleep(&self, duration: Duration);

    /// Sends a request to a loopback port, and reads until the server closes the connection.
    fn exchange(&self, port: u16, request: &str, limit: Duration) -> Result<String>;
}

/// A process that is killed when this value is dropped.
pub trait Child: Debug + Send + Sync {
    /// The process id.
    fn pid(&self) -> u32;

    /// Sends a signal. After SIGSTOP, waits until the process has stopped.
    fn signal(&self, signal: Signal) -> Result<()>;

    /// Ends the process, and waits for it.
    fn kill(&mut self) -> Result<ExitStatus>;

    /// `None` while the process runs.
    fn ended(&mut self) -> Option<ExitStatus>;
}

thread_local!(static CURRENT: Cell<&'static dyn System> = const { Cell::new(&Real) });

/// Lets the calling thread use another system than the operating system.
pub fn install(system: &'static dyn System) {
    CURRENT.set(system);
}

/// The system of the calling thread.
pub fn current() -> &'static dyn System {
    CURRENT.get()
}

struct Real;

impl System for Real {
    fn spawn(&self, _: &str, command: &mut Command, log: File) -> Result<Box<dyn Child>> {
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        Ok(Box::new(Process::spawn(command)?))
    }

    fn now(&self) -> Instant {
        Instant::now()
    }

    fn sleep(&self, duration: Duration) {
        std::thread::sleep(duration);
    }

    fn exchange(&self, port: u16, request: &str, limit: Duration) -> Result<String> {
        let mut stream = TcpStream::connect_timeout(&(Ipv4Addr::LOCALHOST, port).into(), limit)?;
        stream.set_read_timeout(Some(limit))?;
        stream.set_write_timeout(Some(limit))?;
        stream.write_all(request.as_bytes())?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        Ok(answer)
    }
}

impl Child for Process {
    fn pid(&self) -> u32 {
        self.0.id()
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        if signal == Signal::STOP {
            command::pause(&self.0)
        } else {
            command::signal(&self.0, signal)
        }
    }

    fn kill(&mut self) -> Result<ExitStatus> {
        self.0.kill()?;
        Ok(self.0.wait()?)
    }

    fn ended(&mut self) -> Option<ExitStatus> {
        self.0.try_wait().ok().flatten()
    }
}

//! Runs the program `conclave` in the testbed if the test runs there, and else as a real process.

use std::{
    fs::File,
    os::unix::process::ExitStatusExt as _,
    process::{Command, ExitStatus, Output},
    time::{Duration, Instant},
};

use anyhow::Result;
use conclave_platform::{
    is_system,
    net::TcpStream,
    thread::{block_on, sleep},
};
use testbed::Process;
use xtask::server::system::{self, Child, Signal, System};

use crate::requests::exchange;

/// The machine on which commands run.
pub const OPERATOR: &str = "operator";

/// Lets a [`Launch`](xtask::server::Launch) use the testbed, if the caller runs there.
pub fn prepare() {
    if !is_system() {
        system::install(&Simulated);
    }
}

/// Lets the other tasks of a test go on while `work` blocks.
pub fn blocking<T>(work: impl FnOnce() -> T) -> T {
    prepare();
    if is_system() { tokio::task::block_in_place(work) } else { work() }
}

/// Runs a command to its end.
///
/// # Errors
/// Fails if the program cannot start.
pub fn output(command: &mut Command) -> Result<Output> {
    if is_system() {
        return Ok(blocking(|| command.output())?);
    }
    let process = Process::of_command(OPERATOR, conclave_node::program, command);
    let status = wait(&process);
    Ok(Output { status, stdout: process.output().into(), stderr: process.errors().into() })
}

/// Starts a command of the [`OPERATOR`] in the testbed. Spaces separate the arguments.
pub fn start(words: &str) -> Process {
    let mut command = Command::new("conclave");
    Process::of_command(OPERATOR, conclave_node::program, command.args(words.split_whitespace()))
}

/// The lines of standard error, without those of a waiting command. An error in JSON is its text.
#[must_use]
pub fn messages(errors: &str) -> String {
    let text = |line: &str| match serde_json::from_str::<serde_json::Value>(line) {
        Ok(failure) if failure["exit_code"].is_number() => {
            format!("conclave: {}\n", failure["error"].as_str().expect("a failure has a text"))
        }
        _ => format!("{line}\n"),
    };
    errors.lines().filter(|line| !line.ends_with(" s)")).map(text).collect()
}

fn wait(process: &Process) -> ExitStatus {
    let code = block_on(process.wait());
    ExitStatus::from_raw(code.map_or(Signal::KILL.as_raw(), |code| i32::from(code) << 8))
}

struct Simulated;

impl System for Simulated {
    fn spawn(&self, name: &str, command: &mut Command, log: File) -> Result<Box<dyn Child>> {
        let process = Process::of_command(name, conclave_node::program, command);
        process.log_to(log);
        Ok(Box::new(SimulatedChild(process)))
    }

    fn now(&self) -> Instant {
        tokio::time::Instant::now().into_std()
    }

    fn sleep(&self, duration: Duration) {
        sleep(duration);
    }

    fn exchange(&self, port: u16, request: &str, limit: Duration) -> Result<String> {
        block_on(tokio::time::timeout(limit, async {
            exchange(TcpStream::connect(format!("127.0.0.1:{port}")).await?, request).await
        }))?
    }
}

#[derive(Debug)]
struct SimulatedChild(Process);

impl Child for SimulatedChild {
    fn pid(&self) -> u32 {
        panic!("a simulated process has no id: use #[tokio::test]")
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        match signal {
            Signal::STOP => self.0.pause(),
            Signal::CONT => self.0.resume(),
            _ => self.0.terminate(),
        }
        Ok(())
    }

    fn kill(&mut self) -> Result<ExitStatus> {
        self.0.kill();
        Ok(wait(&self.0))
    }

    fn ended(&mut self) -> Option<ExitStatus> {
        self.0.has_ended().then(|| wait(&self.0))
    }
}

impl Drop for SimulatedChild {
    fn drop(&mut self) {
        self.0.kill();
    }
}

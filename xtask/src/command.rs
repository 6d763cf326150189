//! Runs commands and sends signals to processes. If a command exceeds its time limit, its child
//! processes are killed too.

use std::ffi::OsStr;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal};

use crate::workspace;

/// Interval between two checks of a running command.
const POLL: Duration = Duration::from_millis(20);
/// Maximum time to wait until an interrupted command ends by itself.
pub const END_WAIT: Duration = Duration::from_secs(5);
/// Errors show only this many characters of a command.
const SHOWN_MAX: usize = 160;

/// A cargo command that runs in the workspace's root folder. Uses the cargo binary that started
/// this program.
pub fn cargo<I, S>(args: I) -> Command
where
    I: IntoIterator<Item = S>,
    S: AsRef<OsStr>,
{
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.current_dir(workspace::root()).args(args);
    // `cargo xtask` sets these variables. The build script of `ring` watches them, so cargo would
    // compile `ring` and all its dependents again after each cargo command from a shell.
    for name in std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()) {
        if name.starts_with("CARGO_PKG_")
            || name.starts_with("CARGO_MANIFEST_")
            || name == "OUT_DIR"
        {
            command.env_remove(name);
        }
    }
    command
}

/// Runs a command and waits for its end. The output of the command appears on the terminal.
///
/// # Errors
/// If the command cannot be started or fails.
pub fn run(command: &mut Command) -> Result<()> {
    let shown = show(command);
    let status = command.status().with_context(|| format!("starting `{shown}`"))?;
    check(&shown, status)
}

/// Whether a subcommand of cargo is installed, such as `nextest`.
pub fn cargo_has(subcommand: &str) -> bool {
    cargo([subcommand, "--version"]).output().is_ok_and(|output| output.status.success())
}

/// Runs a command and returns its standard output. Its errors appear on the terminal.
///
/// # Errors
/// If the command cannot be started or fails.
pub fn output(command: &mut Command) -> Result<String> {
    let shown = show(command.stderr(Stdio::inherit()));
    let output = command.output().with_context(|| format!("starting `{shown}`"))?;
    check(&shown, output.status)?;
    Ok(String::from_utf8(output.stdout)?)
}

/// Runs a command in a new process group and kills the group after `limit`. This way, a hanging
/// test neither blocks the other tests nor leaves its servers running.
///
/// # Errors
/// If the command cannot be started, fails, or takes too long.
pub fn run_within(command: &mut Command, limit: Duration) -> Result<()> {
    supervise(command, limit, END_WAIT)
}

/// Like [`run_within`]. After the limit or Ctrl-C, the command gets the time `grace` to end the
/// process groups that it has started itself.
///
/// # Errors
/// If the command cannot be started, fails, or takes too long.
pub fn supervise(command: &mut Command, limit: Duration, grace: Duration) -> Result<()> {
    // The signal handlers must exist before the child does, or a signal leaves the child running.
    interrupted();
    let shown = show(command);
    let started = Instant::now();
    let mut child =
        command.process_group(0).spawn().with_context(|| format!("starting `{shown}`"))?;
    loop {
        if let Some(status) = child.try_wait()? {
            return check(&shown, status);
        }
        if started.elapsed() > limit || interrupted() {
            end_group(&mut child, grace)?;
            signal_group(&child, Signal::KILL);
            ensure!(!interrupted(), "interrupted");
            bail!("`{shown}` took longer than {} minutes and was ended", limit.as_secs() / 60);
        }
        // Most tests end after a few milliseconds.
        thread::sleep((started.elapsed() / 4).clamp(POLL / 20, POLL));
    }
}

/// Asks a command's process group to end (SIGTERM), and kills the group if the command still runs
/// after `limit`.
fn end_group(child: &mut Child, limit: Duration) -> Result<ExitStatus> {
    signal_group(child, Signal::TERM);
    let asked = Instant::now();
    while asked.elapsed() < limit {
        if let Some(status) = child.try_wait()? {
            return Ok(status);
        }
        thread::sleep(POLL);
    }
    signal_group(child, Signal::KILL);
    Ok(child.wait()?)
}

/// Asks a process to end (SIGTERM). Does nothing if the process has already ended.
pub fn terminate(child: &Child) {
    if let Some(pid) = pid_of(child) {
        let _ = rustix::process::kill_process(pid, Signal::TERM);
    }
}

/// Sends SIGINT to a process, as Ctrl-C does.
///
/// # Errors
/// If the system does not accept the signal.
pub fn interrupt(child: &Child) -> Result<()> {
    signal(child, Signal::INT)
}

/// Sends a signal to a process that must still exist.
///
/// # Errors
/// If the system does not accept the signal.
pub fn signal(child: &Child, signal: Signal) -> Result<()> {
    let pid = pid_of(child).context("the process has no id")?;
    rustix::process::kill_process(pid, signal).context("sending a signal")
}

/// Pauses a process (SIGSTOP), and waits until all of its threads have stopped. The wait is
/// necessary because a thread that has not stopped yet could still write to a disk.
///
/// # Errors
/// If the system does not accept the signal.
pub fn pause(child: &Child) -> Result<()> {
    use rustix::process::{WaitId, WaitIdOptions, waitid};
    signal(child, Signal::STOP)?;
    let pid = pid_of(child).context("the process has no id")?;
    // `NOWAIT` does not consume the exit status, so that a later wait can still see that the
    // process has ended.
    let stopped = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
    waitid(WaitId::Pid(pid), stopped).context("waiting for a process to stop")?;
    Ok(())
}

fn signal_group(child: &Child, signal: Signal) {
    if let Some(pid) = pid_of(child) {
        let _ = rustix::process::kill_process_group(pid, signal);
    }
}

fn pid_of(child: &Child) -> Option<Pid> {
    i32::try_from(child.id()).ok().and_then(Pid::from_raw)
}

fn check(shown: &str, status: ExitStatus) -> Result<()> {
    if !status.success() {
        bail!("`{shown}` failed: {status}");
    }
    Ok(())
}

/// A line for a shell that runs the command, with its folder and its environment variables.
pub fn for_shell(command: &Command) -> String {
    let quote = |word: &OsStr| {
        let word = word.to_string_lossy();
        shlex::try_quote(&word).expect("an argument has no zero byte").into_owned()
    };
    let mut words = Vec::new();
    if let Some(folder) = command.get_current_dir().filter(|folder| *folder != workspace::root()) {
        words.push(format!("cd {} &&", quote(folder.as_os_str())));
    }
    for (name, value) in command.get_envs() {
        words.extend(value.map(|value| format!("{}={}", name.display(), quote(value))));
    }
    let program = Path::new(command.get_program());
    words.push(if program.ends_with("cargo") { "cargo".into() } else { quote(program.as_ref()) });
    words.extend(command.get_args().map(quote));
    words.join(" ")
}

fn show(command: &Command) -> String {
    let program = command.get_program().to_string_lossy();
    let mut shown = program.rsplit('/').next().unwrap_or_default().to_owned();
    for arg in command.get_args() {
        shown.push(' ');
        shown.push_str(&arg.to_string_lossy());
    }
    if shown.len() > SHOWN_MAX { format!("{shown:.SHOWN_MAX$}…") } else { shown }
}

mod interrupt {
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::sync::{Arc, LazyLock};

    use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

    static SEEN: LazyLock<Arc<AtomicBool>> = LazyLock::new(|| {
        let seen = Arc::<AtomicBool>::default();
        for signal in [SIGINT, SIGTERM, SIGHUP] {
            if let Err(error) = signal_hook::flag::register(signal, Arc::clone(&seen)) {
                eprintln!("xtask: signal {signal} cannot be caught: {error}");
            }
        }
        seen
    });

    /// Whether this process has received Ctrl-C, SIGTERM or SIGHUP since the first call of this
    /// function. The first call installs the signal handlers.
    pub fn interrupted() -> bool {
        SEEN.load(Ordering::SeqCst)
    }
}

pub use interrupt::interrupted;

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    #[test]
    fn a_command_that_ignores_sigterm_is_killed() {
        let script = "trap '' TERM; echo ready; while :; do sleep 1; done";
        let mut command = Command::new("sh");
        command.args(["-c", script]).process_group(0).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
        assert_eq!(line, "ready\n");
        let status = end_group(&mut child, 5 * POLL).unwrap();
        assert_eq!(status.signal(), Some(Signal::KILL.as_raw()));
    }
}

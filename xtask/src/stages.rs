//! Runs commands as stages. At the end, prints the duration of each stage, and the last lines of
//! each failed stage.
//!
//! Each stage has a time limit far above its usual time on two cores. A command that exceeds its
//! limit is killed.

use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, IsTerminal, Write as _};
use std::os::unix::fs::FileExt;
use std::panic::resume_unwind;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use xtask::command;

/// Interval at which new output of a stage is copied to the terminal.
const COPY_EVERY: Duration = Duration::from_millis(50);
/// Maximum number of output lines that the summary repeats for each failed stage.
const REPEATED_LINES_MAX: usize = 40;
/// Maximum size of the output that the summary repeats for each failed stage, in bytes.
const REPEATED_BYTES_MAX: u64 = 16 << 10;
/// The summary omits successful stages that took less than this number of minutes.
const SHOWN_MINUTES_MIN: f64 = 0.05;

pub(crate) struct Stage {
    name: String,
    /// The time limit. `None` if the stage runs another `cargo xtask` command, because these
    /// commands have their own time limits.
    limit_minutes: Option<u64>,
    command: Command,
}

impl Stage {
    pub(crate) fn new(name: impl Into<String>, limit_minutes: u64, command: Command) -> Stage {
        Stage { name: name.into(), limit_minutes: Some(limit_minutes), command }
    }

    pub(crate) fn cargo(name: &str, limit_minutes: u64, args: &[&str]) -> Stage {
        Stage::new(name, limit_minutes, command::cargo(args))
    }

    /// A stage that runs another `cargo xtask` command. `xtask` is the path of the program file.
    pub(crate) fn task(name: &str, xtask: &Path, task: &str) -> Stage {
        let mut command = Command::new(xtask);
        command.arg(task);
        Stage { name: name.to_owned(), limit_minutes: None, command }
    }

    /// Like [`task`](Self::task), but starts the command through cargo, as a user does.
    pub(crate) fn cargo_xtask(task: &str) -> Stage {
        let command = command::cargo(["xtask", task]);
        Stage { name: format!("cargo xtask {task}"), limit_minutes: None, command }
    }

    /// Runs the stage and writes its output to a file.
    fn run(mut self, output: &File) -> Result<()> {
        self.command.stdout(output.try_clone()?).stderr(output.try_clone()?);
        match self.limit_minutes {
            Some(limit) => command::run_within(&mut self.command, Duration::from_secs(limit * 60)),
            None => command::run_task(&mut self.command),
        }
    }

    /// Like [`run`](Self::run), but also copies the output to the terminal while the stage runs.
    fn run_on_terminal(mut self, output: &File) -> Result<()> {
        println!("== {}", self.name);
        if io::stdout().is_terminal() {
            // Ask cargo for colours, because it uses none by default if its output goes to a file.
            self.command.env("CARGO_TERM_COLOR", "always");
        }
        thread::scope(|scope| {
            let running = scope.spawn(|| self.run(output));
            let mut copied_bytes = 0;
            loop {
                let is_last = running.is_finished();
                copied_bytes = print_from(output, copied_bytes)?;
                if is_last {
                    return running.join().unwrap_or_else(|panic| resume_unwind(panic));
                }
                thread::sleep(COPY_EVERY);
            }
        })
    }
}

/// Prints a file from `offset` on. Returns the offset of the file's end.
fn print_from(file: &File, mut offset: u64) -> io::Result<u64> {
    let (mut terminal, mut bytes) = (io::stdout().lock(), [0; 8 << 10]);
    loop {
        let read = file.read_at(&mut bytes, offset)?;
        if read == 0 {
            terminal.flush()?;
            return Ok(offset);
        }
        terminal.write_all(&bytes[..read])?;
        offset += read as u64;
    }
}

/// The last lines of a stage's output.
fn last_lines(output: &File) -> io::Result<String> {
    let end = output.metadata()?.len();
    let from = end.saturating_sub(REPEATED_BYTES_MAX);
    let mut bytes = vec![0; (end - from) as usize];
    output.read_exact_at(&mut bytes, from)?;
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    Ok(lines[lines.len().saturating_sub(REPEATED_LINES_MAX)..].join("\n"))
}

/// A stage that has ended.
pub(crate) struct Ended {
    stage: String,
    minutes: f64,
    limit_minutes: Option<u64>,
    outcome: Result<()>,
    output: File,
}

impl Ended {
    pub(crate) fn is_successful(&self) -> bool {
        self.outcome.is_ok()
    }
}

/// Runs the stages one after the other with the function `run`, until a stage fails.
fn run_with(stages: Vec<Stage>, run: fn(Stage, &File) -> Result<()>) -> Result<Vec<Ended>> {
    let mut ended = Vec::new();
    for stage in stages {
        let (name, limit_minutes, started) =
            (stage.name.clone(), stage.limit_minutes, Instant::now());
        let output = tempfile::tempfile()?;
        let outcome = run(stage, &output);
        let (failed, minutes) = (outcome.is_err(), started.elapsed().as_secs_f64() / 60.0);
        ended.push(Ended { stage: name, minutes, limit_minutes, outcome, output });
        if failed {
            break;
        }
    }
    Ok(ended)
}

/// Runs stages one after the other until a stage fails. Their output appears on the terminal.
pub(crate) fn run(stages: Vec<Stage>) -> Result<Vec<Ended>> {
    run_with(stages, Stage::run_on_terminal)
}

/// Like [`run`], but also runs the stages in `background` at the same time, with the lowest
/// priority. The output of the background stages appears at the end.
pub(crate) fn run_beside(stages: Vec<Stage>, background: Vec<Stage>) -> Result<Vec<Ended>> {
    run_both(stages, || {
        // On Linux, this call changes only the priority of this thread. Child processes inherit the
        // priority.
        #[cfg(target_os = "linux")]
        let _ = rustix::process::nice(19);
        run_with(background, Stage::run)
    })
}

/// Runs two stages at the same time. The output of the second stage appears at the end.
///
/// # Errors
/// If a stage fails.
pub(crate) fn run_together(first: Stage, second: Option<Stage>) -> Result<()> {
    let ended = match second {
        Some(second) => run_both(vec![first], || run_with(vec![second], Stage::run))?,
        None => run(vec![first])?,
    };
    ended.into_iter().try_for_each(|ended| ended.outcome)
}

/// Runs `stages` with their output on the terminal. Calls `beside` on another thread at the same
/// time.
fn run_both(
    stages: Vec<Stage>,
    beside: impl FnOnce() -> Result<Vec<Ended>> + Send,
) -> Result<Vec<Ended>> {
    let (ended, beside) = thread::scope(|scope| {
        let beside = scope.spawn(beside);
        let ended = run(stages);
        println!("== waiting for the stages in the background");
        (ended, beside.join().unwrap_or_else(|panic| resume_unwind(panic)))
    });
    let (mut ended, beside) = (ended?, beside?);
    for Ended { stage, output, .. } in &beside {
        println!("== {stage}");
        print_from(output, 0)?;
    }
    ended.extend(beside);
    Ok(ended)
}

/// Prints the summary of all stages that have run since `started`.
///
/// # Errors
/// If a stage has failed.
pub(crate) fn summarize(ended: &[Ended], started: Instant) -> Result<()> {
    println!("== summary\n{:<44}{:>9}{:>9}", "stage", "minutes", "limit");
    for stage in ended {
        let Ended { stage: name, minutes, limit_minutes, .. } = stage;
        if stage.is_successful() && *minutes < SHOWN_MINUTES_MIN {
            continue;
        }
        let limit = limit_minutes.map(|limit| limit.to_string()).unwrap_or_default();
        let failed = if stage.is_successful() { "" } else { "  FAILED" };
        println!("{name:<44}{minutes:>9.1}{limit:>9}{failed}");
    }
    crate::report_skipped_tests();
    println!("{:<44}{:>9.1}", "all", started.elapsed().as_secs_f64() / 60.0);
    print!("{}", failures(ended)?);
    let failed: Vec<&str> =
        ended.iter().filter(|stage| !stage.is_successful()).map(|stage| &*stage.stage).collect();
    ensure!(failed.is_empty(), "failed stages: {}", failed.join(", "));
    Ok(())
}

/// The last lines and the error of each failed stage. The summary repeats these lines, because
/// later output may have pushed them off the screen.
fn failures(ended: &[Ended]) -> Result<String> {
    let mut text = String::new();
    for Ended { stage, outcome, output, .. } in ended {
        if let Err(error) = outcome {
            writeln!(text, "== end of the failed stage {stage}\n{}", last_lines(output)?)?;
            writeln!(text, "{error:#}")?;
        }
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(name: &str, script: &str) -> Stage {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        Stage::new(name, 1, command)
    }

    #[test]
    fn the_end_shows_the_last_lines_of_each_failed_stage() {
        let stages = vec![
            shell("good", "echo fine"),
            shell("bad", "seq 1000; echo the reason >&2; exit 3"),
            shell("never run", "echo fine"),
        ];
        let background = vec![shell("worse", "echo another reason; exit 4")];
        let text = failures(&run_beside(stages, background).unwrap()).unwrap();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0], "== end of the failed stage bad");
        assert_eq!(lines[1], "962");
        assert_eq!(lines[REPEATED_LINES_MAX], "the reason");
        assert!(lines[REPEATED_LINES_MAX + 1].ends_with("failed: exit status: 3"), "{text}");
        assert_eq!(
            lines[REPEATED_LINES_MAX + 2..][..2],
            ["== end of the failed stage worse", "another reason"]
        );
    }
}

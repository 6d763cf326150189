//! Runs commands as stages. A failed stage does not stop the others. The summary at the end has the
//! duration of each stage, and repeats the messages of the failures.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::panic::resume_unwind;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tempfile::NamedTempFile;
use xtask::{command, skipped};

/// The niceness of stages that get only the CPU time that other stages leave.
const IDLE: i32 = 19;
/// A stage that runs for this long hangs, and is ended.
pub(crate) const LIMIT: Duration = Duration::from_secs(75 * 60);
/// Interval at which new output of a stage is copied to the terminal.
const COPY_EVERY: Duration = Duration::from_millis(50);
/// The summary repeats this many lines from the start of each message, and from the output's end.
const MESSAGE_LINES: usize = 8;
/// The summary repeats no further messages of a stage after this many lines.
const REPEATED_LINES_MAX: usize = 40;
/// The summary cuts lines after this many characters.
const COLUMNS_MAX: usize = 400;
/// The heading of each failure in the summary.
pub(crate) const FAILURE: &str = "== FAILED: ";

pub(crate) struct Stage {
    pub(crate) name: String,
    command: Command,
    /// The line for a shell that repeats the stage.
    repeat: String,
    limit: Duration,
    grace: Duration,
}

impl Stage {
    pub(crate) fn new(name: &str, command: Command) -> Stage {
        let repeat = command::for_shell(&command);
        Stage { name: name.to_owned(), command, repeat, limit: LIMIT, grace: command::END_WAIT }
    }

    /// A stage that runs cargo. Spaces separate the arguments.
    pub(crate) fn cargo(name: &str, args: &str) -> Stage {
        Stage::new(name, command::cargo(args.split_whitespace()))
    }

    pub(crate) fn repeated_by(self, repeat: String) -> Stage {
        Stage { repeat, ..self }
    }

    pub(crate) fn within(self, limit: Duration) -> Stage {
        Stage { limit, ..self }
    }

    /// Marks a stage of another stage. After Ctrl-C, it must be killed before its parent is.
    pub(crate) fn inner(self) -> Stage {
        Stage { grace: self.grace / 2, ..self }
    }

    /// Runs the stage, and keeps its output.
    pub(crate) fn run(self) -> Ended {
        let name = self.name.clone();
        let repeat = self.repeat.clone();
        let ended = NamedTempFile::new().context("creating a file for the output");
        ended.and_then(|file| self.run_into(file)).unwrap_or_else(|error| Ended {
            name,
            repeat,
            took: Duration::ZERO,
            outcome: Err(error),
            output: String::new(),
        })
    }

    fn run_into(mut self, file: NamedTempFile) -> Result<Ended> {
        ensure!(!command::interrupted(), "interrupted");
        self.command.stdout(file.as_file().try_clone()?).stderr(file.as_file().try_clone()?);
        // A backtrace would bury the message of a failure.
        self.command.stdin(Stdio::null()).env("RUST_BACKTRACE", "0").env(skipped::KEEP, "1");
        let started = Instant::now();
        let outcome = command::supervise(&mut self.command, self.limit, self.grace);
        let output = String::from_utf8_lossy(&fs::read(&file)?).into_owned();
        Ok(Ended { name: self.name, repeat: self.repeat, took: started.elapsed(), outcome, output })
    }

    /// Runs the stage, and copies its output to the terminal meanwhile.
    fn run_on_terminal(self) -> Result<Ended> {
        println!("== {}", self.name);
        let file = NamedTempFile::new()?;
        let mut output = File::open(&file)?;
        let running = thread::spawn(|| self.run_into(file));
        loop {
            let is_last = running.is_finished();
            io::copy(&mut output, &mut io::stdout())?;
            io::stdout().flush()?;
            if is_last {
                return running.join().unwrap_or_else(|panic| resume_unwind(panic));
            }
            thread::sleep(COPY_EVERY);
        }
    }
}

/// A stage that has ended.
pub(crate) struct Ended {
    pub(crate) name: String,
    pub(crate) repeat: String,
    pub(crate) took: Duration,
    outcome: Result<()>,
    pub(crate) output: String,
}

impl Ended {
    pub(crate) fn is_successful(&self) -> bool {
        self.outcome.is_ok()
    }

    /// The messages of a failed stage, the last lines of its output, and how to repeat it.
    pub(crate) fn failure(&self) -> Option<String> {
        let error = self.outcome.as_ref().err()?;
        // A stage that has stages of its own has already selected the lines.
        if let Some(start) = self.output.find(&format!("\n{FAILURE}")) {
            return Some(self.output[start..].trim().to_owned());
        }
        let lines: Vec<&str> = self.output.lines().filter(|line| !line.trim().is_empty()).collect();
        let (mut kept, mut message_end) = (Vec::new(), 0);
        for (number, line) in lines.iter().enumerate() {
            let starts_message = line.starts_with("error")
                || ["panicked at", "Error: "].iter().any(|mark| line.contains(mark));
            if starts_message && kept.len() < REPEATED_LINES_MAX {
                message_end = number + MESSAGE_LINES;
            }
            let names_test = line.ends_with("... FAILED") && kept.len() < REPEATED_LINES_MAX;
            if names_test || number < message_end || number + MESSAGE_LINES >= lines.len() {
                kept.push(format!("{line:.COLUMNS_MAX$}\n"));
            }
        }
        let Ended { name, repeat, .. } = self;
        Some(format!("{FAILURE}{name}: {error:#}\n{}repeat with: {repeat}", kept.concat()))
    }
}

/// Runs stages one after the other. Their output appears on the terminal.
pub(crate) fn run(stages: Vec<Stage>) -> Result<Vec<Ended>> {
    stages.into_iter().map(Stage::run_on_terminal).collect()
}

/// Like [`run`], but also runs the stages in `background`, which get only the CPU time that the
/// others leave. Their output appears at the end.
pub(crate) fn run_beside(stages: Vec<Stage>, background: Vec<Stage>) -> Result<Vec<Ended>> {
    let beside = thread::spawn(move || -> Result<Vec<Ended>> {
        lower_priority(IDLE);
        background.into_iter().map(|stage| stage.run_into(NamedTempFile::new()?)).collect()
    });
    let ended = run(stages);
    println!("== waiting for the stages in the background");
    let beside = beside.join().unwrap_or_else(|panic| resume_unwind(panic))?;
    for Ended { name, output, .. } in &beside {
        print!("== {name}\n{output}");
    }
    Ok(ended?.into_iter().chain(beside).collect())
}

/// Lowers the priority of this thread, and of the processes that it starts.
pub(crate) fn lower_priority(niceness: i32) {
    // Only Linux has a priority for each thread.
    if cfg!(target_os = "linux") {
        let _ = rustix::process::nice(niceness);
    }
}

/// Prints the minutes of the stages since `started` and the skipped checks. Then calls [`check`].
pub(crate) fn summarize(ended: &[Ended], started: Instant) -> Result<()> {
    println!("== minutes");
    let long = ended.iter().filter(|stage| stage.took.as_secs() >= 3);
    let times = long.map(|stage| (&*stage.name, stage.took));
    for (name, took) in times.chain([("all", started.elapsed())]) {
        println!("{:>5.1}  {name}", took.as_secs_f64() / 60.0);
    }
    skipped::report();
    check(ended)
}

/// Repeats the messages of the failed stages. Fails if there is such a stage.
fn check(ended: &[Ended]) -> Result<()> {
    ended.iter().filter_map(Ended::failure).for_each(|failure| println!("{failure}"));
    let failed: Vec<&str> =
        ended.iter().filter(|stage| !stage.is_successful()).map(|stage| &*stage.name).collect();
    ensure!(failed.is_empty(), "failed stages: {}", failed.join(", "));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_stages_run_and_the_message_of_each_failure_is_repeated() {
        let shell = |script: &str| {
            let mut command = Command::new("sh");
            command.args(["-c", script]);
            Stage::new("shell", command)
        };
        let stages = vec![
            shell("seq 99; echo Error: backtrace $RUST_BACKTRACE >&2; seq 99; exit 3"),
            shell("echo Error: expected"),
            shell(&format!("seq 99; echo '{FAILURE}inner'; exit 1")),
        ];
        let ended = run_beside(vec![shell("echo a reason; exit 4")], stages).unwrap();
        let failures: Vec<String> = ended.iter().filter_map(Ended::failure).collect();
        let [plain, buried, nested] = &failures[..] else { panic!("{failures:?}") };
        assert_eq!(buried.lines().nth(1), Some("Error: backtrace 0"));
        assert_eq!(buried.lines().count(), 2 + 2 * MESSAGE_LINES);
        assert_eq!(*nested, format!("{FAILURE}inner"));
        let end = "exit status: 4\na reason\nrepeat with: sh -c 'echo a reason; exit 4'";
        assert!(plain.ends_with(end), "{plain}");
    }
}

//! `cargo xtask test`: runs the tests of the workspace.
//!
//! Cargo runs test programs one at a time. Most test programs spend their time waiting for servers,
//! and the others only compute. To save time, this command runs one program of each kind in
//! parallel. The programs that only compute get the lowest priority, so that they do not disturb
//! tests that measure time.

use std::path::Path;
use std::process::Command;
use std::time::Instant;
use std::{env, thread};

use anyhow::{Result, ensure};
use serde_json::Value;
use xtask::{command, skipped, workspace};

use crate::stages::{self, Stage};

/// Test programs that only compute. None of their tests measures time.
const COMPUTING: [&str; 11] = [
    "crates/across",
    "crates/bolt",
    "crates/catalog",
    "crates/consensus",
    "crates/hashring",
    "crates/kv",
    "crates/paxos",
    "crates/raft",
    "crates/sim",
    "crates/twopc",
    "tests/tests/decoders.rs",
];
/// Test programs that spend most of their time waiting for processes. By default, each of these
/// programs runs two tests per CPU core at the same time.
const WAITING: [&str; 5] = [
    "crates/node/src/lib.rs",
    "crates/node/tests/commands",
    "tests/tests/bad_input",
    "tests/tests/client",
    "tests/tests/console",
];
/// The variable that tells a test program how many tests can run at the same time.
const THREADS: &str = "RUST_TEST_THREADS";
/// The time limit of each test program.
const LIMIT_MINUTES: u64 = 10;
/// The time limit of a program in the background, which gets only the idle time of the CPU.
const BACKGROUND_LIMIT_MINUTES: u64 = 30;

/// All tests. The stages in `background` can run at the same time as the other stages.
struct Tests {
    stages: Vec<Stage>,
    background: Vec<Stage>,
}

impl Tests {
    fn build() -> Result<Tests> {
        let mut build = command::cargo(["test", "--workspace", "--no-run"]);
        let messages = command::build_messages(&mut build)?;
        let mut programs: Vec<Program<'_>> = messages.iter().filter_map(Program::new).collect();
        ensure!(!programs.is_empty(), "cargo names no test programs");
        programs.sort_by_key(|program| program.source);
        let (background, programs): (Vec<_>, Vec<_>) =
            programs.into_iter().partition(Program::computes);
        let mut stages: Vec<Stage> = programs.iter().map(Program::stage).collect();
        let examples = ["test", "--workspace", "--doc"];
        stages.push(Stage::cargo("examples in the documentation", LIMIT_MINUTES, &examples));
        Ok(Tests { stages, background: background.iter().map(Program::stage).collect() })
    }
}

/// A test program that cargo has built.
struct Program<'a> {
    /// The main source file, relative to the root folder.
    source: &'a Path,
    /// The folder of the package.
    folder: &'a Path,
    executable: &'a str,
}

impl<'a> Program<'a> {
    /// Reads a message of cargo. Returns `None` if the message is not about a test program.
    fn new(message: &'a Value) -> Option<Program<'a>> {
        let is_test = message["profile"]["test"].as_bool()?;
        let executable = message["executable"].as_str().filter(|_| is_test)?;
        let source = Path::new(message["target"]["src_path"].as_str()?);
        let folder = Path::new(message["manifest_path"].as_str()?).parent()?;
        let source = source.strip_prefix(workspace::root()).unwrap_or(source);
        Some(Program { source, folder, executable })
    }

    fn computes(&self) -> bool {
        COMPUTING.iter().any(|source| self.source.starts_with(source))
    }

    /// Runs the program in the same way as `cargo test`.
    fn stage(&self) -> Stage {
        let mut command = Command::new(self.executable);
        command.current_dir(self.folder).env("CARGO_MANIFEST_DIR", self.folder);
        let waits = WAITING.iter().any(|source| self.source.starts_with(source));
        if waits && env::var_os(THREADS).is_none() {
            let cores = thread::available_parallelism().map_or(1, |count| count.get());
            command.env(THREADS, (2 * cores).to_string());
        }
        let limit_minutes = if self.computes() { BACKGROUND_LIMIT_MINUTES } else { LIMIT_MINUTES };
        Stage::new(self.source.to_string_lossy(), limit_minutes, command)
    }
}

/// Runs `cargo test` with these arguments. Without arguments, runs all tests.
pub(crate) fn run(args: &[String]) -> Result<()> {
    skipped::forget();
    if !args.is_empty() {
        command::run(command::cargo(["test", "--workspace"]).args(args))?;
        crate::report_skipped_tests();
        return Ok(());
    }
    let started = Instant::now();
    let Tests { stages, background } = Tests::build()?;
    stages::summarize(&stages::run_beside(stages, background)?, started)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_test_programs_run() {
        let message = |source: &str, is_test: bool| {
            let root = workspace::root();
            serde_json::json!({
                "manifest_path": root.join("crates/kv/Cargo.toml"),
                "target": { "src_path": root.join(source) },
                "profile": { "test": is_test },
                "executable": "/target/debug/deps/kv-0",
            })
        };
        let (test, program) = (message("crates/kv/src/lib.rs", true), message("a.rs", false));
        let found = Program::new(&test).unwrap();
        assert_eq!(found.source, Path::new("crates/kv/src/lib.rs"));
        assert_eq!(found.folder, workspace::root().join("crates/kv"));
        assert!(found.computes());
        assert!(Program::new(&program).is_none());
    }

    #[test]
    fn the_listed_programs_exist() {
        for source in COMPUTING.iter().chain(&WAITING) {
            assert!(workspace::root().join(source).exists(), "{source}");
        }
    }
}

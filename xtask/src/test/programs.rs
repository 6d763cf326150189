//! Builds test programs with cargo, and asks each program for its tests.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader};
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;

use anyhow::{Context, Result};
use serde_json::Value;
use xtask::{command, workspace};

use crate::stages;

/// A program with tests: the unit tests of a package, or one of its integration tests.
#[derive(Debug)]
pub(crate) struct Program {
    pub(crate) package: String,
    /// The name of the integration test, or else `lib` or `bin`.
    pub(crate) target: String,
    pub(crate) executable: PathBuf,
    folder: PathBuf,
}

impl Program {
    /// Reads a message of cargo. Returns `None` if the message does not announce a test program.
    fn announced(message: &Value) -> Option<Program> {
        let executable =
            message["executable"].as_str().filter(|_| message["profile"]["test"] == true)?;
        let folder = Path::new(message["manifest_path"].as_str()?).parent()?;
        // The id is `URL#NAME@VERSION`, or `URL#VERSION` if the folder has the package's name.
        let (_, id) = message["package_id"].as_str()?.rsplit_once('#')?;
        let package = id.split_once('@').map(|(name, _)| name).or(folder.file_name()?.to_str())?;
        let target = match message["target"]["kind"][0].as_str()? {
            "test" => message["target"]["name"].as_str()?,
            kind => kind,
        };
        Some(Program {
            package: package.to_owned(),
            target: target.to_owned(),
            executable: executable.into(),
            folder: folder.to_owned(),
        })
    }

    /// The name in reports, such as `conclave-kv/lib`.
    pub(crate) fn name(&self) -> String {
        format!("{}/{}", self.package, self.target)
    }

    /// Starts the program in the folder of its package, as `cargo test` does.
    pub(crate) fn command(&self) -> Command {
        let mut command = Command::new(&self.executable);
        command.current_dir(&self.folder).env("CARGO_MANIFEST_DIR", &self.folder);
        command.env(workspace::BUILT, "1");
        command
    }

    /// The names of the tests. An ignored test has the text of its attribute `ignore`.
    pub(crate) fn tests(&self) -> Result<BTreeMap<String, Option<String>>> {
        let list = |flags: &[&str]| -> Result<Vec<String>> {
            let listed = command::output(self.command().arg("--list").args(flags))?;
            Ok(names(&listed).map(str::to_owned).collect())
        };
        let mut tests: BTreeMap<_, _> = list(&[])?.into_iter().map(|name| (name, None)).collect();
        let ignored = list(&["--ignored"])?;
        if !ignored.is_empty() {
            // A list has no reasons. A run prints them, and does not start the ignored tests.
            let report = command::output(self.command().arg("--exact").args(&ignored))?;
            for name in ignored {
                let reason = reason(&report, &name).to_owned();
                tests.insert(name, Some(reason));
            }
        }
        Ok(tests)
    }
}

/// The names in the output of `--list`.
fn names(listed: &str) -> impl Iterator<Item = &str> {
    listed.lines().filter_map(|line| line.strip_suffix(": test"))
}

/// Why the report of a run says that a test is ignored.
fn reason<'a>(report: &'a str, name: &str) -> &'a str {
    let start = format!("test {name} ");
    let line = report.lines().find(|line| line.starts_with(&start)).unwrap_or_default();
    line.split_once("... ignored, ").map_or("", |(_, reason)| reason)
}

/// Builds the test programs that these arguments select. Passes each to `built` as soon as it is
/// ready, while the build goes on.
pub(crate) fn build(args: &str, mut built: impl FnMut(Program) -> Result<()>) -> Result<()> {
    let (messages, output) = io::pipe()?;
    let mut cargo =
        command::cargo(["test", "--no-run", "--message-format=json-render-diagnostics"]);
    cargo.args(args.split_whitespace()).stdin(Stdio::null()).stdout(output);
    let building = thread::spawn(move || command::run_within(&mut cargo, stages::LIMIT));
    let mut outcome = Ok(());
    // Read on after an error, because cargo stops while the pipe is full.
    for line in BufReader::new(messages).lines() {
        let message = serde_json::from_str(&line?).unwrap_or_default();
        if let Some(program) = Program::announced(&message) {
            let name = program.name();
            outcome = outcome.and_then(|()| built(program).context(name));
        }
    }
    building.join().unwrap_or_else(|panic| resume_unwind(panic)).and(outcome)
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::json;

    use super::*;

    /// The program in which this test runs.
    pub(crate) fn this_program() -> Program {
        let executable = std::env::current_exe().unwrap();
        let folder = env!("CARGO_MANIFEST_DIR").into();
        Program { package: "xtask".to_owned(), target: "bin".to_owned(), executable, folder }
    }

    #[test]
    fn only_test_programs_are_taken_from_the_messages_of_cargo() {
        let name = |id: &str, kind: &str, is_test: bool| {
            let message = json!({
                "package_id": id,
                "manifest_path": "/w/xtask/Cargo.toml",
                "target": {"kind": [kind], "name": "up"},
                "profile": {"test": is_test},
                "executable": "/w/target/up",
            });
            Program::announced(&message).map(|program| program.name())
        };
        assert_eq!(name("path+file:///w/xtask#0.1.1", "test", true).unwrap(), "xtask/up");
        assert_eq!(name("path+file:///w/xtask#other@0.1.1", "lib", true).unwrap(), "other/lib");
        assert_eq!(name("path+file:///w/xtask#0.1.1", "bin", false), None);
    }

    #[test]
    fn a_program_lists_its_tests_with_their_reasons() {
        let tests = this_program().tests().unwrap();
        assert_eq!(
            tests["test::programs::tests::a_program_lists_its_tests_with_their_reasons"],
            None
        );
        let reason = tests["test::runner::tests::fails"].as_deref();
        assert_eq!(reason, Some("no check: another test runs it"));
    }
}

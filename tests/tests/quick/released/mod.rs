//! Checks that this version opens the stored data of all releases, and accepts their flags.
//!
//! The programs of the releases have written the *samples* in `tests/released`. Each sample also
//! has what its program answered just before it was killed. This version must answer the same.
//! `tests/released/README.md` says how to write the samples.

mod answers;
mod embed;
mod flags;
mod folders;
mod levels;
mod quota;
mod restores;
mod samples;
mod writing;

use std::{path::Path, process::Command};

use anyhow::{Result, ensure};
use conclave_tests::processes;

/// The password of all users.
const PASSWORD: &str = "secret";

/// Runs a command of a program in a directory, and returns its output.
fn run(program: &Path, directory: &Path, words: &str) -> Result<String> {
    let mut command = Command::new(program.canonicalize()?);
    let output = processes::output(command.current_dir(directory).args(words.split_whitespace()))?;
    let said = String::from_utf8(output.stdout)?;
    let errors = String::from_utf8(output.stderr)?;
    ensure!(output.status.success(), "conclave {words}: {errors}{said}");
    Ok(said)
}

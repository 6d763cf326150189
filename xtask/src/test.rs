//! `cargo xtask test`: runs the tests of the workspace, and names the checks that were skipped.
//!
//! If cargo-nextest is installed, it runs the tests as `.config/nextest.toml` says. Otherwise
//! `cargo test` runs the same tests, one program after the other.

use std::time::Instant;

use anyhow::Result;
use xtask::{command, skipped};

use crate::stages::{self, Stage};

/// Runs `cargo test` with these arguments. Without arguments, runs all tests.
pub(crate) fn run(args: &[String]) -> Result<()> {
    skipped::forget();
    if !args.is_empty() {
        let outcome = command::run(command::cargo(["test", "--workspace"]).args(args));
        skipped::report();
        return outcome;
    }
    let started = Instant::now();
    let stages = if command::cargo_has("nextest") {
        vec![
            Stage::cargo("tests", "nextest run --workspace"),
            Stage::cargo("doctests", "test --workspace --doc --no-fail-fast --quiet"),
        ]
    } else {
        println!("cargo-nextest is not installed, so the tests take longer");
        vec![Stage::cargo("tests", "test --workspace --no-fail-fast")]
    };
    stages::summarize(&stages::run(stages)?, started)
}

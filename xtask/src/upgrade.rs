//! `cargo xtask prove upgrade`: tests mixed clusters on real processes. Some members run a
//! released version, and the others run this version.

use std::path::PathBuf;

use anyhow::Result;
use xtask::{command, engine::Engine};

use crate::{cluster, released, test::proofs};

/// The variables that name the programs of the releases, oldest first.
const VARIABLES: [&str; released::COMMITS.len()] = [
    "CONCLAVE_RELEASED_BIN",
    "CONCLAVE_SECOND_RELEASED_BIN",
    "CONCLAVE_THIRD_RELEASED_BIN",
    "CONCLAVE_FOURTH_RELEASED_BIN",
];

pub(crate) fn run() -> Result<()> {
    let programs = VARIABLES.into_iter().zip(released::COMMITS);
    let programs = programs.map(|(variable, commit)| Ok((variable, released(variable, commit)?)));
    let programs = programs.collect::<Result<Vec<_>>>()?;
    let node = cluster::optimised_node()?;
    for mut test in proofs::tests("upgrade", "")? {
        test.env("CONCLAVE_BIN", &node).envs(programs.clone());
        for engine in Engine::ALL {
            command::run_within(test.env("CONCLAVE_TEST_ENGINE", engine.name()), cluster::LIMIT)?;
        }
    }
    Ok(())
}

/// The program of a released version. Without the variable, the first run builds the program in the
/// target folder.
fn released(variable: &str, commit: &str) -> Result<PathBuf> {
    if let Some(program) = std::env::var_os(variable) {
        return Ok(program.into());
    }
    let source = released::source(commit)?;
    let built = source.join("target");
    let mut build = command::cargo(["build", "--locked", "--bin", "conclave", "--manifest-path"]);
    build.arg(source.join("Cargo.toml")).arg("--target-dir").arg(&built);
    command::run(&mut build)?;
    Ok(built.join("debug").join("conclave"))
}

//! `cargo xtask prove upgrade`: tests mixed clusters on real processes. Some members run a release,
//! and the others run this version.
//!
//! Three variables name programs that are already built: `CONCLAVE_BIN` this version,
//! `CONCLAVE_TEST_KEPT_BIN` the kept release, and `CONCLAVE_TEST_REFUSED_BIN` the release before
//! it.

use std::path::PathBuf;

use anyhow::Result;
use xtask::{command, engine::Engine};

use crate::{cluster, released, test::proofs};

/// The commit of the newest release whose members this version refuses.
const REFUSED: &str = "1b99059a";

pub(crate) fn run() -> Result<()> {
    let programs = [
        release("CONCLAVE_TEST_KEPT_BIN", released::KEPT)?,
        release("CONCLAVE_TEST_REFUSED_BIN", REFUSED)?,
        ("CONCLAVE_BIN", cluster::optimised_node()?),
    ];
    // The tests mostly wait for the nodes, so they use the build of the gate.
    for mut test in proofs::tests_in("test", "upgrade", "")? {
        test.envs(programs.clone());
        for engine in Engine::ALL {
            command::run_within(test.env(Engine::VARIABLE, engine.name()), cluster::LIMIT)?;
        }
    }
    Ok(())
}

/// A variable with the program of a release. If the variable is not set, the first run builds the
/// program in the target folder.
fn release(variable: &'static str, commit: &str) -> Result<(&'static str, PathBuf)> {
    if let Some(program) = std::env::var_os(variable) {
        return Ok((variable, std::path::absolute(program)?));
    }
    let source = released::source(commit)?;
    let built = source.join("target");
    let mut build = command::cargo(["build", "--locked", "--bin", "conclave", "--manifest-path"]);
    build.arg(source.join("Cargo.toml")).arg("--target-dir").arg(&built);
    command::run(&mut build)?;
    Ok((variable, built.join("debug").join("conclave")))
}

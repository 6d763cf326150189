//! `cargo xtask prove upgrade`: tests mixed clusters on real processes. Some members run the first
//! released version, and the others run this version.

use std::path::PathBuf;

use anyhow::Result;
use xtask::{command, engine::Engine};

use crate::{cluster, released};

pub(crate) fn run() -> Result<()> {
    let released = released()?;
    let node = cluster::node()?;
    let upgrades: &[&str] = &["test", "--workspace", "--test", "cluster", "upgrading"];
    // The tests in `refusals` run only on Raft, because both engines use the same check of
    // versions.
    let refusals: &[&str] = &["test", "--workspace", "--lib", "the_released_version"];
    let tests = [(upgrades, Engine::Raft), (upgrades, Engine::Paxos), (refusals, Engine::Raft)];
    for (test, engine) in tests {
        let mut test = command::cargo(test);
        test.args(["--", "--ignored", "--test-threads=1", "--nocapture"]);
        test.env("CONCLAVE_BIN", &node).env("CONCLAVE_RELEASED_BIN", &released);
        test.env("CONCLAVE_TEST_ENGINE", engine.name());
        command::run_within(&mut test, cluster::LIMIT)?;
    }
    Ok(())
}

/// The program of the released version. The variable `CONCLAVE_RELEASED_BIN` can name this program.
/// Without this variable, the first run builds the program in the target folder.
fn released() -> Result<PathBuf> {
    if let Some(program) = std::env::var_os("CONCLAVE_RELEASED_BIN") {
        return Ok(program.into());
    }
    let source = released::source(released::COMMITS[0])?;
    let built = source.join("target");
    let mut build = command::cargo(["build", "--locked", "--bin", "conclave", "--manifest-path"]);
    build.arg(source.join("Cargo.toml")).arg("--target-dir").arg(&built);
    command::run(&mut build)?;
    Ok(built.join("debug").join("conclave"))
}

//! `cargo xtask prove real`: runs programs of other projects against real processes. The tests are
//! in the module `real` of the package `tests`, and install the programs that they need.

use std::env;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use xtask::{command, engine::Engine, workspace};

use crate::{clients, cluster, peers, test::proofs};

/// Time limit for all tests, including the installation of programs.
const LIMIT: Duration = Duration::from_secs(45 * 60);

pub(crate) fn run(wanted: Option<&str>, engine: Engine) -> Result<()> {
    let node = cluster::optimised_node()?;
    for mut test in proofs::tests("real", wanted.unwrap_or_default())? {
        test.env("CONCLAVE_BIN", &node).env(Engine::VARIABLE, engine.name());
        command::run_within(&mut test, LIMIT)?;
    }
    if wanted.is_some() {
        return Ok(());
    }
    // Helm is installed now, so the tests of all settings of the chart can run.
    let mut path: Vec<_> = env::split_paths(&env::var_os("PATH").unwrap_or_default()).collect();
    path.push(workspace::target().join("real/helm/bin"));
    let mut test = command::cargo(["test", "--workspace", "--test", "long", "--"]);
    test.args(["deploy::chart::", "deploy::authorities::"]);
    command::run(test.env("PATH", env::join_paths(path)?))
}

/// `cargo xtask prove clients`. The load is light, so the node needs no optimisation.
pub(crate) fn clients(rows: Option<&str>, engine: Engine) -> Result<()> {
    if workspace::peer("etcd").and(workspace::peer("etcdctl")).is_err() {
        peers::run()?;
    }
    let node = std::path::absolute(workspace::tested_node()?)?;
    command::run(&mut clients::with_protoc("build", "tests/real-clients/rust")?)?;
    for mut test in proofs::tests_in("test", "clients", "")? {
        test.env("CONCLAVE_BIN", &node).env(Engine::VARIABLE, engine.name());
        command::run_within(test.env("CONCLAVE_TEST_ROWS", rows.unwrap_or_default()), LIMIT)?;
    }
    Ok(())
}

/// `cargo xtask prove kubernetes`.
pub(crate) fn kubernetes() -> Result<()> {
    let node = match env::var_os("CONCLAVE_BIN") {
        Some(program) => std::path::absolute(program)?,
        None => static_node()?,
    };
    for mut test in proofs::tests("kubernetes", "")? {
        command::run_within(test.env("CONCLAVE_BIN", &node), 2 * LIMIT)?;
    }
    Ok(())
}

/// Links the node as `deploy/Dockerfile` does. The profile `whole` builds faster than `release`.
fn static_node() -> Result<PathBuf> {
    let build = "rustc --locked --profile=whole --package conclave-node --bin conclave -- \
                 -C target-feature=+crt-static -C strip=debuginfo";
    command::run(&mut command::cargo(build.split(' ')))?;
    Ok(workspace::target().join("whole/conclave"))
}

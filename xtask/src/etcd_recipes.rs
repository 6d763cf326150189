//! Runs etcd's own tests for the recipes of its Go client: sessions, locks, elections, barriers,
//! queues, software transactions.
//!
//! The original tests start an etcd cluster in their own process. This module copies the tests, and
//! patches the copy to use the running cluster instead. The patch adds one file and one line.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use xtask::{command, skipped, workspace};

use crate::cluster::LIMIT;

const MODULE: &str = "go.etcd.io/etcd/tests/v3@v3.7.1";
const PACKAGES: [&str; 2] =
    ["./integration/clientv3/concurrency", "./integration/clientv3/experimental/recipes"];
/// The only test that is skipped. This test counts all events since the first revision, so it fails
/// after other tests have written to the cluster.
const SKIPPED: &str = "TestMutexWaitsOnCurrentHolder";
/// The text to replace in etcd's test setup, and its replacement. The replacement adds one line,
/// which redirects the tests to the running cluster.
const READY: (&str, &str) =
    ("\tc.Launch(t)\n\n\treturn c\n", "\tc.Launch(t)\n\tc.reachEndpoints(t)\n\n\treturn c\n");

pub(crate) fn run(endpoints: &[String]) -> Result<()> {
    if workspace::on_path("go").is_none() {
        skipped::record("the scenario etcd-recipes needs Go on the PATH");
        return Ok(());
    }
    let tests = workspace::target().join("etcd-recipes");
    prepare(&tests)?;
    let mut test = Command::new("go");
    // Only one package runs at a time, because the packages share the cluster.
    test.current_dir(&tests).args(["test", "-mod=mod", "-count=1", "-p=1", "-v", "-skip", SKIPPED]);
    command::run_within(test.args(PACKAGES).env("ENDPOINTS", endpoints.join(",")), LIMIT)
}

/// Copies the tests from etcd's Go module to `tests`. Removes any older copy first.
fn prepare(tests: &Path) -> Result<()> {
    let output = Command::new("go").args(["mod", "download", "-json", MODULE]).output()?;
    let told: Value = serde_json::from_slice(&output.stdout)
        .context("reading the output of `go mod download`")?;
    ensure!(output.status.success(), "no {MODULE}: {}", told["Error"]);
    if tests.exists() {
        fs::remove_dir_all(tests)?;
    }
    workspace::copy_dir(
        Path::new(told["Dir"].as_str().context("no directory of the module")?),
        tests,
    )?;
    // Remove the `replace` block of `go.mod`, because it points to directories that exist only in
    // etcd's repository.
    let manifest = fs::read_to_string(tests.join("go.mod"))?;
    let (before, rest) =
        manifest.split_once("replace (").context("go.mod has no `replace` block")?;
    let (_, after) =
        rest.split_once("\n)\n").context("the `replace` block of go.mod has no end")?;
    fs::write(tests.join("go.mod"), format!("{before}{after}"))?;
    let framework = tests.join("framework").join("integration");
    let cluster = fs::read_to_string(framework.join("cluster.go"))?;
    ensure!(cluster.matches(READY.0).count() == 1, "{MODULE} starts its clusters in other code");
    fs::write(framework.join("cluster.go"), cluster.replace(READY.0, READY.1))?;
    let added = workspace::root().join("tests").join("etcd-recipes").join("endpoints.go");
    fs::copy(added, framework.join("endpoints.go"))?;
    Ok(())
}

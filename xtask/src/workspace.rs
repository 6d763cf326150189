//! Finds paths in this workspace, builds its binaries and copies directories.

use std::collections::BTreeSet;
use std::env;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};

use anyhow::{Context, Result, bail, ensure};

use crate::command;

/// The variable with which xtask tells a test that the node is built. Without it, a test that
/// needs the node starts cargo. Under xtask, that cargo would wait for other builds.
pub const BUILT: &str = "XTASK_BUILT";

/// The workspace's root folder, which contains the folder `xtask`.
pub fn root() -> PathBuf {
    let manifest = Path::new(env!("CARGO_MANIFEST_DIR"));
    manifest.parent().unwrap_or(manifest).to_path_buf()
}

/// Cargo's target folder: the folder that `CARGO_TARGET_DIR` names, or else `target` in the root
/// folder.
pub fn target() -> PathBuf {
    match env::var_os("CARGO_TARGET_DIR") {
        Some(dir) => root().join(dir),
        None => root().join("target"),
    }
}

/// Copies a directory. The copy is writable, even if the original is read-only.
///
/// # Errors
/// If a file or directory cannot be read or written.
pub fn copy_dir(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_dir(&entry.path(), &target)?;
        } else {
            io::copy(&mut File::open(entry.path())?, &mut File::create(target)?)?;
        }
    }
    Ok(())
}

/// Builds the binary `conclave` for production, and returns its path.
///
/// # Errors
/// If the build fails.
pub fn release_node() -> Result<PathBuf> {
    let build = ["build", "--release", "-p", "conclave-node", "--bin", "conclave"];
    command::run(&mut command::cargo(build)).context("building the node")?;
    Ok(target().join("release/conclave"))
}

/// The command that builds some targets of the workspace with the features that the tests use. All
/// such commands and `cargo test --workspace` share their compiled crates.
pub fn build_command(targets: &str) -> Command {
    // Cargo enables the features of dev-dependencies only if it builds a test. `queue` is the test
    // with the shortest build.
    let mut build = command::cargo(["build", "--workspace", "--test", "queue"]);
    build.args(targets.split_whitespace());
    build
}

/// Runs [`build_command`], unless this process has run it before.
///
/// # Errors
/// If the build fails.
pub fn build(targets: &str) -> Result<()> {
    static DONE: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let mut done = DONE.lock().unwrap_or_else(PoisonError::into_inner);
    if !done.contains(targets) {
        command::run(&mut build_command(targets))?;
        done.insert(targets.to_owned());
    }
    Ok(())
}

/// Builds the binary `conclave` in the development profile, and returns its path. This binary has
/// the features for tests.
///
/// # Errors
/// If the build fails.
pub fn development_node() -> Result<PathBuf> {
    if env::var_os(BUILT).is_none() {
        build("--bin conclave").context("building the node")?;
    }
    Ok(target().join("debug/conclave"))
}

/// The program that tests run as their nodes: the program that the variable `CONCLAVE_BIN` names,
/// or else the [`development_node`].
///
/// # Errors
/// If the program does not exist, or its build fails.
pub fn tested_node() -> Result<PathBuf> {
    let path = env::var_os("CONCLAVE_BIN").map_or_else(development_node, |path| Ok(path.into()))?;
    ensure!(path.exists(), "{} does not exist", path.display());
    Ok(path)
}

/// Builds an example in the development profile, and returns its path.
///
/// # Errors
/// If the build fails.
pub fn example(name: &str) -> Result<PathBuf> {
    build(&format!("--example {name}"))?;
    Ok(target().join("debug/examples").join(name))
}

/// The path of a program of etcd: the program that `cargo xtask peers` has built, or else the
/// program on the PATH.
///
/// # Errors
/// If the program is in neither place. The message says how to get the program.
pub fn peer(name: &str) -> Result<PathBuf> {
    let built = target().join("peers").join(name);
    if built.is_file() {
        return Ok(built);
    }
    match on_path(name) {
        Some(found) => Ok(found),
        None => {
            bail!(
                "no {name}: neither target/peers/{name} (made by `cargo xtask peers`) nor one on \
                 the PATH"
            )
        }
    }
}

/// Finds a program on the PATH.
pub fn on_path(name: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH")?;
    env::split_paths(&path).map(|dir| dir.join(name)).find(|candidate| candidate.is_file())
}

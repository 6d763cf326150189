//! Finds paths in this workspace, builds its binaries and copies directories.

use std::env;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};

use crate::command;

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

/// Builds the optimised binary `conclave` and returns its path.
///
/// # Errors
/// If the build fails.
pub fn release_node() -> Result<PathBuf> {
    node(&["--release"], "release")
}

/// Builds the binary `conclave` in the development profile and returns its path. A development
/// build compiles much faster than an optimised build.
///
/// # Errors
/// If the build fails.
pub fn development_node() -> Result<PathBuf> {
    node(&[], "debug")
}

/// The program that tests run as their nodes: the program that the variable `CONCLAVE_BIN` names,
/// or else the development build of the binary `conclave`. This function builds nothing.
///
/// # Errors
/// If the program does not exist.
pub fn tested_node() -> Result<PathBuf> {
    let built = || target().join("debug").join("conclave");
    let path = env::var_os("CONCLAVE_BIN").map_or_else(built, PathBuf::from);
    ensure!(path.exists(), "{} is not built; run `cargo build -p conclave-node`", path.display());
    Ok(path)
}

fn node(profile: &[&str], folder: &str) -> Result<PathBuf> {
    let mut build = command::cargo(["build", "-p", "conclave-node", "--bin", "conclave"]);
    command::run(build.args(profile)).context("building the node")?;
    Ok(target().join(folder).join("conclave"))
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

//! `cargo xtask prove rust-versions`: compiles each published crate with the Rust version in its
//! manifest (`rust-version`).

use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use xtask::{command, workspace};

use crate::metadata::Metadata;

pub(crate) fn run() -> Result<()> {
    let metadata = Metadata::read()?;
    for package in metadata.members().filter(|package| package.shipped) {
        let stated = package.rust_version.as_deref();
        let stated = stated.with_context(|| format!("{} has no rust-version", package.name))?;
        // Append `.0`, because `1.85` alone would select the newest patch release of 1.85.
        let toolchain =
            if stated.matches('.').count() < 2 { format!("{stated}.0") } else { stated.to_owned() };
        install(&toolchain)?;
        let mut check = Command::new("rustup");
        check
            .current_dir(workspace::root())
            .args(["run", &toolchain, "cargo", "check", "--locked"]);
        check.args(["--all-features", "--package", &package.name]);
        // Use a separate target folder. If `cargo check` used the normal target folder here, the
        // next build would have to recompile all crates.
        check.arg("--target-dir").arg(workspace::target().join("rust-versions"));
        command::run(&mut check)
            .with_context(|| format!("{} does not compile with Rust {toolchain}", package.name))?;
    }
    Ok(())
}

/// Installs a toolchain only if it is missing, so that a machine with all toolchains needs no
/// network.
fn install(toolchain: &str) -> Result<()> {
    let mut version = Command::new("rustup");
    version.args(["run", toolchain, "rustc", "--version"]).env("RUSTUP_AUTO_INSTALL", "0");
    if version.stderr(Stdio::null()).status().context("starting rustup")?.success() {
        return Ok(());
    }
    let mut install = Command::new("rustup");
    install.args(["toolchain", "install", toolchain, "--profile", "minimal"]);
    command::run(install.arg("--no-self-update"))
}

//! `cargo xtask static`: links the node without shared libraries, and starts it. Only such a
//! program can run in an empty container image, which has no shared libraries.
//!
//! This command builds the node with the same flags as `cargo xtask up`. It then compiles only
//! `main.rs` again, and links the program statically. A build with other flags would compile all
//! crates again.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use xtask::server::Launch;
use xtask::{command, skipped, workspace};

use crate::metadata::search_paths;

/// Whether the machine has the static C library. macOS does not have this library, and some Linux
/// distributions have it in a separate package.
fn has_static_library() -> bool {
    let compiler = Command::new("cc").arg("-print-file-name=libc.a").output();
    // If the library is missing, the compiler prints only the library's name, without a folder.
    cfg!(target_os = "linux")
        && compiler.is_ok_and(|output| output.stdout.starts_with(b"/") && output.status.success())
}

pub(crate) fn run() -> Result<()> {
    if !has_static_library() {
        skipped::record("this machine has no static C library: a static node was not tested");
        return Ok(());
    }
    let program = link(&library_flags()?)?;
    let segments = Command::new("readelf").arg("--program-headers").arg(&program).output()?;
    ensure!(segments.status.success(), "readelf cannot read the program");
    // The ELF segment `INTERP` names the program that loads shared libraries.
    let needs_loader = String::from_utf8_lossy(&segments.stdout).contains("INTERP");
    ensure!(!needs_loader, "the node still needs shared libraries");
    Launch::nodes(1).program(&program).start()?.stop()?;
    println!("{} is static and starts", program.display());
    Ok(())
}

/// Builds the node's library and returns the flags with which rustc finds it.
fn library_flags() -> Result<Vec<String>> {
    let mut build = workspace::build_command("--bin conclave");
    let messages = command::output(build.arg("--message-format=json-render-diagnostics"))?;
    let paths = search_paths(&messages);
    let messages = messages.lines().filter_map(|line| serde_json::from_str(line).ok());
    let file = |message: Value| {
        let is_library = message["target"]["name"] == "conclave_node";
        let files = message["filenames"].as_array().filter(|_| is_library)?;
        files
            .iter()
            .filter_map(Value::as_str)
            .find(|file| file.ends_with(".rlib"))
            .map(PathBuf::from)
    };
    let file =
        messages.filter_map(file).next_back().context("cargo names no library of the node")?;
    Ok(paths.into_iter().chain([format!("--extern=conclave_node={}", file.display())]).collect())
}

fn link(library_flags: &[String]) -> Result<PathBuf> {
    let program = workspace::target().join("debug").join("conclave-static");
    let mut compiler = Command::new("rustc");
    compiler.current_dir(workspace::root()).arg("crates/node/src/main.rs");
    // In a build by cargo, the build script of the node sets this variable.
    compiler.env("BUILD_COMMIT", "");
    compiler.args(["--edition=2024", "--crate-name=conclave", "-Ctarget-feature=+crt-static"]);
    compiler.args(library_flags);
    command::run(compiler.arg("-o").arg(&program))?;
    Ok(program)
}

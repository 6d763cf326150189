//! Finds and compiles the clients in `tests/real-clients`, for `cargo xtask prove clients` and for
//! the lints of the gate.

use std::path::PathBuf;
use std::process::Command;

use crate::workspace;

/// The client in Go, as a path from `benches/peers`. That module has the versions of its libraries.
pub const GO: &str = "../../tests/real-clients/client.go";

/// The folder with the sources.
pub fn sources() -> PathBuf {
    workspace::root().join("tests/real-clients")
}

/// The folder that [`compile_java`] fills.
pub fn java_output() -> PathBuf {
    workspace::target().join("real/jetcd")
}

/// The command that compiles the client in Java. It fails after a warning.
pub fn compile_java() -> Command {
    let mut maven = Command::new("mvn");
    maven.current_dir(sources().join("java")).args(["--batch-mode", "--quiet", "compile"]);
    maven.arg(format!("-Doutput={}", java_output().display()));
    maven
}

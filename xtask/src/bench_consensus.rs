//! `cargo xtask bench-raft` and `bench-paxos`: compare consensus libraries in one process. The
//! benchmark is a separate package, so that other builds do not compile these libraries.

use anyhow::Result;
use xtask::{command, engine::Engine, workspace};

/// Compares an engine of Conclave with other libraries for the same protocol.
pub(crate) fn run(engine: Engine) -> Result<()> {
    let manifest = workspace::root().join("benches").join("peers-consensus").join("Cargo.toml");
    let mut bench = command::cargo(["run", "--locked", "--release", "--manifest-path"]);
    bench.arg(manifest).args(["--", engine.name()]).env("CARGO_TARGET_DIR", workspace::target());
    command::run(&mut bench)
}

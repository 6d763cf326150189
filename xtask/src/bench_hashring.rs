//! `cargo xtask bench-hashring`: compares hashing crates in one process. The benchmark is a
//! separate package, so that other builds do not compile these crates.

use anyhow::Result;
use xtask::{command, workspace};

pub(crate) fn run() -> Result<()> {
    let manifest = workspace::root().join("benches").join("peers-hashring").join("Cargo.toml");
    let mut bench = command::cargo(["run", "--locked", "--release", "--manifest-path"]);
    bench.arg(manifest).env("CARGO_TARGET_DIR", workspace::target());
    command::run(&mut bench)
}

//! `cargo xtask protos`: generates the Rust code of `conclave-api` from its `.proto` files. The
//! generator is a separate package, so that other builds do not compile its dependencies.

use anyhow::Result;
use xtask::{command, workspace};

pub(crate) fn run() -> Result<()> {
    let manifest = workspace::root().join("crates/api/generator/Cargo.toml");
    let mut generator = command::cargo(["run", "--locked", "--manifest-path"]);
    generator.arg(manifest).env("CARGO_TARGET_DIR", workspace::target());
    command::run(&mut generator)
}

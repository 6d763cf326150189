//! Checks that the files in `deploy/` match the program's settings, metrics and version.

mod authorities;
mod chart;
mod helm;
mod metrics;
mod service;
mod version;

use std::fs;

use anyhow::{Context, Result};
use conclave_node::Config;
use conclave_node::config::{self, Invocation};

/// Reads a file. `path` is relative to the root of the repository.
fn read(path: &str) -> Result<String> {
    fs::read_to_string(xtask::workspace::root().join(path)).with_context(|| path.to_owned())
}

/// Returns the configuration of a node that gets only these environment variables. The node must
/// accept all of them.
fn configuration(variables: impl IntoIterator<Item = (String, String)>) -> Result<Config> {
    let variables = variables.into_iter().map(|(name, value)| (name.into(), value.into()));
    match config::parse([], variables)? {
        Invocation::Serve { config, notices } => {
            assert_eq!(notices, [""; 0]);
            Ok(*config)
        }
        Invocation::Print(text) => panic!("the node would not start: {text}"),
    }
}

#[test]
fn the_image_is_built_with_the_version_of_rust_of_this_workspace() -> Result<()> {
    let toolchain = read("rust-toolchain.toml")?;
    let version = toolchain.split('"').nth(1).context("no version")?;
    assert!(read("deploy/Dockerfile")?.contains(&format!("FROM rust:{version}-")), "{version}");
    Ok(())
}

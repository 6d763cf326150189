//! The tests of whole nodes that `cargo test` builds. They are one program, because each program
//! that links the node makes the build longer.

#![allow(clippy::unwrap_used, reason = "a test's helpers may panic as its tests do")]

mod client;
mod commands;
mod harness;
mod logins;
mod node;
mod released;
mod stores;
mod three_nodes;

/// The program `conclave` of this build.
fn binary() -> std::path::PathBuf {
    xtask::workspace::development_node().unwrap()
}

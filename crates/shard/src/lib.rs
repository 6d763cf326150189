#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod batch;
mod decisions;
mod encoding;
mod founders;
mod log;
mod machine;
mod node;
mod resource;
mod shard;
#[cfg(test)]
mod tests;
mod votes;

pub use log::GroupLog;
pub use machine::Machine;
pub use node::{Engine, Node, NodeError};
pub use resource::{Keys, Resource};
pub use shard::Shard;

/// An error of the program that uses this crate.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

#![doc = include_str!("../README.md")]
//!
//! A node has one data directory, one log, one transport and one set of members. Each store of a
//! node has its own replicated group, with its own keys, leases and waiting requests. The store
//! `default` always exists, and its group determines the members of the cluster.
//!
//! This crate starts, connects and stops the parts of a node. Each part is a crate of its own.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod error;
mod export;
#[cfg(test)]
mod feature_tests;
mod journal;
mod logging;
mod node;
mod notify;
mod program;
mod recovery;
mod repair;
pub mod restore;
mod revocations;
mod run;
mod start;

pub use conclave_config::{self as config, Config, engine::Engine};
pub use conclave_membership::JoinError;
pub use error::NodeError;
pub use logging::LoggingError;
pub use node::Node;
pub use program::program;
pub use run::{RunError, run};

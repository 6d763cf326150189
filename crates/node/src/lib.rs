#![doc = include_str!("../README.md")]
//!
//! A node has one data directory, one log, one transport and one set of members. Each store of a
//! node has its own replicated group, with its own keys, leases and waiting requests. The store
//! `default` always exists, and its group determines the members of the cluster.
//!
//! This crate starts, connects and stops the parts of a node. Each part is a crate of its own.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod commands;
mod error;
mod export;
#[cfg(test)]
mod feature_tests;
mod journal;
pub mod logging;
mod node;
pub mod notify;
mod program;
mod recovery;
mod repair;
pub mod restore;
mod revocations;
mod run;
mod start;

/// The earlier names of [`server`] and its types.
pub mod front {
    pub use conclave_server::{DRAIN_LIMIT, ListenError, Listeners, Secured, Server as Front};
}

/// The consensus engines.
pub mod engine {
    pub use conclave_config::engine::Engine;
    pub use conclave_store::boot::EngineError;
}

pub use conclave_backend::{self as backend, Backend, awaited};
pub use conclave_config::{self as config, Config};
pub use conclave_datadir::{self as datadir, identity, snapshot_file};
pub use conclave_gateway as gateway;
pub use conclave_membership::JoinError;
pub use conclave_metrics as metrics;
pub use conclave_runtime::open_files;
pub use conclave_server as server;
pub use conclave_tokens as tokens;
pub use engine::Engine;
pub use error::NodeError;
pub use node::Node;
pub use program::program;
pub use run::{RunError, run};

// These definitions replace the README's links to files, which would lead nowhere in rustdoc.
//! [overview]: docs::overview
//! [driving]: docs::driving
//! [rules]: docs::rules
//!
#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod catchup;
mod core;
mod delivery;
mod describe;
pub mod docs;
mod election;
mod failover;
mod inbox;
mod lease;
mod log;
mod members;
mod meta;
mod progress;
mod proposal;
mod quiescence;
mod read;
mod reconfigure;
mod recovery;
mod replication;
mod snapshot;
pub mod synod;
mod transfer;
mod wire;

pub use core::{BootError, Paxos};
pub use describe::describe;

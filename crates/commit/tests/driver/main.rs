//! Tests the transaction manager with misbehaving participants and logs, in memory and in simulated
//! time. Also runs the conformance tests of the logs.

#![allow(clippy::unwrap_used)] // A test that fails shows the reason at the failing line.

mod bad_input;
mod commits;
mod faults;
mod last_agent;
mod logs;
mod ongoing;
#[cfg(feature = "postgres")]
mod postgres;
mod recovery;
mod restarts;
mod store;

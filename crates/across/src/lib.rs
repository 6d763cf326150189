#![doc = include_str!("../README.md")]
//!
//! # How a transaction runs
//!
//! The state machine of each store contains the prepared parts, the locks and the decisions
//! ([`conclave_kv::across`]). The crate [`conclave_commit`] runs the steps of two-phase commit.
//! This crate connects both:
//!
//! 1. The store with the highest id is the *anchor* of the transaction: its log decides the
//!    outcome. A node has one transaction manager for each anchor that is in use.
//! 2. Each step of the manager becomes a command for the log of a store.
//! 3. The command goes to a node with a replica of that store.
//!
//! # Determinism
//!
//! The simulator repeats a run from its seed. So the order of the calls to [`Node`] must not depend
//! on chance. Each `select!` in this crate is `biased`, and no hash map has a random seed.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod anchors;
mod answers;
mod coordinator;
mod node;
mod participant;
mod pending;
mod recovery;
mod route;
mod rules;

pub use self::{
    coordinator::{Across, Counts, Failure, Part},
    node::{CallError, Config, Node, Reason, Replica, Running, Sender},
    pending::InTransactions,
    recovery::PreparedPart,
    rules::PARTS_MAX,
};

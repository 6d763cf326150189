#![doc = include_str!("../README.md")]
//!
//! # Determinism
//!
//! The simulator repeats a run from its seed. So the order of the calls to the traits must not
//! depend on chance. Each `select!` in this crate is `biased`. The crate uses no `watch` channel,
//! because such a channel wakes its receivers in a random order.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod deletions;
mod leading;
mod leaving;
mod moving;
mod node;
mod purging;
mod reading;
mod repairing;
mod sealing;

pub use self::{
    deletions::{Deletions, purge_time, unasked_deletion},
    leading::{has_duty, lead},
    leaving::prepare_removal,
    moving::Moves,
    node::{Config, Error, Node, Reason, Replica},
    purging::{is_lost, purge},
    reading::{Consistency, ReadError, ReadSource, Reads},
    repairing::{Repair, repair},
    sealing::{seal, seal_here},
};

/// Pause before a task repeats a request that a group has refused, or that has failed.
const PAUSE: std::time::Duration = std::time::Duration::from_millis(20);

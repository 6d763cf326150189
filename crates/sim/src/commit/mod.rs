//! Tests of two-phase commit: the production code of `conclave-twopc` with simulated disks, links
//! and clients.
//!
//! [`cluster`] contains all coordinators, the participants and the decision log, and executes their
//! effects. Two drivers use `cluster`. [`explore()`] tries every possible order of events for a few
//! transactions. [`run()`] simulates many concurrent clients in one long run, in which a seed
//! selects the order of events. [`audit`] checks each transaction (atomicity, unanimous votes,
//! correct answers), and [`anomalies`] checks the data that clients read.

pub mod anomalies;
pub mod audit;
pub mod cluster;
mod explore;
pub mod ledger;
pub mod shard;
mod workload;
mod world;

pub use explore::{Bounds, Report, cases, explore};
pub use world::{Outcome, Run, run, run_twice};

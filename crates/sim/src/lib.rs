#![doc = include_str!("../README.md")]
//!
//! # Vocabulary
//!
//! A *core* is the consensus engine of one replica. A *seed* decides everything: the [options], the
//! time of each fault, and the result of every other random choice. The options set the faults and
//! their strength, the speed of threads, and the load. A *fault* breaks something: power, links,
//! clocks, or the progress of a process. A *checker* ([`check`]) receives facts and reports whether
//! an invariant is violated. A *history* contains the requests and answers of clients. A *mutant*
//! is a deliberate bug, which shows that the checkers work.
//!
//! # Phases of a run
//!
//! [`run`] describes the phases: faults under load, repair, liveness, a power cut of all nodes, and
//! the checks of the whole history. Each seed runs twice, and both runs must produce the same
//! [trace]. [`stores`] simulates a cluster whose stores are created, moved and removed.
//!
//! # Invariants of the simulator itself
//!
//! 1. The simulator reads no real clock, and the seed is its only source of randomness. It iterates
//!    over a map only if the map has a fixed order. There is one exception: the linearizability
//!    check has a time limit in real time. A run that exceeds this limit fails.
//! 2. Links, disks, clients and faults have separate random streams. So if one of these parts draws
//!    more numbers, the other parts still draw the same numbers.
//! 3. Checkers do not use the nodes, their logs or the links. So for each checker, a small test can
//!    violate the invariant and expect a report.
//! 4. A failure prints the seed and the command that repeats the run.

#![forbid(unsafe_code)]

pub mod check;
pub mod clock;
mod cluster;
pub mod command_line;
pub mod commit;
pub mod engine;
pub mod explore;
pub mod history;
pub mod model;
pub mod net;
pub mod options;
pub mod recovery;
pub mod rng;
pub mod run;
pub mod stores;
pub mod trace;
pub mod world;

#[doc(inline)]
pub use conclave_storage::sim_disk as disk;

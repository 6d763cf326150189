//! Tests two-phase commit with real systems: a Conclave cluster that stores the decisions, and
//! PostgreSQL if it is installed.
//!
//! All tests here start processes: the node, and the examples of `conclave-commit`.

mod decisions;
mod postgres;
mod stores;
mod transfers;

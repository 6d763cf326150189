//! The load generator and the benchmarks of Conclave.
//!
//! - A [`subject`] is one of the kinds of servers under test. It runs with three nodes.
//! - [`fleet`] measures many tenants with a steady load. [`fleet::giant`] measures one very large
//!   tenant, and [`fleet::upkeep`] measures an operator's work on a large store.
//! - [`load`] sends a [`workload`] over [`connection`]s. [`process`] measures the resources that
//!   the servers use, and [`memory`] counts their memory in the same way for both systems.
//! - [`side_by_side`] runs the subjects in turn, and [`report`] prints a comparison.
//! - [`watching`] and [`expiry`] contain workloads that need more than the simple request loop of
//!   [`load`]. An [`audience`] opens ten thousand streams with very little CPU time on the client.
//! - [`calls`] times each method of the API, and [`commands`] the commands of an operator.
//! - [`failover`] measures the time without a write after a leader fails.
//! - [`sick`] measures what clients notice while one node half works.
//! - [`growth`] measures writes while a store grows, and can draw a [`chart`].
//! - [`arrivals`] measures writes while many clients connect.
//! - [`stores`] measures the cost of many stores in one cluster.
//! - [`neighbours`] measures what the heavy use of some stores does to another store.
//! - [`console`] measures the cost of an open web console.
//! - [`demo`] shows that no data is lost when nodes fail.

#![forbid(unsafe_code)]

pub mod arrivals;
pub mod audience;
pub mod calls;
mod certificates;
pub mod chart;
pub mod commands;
pub mod connection;
pub mod console;
pub mod demo;
pub mod expiry;
pub mod failover;
pub mod fleet;
pub mod growth;
pub mod load;
pub mod memory;
pub mod neighbours;
pub mod process;
pub mod report;
pub mod sick;
pub mod side_by_side;
pub mod stores;
pub mod subject;
mod users;
pub mod watching;
pub mod workload;

//! The long tests of the simulator: sweeps of seeds and crash points, and searches of all
//! schedules.
//!
//! The tests share one process, so a test selects a mutant only for its own thread.

mod crash_points;
mod explore;
mod sim;
mod transactions;

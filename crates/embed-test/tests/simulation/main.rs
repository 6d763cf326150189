//! Tests the simulator with right programs, and with programs that have one mistake each.

#![expect(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod bank;
mod harness;
mod leases;
mod mistakes;
mod on_disk;
mod right;

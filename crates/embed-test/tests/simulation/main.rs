//! Tests the simulator with right programs, and with programs that have one mistake each.

mod bank;
mod harness;
mod mistakes;
mod right;

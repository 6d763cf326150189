//! Runs the write-ahead log on the simulated disk, with a power cut in every operation and with
//! damage to every byte.
//!
//! * [`sweep`] cuts the power inside each operation of a small log. It tests many results of each
//!   power cut: the disk keeps a prefix of the pending writes, or random sectors of them.
//! * [`damage`] flips each bit of a closed log, and shortens each file of the log to every possible
//!   length.
//!
//! `cargo test` runs only a part of the sweep. `cargo xtask prove crash-points` runs the complete
//! sweep.

#![allow(clippy::unwrap_used, reason = "tests")]

mod damage;
mod sweep;
mod workload;

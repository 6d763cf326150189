//! Runs the write-ahead log on the simulated disk, with a power cut in every operation and with
//! damage to every byte.
//!
//! * [`sweep`] cuts the power inside each operation of a small log. For each power cut, it tests
//!   many possible states of the disk. The disk keeps either a prefix of the pending writes, or
//!   random sectors of these writes.
//! * [`damage`] flips each bit of a closed log, and shortens each file of the log to every possible
//!   length.
//!
//! The long tests run a part of the sweep. `cargo xtask prove crash-points` runs the complete
//! sweep.

#![allow(clippy::unwrap_used, reason = "tests")]

mod damage;
mod sweep;
mod workload;

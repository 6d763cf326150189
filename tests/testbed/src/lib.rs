//! Runs whole nodes, clients and commands on one thread, in virtual time.
//!
//! The testbed is a [`conclave_platform::Platform`]. All tasks share one tokio runtime with a
//! paused clock, which jumps to the next timer when no task can run. Threads are coroutines, and
//! connections are queues in memory. TLS, HTTP, gRPC and files are real.
//!
//! Write `#[testbed::test]` in place of `#[tokio::test]`. These variables change a run:
//!
//! - `CONCLAVE_SEED` selects the order of tasks, the delays and all random numbers. The default is
//!   1.
//! - `CONCLAVE_LOG=info` or `debug` prints each log line at once. Without it, a failed run prints
//!   its last lines.
//! - `CONCLAVE_REAL_TIME=1` runs a test without the testbed, to try it on another server program.
//!
//! On Linux with glibc, the first run of a process repeats exactly. A later run differs, because
//! tokio mixes a counter of the process into the seed of `select!`.
//!
//! Work takes no virtual time, unless [`set_speed`] or [`set_link_speed`] gives it a duration. A
//! loop that waits for a timer must therefore sleep.

#[cfg(all(
    feature = "testing",
    target_os = "linux",
    target_env = "gnu",
    any(target_arch = "x86_64", target_arch = "aarch64")
))]
mod c_library;
mod coroutine;
mod disk;
mod log;
mod network;
mod process;
mod speed;
#[cfg(test)]
mod tests;
mod waiting;
mod world;

pub use conclave_platform::thread::Work;
pub use conclave_ports::free_port;
pub use testbed_macros::test;

pub use self::{
    disk::set_disk,
    log::has_logged,
    network::{Loss, Stall, connections, cut, heal, listen, mend, set_link_speed, set_loss, stall},
    process::{Main, Process, fill_disk, set_clock_error},
    speed::{Speed, set_speed},
    waiting::{LIMIT, Ready, eventually, retry, until, within},
    world::{Outcome, Run, elapsed, now, run_test, seed, trace},
};

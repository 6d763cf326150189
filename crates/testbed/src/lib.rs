#![doc = include_str!("../README.md")]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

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
pub use conclave_testbed_macros::test;

pub use self::{
    disk::set_disk,
    log::has_logged,
    network::{Loss, Stall, connections, cut, heal, listen, mend, set_link_speed, set_loss, stall},
    process::{Main, Process, fill_disk, set_clock_error},
    speed::{Speed, set_speed},
    waiting::{LIMIT, Ready, eventually, retry, until, within},
    world::{Outcome, Run, elapsed, now, run_test, seed, trace},
};

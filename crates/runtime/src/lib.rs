#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod answers;
pub mod body_limits;
pub mod gate;
pub mod limiter;
pub mod limits;
pub mod memory;
pub mod open_files;
pub mod refusals;
pub mod thread;
#[cfg(unix)]
pub mod unix_socket;
pub mod utc;

#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

#[doc(hidden)]
pub mod advice;
#[doc(hidden)]
pub mod arguments;
#[doc(hidden)]
pub mod command;
#[doc(hidden)]
pub mod connection;
pub mod dangers;
#[doc(hidden)]
pub mod identities;
#[doc(hidden)]
pub mod members;
#[doc(hidden)]
pub mod nodes;
#[doc(hidden)]
pub mod output;
#[doc(hidden)]
pub mod progress;
#[doc(hidden)]
pub mod protection;
#[doc(hidden)]
pub mod store;
#[doc(hidden)]
pub mod uploads;

#[doc(hidden)]
pub use command::{Command, Failure, Run};

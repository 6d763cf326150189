#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod account;
mod budget;
mod names;
mod queue;

pub use self::account::{Account, Reservation};
pub use self::budget::Budget;
pub use self::names::{Limit, Memory, Resource};
pub use self::queue::{Queue, Weight};

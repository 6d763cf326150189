#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod account;
mod admission;
mod budget;
#[cfg(test)]
mod budget_tests;
mod names;
mod queue;
mod waiting;

pub use self::account::{Account, Reservation};
pub use self::budget::Budget;
pub use self::names::{Limit, Memory, Resource};
pub use self::queue::{Queue, Weight};
